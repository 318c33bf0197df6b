//! Moves messages of shared groups between queues (docs/decisions/010): from a group's backlog to
//! members that can take them, and from the queue of a member that is offline, or whose session
//! ends, back to the group.
//!
//! Each move is written to the log, and names the entry in the old queue. When the dispatcher reads
//! the move, it stores the copy in the new queue and then removes the entry from the old one. So a
//! crash at any time leaves the message in at least one of the two queues.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use sluice_delivery::{HandleId, ReturnedMessage, SessionHandles, SessionSnapshot};
use sluice_limits::{BATCH_BYTES, BATCH_MESSAGES};
use sluice_mqtt::{ClientId, QoS, TopicFilter};
use sluice_storage::facts::Journal;
use sluice_storage::{
    AddressedCopy, AddressedRecord, CopyOrigin, Epoch, Incarnation, LocalLog, MessageRef,
    MovedFrom, QueueAppender, QueueKey, QueuedMessage, SessionQueues, SourceQueue, StorageError,
    pending_append,
};
use sluice_telemetry::{Direction, DropReason, clock};

use super::returns::{NO_QUEUE, Returns};
use super::state::MoveState;
use crate::addressed::append::{AddressedAppend, Destination, backlog_copy};
use crate::groups::backlog_queues::BacklogQueues;
use crate::groups::backlogs::{BacklogSnapshot, GroupBacklogs};
use crate::groups::members::GroupMembers;
use crate::progress::Progress;
use crate::subscriptions::shared_group::{Eligible, Group, MemberState, Pick, Policy};
use crate::subscriptions::table::{GroupMember, SubscriptionEntry, Subscriptions};

/// The size of a *page*: the messages that are read and moved at a time. For a backlog, the number
/// of messages varies (see [`Mover::backlog_page_size`]).
const PAGE_MESSAGES: usize = 256;
const PAGE_BYTES: usize = 1 << 20;
/// How many messages one *pass* (a call of [`GroupRedelivery::deliver_backlogs`]) moves out of all
/// backlogs together. This must stay below the number of moves that a commit stores
/// (`decisions::MAX_STORED`), so that duplicates of these moves are detected even after a restart.
const MAX_MOVES_PER_PASS: usize = 2048;
/// How many backlogs are delivered concurrently, so that they wait for the log at the same time.
const CONCURRENT_BACKLOGS: usize = 64;
/// See [`MoveState::large_returns`].
const LARGE_RETURN_BYTES: usize = 64 << 10;
/// How often, and for how long, [`GroupRedelivery::wait_for_commit`] checks for the commit.
const COMMIT_POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_COMMIT_WAIT: Duration = Duration::from_secs(3);

/// The queue of a member that returns its messages to the groups.
#[derive(Clone, Debug)]
pub struct MemberQueue {
    pub queue: QueueKey,
    pub incarnation: Incarnation,
    /// The epoch of the connection that claimed the session.
    pub epoch: Epoch,
    /// The member's session has ended. In that case, the member also returns messages that were
    /// already sent at QoS 1 (SHR-5). If the group has other members, but none can take a message
    /// now, the message goes to the backlog.
    pub session_ended: bool,
}

/// Lets sessions move messages between shared groups and their members.
#[derive(Clone)]
pub struct GroupRedelivery {
    mover: Arc<Mover>,
    passes: Arc<Mutex<PassHistory>>,
}

/// Plans moves, and writes them to the log.
pub(crate) struct Mover {
    pub(crate) session_handles: Arc<SessionHandles>,
    pub(crate) subscriptions: Arc<Subscriptions>,
    pub(crate) members: Arc<GroupMembers>,
    pub(crate) backlogs: Arc<GroupBacklogs>,
    pub(crate) backlog_queues: Arc<BacklogQueues>,
    pub(crate) moves: Arc<MoveState>,
    pub(crate) returns: Arc<Returns>,
    pub(crate) progress: Arc<Progress>,
    pub(crate) log: Arc<dyn LocalLog>,
    pub(crate) session_queues: Arc<dyn SessionQueues>,
    pub(crate) appender: Arc<dyn QueueAppender>,
}

/// What one call of [`GroupRedelivery::deliver_backlogs`] remembers for the next.
#[derive(Clone, Copy, Default)]
struct PassHistory {
    /// The number of passes so far.
    count: usize,
    /// How many backlogs delivered or dropped messages in the last pass, or were skipped because
    /// others had used up [`MAX_MOVES_PER_PASS`].
    active_backlogs: usize,
}

/// Copies that return to their groups.
#[derive(Debug)]
pub struct ReturnedCopies(Vec<AddressedAppend>);

/// A member whose messages are being returned to their groups.
#[derive(Clone, Copy)]
struct ReturningMember<'a> {
    member: &'a MemberQueue,
    /// Messages with lower sequence numbers may have been sent to the client.
    sent_below: u64,
}

/// What to do with a page of messages.
#[derive(Default)]
struct MovePlan {
    /// Sequence numbers of messages that have expired, or that nobody is allowed to receive.
    dropped: Vec<u64>,
    moves: Vec<(Destination, Vec<(MessageRef, AddressedCopy)>)>,
    /// Some messages have to wait, because no member can take them.
    has_waiting: bool,
}

/// How many more messages each member can take. Looked up on first use, and then counted down.
type Capacities = Mutex<HashMap<HandleId, usize, ahash::RandomState>>;

/// What the backlogs share during one call of [`GroupRedelivery::deliver_backlogs`].
struct BacklogPass {
    /// A client can be a member of several groups.
    capacities: Capacities,
    /// Each backlog's share of [`MAX_MOVES_PER_PASS`].
    max_page_size: usize,
    moves_left: AtomicUsize,
}

impl GroupRedelivery {
    pub(crate) fn new(mover: Mover) -> Self {
        Self { mover: Arc::new(mover), passes: Arc::default() }
    }

    /// Prepares to return the messages of a client without a queue. Drops those whose groups have
    /// no members any more.
    pub fn prepare_return(
        &self,
        client_id: &ClientId,
        messages: &[ReturnedMessage],
    ) -> ReturnedCopies {
        let mut plan = MovePlan::default();
        for (message, source) in messages {
            let Some(backlog) = self.mover.members.backlog_of(source.group()) else {
                let client = client_id.as_str();
                let topic = message.view().topic;
                let reason = DropReason::SessionEnded;
                sluice_telemetry::record_dropped(reason, Direction::Outbound, client, topic, 1);
                continue;
            };
            // The client has no queue, so the move names the log record from which it got the
            // message. This lets crash recovery skip the messages that were already returned.
            let moved_from = MovedFrom::returned(*source);
            let copy = backlog_copy(message, CopyOrigin::Moved(moved_from));
            plan.add(Destination::backlog(backlog), message, copy);
        }
        ReturnedCopies(plan.into_appends())
    }

    /// Moves messages back to their groups if members without a queue had not acknowledged them
    /// when the previous run ended.
    pub async fn return_after_crash(&self) {
        let unacknowledged = &self.mover.moves.unacknowledged_without_queue;
        let messages = unacknowledged.recovered();
        if messages.is_empty() {
            return;
        }
        // The members are gone, so their client IDs are unknown.
        let returned = self.prepare_return(&ClientId::new(""), &messages);
        self.store_returned(returned).await;
        unacknowledged.forget_recovered();
    }

    /// Waits for at most `MAX_COMMIT_WAIT` until the dispatcher's committed state lists no
    /// unacknowledged messages of members without a queue. Messages that are still listed would
    /// return to their groups again after a restart. Call this after all connections have ended.
    pub async fn wait_for_commit(&self) {
        let unacknowledged = &self.mover.moves.unacknowledged_without_queue;
        let committed = async {
            while unacknowledged.needs_commit() {
                tokio::time::sleep(COMMIT_POLL_INTERVAL).await;
            }
        };
        drop(tokio::time::timeout(MAX_COMMIT_WAIT, committed).await);
    }

    /// Appends the copies to the log, and waits until they are stored.
    pub async fn store_returned(&self, ReturnedCopies(copies): ReturnedCopies) {
        let is_large = copies.iter().any(|append| append.bytes() >= LARGE_RETURN_BYTES);
        let _turn = if is_large { Some(self.mover.moves.large_returns.lock().await) } else { None };
        self.mover.returns.append(&copies).await;
    }

    /// Waits until the messages of all moves planned so far are in their new queues. Call this
    /// before returning the messages of an offline member: new plans skip such a member, but an
    /// earlier plan may still add to its queue.
    pub async fn wait_for_planned_moves(&self) {
        drop(self.mover.moves.planned_moves.write().await);
    }

    /// Waits for a call of [`Self::notify`] or a new message in a backlog. Cancel safe: yes.
    pub async fn changed(&self) {
        self.mover.backlogs.changed().await;
    }

    /// Signals that a member may be able to take messages, or may have to return some.
    pub fn notify(&self) {
        self.mover.backlogs.notify();
    }

    /// Delivers one page of each backlog. Returns:
    ///
    /// * `Some(true)` if any message has left a backlog,
    /// * `Some(false)` if messages are waiting, but none could be delivered yet,
    /// * `None` if no message waits for a connected member.
    ///
    /// An error in one backlog must not delay the others, so this returns an error only if the
    /// result would otherwise be `None`. The next call tries that backlog again.
    pub async fn deliver_backlogs(&self) -> Result<Option<bool>, StorageError> {
        let mover = &self.mover;
        let mut backlogs = mover.backlogs.nonempty();
        // The backlogs share the limits of a pass, so they take turns at going first.
        let PassHistory { count, active_backlogs } = *self.passes.lock();
        let first = count % backlogs.len().max(1);
        backlogs.rotate_left(first);
        let pass = &BacklogPass {
            capacities: Capacities::default(),
            max_page_size: MAX_MOVES_PER_PASS / active_backlogs.clamp(1, CONCURRENT_BACKLOGS),
            moves_left: AtomicUsize::new(MAX_MOVES_PER_PASS),
        };
        let deliver = |backlog: BacklogSnapshot| async move {
            mover.deliver_backlog(&backlog, pass).await.inspect_err(|error| {
                let group = &*backlog.filter;
                tracing::debug!(group, %error, "cannot deliver a backlog; will retry");
            })
        };
        let mut results = stream::iter(backlogs).map(deliver).buffer_unordered(CONCURRENT_BACKLOGS);
        let mut moved = None;
        let mut last_error = None;
        let mut active_backlogs = 0;
        while let Some(result) = results.next().await {
            match result {
                Ok(result) => {
                    active_backlogs += usize::from(result == Some(true));
                    moved = moved.max(result);
                }
                Err(error) => last_error = Some(error),
            }
        }
        *self.passes.lock() = PassHistory { count: count.wrapping_add(1), active_backlogs };
        match (moved, last_error) {
            (None, Some(error)) => Err(error),
            _ => Ok(moved),
        }
    }

    /// Whether any backlog may hold messages that no connected member is allowed to receive.
    pub fn may_hold_denied_messages(&self) -> bool {
        self.mover.backlogs.may_hold_denied_messages()
    }

    /// Retries the messages that no connected member was allowed to receive. Call this when a
    /// member has connected, or permissions may have changed.
    pub fn retry_denied(&self) {
        self.mover.backlogs.retry_denied();
    }

    /// Removes the backlogs of groups that have no members any more.
    pub async fn remove_unused_backlogs(&self) {
        let remove_if_unused = |backlog: BacklogSnapshot| async move {
            if self.mover.is_unused(&backlog) {
                match backlog.incarnation {
                    Some(incarnation) => self.mover.delete_backlog(&backlog, incarnation).await,
                    None => self.mover.backlogs.forget(&backlog),
                }
            }
        };
        join_all(self.mover.backlogs.all().into_iter().map(remove_if_unused)).await;
    }

    /// Whether a connected member of one of this client's groups can take messages now. Returns
    /// `None` if no member is connected. `cache` contains the results for groups that were already
    /// checked.
    pub fn can_redeliver(
        &self,
        client_id: &ClientId,
        cache: &mut HashMap<TopicFilter, Option<bool>>,
    ) -> Option<bool> {
        let mover = &self.mover;
        let handle = mover.session_handles.by_client(client_id.as_str())?;
        let filters = mover.subscriptions.shared_filters(handle.id());
        let subscriptions = mover.subscriptions.read();
        let results = filters.iter().map(|filter| {
            *cache.entry(filter.clone()).or_insert_with(|| {
                let group = subscriptions.index().groups().by_filter(filter.as_str())?;
                let is_any_connected = mover.has_connected_member(group);
                is_any_connected.then(|| mover.has_capacity(group))
            })
        });
        results.max().flatten()
    }

    /// Persistent members that are not connected. They may have messages to return.
    pub fn offline_members(&self) -> Vec<ClientId> {
        let subscriptions = self.mover.subscriptions.read();
        let members = subscriptions.index().groups().iter().flat_map(Group::members);
        let handle_ids: HashSet<HandleId> = members.map(|member| member.key).collect();
        drop(subscriptions);
        let handles = handle_ids.into_iter().filter_map(|id| self.mover.session_handles.by_id(id));
        let offline = handles.filter(|handle| handle.is_persistent() && !handle.is_connected());
        offline.map(|handle| handle.client_id().clone()).collect()
    }

    /// Moves the shared-group messages in a member's queue back to their groups. No connection may
    /// read the queue meanwhile. Returns `false` if some messages have to stay, because no other
    /// member can take them.
    pub async fn return_messages(&self, member: &MemberQueue) -> Result<bool, StorageError> {
        let queue = &member.queue;
        let incarnation = member.incarnation;
        let queues = &self.mover.session_queues;
        let state = queues.open_with_epoch(queue, incarnation, member.epoch).await?;
        let _opened = OpenedQueue { queues: &**queues, member, sent_below: state.sent_below };
        self.return_pages(member, state.sent_below).await
    }

    async fn return_pages(
        &self,
        member: &MemberQueue,
        sent_below: u64,
    ) -> Result<bool, StorageError> {
        let MemberQueue { queue, incarnation, epoch, session_ended: _ } = member;
        let from = Arc::new(SourceQueue {
            queue: queue.clone(),
            incarnation: *incarnation,
            epoch: Some(*epoch),
        });
        let queues = &self.mover.session_queues;
        let mut after = 0;
        let mut all_returned = true;
        let returning = ReturningMember { member, sent_below };
        // The end of the queue when the first page was read. The member's other subscriptions may
        // keep adding messages, but its groups do not: they choose only connected members, and the
        // caller has waited for the messages that they assigned earlier.
        let mut initial_end = None;
        loop {
            let page = queues.read(queue, *incarnation, after, PAGE_MESSAGES, PAGE_BYTES).await?;
            let Some(last) = page.messages.last() else { return Ok(all_returned) };
            after = last.seq;
            let _planned = self.mover.moves.planned_moves.read().await;
            let capacities = Capacities::default();
            let plan = self.mover.plan(&from, &page.messages, Some(returning), &capacities);
            all_returned &= !plan.has_waiting;
            match self.mover.execute(&from, plan).await {
                // The session must end, because that frees space. Removing its queue counts the
                // remaining messages as dropped.
                Err(StorageError::Rejected(_)) if member.session_ended => return Ok(false),
                result => result?,
            };
            if after + 1 >= *initial_end.get_or_insert(page.next_seq) {
                return Ok(all_returned);
            }
        }
    }
}

impl Mover {
    /// Whether the group has no members, and all records for its backlog have been processed.
    fn is_unused(&self, backlog: &BacklogSnapshot) -> bool {
        self.progress.stored_offset() >= backlog.end
            && self.subscriptions.read().index().groups().by_filter(&backlog.filter).is_none()
    }

    /// Appends a record that tells the dispatcher to delete the backlog.
    async fn delete_backlog(&self, backlog: &BacklogSnapshot, incarnation: Incarnation) {
        let (callback, mut pending) = pending_append();
        let queue = backlog.queue.clone();
        let record = AddressedRecord::backlog_deletion(queue, incarnation, clock::wall_ms());
        self.log.append_addressed(record, callback, 0);
        // If this fails, the next call of `remove_unused_backlogs` repeats it.
        pending.outcome().await;
    }

    /// Delivers one page. See [`GroupRedelivery::deliver_backlogs`] for the result. The result is
    /// also `Some(true)` if other backlogs have used up the moves of this pass.
    async fn deliver_backlog(
        &self,
        backlog: &BacklogSnapshot,
        pass: &BacklogPass,
    ) -> Result<Option<bool>, StorageError> {
        let Some(incarnation) = backlog.incarnation else { return Ok(None) };
        let is_all_stored = self.progress.stored_offset() >= backlog.end;
        let Some(page_size) = self.backlog_page_size(&backlog.filter) else { return Ok(None) };
        let page_size = page_size.min(pass.max_page_size);
        if pass.moves_left.load(Ordering::Relaxed) == 0 {
            return Ok(Some(true));
        }
        let queue = backlog.queue.clone();
        self.backlog_queues.open(&queue, incarnation).await?;
        let from = Arc::new(SourceQueue { queue, incarnation, epoch: None });
        let mut after = backlog.last_denied_seq;
        loop {
            let page =
                self.session_queues.read(&from.queue, incarnation, after, page_size, PAGE_BYTES);
            let page = match page.await {
                Ok(page) => page,
                Err(StorageError::Fenced) => return Ok(None),
                Err(error) => return Err(error),
            };
            if page.messages.is_empty() {
                let is_empty = is_all_stored && self.backlogs.mark_empty(backlog, after);
                return Ok((!is_empty).then_some(false));
            }
            let _planned = self.moves.planned_moves.read().await;
            if after > 0 && !self.backlogs.still_skips(&backlog.filter, after) {
                // A member has connected in the meantime, and must get the skipped messages first.
                return Ok(Some(false));
            }
            let count = page.messages.len().min(pass.moves_left.load(Ordering::Relaxed));
            let messages = &page.messages[..count];
            let Some(last) = messages.last() else { return Ok(Some(true)) };
            let plan = self.plan(&from, messages, None, &pass.capacities);
            if !plan.is_empty() {
                pass.moves_left.fetch_sub(plan.moved_seqs().len(), Ordering::Relaxed);
                let is_almost_empty = page.next_seq.saturating_sub(last.seq + 1) <= count as u64;
                if is_almost_empty && !plan.has_waiting {
                    // Hold the group's new messages in memory, so that the backlog can become
                    // empty (see `held_messages`).
                    self.moves.held.lock().request(&backlog.filter);
                }
                return self.execute(&from, plan).await.map(Some);
            }
            // No connected member is allowed to receive any of these messages.
            if !self.backlogs.skip_denied(backlog, last.seq) {
                return Ok(Some(false));
            }
            after = last.seq;
        }
    }

    /// How many messages to read from a group's backlog, or `None` if no member is connected. The
    /// next page is read only after this page's moves have gone through the log, so the page size
    /// limits the group's rate until the backlog is empty.
    fn backlog_page_size(&self, filter: &str) -> Option<usize> {
        let subscriptions = self.subscriptions.read();
        let group = subscriptions.index().groups().by_filter(filter)?;
        // A member without a queue can be below its Receive Maximum although its socket is full, so
        // count its capacity only if its outbox is empty.
        let has_space = |member: &HandleId| {
            let session = self.session_handles.by_id(*member).map(|handle| handle.snapshot());
            let SessionSnapshot { persistent, outbox, .. } = session.unwrap_or_default();
            persistent || outbox.is_none_or(|outbox| outbox.status().buffered == 0)
        };
        let members = group.members().map(|member| member.key).filter(has_space);
        let capacity: usize = members.map(|member| self.members.capacity(member)).sum();
        let size = capacity.max(PAGE_MESSAGES);
        self.has_connected_member(group).then_some(size)
    }

    /// Decides where the messages of a page go. They come from the queue of `returning`, or from a
    /// backlog if that is `None`.
    ///
    /// If no member can take a message, it stays in its queue, and so do the later ones of its
    /// group. There are two exceptions. A member that has left the group, or whose session has
    /// ended, moves the message to the backlog for the other members. And a message that no
    /// connected member is allowed to receive does not delay others.
    fn plan(
        &self,
        from: &Arc<SourceQueue>,
        messages: &[QueuedMessage],
        returning: Option<ReturningMember<'_>>,
        capacities: &Capacities,
    ) -> MovePlan {
        let mut plan = MovePlan::default();
        let mut waiting_groups = HashSet::new();
        let subscriptions = self.subscriptions.read();
        let groups = subscriptions.index().groups();
        let handle =
            returning.and_then(|returning| self.session_handles.by_queue(&returning.member.queue));
        for message in messages {
            let Some(filter_hash) = message.group else { continue };
            let Some(group) = groups.by_filter_hash(filter_hash) else { continue };
            let has_left = handle.as_ref().is_none_or(|handle| !group.has(handle.id()));
            if let Some(ReturningMember { member, sent_below }) = returning {
                if !must_return(message, sent_below, member.session_ended || has_left) {
                    continue;
                }
            } else if message.message.has_expired(message.expires_at_ms) {
                plan.dropped.push(message.seq);
                count_dropped(&self.log.journal(), DropReason::MessageExpired, group, message);
                continue;
            }
            if waiting_groups.contains(&filter_hash) {
                plan.has_waiting = true;
                continue;
            }
            let moved_from =
                MovedFrom { from: Arc::clone(from), seq: message.seq, group: filter_hash };
            if let Some(recipient) = self.next_recipient(group, message, capacities)
                && let Some(handle) = self.session_handles.by_id(recipient.key)
            {
                let SessionSnapshot { incarnation, application, persistent, .. } =
                    handle.snapshot();
                let queue = QueueKey::of(handle.client_id(), application);
                let incarnation = if !persistent {
                    Incarnation::new(incarnation.get() | NO_QUEUE)
                } else {
                    incarnation
                };
                let copy = self.member_copy(recipient, message, moved_from);
                plan.add(Destination { queue, incarnation }, &message.message, copy);
                if let Some(capacity) = capacities.lock().get_mut(&recipient.key) {
                    *capacity = capacity.saturating_sub(1);
                }
                continue;
            }
            let is_denied = self.is_denied(group, message);
            if let Some(ReturningMember { member, .. }) = returning
                && ((member.session_ended && group.len() > 1) || has_left || is_denied)
            {
                let to = Destination::backlog(self.members.backlog(group));
                let copy = backlog_copy(&message.message, CopyOrigin::Moved(moved_from));
                plan.add(to, &message.message, copy);
            } else if is_denied {
                if !self.may_be_received_later(group, message) {
                    plan.dropped.push(message.seq);
                    count_dropped(&self.log.journal(), DropReason::NotAuthorized, group, message);
                }
            } else {
                waiting_groups.insert(filter_hash);
                plan.has_waiting = true;
            }
        }
        plan
    }

    /// Picks a member that can take a waiting message. With a policy that always selects the same
    /// member, the message waits until this member can take it.
    fn next_recipient<'a>(
        &self,
        group: &'a Group<HandleId, SubscriptionEntry>,
        message: &QueuedMessage,
        capacities: &Capacities,
    ) -> Option<&'a GroupMember> {
        let publisher = message.message.batch().publisher().client_id.as_str();
        let topic = message.message.view().topic;
        let policy = self.subscriptions.shared().policy(group.filter());
        let waits_for_member =
            matches!(policy, Policy::HashClient | Policy::HashTopic | Policy::Sticky);
        // The member with the highest capacity has the lowest load.
        let load = |member: &GroupMember| {
            Some(u64::MAX - self.remaining_capacity(member.key, capacities) as u64)
        };
        let state = |member: &GroupMember| {
            let is_available = self.permission(member.key, topic) == Some(true)
                && (waits_for_member || self.remaining_capacity(member.key, capacities) > 0);
            if is_available { MemberState::Available } else { MemberState::EXCLUDED }
        };
        let pick =
            self.members.pick_member(group, publisher, topic, Eligible::Available, &load, state);
        let Pick::Deliver(member) = pick else { return None };
        (self.remaining_capacity(member.key, capacities) > 0).then_some(member)
    }

    fn member_copy(
        &self,
        member: &GroupMember,
        message: &QueuedMessage,
        moved_from: MovedFrom,
    ) -> AddressedCopy {
        let view = message.message.view();
        let options = &member.entry.options;
        let subscription_ids = match options.subscription_id {
            Some(id) => Arc::from([id]),
            None => Arc::default(),
        };
        let delivery = options.delivery(view.qos, view.retain);
        let origin = CopyOrigin::Moved(moved_from);
        AddressedCopy { delivery, subscription_ids, origin }
    }

    /// Whether members are connected, but none of them is allowed to receive the message.
    fn is_denied(
        &self,
        group: &Group<HandleId, SubscriptionEntry>,
        message: &QueuedMessage,
    ) -> bool {
        let topic = message.message.view().topic;
        let mut connected =
            group.members().filter(|member| self.is_connected(member.key)).peekable();
        connected.peek().is_some()
            && !connected.any(|member| self.members.may_receive(member.key, topic))
    }

    /// Whether any member might be allowed to receive a denied message. The permissions of an
    /// offline member are unknown until it connects. This checks the connected members again,
    /// because a member may have connected since [`Self::is_denied`].
    fn may_be_received_later(
        &self,
        group: &Group<HandleId, SubscriptionEntry>,
        message: &QueuedMessage,
    ) -> bool {
        let topic = message.message.view().topic;
        group.members().any(|member| {
            self.permission(member.key, topic).unwrap_or_else(|| {
                self.session_handles.by_id(member.key).is_some_and(|handle| handle.is_persistent())
            })
        })
    }

    /// Whether a member is allowed to receive the topic, or `None` if it is offline. The connection
    /// state and the permissions come from the same snapshot, because the member can connect or
    /// disconnect at any time.
    fn permission(&self, member: HandleId, topic: &str) -> Option<bool> {
        Some(self.session_handles.by_id(member)?.snapshot().outbox?.may_receive(topic))
    }

    fn has_connected_member(&self, group: &Group<HandleId, SubscriptionEntry>) -> bool {
        group.members().any(|member| self.is_connected(member.key))
    }

    /// Whether any member can take a message now.
    fn has_capacity(&self, group: &Group<HandleId, SubscriptionEntry>) -> bool {
        group.members().any(|member| self.members.capacity(member.key) > 0)
    }

    fn is_connected(&self, member: HandleId) -> bool {
        self.session_handles.by_id(member).is_some_and(|handle| handle.is_connected())
    }

    /// How many more messages a member can take, besides those already planned for it.
    fn remaining_capacity(&self, member: HandleId, capacities: &Capacities) -> usize {
        *capacities.lock().entry(member).or_insert_with(|| self.members.capacity(member))
    }

    /// Executes a plan, and waits until the dispatcher has processed the moves. Returns `true` if
    /// any message has left the old queue, and `Rejected` if some stay because the disk is full.
    async fn execute(&self, from: &SourceQueue, plan: MovePlan) -> Result<bool, StorageError> {
        let has_effect = !plan.dropped.is_empty() || !plan.moves.is_empty();
        if !plan.dropped.is_empty() {
            self.appender.remove_entries(&from.queue, from.incarnation, &plan.dropped).await?;
        }
        if !plan.moves.is_empty() {
            let moves = plan.into_appends();
            let appended = self.moves.move_appends.append(&*self.log, &moves).await;
            self.progress.wait_stored(appended.last.offset + 1).await;
            if !appended.given_up.is_empty() {
                return Err(StorageError::Rejected("no room to move queued messages".into()));
            }
        }
        Ok(has_effect)
    }
}

/// A member's queue that was opened only to return its messages. Dropping this guard stores which
/// messages were sent, even if a timeout cancels the return. Otherwise, the next reader would
/// assume that all were sent, and would not return those with QoS 2.
struct OpenedQueue<'a> {
    queues: &'a dyn SessionQueues,
    member: &'a MemberQueue,
    sent_below: u64,
}

impl Drop for OpenedQueue<'_> {
    fn drop(&mut self) {
        self.queues.close(&self.member.queue, self.member.incarnation, self.sent_below);
    }
}

/// Counts a waiting message that is dropped (DEV-4).
fn count_dropped(
    journal: &Journal,
    reason: DropReason,
    group: &Group<HandleId, SubscriptionEntry>,
    message: &QueuedMessage,
) {
    let (filter, message) = (group.filter().as_str(), &message.message);
    sluice_telemetry::record_dropped(reason, Direction::Outbound, filter, message.view().topic, 1);
    journal.note_dropped(filter, reason, message.batch(), message.index());
}

impl MovePlan {
    /// Whether the plan skips every message: none is dropped or moved, and none waits for capacity.
    fn is_empty(&self) -> bool {
        self.dropped.is_empty() && self.moves.is_empty() && !self.has_waiting
    }

    fn add(&mut self, to: Destination, message: &MessageRef, copy: AddressedCopy) {
        let copy = (message.clone(), copy);
        match self.moves.iter_mut().find(|(known, _)| *known == to) {
            Some((_, copies)) => copies.push(copy),
            None => self.moves.push((to, vec![copy])),
        }
    }

    /// The sequence numbers of the moved messages in their old queue.
    fn moved_seqs(&self) -> Vec<u64> {
        let copies = self.moves.iter().flat_map(|(_, copies)| copies);
        copies
            .filter_map(|(_, copy)| match &copy.origin {
                CopyOrigin::Moved(moved_from) => Some(moved_from.seq),
                CopyOrigin::RetainedOrImported | CopyOrigin::Decided(_) => None,
            })
            .collect()
    }

    fn into_appends(self) -> Vec<AddressedAppend> {
        let mut appends = Vec::new();
        for (to, copies) in self.moves {
            let mut bytes = 0;
            // A batch has one publisher and one time of receipt, from which expiry is calculated.
            // A link leads to one original record. A record may exceed `BATCH_BYTES` by at most one message.
            let can_share_batch =
                |(a, _): &(MessageRef, AddressedCopy), (b, _): &(MessageRef, AddressedCopy)| {
                    bytes += a.batch().message_bytes(a.index());
                    let (a, b) = (a.batch(), b.batch());
                    let can_share = bytes < BATCH_BYTES
                        && a.stored_at().map(|at| at.offset) == b.stored_at().map(|at| at.offset)
                        && a.publisher() == b.publisher()
                        && a.received_at_ms() == b.received_at_ms();
                    if !can_share {
                        bytes = 0;
                    }
                    can_share
                };
            let batches = copies.chunk_by(can_share_batch);
            for copies in batches.flat_map(|copies| copies.chunks(BATCH_MESSAGES)) {
                appends.extend(AddressedAppend::moved(to.clone(), copies.iter().cloned()));
            }
        }
        appends
    }
}

/// Whether a member has to return a message. A message that may have been sent at QoS 1 stays in
/// the member's queue until the member leaves the group or its session ends (`has_left`). A message
/// that may have been sent at QoS 2 is never returned (MQTT 5 section 4.8.2).
fn must_return(message: &QueuedMessage, sent_below: u64, has_left: bool) -> bool {
    let was_sent = message.seq < sent_below;
    let may_return_sent = has_left && message.delivery.qos == QoS::AtLeastOnce;
    !message.has_pubrec && (!was_sent || may_return_sent)
}

#[cfg(test)]
mod tests {
    use sluice_delivery::{Outbox, OutboxSettings};
    use sluice_mqtt::Delivery;
    use sluice_storage::{
        GroupId, LogIncarnation, LogOffset, Position, QueueAppend, QueueEntry, SourceId,
    };
    use sluice_storage_testing::contract::text;
    use sluice_storage_testing::{Faults, Memory, MemoryConfig};
    use tokio::time::Instant;

    use super::*;
    use crate::test_support::{
        FIRST, LocalStores, batch, delivery_config, outbox_settings, single_node, subscribe,
    };

    #[tokio::test]
    async fn large_moves_are_split_into_several_records() {
        let message = MessageRef::new(batch(&"x".repeat(BATCH_BYTES * 2 / 3)), 0);
        let to = Destination::backlog(QueueKey::DeviceGroup("$share/g/t".into()));
        let mut plan = MovePlan::default();
        for _ in 0..6 {
            plan.add(to.clone(), &message, backlog_copy(&message, CopyOrigin::RetainedOrImported));
        }
        assert_eq!(plan.into_appends().len(), 3);
    }

    /// Each pass waits until its moves are stored in the log, and new messages queue behind the
    /// backlog. So the size of a pass limits the rate of the whole group.
    #[tokio::test(start_paused = true)]
    async fn one_pass_moves_as_many_messages_as_the_members_can_take() {
        const FILTER: &str = "$share/g/t";
        // The test messages are old, and must not expire.
        let config = MemoryConfig { queue_ttl: Duration::MAX, ..MemoryConfig::default() };
        let memory = Memory::new(config);
        let stores = memory.stores();
        let (routing, queues) = (single_node(&stores), &stores.queues);
        for name in ["a", "b", "c", "d", "e"] {
            let client_id = ClientId::new(name);
            queues
                .session
                .open(&QueueKey::Device(client_id.clone()), FIRST)
                .await
                .expect("the queue opens");
            let settings = outbox_settings(&client_id);
            let outbox =
                Outbox::new(settings, Arc::new(delivery_config()), Arc::clone(&queues.session));
            let handle = routing.session_handles.ensure(&client_id);
            let session = SessionSnapshot {
                incarnation: FIRST,
                persistent: true,
                ..SessionSnapshot::default()
            };
            handle.set(session);
            handle.attach(FIRST, outbox);
            subscribe(&routing.subscriptions, &client_id, FILTER, QoS::AtLeastOnce);
        }
        let (filter, backlog) = (Arc::<str>::from(FILTER), QueueKey::DeviceGroup(FILTER.into()));
        routing.state.backlogs.add_record(&filter, &backlog, Position::default());
        routing.backlog_queues.open(&backlog, FIRST).await.expect("the backlog opens");
        let entry = |index| QueueEntry {
            source: SourceId {
                incarnation: LogIncarnation::new(1),
                position: Position::default(),
                index,
            },
            message: MessageRef::new(batch("waiting"), 0),
            delivery: Delivery { qos: QoS::AtLeastOnce, retain: false },
            subscription_ids: Arc::from([]),
            expires_at_ms: None,
            group: Some(GroupId::of(FILTER)),
        };
        let entries = (0..600).map(entry).collect();
        let append = QueueAppend { queue: backlog.clone(), incarnation: FIRST, entries };
        queues.append.append(vec![append]).await.expect("the messages are stored");
        assert_eq!(queues.inspect.depth(&backlog), 600);

        let task = routing.dispatcher().start(stores.local().consumer(0).1, Vec::new());
        let moved = GroupRedelivery::new(routing.mover()).deliver_backlogs().await;
        assert_eq!(moved.expect("the backlog is readable"), Some(true));
        assert_eq!(
            queues.inspect.depth(&backlog),
            100,
            "five members take `refill_limit` (100) each"
        );
        task.abort();
    }

    /// SHR-1: a member connects during a pass that skips a denied message.
    #[tokio::test(start_paused = true)]
    async fn a_new_member_gets_denied_messages_before_later_ones() {
        const FILTER: &str = "$share/g/t";
        // The test messages are old, and must not expire.
        let config = MemoryConfig { queue_ttl: Duration::MAX, ..MemoryConfig::default() };
        let memory = Memory::new(config);
        let stores = memory.stores();
        let (routing, queues) = (single_node(&stores), &stores.queues);
        let backlogs = &routing.state.backlogs;
        let backlog = QueueKey::DeviceGroup(FILTER.into());
        backlogs.add_record(&FILTER.into(), &backlog, Position::default());
        routing.backlog_queues.open(&backlog, FIRST).await.expect("the backlog opens");
        let entry = |index, payload| QueueEntry {
            source: SourceId {
                incarnation: LogIncarnation::new(1),
                position: Position::default(),
                index,
            },
            message: MessageRef::new(batch(payload), 0),
            delivery: Delivery { qos: QoS::AtLeastOnce, retain: false },
            subscription_ids: Arc::from([]),
            expires_at_ms: None,
            group: Some(GroupId::of(FILTER)),
        };
        let entries = vec![entry(0, "denied"), entry(1, "later")];
        let append = QueueAppend { queue: backlog, incarnation: FIRST, entries };
        queues.append.append(vec![append]).await.expect("the messages are stored");
        assert!(backlogs.skip_denied(&backlogs.nonempty()[0], 1));
        let before_connect = backlogs.nonempty().remove(0);

        let client_id = ClientId::new("member");
        let queue = QueueKey::Device(client_id.clone());
        queues.session.open(&queue, FIRST).await.expect("the queue opens");
        let settings = outbox_settings(&client_id);
        let handle = routing.session_handles.ensure(&client_id);
        handle.set(SessionSnapshot { incarnation: FIRST, persistent: true, ..Default::default() });
        handle.attach(
            FIRST,
            Outbox::new(settings, Arc::new(delivery_config()), Arc::clone(&queues.session)),
        );
        subscribe(&routing.subscriptions, &client_id, FILTER, QoS::AtLeastOnce);
        backlogs.retry_denied();

        let task = routing.dispatcher().start(stores.local().consumer(0).1, Vec::new());
        let pass = BacklogPass {
            capacities: Capacities::default(),
            max_page_size: PAGE_MESSAGES,
            moves_left: AtomicUsize::new(MAX_MOVES_PER_PASS),
        };
        for snapshot in [before_connect, backlogs.nonempty().remove(0)] {
            routing
                .mover()
                .deliver_backlog(&snapshot, &pass)
                .await
                .expect("the backlog is readable");
        }
        let page =
            queues.session.read(&queue, FIRST, 0, PAGE_MESSAGES, PAGE_BYTES).await.expect("reads");
        let payloads: Vec<_> = page.messages.iter().map(|queued| text(&queued.message)).collect();
        assert_eq!(payloads, ["denied", "later"]);
        task.abort();
    }

    /// The task that removes backlogs also delivers them, so a slow removal would delay all groups.
    #[tokio::test(start_paused = true)]
    async fn unused_backlogs_are_removed_concurrently() {
        let memory = Memory::new(MemoryConfig::default());
        let routing = single_node(&memory.stores());
        for number in 0..100 {
            let filter = Arc::<str>::from(format!("$share/g{number}/t"));
            let backlog = QueueKey::DeviceGroup(Arc::clone(&filter));
            routing.state.backlogs.add_record(&filter, &backlog, Position::default());
        }
        routing.progress.set_stored(LogOffset::new(1));
        let delay = Duration::from_millis(10);
        memory.set_faults(Faults { delay, ..Faults::default() });

        let (started, log_end) = (Instant::now(), routing.log.end(0).offset);
        GroupRedelivery::new(routing.mover()).remove_unused_backlogs().await;
        assert_eq!(routing.log.end(0).offset, log_end + 100, "one record for each backlog");
        assert!(started.elapsed() < delay * 10, "took {:?}", started.elapsed());
    }

    /// SHR-1: the permissions of an offline member are unknown. If it got a message that it is not
    /// allowed to receive, it would drop the message when it reconnects.
    #[tokio::test(start_paused = true)]
    async fn a_member_that_disconnects_gets_no_more_messages_of_the_page() {
        const FILTER: &str = "$share/g/t";
        // The test messages are old, and must not expire.
        let config = MemoryConfig { queue_ttl: Duration::MAX, ..MemoryConfig::default() };
        let memory = Memory::new(config);
        let routing = single_node(&memory.stores());
        let queues = &routing.queues;
        let connect = |settings: OutboxSettings| {
            let client_id = settings.client_id.clone();
            let outbox =
                Outbox::new(settings, Arc::new(delivery_config()), Arc::clone(&queues.session));
            let handle = routing.session_handles.ensure(&client_id);
            let session = SessionSnapshot {
                incarnation: FIRST,
                persistent: true,
                ..SessionSnapshot::default()
            };
            handle.set(session);
            handle.attach(FIRST, Arc::clone(&outbox));
            subscribe(&routing.subscriptions, &client_id, FILTER, QoS::AtLeastOnce);
            (handle, outbox)
        };
        let (leaving, outbox) = connect(outbox_settings(&ClientId::new("leaving")));
        // `leaving` disconnects while `plan` checks whether `denied` may receive the second
        // message.
        let deny = move |_: &str, _: Option<&str>| {
            leaving.detach(&outbox);
            false.into()
        };
        let mut settings = outbox_settings(&ClientId::new("denied"));
        settings.permissions = Some(Arc::new(deny));
        connect(settings);

        let backlog = QueueKey::DeviceGroup(FILTER.into());
        queues.session.open(&backlog, FIRST).await.expect("the backlog opens");
        let entry = |index| QueueEntry {
            source: SourceId {
                incarnation: LogIncarnation::new(1),
                position: Position::default(),
                index,
            },
            message: MessageRef::new(batch("waiting"), 0),
            delivery: Delivery { qos: QoS::AtLeastOnce, retain: false },
            subscription_ids: Arc::from([]),
            expires_at_ms: None,
            group: Some(GroupId::of(FILTER)),
        };
        let entries = vec![entry(0), entry(1)];
        let append = QueueAppend { queue: backlog.clone(), incarnation: FIRST, entries };
        queues.append.append(vec![append]).await.expect("the messages are stored");
        let page = queues
            .session
            .read(&backlog, FIRST, 0, PAGE_MESSAGES, PAGE_BYTES)
            .await
            .expect("reads");
        assert_eq!(page.messages.len(), 2);
        let from = Arc::new(SourceQueue { queue: backlog, incarnation: FIRST, epoch: None });
        let plan = routing.mover().plan(&from, &page.messages, None, &Capacities::default());
        assert_eq!(plan.moved_seqs(), [page.messages[0].seq]);
        assert!(plan.dropped.is_empty());
    }
}
