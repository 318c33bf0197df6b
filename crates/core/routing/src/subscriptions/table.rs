//! The current subscriptions, kept in sync with the subscriptions table in the log.
//!
//! A session sees its own changes at once. The dispatcher sees the subscriptions as they were at
//! the log position of the message that it routes: a new subscription matches only later messages,
//! and other changes are pending until the dispatcher has reached them. So a replay after a crash
//! finds the same recipients, and gives every queue the same entries with the same sequence
//! numbers. There is one exception: when a session ends, its subscriptions are removed at once.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use sluice_delivery::{HandleId, SessionHandles};
use sluice_limits::{SUBSCRIPTION_BYTES, SharedResource, Shares, Tally};
use sluice_mqtt::{ClientId, QoS, RequestedFilter, SubscriptionOptions, TopicFilter};
use sluice_storage::{
    GroupId, LogOffset, Position, Row, StorageError, Table, TableObserver, is_integration,
};
use sluice_telemetry::metrics;
use sluice_topic_index::{Subscriber, Subscribers};

use super::client_patterns::ClientPatterns;
use super::ended::{Ended, EndedSubscription};
use super::index::{Recipients, SubscriptionIndex, group_bytes};
use super::notes::{Note, Notes};
use super::row::SubscriptionRow;
use super::samples::{FEW_RECIPIENTS, Samples};
use super::shared_group::Group;
use super::shares::SharedSubscriptions;

/// The data of a subscription in the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SubscriptionEntry {
    /// Only messages with a higher log offset match the subscription (docs/decisions/002).
    pub since: LogOffset,
    pub options: SubscriptionOptions,
    /// Whether QoS 0 messages are stored in the queue, too. This is set for integrations.
    pub queues_qos_0: bool,
    /// See [`Subscriptions::wants_copy_per_identifier`].
    pub copy_per_identifier: bool,
}

/// Estimated memory of a subscription. The session and storage each keep a copy of the filter. The
/// index shares the session's copy, unless the filter has a wildcard or a share name.
pub fn subscription_bytes(filter: &TopicFilter) -> u64 {
    let copies = if filter.is_shared() || filter.as_str().contains(['+', '#']) { 3 } else { 2 };
    SUBSCRIPTION_BYTES + copies * filter.as_str().len() as u64
}

pub struct Subscriptions {
    session_handles: Arc<SessionHandles>,
    shared: Arc<SharedSubscriptions>,
    copy_per_identifier: ClientPatterns,
    state: RwLock<SubscriptionState>,
    ended: Mutex<Ended>,
    samples: Samples,
    tally: Arc<Tally>,
    memory_shares: Arc<Shares>,
    group_shares: Arc<Shares>,
    /// Increases whenever the recipients of a message may have changed, to invalidate caches.
    version: AtomicU64,
}

#[derive(Debug, Default)]
pub(crate) struct SubscriptionState {
    /// The subscriptions as the dispatcher sees them.
    index: SubscriptionIndex<HandleId, SubscriptionEntry>,
    /// The filters of each session, as the session sees them. A [`HandleId`] identifies a session
    /// on this node, and is reused after the session has ended.
    filters: HashMap<HandleId, SubscribedFilters, ahash::RandomState>,
    notes: Notes,
    /// Estimated memory of all subscriptions.
    bytes: u64,
    /// Changes that the dispatcher has not reached yet, in log order. Bounded by the lag of the
    /// dispatcher.
    pending: VecDeque<PendingChange>,
    /// The same changes by session.
    pending_by_handle: HashMap<HandleId, SessionChanges, ahash::RandomState>,
    /// The most recently assigned [`SessionChanges::generation`].
    last_generation: u64,
    /// The sum of [`PendingChange::group_bytes`].
    pending_group_bytes: usize,
    /// No dispatcher uses `index`, so no change has to wait.
    applies_at_once: bool,
}

/// A member of a shared group.
pub(crate) type GroupMember = Subscriber<HandleId, SubscriptionEntry>;

/// The filters of one session.
#[derive(Debug)]
struct SubscribedFilters {
    /// `Subscribers` serves as a set of filters here, because it stores a single element without
    /// allocating.
    all: Subscribers<TopicFilter, ()>,
    /// The number of filters that are shared subscriptions.
    shared: usize,
    /// The sum of [`group_bytes`] over the shared filters.
    group_bytes: usize,
    /// The number of filters that contain `+`.
    plus_filters: usize,
    bytes: u64,
}

/// Pending changes of one session.
#[derive(Debug)]
struct SessionChanges {
    /// Distinguishes sessions that have used the same handle ID one after another.
    generation: u64,
    by_filter: HashMap<TopicFilter, FilterChanges, ahash::RandomState>,
}

/// Pending changes of one subscription.
#[derive(Debug, Default)]
struct FilterChanges {
    count: usize,
    /// The entry after the last change, or `None` if that change removes the subscription.
    newest: Option<SubscriptionEntry>,
}

#[derive(Debug)]
struct PendingChange {
    /// The change applies to messages with a higher log offset.
    offset: LogOffset,
    handle: HandleId,
    generation: u64,
    filter: TopicFilter,
    /// The new entry, or `None` if the subscription is removed.
    entry: Option<SubscriptionEntry>,
    /// The filter's [`group_bytes`] if the session rejoins a group while its removal is pending,
    /// because the change may then recreate the group. Otherwise, 0.
    group_bytes: usize,
}

/// Like [`group_bytes`], but 0 if the filter is not shared.
fn group_bytes_if_shared(filter: &TopicFilter) -> usize {
    if filter.is_shared() { group_bytes(filter.as_str()) } else { 0 }
}

impl Subscriptions {
    pub fn new(session_handles: Arc<SessionHandles>) -> Self {
        Self {
            session_handles,
            shared: Arc::default(),
            copy_per_identifier: ClientPatterns::default(),
            state: RwLock::default(),
            ended: Mutex::default(),
            samples: Samples::default(),
            tally: Arc::default(),
            memory_shares: Shares::new(SharedResource::SessionMemory),
            group_shares: Shares::new(SharedResource::Groups),
            version: AtomicU64::new(0),
        }
    }

    #[must_use]
    pub fn with_shared(self, shared: Arc<SharedSubscriptions>) -> Self {
        Self { shared, ..self }
    }

    #[must_use]
    pub(crate) fn with_copy_per_identifier(self, copy_per_identifier: ClientPatterns) -> Self {
        Self { copy_per_identifier, ..self }
    }

    /// Whether the client gets one copy of a message for each Subscription Identifier. Node-RED
    /// needs this, because it drops a message with several.
    pub fn wants_copy_per_identifier(&self, client_id: &ClientId) -> bool {
        self.copy_per_identifier.contains(client_id)
    }

    /// Makes every change take effect at once.
    #[must_use]
    pub(crate) fn without_dispatcher(mut self) -> Self {
        self.state.get_mut().applies_at_once = true;
        self
    }

    /// The settings of shared subscriptions.
    pub fn shared(&self) -> &Arc<SharedSubscriptions> {
        &self.shared
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, SubscriptionState> {
        self.state.read()
    }

    /// A number that changes whenever a result of [`Self::quota_cost`] may have changed. Callers
    /// use it to invalidate cached results.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Increases [`Self::version`]. Call this when the recipients of a message may have changed.
    pub fn increase_version(&self) {
        self.version.fetch_add(1, Ordering::AcqRel);
    }

    /// Applies all changes that precede a message at this log offset.
    pub(crate) fn apply_changes_before(&self, offset: LogOffset) {
        if !self.state.read().is_behind(offset) {
            return;
        }
        let mut state = self.state.write();
        while state.is_behind(offset) {
            let Some(change) = state.pending.pop_front() else { break };
            state.pending_group_bytes -= change.group_bytes;
            if state.remove_pending(&change) {
                state.apply(change.handle, &change.filter, change.entry);
            }
        }
        state.update_metrics();
        self.increase_version();
    }

    /// Returns the session's subscription with exactly this filter.
    pub fn get(&self, handle: HandleId, filter: &TopicFilter) -> Option<SubscriptionEntry> {
        self.state.read().newest(handle, filter)
    }

    /// Whether this shared subscription would create a group with the hash of an existing one.
    /// Stored messages name their group only by that hash, so the two groups would be confused.
    pub fn collides_with_group(&self, filter: &TopicFilter) -> bool {
        let hash = GroupId::of(filter.as_str());
        let state = self.state.read();
        let groups = state.index.groups();
        groups.find(filter.as_str()).is_none() && groups.by_filter_hash(hash).is_some()
    }

    /// The number of the session's subscriptions.
    pub fn count(&self, handle: HandleId) -> usize {
        self.state.read().filters.get(&handle).map_or(0, |filters| filters.all.as_slice().len())
    }

    /// The number of the session's shared subscriptions.
    pub fn count_shared(&self, handle: HandleId) -> usize {
        self.state.read().filters.get(&handle).map_or(0, |filters| filters.shared)
    }

    /// The number of the session's subscriptions whose filter contains `+`.
    pub fn count_plus_filters(&self, handle: HandleId) -> usize {
        self.state.read().filters.get(&handle).map_or(0, |filters| filters.plus_filters)
    }

    /// The number of shared subscriptions of all sessions, as the dispatcher sees them.
    pub fn count_all_shared(&self) -> usize {
        self.state.read().index.shared_len()
    }

    /// Estimated memory of all subscriptions.
    pub fn bytes(&self) -> u64 {
        self.state.read().bytes
    }

    /// Estimated memory of the session's subscriptions.
    pub fn bytes_of(&self, handle: HandleId) -> u64 {
        self.state.read().filters.get(&handle).map_or(0, |filters| filters.bytes)
    }

    pub fn filters(&self, handle: HandleId) -> Vec<TopicFilter> {
        let state = self.state.read();
        let entries = state.filters.get(&handle).map_or(&[][..], |filters| filters.all.as_slice());
        entries.iter().map(|entry| entry.key.clone()).collect()
    }

    /// If this subscription is rewritten, returns the filter that the client has requested.
    pub fn requested(&self, handle: HandleId, filter: &TopicFilter) -> Option<RequestedFilter> {
        self.state.read().notes.of(handle)?.get(filter)?.requested.clone()
    }

    pub fn note(&self, handle: HandleId, filter: &TopicFilter) -> Note {
        let state = self.state.read();
        state.notes.of(handle).and_then(|notes| notes.get(filter)).cloned().unwrap_or_default()
    }

    /// The argument for [`Outbox::set_former_filters`](sluice_delivery::Outbox::set_former_filters).
    pub fn former(&self, client_id: &ClientId) -> Vec<(TopicFilter, Option<RequestedFilter>)> {
        let Some(handle) = self.session_handles.by_client(client_id.as_str()) else {
            return Vec::new();
        };
        let mut all = Vec::new();
        for note in self.state.read().notes.of(handle.id()).into_iter().flat_map(HashMap::values) {
            all.extend(note.former.iter().cloned().map(|(filter, own)| (filter, Some(own))));
        }
        if !all.is_empty() {
            all.sort_by(|(a, _), (b, _)| a.cmp(b));
            all.extend(self.filters(handle.id()).into_iter().map(|filter| (filter, None)));
        }
        all
    }

    /// The rewritten subscriptions of a client.
    pub fn rewritten(&self, client_id: &ClientId) -> Vec<(TopicFilter, RequestedFilter)> {
        let handle = self.session_handles.by_client(client_id.as_str());
        let state = self.state.read();
        let notes = handle.and_then(|handle| state.notes.of(handle.id())).into_iter().flatten();
        notes.filter_map(|(filter, note)| Some((filter.clone(), note.requested.clone()?))).collect()
    }

    pub fn shared_filters(&self, handle: HandleId) -> Vec<TopicFilter> {
        let state = self.state.read();
        let filters = state.filters.get(&handle).filter(|filters| filters.shared > 0);
        let entries = filters.map_or(&[][..], |filters| filters.all.as_slice());
        entries
            .iter()
            .map(|entry| &entry.key)
            .filter(|filter| filter.is_shared())
            .cloned()
            .collect()
    }

    /// All shared groups, with their members in the order in which they joined.
    pub fn groups(&self) -> Vec<(TopicFilter, Vec<(HandleId, SubscriptionEntry)>)> {
        let state = self.state.read();
        let members = |group: &Group<HandleId, SubscriptionEntry>| {
            let members = group.members().map(|member| (member.key, member.entry)).collect();
            (group.filter().clone(), members)
        };
        state.index.groups().iter().map(members).collect()
    }

    /// The members of one shared group. `filter` includes `$share/` and the group's name.
    pub fn members_of(&self, filter: &str) -> Vec<(HandleId, SubscriptionEntry)> {
        let state = self.state.read();
        let group = state.index.groups().by_filter_hash(GroupId::of(filter));
        let members = group.into_iter().flat_map(Group::members);
        members.map(|member| (member.key, member.entry)).collect()
    }

    /// Returns up to `limit` sessions with a subscription that matches the topic, and the total
    /// number of matching subscriptions.
    pub fn matching(&self, topic: &str, limit: usize) -> (Vec<HandleId>, usize) {
        let mut handle_ids = Vec::new();
        let mut members = Vec::new();
        self.read().index.matches(
            topic,
            &mut |subscriber| handle_ids.push(subscriber.key),
            &mut |group| members.extend(group.members().map(|member| member.key)),
        );
        handle_ids.append(&mut members);
        let total = handle_ids.len();
        handle_ids.sort_unstable();
        handle_ids.dedup();
        handle_ids.truncate(limit);
        (handle_ids, total)
    }

    pub fn recipients(&self, topic: &str) -> Recipients {
        self.read().index.recipients(topic)
    }

    /// The tokens that a publisher pays: one for the message, one for each queue in which it will
    /// be stored, and one for each matching shared group (QUO-2). All other copies are charged when
    /// they are sent (QUO-4).
    pub fn quota_cost(&self, topic: &str, qos: QoS, publisher: &ClientId) -> u64 {
        let state = self.read();
        let mut groups = 0;
        let mut queues = Vec::new();
        let mut count_group = |_: &_| groups += 1;
        if !qos.is_acknowledged() {
            state.index.matches_groups(topic, &mut count_group);
            return 1 + groups;
        }
        state.index.matches(
            topic,
            &mut |subscriber| {
                if subscriber.entry.options.qos.is_acknowledged() {
                    queues.push((subscriber.key, subscriber.entry.options));
                }
            },
            &mut count_group,
        );
        drop(state);
        queues.retain(|(handle_id, options)| {
            let handle = self.session_handles.by_id(*handle_id);
            handle.is_some_and(|handle| {
                handle.is_persistent() && !options.excludes(|| handle.client_id() == publisher)
            })
        });
        // A session with several matching subscriptions gets one copy.
        queues.sort_unstable_by_key(|(handle_id, _)| *handle_id);
        queues.dedup_by_key(|(handle_id, _)| *handle_id);
        1 + groups + queues.len() as u64
    }

    /// Loads a stored row at startup. Returns `false` if its session has ended.
    pub fn load(&self, position: Position, key: &[u8], value: &[u8]) -> Result<bool, StorageError> {
        let (client_id, filter) = SubscriptionRow::parse_key(key)?;
        let row = SubscriptionRow::decode(value)?;
        Ok(self.put(position, &client_id, filter, &row, SubscriptionRow::note(value)))
    }

    /// Whether the key of this row belongs to a current subscription.
    pub fn contains_row(&self, row: &Row) -> bool {
        let current = |(client_id, filter): (ClientId, TopicFilter)| {
            let handle = self.session_handles.by_client(client_id.as_str())?;
            self.get(handle.id(), &filter)
        };
        let is_subscription = row.table == Table::Subscriptions;
        is_subscription && SubscriptionRow::parse_key(&row.key).ok().and_then(current).is_some()
    }

    /// Adds or replaces a subscription. Returns `false` if its session has ended, or cannot have it.
    fn put(
        &self,
        position: Position,
        client_id: &ClientId,
        filter: TopicFilter,
        row: &SubscriptionRow,
        note: Option<Note>,
    ) -> bool {
        let Some(handle) = self.session_handles.by_client(client_id.as_str()) else { return false };
        if handle.snapshot().incarnation != row.incarnation {
            return false;
        }
        let since = row.since.unwrap_or(position.offset);
        let queues_qos_0 = is_integration(client_id.as_str());
        // SUBSCRIBE refuses such a filter, but an import or an earlier release may have stored it.
        if sluice_mqtt::is_integration_topic(filter.plain()) && !queues_qos_0 {
            return false;
        }
        let copy_per_identifier = self.wants_copy_per_identifier(client_id);
        let entry =
            SubscriptionEntry { since, options: row.options, queues_qos_0, copy_per_identifier };
        let mut state = self.state.write();
        let before = state.sizes();
        if state.newest(handle.id(), &filter).is_none() {
            let added = state.filters.entry(handle.id()).or_default().add(filter.clone());
            state.bytes += added;
            self.tally.add(handle.client_id(), 1);
        }
        state.set_note(handle.id(), &filter, note);
        state.change(position, handle.id(), filter, Some(entry));
        self.update_shares(client_id, before, state.sizes());
        self.increase_version();
        true
    }

    fn delete(&self, position: Position, client_id: &ClientId, filter: TopicFilter) {
        let Some(handle) = self.session_handles.by_client(client_id.as_str()) else { return };
        let mut state = self.state.write();
        if state.newest(handle.id(), &filter).is_none() {
            return;
        }
        let before = state.sizes();
        state.set_note(handle.id(), &filter, None);
        let mut removed = 0;
        if let Entry::Occupied(mut filters) = state.filters.entry(handle.id()) {
            removed = filters.get_mut().remove(&filter);
            if filters.get().all.is_empty() {
                filters.remove();
            }
        }
        state.bytes -= removed;
        self.tally.remove(handle.client_id(), 1);
        state.change(position, handle.id(), filter, None);
        self.update_shares(client_id, before, state.sizes());
        self.increase_version();
    }

    /// Attributes a change of [`SubscriptionState::sizes`] to a client. All members of a group
    /// belong to one tenant.
    fn update_shares(&self, client_id: &ClientId, before: [u64; 2], after: [u64; 2]) {
        self.memory_shares.replace(client_id, before[0], after[0]);
        self.group_shares.replace(client_id, before[1], after[1]);
    }

    /// Divides `mqtt.sessions-max-bytes`. Sessions add their own memory to it.
    pub fn memory_shares(&self) -> &Arc<Shares> {
        &self.memory_shares
    }

    pub fn group_shares(&self) -> &Arc<Shares> {
        &self.group_shares
    }

    /// Counts the subscriptions as the sessions see them.
    pub fn tally(&self) -> &Arc<Tally> {
        &self.tally
    }

    pub fn samples(&self) -> &Samples {
        &self.samples
    }

    /// The subscribers of a topic, provided that they are few, and all offline.
    pub fn offline_subscribers(&self, topic: &str) -> Option<Vec<ClientId>> {
        let (handles, total) = self.matching(topic, FEW_RECIPIENTS);
        let offline = |id| {
            let handle = self.session_handles.by_id(id)?;
            let is_online = handle.is_connected() || handle.is_connected_remotely();
            let client_id = handle.client_id();
            (!is_online && !is_integration(client_id.as_str())).then(|| client_id.clone())
        };
        (total <= FEW_RECIPIENTS).then(|| handles.into_iter().map(offline).collect())?
    }

    /// Returns the subscriptions that [`Self::remove_all`] has removed since the last call.
    pub fn take_ended(&self) -> Vec<EndedSubscription> {
        self.ended.lock().take()
    }

    /// Removes all subscriptions of a session that has ended, without waiting for the dispatcher.
    pub fn remove_all(&self, handle: HandleId) {
        let session = self.session_handles.by_id(handle);
        let mut state = self.state.write();
        let before = state.sizes();
        let SubscriptionState { index, filters, notes, bytes, pending_by_handle, .. } = &mut *state;
        let removed = filters.remove(&handle).unwrap_or_default();
        *bytes -= removed.bytes;
        if let Some(session) = &session {
            self.tally.set(session.client_id(), 0);
        }
        // The index may also contain subscriptions of this session whose removal is still pending.
        let changes = pending_by_handle.remove(&handle);
        let changed = changes.iter().flat_map(|changes| changes.by_filter.keys());
        for filter in removed.all.as_slice().iter().map(|filter| &filter.key).chain(changed) {
            let Some(entry) = index.unsubscribe(filter, &handle) else { continue };
            if let Some(group) = index.group_mut(filter) {
                group.add_former_member(entry.since);
            }
            if let Some(session) = session.as_ref().filter(|_| removed.all.get(filter).is_some()) {
                let note = notes.of(handle).and_then(|notes| notes.get(filter));
                let own = note.and_then(|note| note.requested.as_ref()).map(|own| own.filter());
                self.ended.lock().note(session.client_id(), filter, own, entry.options.qos);
            }
        }
        notes.remove_all(handle);
        if let Some(session) = &session {
            self.update_shares(session.client_id(), before, state.sizes());
        }
        state.update_metrics();
        self.increase_version();
    }
}

impl Default for SubscribedFilters {
    fn default() -> Self {
        Self { all: Subscribers::None, shared: 0, group_bytes: 0, plus_filters: 0, bytes: 0 }
    }
}

impl SubscribedFilters {
    /// Returns the number of bytes added.
    fn add(&mut self, filter: TopicFilter) -> u64 {
        let is_shared = filter.is_shared();
        let has_plus = filter.plain().contains('+');
        let bytes = subscription_bytes(&filter);
        let group_bytes = group_bytes_if_shared(&filter);
        if self.all.insert(filter, ()).is_some() {
            return 0;
        }
        self.shared += usize::from(is_shared);
        self.group_bytes += group_bytes;
        self.plus_filters += usize::from(has_plus);
        self.bytes += bytes;
        bytes
    }

    /// Returns the number of bytes freed.
    fn remove(&mut self, filter: &TopicFilter) -> u64 {
        if self.all.remove(filter).is_none() {
            return 0;
        }
        let bytes = subscription_bytes(filter);
        self.shared -= usize::from(filter.is_shared());
        self.group_bytes -= group_bytes_if_shared(filter);
        self.plus_filters -= usize::from(filter.plain().contains('+'));
        self.bytes -= bytes;
        bytes
    }
}

impl SubscriptionState {
    pub(crate) fn index(&self) -> &SubscriptionIndex<HandleId, SubscriptionEntry> {
        &self.index
    }

    /// Whether there are pending changes that precede a message at this log offset.
    pub(crate) fn is_behind(&self, offset: LogOffset) -> bool {
        self.pending.front().is_some_and(|change| change.offset < offset)
    }

    /// The sum of [`group_bytes`] over all groups, including those that pending changes may create.
    pub(crate) fn group_bytes(&self) -> usize {
        self.index.group_bytes() + self.pending_group_bytes
    }

    /// The memory of all subscriptions, and the size of the groups if it is limited, as in a cluster.
    fn sizes(&self) -> [u64; 2] {
        [self.bytes, if self.applies_at_once { self.index.group_bytes() as u64 } else { 0 }]
    }

    /// The sum of [`group_bytes`] over the session's groups.
    pub(crate) fn group_bytes_of(&self, handle: HandleId) -> usize {
        self.filters.get(&handle).map_or(0, |filters| filters.group_bytes)
    }

    /// The subscription as the session sees it.
    fn newest(&self, handle: HandleId, filter: &TopicFilter) -> Option<SubscriptionEntry> {
        let changes = self.pending_by_handle.get(&handle);
        match changes.and_then(|changes| changes.by_filter.get(filter)) {
            Some(FilterChanges { newest, .. }) => *newest,
            None => self.index.get(filter, &handle).copied(),
        }
    }

    /// Removes a change from `pending_by_handle`, because the dispatcher has reached it. Returns
    /// `false` if its session has ended. Then the handle ID may already belong to another session.
    fn remove_pending(&mut self, change: &PendingChange) -> bool {
        let Entry::Occupied(mut changes) = self.pending_by_handle.entry(change.handle) else {
            return false;
        };
        if changes.get().generation != change.generation {
            return false;
        }
        let by_filter = &mut changes.get_mut().by_filter;
        if let Some(FilterChanges { count, .. }) = by_filter.get_mut(&change.filter) {
            *count -= 1;
            if *count == 0 {
                by_filter.remove(&change.filter);
            }
        }
        if by_filter.is_empty() {
            changes.remove();
        }
        true
    }

    /// Adds, changes or removes a subscription, as of a log position. A new subscription is applied
    /// at once, because its entry contains the position from which it gets messages. Other changes
    /// are pending until the dispatcher has reached them, and so is a new subscription that follows
    /// a pending removal of the same filter.
    fn change(
        &mut self,
        position: Position,
        handle: HandleId,
        filter: TopicFilter,
        entry: Option<SubscriptionEntry>,
    ) {
        let changes = self.pending_by_handle.get(&handle);
        let is_pending = changes.is_some_and(|changes| changes.by_filter.contains_key(&filter));
        let is_new = !is_pending && self.index.get(&filter, &handle).is_none();
        if self.applies_at_once || (is_new && entry.is_some()) {
            self.apply(handle, &filter, entry);
        } else {
            let changes = self.pending_by_handle.entry(handle).or_insert_with(|| {
                self.last_generation += 1;
                SessionChanges { generation: self.last_generation, by_filter: HashMap::default() }
            });
            let FilterChanges { count, newest } =
                changes.by_filter.entry(filter.clone()).or_default();
            let follows_removal = is_pending && newest.is_none();
            let group_bytes = if follows_removal { group_bytes_if_shared(&filter) } else { 0 };
            self.pending_group_bytes += group_bytes;
            *count += 1;
            *newest = entry;
            let offset = position.offset;
            let generation = changes.generation;
            let change = PendingChange { offset, handle, generation, filter, entry, group_bytes };
            self.pending.push_back(change);
        }
        self.update_metrics();
    }

    fn apply(&mut self, handle: HandleId, filter: &TopicFilter, entry: Option<SubscriptionEntry>) {
        match entry {
            Some(entry) => drop(self.index.subscribe(filter, handle, entry)),
            None => drop(self.index.unsubscribe(filter, &handle)),
        }
    }

    fn set_note(&mut self, handle: HandleId, filter: &TopicFilter, note: Option<Note>) {
        let Some(filters) = self.filters.get_mut(&handle) else { return };
        let growth = self.notes.set(handle, filter, note);
        filters.bytes = filters.bytes.saturating_add_signed(growth);
        self.bytes = self.bytes.saturating_add_signed(growth);
    }

    fn update_metrics(&self) {
        metrics::SUBSCRIPTIONS.set(self.index.len() as i64);
        metrics::TRIE_SIZE.set(self.index.len() as i64);
        metrics::TRIE_NODES.set(self.index.nodes() as i64);
    }
}

impl TableObserver for Subscriptions {
    fn unsynced_rows(&self) -> Vec<(LogOffset, Row)> {
        let (mut handles, mut rows) = (Vec::new(), Vec::new());
        self.session_handles.each(|handle| handles.push(Arc::clone(handle)));
        for handle in handles.iter().filter(|handle| !handle.is_persistent()) {
            let incarnation = handle.snapshot().incarnation;
            for filter in self.filters(handle.id()) {
                let Some(entry) = self.get(handle.id(), &filter) else { continue };
                let row = SubscriptionRow { options: entry.options, incarnation, since: None };
                let key = SubscriptionRow::key(handle.client_id(), &filter);
                let value = Some(row.encode());
                rows.push((entry.since, Row { table: Table::Subscriptions, key, value }));
            }
        }
        rows
    }

    fn apply(&self, position: Position, row: &Row) {
        let parsed = SubscriptionRow::parse_key(&row.key).and_then(|(client_id, filter)| {
            let value = row.value.as_deref().map(SubscriptionRow::decode).transpose()?;
            Ok((client_id, filter, value))
        });
        match parsed {
            Ok((client_id, filter, Some(value))) => {
                let note = row.value.as_deref().and_then(SubscriptionRow::note);
                self.put(position, &client_id, filter, &value, note);
            }
            Ok((client_id, filter, None)) => self.delete(position, &client_id, filter),
            Err(error) => tracing::error!(%error, "skipping a subscription that cannot be decoded"),
        }
    }
}

#[cfg(test)]
mod tests {
    use sluice_delivery::SessionSnapshot;

    use super::*;
    use crate::test_support::{FIRST, at};

    fn filter() -> TopicFilter {
        TopicFilter::new("a/+").expect("a valid filter")
    }

    fn row(client_id: &ClientId, subscription_id: Option<u32>) -> Row {
        let options =
            SubscriptionOptions { subscription_id, ..SubscriptionOptions::v3(QoS::AtLeastOnce) };
        let value = SubscriptionRow { options, incarnation: FIRST, since: Some(LogOffset::new(1)) }
            .encode();
        let key = SubscriptionRow::key(client_id, &filter());
        Row { table: Table::Subscriptions, key, value: Some(value) }
    }

    fn deletion(client_id: &ClientId) -> Row {
        Row { value: None, ..row(client_id, None) }
    }

    /// The subscription IDs that the dispatcher finds for a matching topic.
    fn matching(subscriptions: &Subscriptions) -> Vec<Option<u32>> {
        let (mut found, state) = (Vec::new(), subscriptions.read());
        let mut plain = |subscriber: &Subscriber<HandleId, SubscriptionEntry>| {
            found.push(subscriber.entry.options.subscription_id);
        };
        state.index.matches("a/b", &mut plain, &mut |_| {});
        found
    }

    fn fixture(name: &str) -> (Arc<SessionHandles>, Subscriptions, ClientId) {
        let (session_handles, client_id) =
            (Arc::new(SessionHandles::default()), ClientId::new(name));
        let session = SessionSnapshot {
            incarnation: FIRST,
            persistent: true,
            outbox: None,
            ..SessionSnapshot::default()
        };
        session_handles.ensure(&client_id).set(session);
        let subscriptions = Subscriptions::new(Arc::clone(&session_handles));
        (session_handles, subscriptions, client_id)
    }

    /// INV-2: the dispatcher sees the subscriptions as of the message's position. The session sees
    /// its changes at once.
    #[test]
    fn the_dispatcher_sees_changes_later_than_the_session() {
        let (session_handles, subscriptions, client_id) = fixture("c");
        let handle = session_handles.ensure(&client_id).id();
        let seen_by_session = || {
            subscriptions
                .get(handle, &filter())
                .map(|subscription| subscription.options.subscription_id)
        };
        subscriptions.apply(at(1), &row(&client_id, Some(7)));
        subscriptions.apply(at(10), &row(&client_id, Some(8)));
        subscriptions.apply(at(20), &deletion(&client_id));
        assert_eq!((seen_by_session(), subscriptions.count(handle)), (None, 0));
        assert_eq!((subscriptions.bytes(), subscriptions.bytes_of(handle)), (0, 0));
        subscriptions.apply(at(30), &row(&client_id, Some(9)));
        assert_eq!((seen_by_session(), subscriptions.count(handle)), (Some(Some(9)), 1));
        for (position, expected) in [(10, Some(7)), (11, Some(8)), (31, Some(9))] {
            subscriptions.apply_changes_before(LogOffset::new(position));
            assert_eq!(matching(&subscriptions), [expected], "at {position}");
        }
        subscriptions.apply(at(40), &deletion(&client_id));
        subscriptions.apply_changes_before(LogOffset::new(41));
        assert_eq!(subscriptions.state.read().index.len(), 0);
    }

    /// SUB-2.
    #[test]
    fn changes_are_applied_in_order() {
        let (_session_handles, subscriptions, client_id) = fixture("c");
        subscriptions.apply(at(1), &row(&client_id, Some(7)));
        subscriptions.apply(at(10), &deletion(&client_id));
        subscriptions.apply(at(20), &row(&client_id, Some(8)));
        subscriptions.apply_changes_before(LogOffset::new(15));
        assert!(matching(&subscriptions).is_empty());
        subscriptions.apply(at(30), &row(&client_id, Some(9)));
        for (position, expected) in [(21, Some(8)), (31, Some(9))] {
            subscriptions.apply_changes_before(LogOffset::new(position));
            assert_eq!(matching(&subscriptions), [expected], "at {position}");
        }
    }

    /// INV-2: pending changes of a session that has ended do not affect the next one with the same
    /// handle ID.
    #[test]
    fn pending_changes_of_an_ended_session_are_skipped() {
        let (session_handles, subscriptions, client_id) = fixture("c");
        let handle = session_handles.ensure(&client_id).id();
        subscriptions.apply(at(1), &row(&client_id, Some(7)));
        subscriptions.apply(at(10), &deletion(&client_id));
        subscriptions.remove_all(handle);
        subscriptions.apply(at(20), &row(&client_id, Some(8)));
        subscriptions.apply(at(30), &row(&client_id, Some(9)));
        subscriptions.apply_changes_before(LogOffset::new(25));
        assert_eq!(matching(&subscriptions), [Some(8)]);
        let newest = subscriptions
            .get(handle, &filter())
            .map(|subscription| subscription.options.subscription_id);
        assert_eq!(newest, Some(Some(9)));
        subscriptions.apply_changes_before(LogOffset::new(31));
        assert_eq!(matching(&subscriptions), [Some(9)]);
        assert_eq!((subscriptions.count(handle), subscriptions.count_shared(handle)), (1, 0));
        let bytes = subscription_bytes(&filter());
        assert_eq!((subscriptions.bytes(), subscriptions.bytes_of(handle)), (bytes, bytes));
    }

    #[test]
    fn an_ended_session_has_no_subscriptions() {
        let (session_handles, subscriptions, client_id) = fixture("c");
        let handle = session_handles.ensure(&client_id).id();
        subscriptions.apply(at(1), &row(&client_id, Some(7)));
        subscriptions.apply(at(10), &deletion(&client_id));
        subscriptions.apply(at(20), &row(&client_id, Some(8)));
        subscriptions.remove_all(handle);
        assert!(matching(&subscriptions).is_empty());
        subscriptions.apply_changes_before(LogOffset::new(100));
        assert_eq!(subscriptions.state.read().index.len(), 0);
    }

    /// MEM-8: the estimate covers all copies of a long filter in `Subscriptions`, plus the copy in
    /// storage.
    #[test]
    fn a_long_filter_uses_no_more_memory_than_estimated() {
        const LENGTH: u64 = 60_000;
        for (start, end) in
            [("", ""), ("", "/#"), ("+/", ""), ("$share/g/", ""), ("$share/g/", "/#")]
        {
            let (_session_handles, subscriptions, client_id) = fixture("c");
            let subscribe = |n: u64| {
                let text = format!("{start}{n}{}{end}", "x".repeat(LENGTH as usize));
                let filter = TopicFilter::new(&text).expect("a valid filter");
                let key = SubscriptionRow::key(&client_id, &filter);
                subscriptions.apply(at(n), &Row { key, ..row(&client_id, None) });
            };
            let used = allocation_counter::measure(|| (0..50).for_each(subscribe)).bytes_current;
            let (used, estimated) = (used as u64 / 50, subscriptions.bytes() / 50);
            // The copy in storage is not measured, so add it. Allow an error of a quarter of the
            // filter's length.
            assert!(used + LENGTH < estimated + LENGTH / 4, "{start}…{end}: {used}, {estimated}");
        }
    }
}
