//! One write that adds and deletes subscriptions of a session. They are stored and in effect before
//! anyone receives an answer (docs/decisions/002).

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use sluice_delivery::{HandleId, RetainedSender, SessionHandles};
use sluice_limits::{Growth, PendingShare, Reservation};
use sluice_mqtt::mount::{Mount, tenant_of_group};
use sluice_mqtt::{
    ClientId, QoS, ReplayOffset, RequestedFilter, RetainHandling, SubscriptionOptions, TopicFilter,
};
use sluice_routing::{
    GroupQuota, GroupReservation, Note, SubscriptionRow, Subscriptions, rewrite_bytes,
    subscription_bytes,
};
use sluice_rules::RuleStore;
use sluice_security::{Decisions, Grant, Security};
use sluice_storage::{Durability, Epoch, Incarnation, NodeId, Position, Row};
use sluice_telemetry::metrics;
use tokio::time::{Instant, timeout_at};

use super::checks::{Allowance, Checks};
use super::denial::Denial;
use super::retained_replay::Replayer;
use super::streams::bookmark::Bookmark;
use super::streams::catalog::{Catalog, ReplayPermit, requested_offset};
use super::streams::running::RunningReplays;
use super::transition::Transition;
use crate::client::conn::{Conn, EndReason, mount_of};
use crate::config::Config;
use crate::dependencies::Dependencies;
use crate::engine::Engine;
use crate::lifecycle::groups::GroupMembers;
use crate::publish::flow::FlowControl;
use crate::row::subscriptions::subscription_row;
use crate::state::events::Events;
use crate::state::registry::{Locked, Registry};
use crate::state::tables::TableWriter;

/// Pending replays of retained messages on one connection, in addition to one per subscription.
/// They accumulate if a client repeats a SUBSCRIBE. Above this, the SUBACK contains 0x97
/// (v3: 0x80).
const PENDING_REPLAYS: usize = 4096;
/// The length of [`Note::former`].
const MAX_FORMER_FILTERS: usize = 4;

/// The components that all changes use.
pub(crate) struct Subscribing {
    pub(super) config: Config,
    pub(super) registry: Arc<Registry>,
    pub(super) events: Arc<Events>,
    pub(super) rules: Arc<RuleStore>,
    pub(crate) transition: Transition,
    pub(super) security: Arc<Security>,
    pub(super) replays: RunningReplays,
    node: NodeId,
    engine: Arc<dyn Engine>,
    members: Arc<GroupMembers>,
    checks: Checks,
    pub(super) catalog: Arc<Catalog>,
    retained: Arc<Replayer>,
    tables: TableWriter,
    pub(super) session_handles: Arc<SessionHandles>,
    pub(super) subscriptions: Arc<Subscriptions>,
    group_quota: Arc<GroupQuota>,
    /// Messages and table rows have no common order, as in a cluster.
    has_separate_logs: bool,
}

impl Subscribing {
    pub(crate) fn new(
        dependencies: &Dependencies,
        registry: &Arc<Registry>,
        engine: &Arc<dyn Engine>,
        members: &Arc<GroupMembers>,
        events: &Arc<Events>,
        flow: &Arc<FlowControl>,
    ) -> Arc<Self> {
        let shares = &registry.quotas().shares;
        let catalog = Catalog::new(dependencies, &shares.replays);
        Arc::new(Self {
            config: dependencies.config.clone(),
            registry: Arc::clone(registry),
            events: Arc::clone(events),
            rules: Arc::clone(&dependencies.rules),
            transition: Transition::default(),
            security: Arc::clone(&dependencies.security),
            replays: RunningReplays::new(dependencies, &catalog, registry, events),
            node: dependencies.node.clone(),
            engine: Arc::clone(engine),
            members: Arc::clone(members),
            checks: Checks::new(dependencies, engine, &catalog, shares),
            catalog,
            retained: Replayer::new(dependencies, registry.quotas(), flow),
            tables: TableWriter::new(dependencies),
            session_handles: Arc::clone(&dependencies.session_handles),
            subscriptions: Arc::clone(&dependencies.subscriptions),
            group_quota: Arc::clone(&dependencies.group_quota),
            has_separate_logs: dependencies.router.local().is_none(),
        })
    }

    pub(crate) fn filters(&self, client_id: &ClientId) -> Vec<TopicFilter> {
        let handle = self.session_handles.by_client(client_id.as_str());
        handle.map_or_else(Vec::new, |handle| self.subscriptions.filters(handle.id()))
    }

    /// The mount of a session that was loaded from storage, and therefore has no grant.
    fn stored_mount(&self, client_id: &ClientId, handle: HandleId) -> Mount {
        if let Some(tenant) = self.security.tenants().of_client(client_id.as_str()) {
            return tenant.mount().clone();
        }
        let noted = |filter: &TopicFilter| self.subscriptions.note(handle, filter).mount_point;
        self.subscriptions.filters(handle).iter().find_map(noted).unwrap_or_default()
    }

    /// Locks the session. Fails unless `conn` is its connection or, for `None`, it is offline.
    /// `decisions` are those of the topic service about the subscriptions that will be added.
    pub(super) async fn begin<'a>(
        &'a self,
        client_id: &'a ClientId,
        conn: Option<&'a Arc<Conn>>,
        changes_groups: bool,
        decisions: Decisions,
    ) -> Result<Change<'a>, EndReason> {
        if let Some(conn) = conn.filter(|_| changes_groups) {
            conn.attached().await?;
        }
        let mut locked = self.registry.lock(client_id).await;
        let session = locked.session().as_ref();
        let session = session
            .filter(|session| session.conn.as_ref().map(Arc::as_ptr) == conn.map(Arc::as_ptr))
            .ok_or(EndReason::TakenOver)?;
        let handle = self.session_handles.ensure(client_id).id();
        let mount = match (conn, &session.grant) {
            (Some(conn), _) => conn.mount().clone(),
            (None, Some(grant)) => mount_of(Some(grant)).clone(),
            (None, None) => self.stored_mount(client_id, handle),
        };
        let count = self.subscriptions.count(handle) as u64;
        Ok(Change {
            shared: self,
            client_id,
            conn,
            handle,
            incarnation: session.incarnation,
            epoch: session.epoch,
            grant: session.grant.clone(),
            decisions,
            mount,
            is_application: session.application.is_some(),
            quota: self.subscriptions.tally().reservation(client_id, count),
            memory: self.subscriptions.memory_shares().begin(client_id),
            new_groups: self.group_quota.reserve(client_id, handle),
            locked,
            seek_deadline: Instant::now() + self.config.append_timeout,
            allowance: self.checks.allowance(handle),
            changes: Changes::default(),
            stored: None,
        })
    }
}

/// A subscription that someone asks for.
pub(super) struct Request<'a> {
    pub(super) filter: TopicFilter,
    pub(super) options: SubscriptionOptions,
    /// The client's own filter, if a rule has rewritten it.
    pub(super) requested: Option<RequestedFilter>,
    /// The value of [`ReplayOffset::PROPERTY`].
    pub(super) offset: Option<&'a str>,
    /// The filters that the same subscription has under other rewrite rules.
    pub(super) succeeds: &'a [TopicFilter],
}

struct Replay {
    bookmark: Bookmark,
    /// The bookmark is not the stored one, so a running task must be replaced.
    restarts: bool,
    permit: Option<ReplayPermit>,
}

#[derive(Default)]
struct Changes {
    rows: Vec<Row>,
    /// Each with its earlier options.
    added: Vec<(TopicFilter, Option<SubscriptionOptions>)>,
    deleted: Vec<TopicFilter>,
    /// For the timeline, unless the client has asked for the deletions.
    deletion_reasons: BTreeMap<TopicFilter, String>,
    row_bytes: usize,
    /// The filters in `added` and `deleted`.
    handled: HashSet<TopicFilter, ahash::RandomState>,
    replays: BTreeMap<TopicFilter, Replay>,
    /// The number of replays after this change, once it is needed.
    replay_count: Option<usize>,
    retained: Option<(Vec<TopicFilter>, RetainedSender)>,
}

/// Holds the session's lock. Its rows therefore cannot follow the claim of a newer connection to
/// this node, and the session cannot end meanwhile. Every wait under the lock has a timeout.
pub(super) struct Change<'a> {
    shared: &'a Subscribing,
    client_id: &'a ClientId,
    conn: Option<&'a Arc<Conn>>,
    handle: HandleId,
    incarnation: Incarnation,
    epoch: Epoch,
    /// An offline session may have none. The outbox still applies the rules to each message.
    grant: Option<Arc<Grant>>,
    decisions: Decisions,
    mount: Mount,
    is_application: bool,
    /// These three must be dropped before the lock.
    quota: Reservation,
    memory: PendingShare,
    new_groups: GroupReservation<'a>,
    locked: Locked<'a>,
    seek_deadline: Instant,
    allowance: Allowance,
    changes: Changes,
    stored: Option<Position>,
}

impl Change<'_> {
    /// The options of a stored subscription.
    pub(super) fn options(&self, filter: &TopicFilter) -> Option<SubscriptionOptions> {
        self.shared.subscriptions.get(self.handle, filter).map(|entry| entry.options)
    }

    /// See [`Request::requested`].
    pub(super) fn requested(&self, filter: &TopicFilter) -> Option<RequestedFilter> {
        self.shared.subscriptions.requested(self.handle, filter)
    }

    /// Maps the filters that the client has requested to their rewritten forms.
    pub(super) fn rewritten(&self) -> BTreeMap<TopicFilter, TopicFilter> {
        let all = self.shared.subscriptions.rewritten(self.client_id).into_iter();
        all.map(|(stored, requested)| (requested.filter().clone(), stored)).collect()
    }

    pub(super) fn filters(&self) -> Vec<TopicFilter> {
        self.shared.subscriptions.filters(self.handle)
    }

    pub(super) fn grant(&self) -> Option<&Grant> {
        self.grant.as_deref()
    }

    pub(super) fn mount(&self) -> &Mount {
        &self.mount
    }

    /// Removes the mount from a filter that is known to be inside it.
    pub(super) fn unmounted(&self, filter: &TopicFilter) -> TopicFilter {
        self.mount.own_filter(filter).unwrap_or_else(|| filter.clone())
    }

    /// Whether the filter is stored, or part of this change.
    pub(super) fn has(&self, filter: &TopicFilter) -> bool {
        self.options(filter).is_some() || self.changes.handled.contains(filter)
    }

    pub(super) fn is_stored(&self, request: &Request<'_>) -> bool {
        self.options(&request.filter) == Some(request.options)
            && self.shared.subscriptions.note(self.handle, &request.filter) == self.note(request)
    }

    fn note(&self, Request { filter, requested, succeeds, .. }: &Request<'_>) -> Note {
        let mut former = self.shared.subscriptions.note(self.handle, filter).former;
        for old in succeeds.iter().filter(|old| *old != filter) {
            let note = self.shared.subscriptions.note(self.handle, old);
            for entry in note.former.into_iter().chain(note.requested.map(|it| (old.clone(), it))) {
                former.retain(|(other, _)| *other != entry.0);
                former.push(entry);
            }
        }
        former.retain(|(old, _)| old != filter && !old.is_replay());
        former.drain(..former.len().saturating_sub(MAX_FORMER_FILTERS));
        let mount_point =
            Some(&self.mount).filter(|it| !it.is_root() && it.tenant_name().is_none()).cloned();
        Note { bookmark: None, requested: requested.clone(), former, mount_point }
    }

    /// Whether the client may have this subscription, apart from limits.
    pub(super) fn check(
        &self,
        filter: &TopicFilter,
        requested: Option<&RequestedFilter>,
        qos: Option<QoS>,
    ) -> Result<(), Denial> {
        let (checks, mount) = (&self.shared.checks, &self.mount);
        let own = mount.own_filter(filter).ok_or(Denial::OutsideMount)?;
        if tenant_of_group(filter.as_str()).is_some_and(|name| Some(name) != mount.tenant_name())
            && !self.shared.security.tenants().is_empty()
        {
            return Err(Denial::TenantGroup);
        }
        let mut grant = self.grant();
        if let Some(requested) = requested {
            checks.check_access(
                grant,
                &self.decisions,
                mount,
                &self.unmounted(requested.filter()),
                qos,
            )?;
            grant = grant.filter(|it| filter.is_replay() || it.checks_rewritten(own.plain()));
        }
        checks.check_access(grant, &self.decisions, mount, &own, qos)?;
        if !own.can_receive() {
            return Err(Denial::Unserved);
        }
        if filter.is_shared() { checks.check_group(self.is_application, filter) } else { Ok(()) }
    }

    /// Adds or replaces a subscription, and returns the granted QoS.
    pub(super) async fn add(&mut self, request: Request<'_>) -> Result<QoS, Denial> {
        let retain_handling = request.options.retain_handling;
        let result = self.insert(request, retain_handling).await;
        if matches!(result, Err(Denial::Rules | Denial::Service)) {
            metrics::AUTHORIZATION_SUBSCRIBE.inc();
        }
        result
    }

    /// Adds another filter to a subscription. It brings no retained messages, and takes the place
    /// of the old filter in the client's limits.
    pub(super) async fn add_moved(&mut self, request: Request<'_>) -> Result<QoS, Denial> {
        if let Some(old) = request.succeeds.first() {
            self.allowance = self.allowance.without(old);
            self.quota.remove();
        }
        self.insert(request, RetainHandling::DoNotSend).await
    }

    async fn insert(
        &mut self,
        request: Request<'_>,
        retain_handling: RetainHandling,
    ) -> Result<QoS, Denial> {
        let mut note = self.note(&request);
        let Request { filter, options, requested, offset, succeeds } = request;
        let offset = requested_offset(&filter, offset)?;
        self.check(&filter, requested.as_ref(), Some(options.qos))?;
        let earlier = self.shared.subscriptions.get(self.handle, &filter);
        let sends_retained = self.sends_retained(&filter, retain_handling, earlier.is_some())?;
        // A filter that occurs twice is one subscription.
        let is_new = earlier.is_none() && !self.changes.handled.contains(&filter);
        let remaining = self.allowance_after(&filter, requested.as_ref(), is_new);
        let remaining = remaining.ok_or(Denial::TooManySubscriptions)?;
        if is_new && !self.new_groups.try_add(&filter) {
            return Err(Denial::TooManyGroups);
        }
        if is_new && !self.quota.try_add() {
            return Err(Denial::TenantQuota);
        }
        if filter.is_replay() && !self.changes.replays.contains_key(&filter) {
            let added = Box::pin(self.add_replay(&filter, offset, is_new)).await;
            if is_new && added.is_err() {
                self.quota.remove();
            }
            added?;
        }
        note.bookmark = self.changes.replays.get(&filter).map(|replay| replay.bookmark.encode());
        // A subscription that moves to another filter is something that the tenant already has.
        if is_new && !succeeds.iter().any(|old| self.options(old).is_some()) {
            self.reserve_memory(&filter, &note)?;
        }
        self.allowance = remaining;

        // A replaced subscription keeps its start offset, so that no message is missed
        // (MQTT-3.8.4-4).
        let (options, since) = (self.granted(&filter, options), earlier.map(|entry| entry.since));
        let fields = SubscriptionRow { options, incarnation: self.incarnation, since };
        self.push_row(subscription_row(self.client_id, &filter, &fields, &note));
        if let Some(conn) = self.conn {
            conn.outbox.set_requested_filter(&filter, requested);
            if sends_retained {
                let begin = || (Vec::new(), conn.outbox.begin_retained_replay());
                self.changes.retained.get_or_insert_with(begin).0.push(filter.clone());
            }
        }
        self.changes.handled.insert(filter.clone());
        self.changes.added.push((filter, earlier.map(|entry| entry.options)));
        Ok(options.qos)
    }

    /// Keeps room for a new subscription in its tenant's share, or else undoes the earlier steps.
    fn reserve_memory(&mut self, filter: &TopicFilter, note: &Note) -> Result<(), Denial> {
        let max = self.shared.config.sessions_max_bytes.get().map(|max| max.total);
        if self.memory.try_add(subscription_bytes(filter) + note.bytes(filter), max, Growth::New) {
            return Ok(());
        }
        self.quota.remove();
        if self.changes.replays.remove(filter).is_some() {
            self.changes.replay_count = Some(self.replay_count().saturating_sub(1));
        }
        Err(Denial::ReservedMemory)
    }

    fn allowance_after(
        &self,
        filter: &TopicFilter,
        requested: Option<&RequestedFilter>,
        is_new: bool,
    ) -> Option<Allowance> {
        let rewritten = requested.filter(|new| self.requested(filter).as_ref() != Some(*new));
        let bytes = rewritten.map_or(0, |requested| rewrite_bytes(filter, requested));
        let remaining = self.allowance.after_bytes(bytes)?;
        if is_new { remaining.after(filter) } else { Some(remaining) }
    }

    fn granted(&self, filter: &TopicFilter, options: SubscriptionOptions) -> SubscriptionOptions {
        let is_bridge = self.conn.is_some_and(|conn| conn.is_bridge);
        SubscriptionOptions {
            // A replay stores no packet IDs, which QoS 2 would need after a reconnect.
            qos: if filter.is_replay() { options.qos.min(QoS::AtLeastOnce) } else { options.qos },
            // A shared subscription cannot have No Local (MQTT-3.8.3-4).
            no_local: (options.no_local || is_bridge) && !filter.is_shared(),
            retain_as_published: options.retain_as_published || is_bridge,
            ..options
        }
    }

    /// Whether the client must receive retained messages (MQTT-3.3.1-9, -10, -11). Shared
    /// subscriptions never receive them (MQTT 5, section 4.8.2).
    fn sends_retained(
        &self,
        filter: &TopicFilter,
        retain_handling: RetainHandling,
        exists: bool,
    ) -> Result<bool, Denial> {
        let is_requested = match retain_handling {
            RetainHandling::SendAtSubscribe => true,
            RetainHandling::SendIfNew => !exists,
            RetainHandling::DoNotSend => false,
        };
        let is_required = is_requested && !filter.is_shared() && !filter.is_replay();
        // Pausing reads instead of refusing could deadlock, because the waiting replays may need
        // the client's acknowledgements.
        let waiting = self.conn.filter(|_| is_required).map_or(0, |conn| conn.replays.len());
        if waiting > self.shared.subscriptions.count(self.handle) + PENDING_REPLAYS {
            return Err(Denial::TooManyReplays);
        }
        Ok(is_required)
    }

    /// Many clients repeat their SUBSCRIBE on every connection, so only a different offset moves an
    /// existing replay.
    async fn add_replay(
        &mut self,
        filter: &TopicFilter,
        offset: Option<ReplayOffset>,
        is_new: bool,
    ) -> Result<(), Denial> {
        let Subscribing { catalog, config, subscriptions, .. } = self.shared;
        let count = self.replay_count() + usize::from(is_new);
        if is_new && count > config.max_replays_per_client {
            return Err(Denial::ClientReplayLimit);
        }
        let permit =
            (is_new && self.conn.is_some()).then(|| catalog.permit(self.client_id)).transpose()?;
        let replay = match Bookmark::load(subscriptions, self.handle, filter) {
            Some(bookmark) if offset.is_none_or(|offset| offset == bookmark.offset) => {
                Replay { bookmark, restarts: false, permit }
            }
            stored => {
                let offset = offset.unwrap_or(ReplayOffset::Latest);
                let is_older_than_history = !is_new && stored.is_none();
                let from = if is_older_than_history { ReplayOffset::Earliest } else { offset };
                let found =
                    timeout_at(self.seek_deadline, catalog.seek(&self.mount, filter, from)).await;
                let cursor = found.map_err(|_| Denial::HistoryUnavailable)??;
                Replay { bookmark: Bookmark { offset, cursor }, restarts: true, permit }
            }
        };
        self.changes.replay_count = Some(count);
        self.changes.replays.insert(filter.clone(), replay);
        Ok(())
    }

    fn replay_count(&mut self) -> usize {
        let stored = || self.shared.filters(self.client_id).into_iter();
        *self
            .changes
            .replay_count
            .get_or_insert_with(|| stored().filter(TopicFilter::is_replay).count())
    }

    /// Returns `false` if there is no such subscription, or this change has already handled it.
    pub(super) fn delete(&mut self, filter: &TopicFilter) -> bool {
        if self.options(filter).is_none() || !self.changes.handled.insert(filter.clone()) {
            return false;
        }
        if filter.is_replay() {
            self.changes.replay_count = Some(self.replay_count().saturating_sub(1));
        }
        self.allowance = self.allowance.without(filter);
        self.quota.remove();
        let row =
            self.shared.engine.subscription_deletion(self.client_id, filter, self.incarnation);
        self.push_row(row);
        self.changes.deleted.push(filter.clone());
        true
    }

    pub(super) fn delete_because(&mut self, filter: &TopicFilter, reason: String) {
        if self.delete(filter) {
            self.changes.deletion_reasons.insert(filter.clone(), reason);
        }
    }

    pub(super) fn delete_moved(&mut self, old: &TopicFilter, new: &TopicFilter, cause: &str) {
        let new = self.unmounted(new);
        self.delete_because(old, format!("moved to {:.128} {cause}", new.as_str()));
    }

    fn push_row(&mut self, row: Row) {
        self.changes.row_bytes += row.key.len() + row.value.as_ref().map_or(0, |it| it.len());
        self.changes.rows.push(row);
    }

    pub(super) fn unstored_bytes(&self) -> usize {
        self.changes.row_bytes
    }

    /// Like [`Self::commit`], for changes that need no [`Self::finish`]. More can follow.
    pub(super) async fn commit_part(&mut self) -> bool {
        let committed = self.commit().await;
        self.changes = Changes::default();
        if let (Err(end), Some(conn)) = (committed, self.conn) {
            conn.end(end);
        }
        committed == Ok(true)
    }

    /// Stores the change. Returns `false` if that fails or is in doubt, or if a connection to
    /// another node has claimed the session meanwhile. An error must end the connection.
    pub(super) async fn commit(&mut self) -> Result<bool, EndReason> {
        if self.changes.rows.is_empty() {
            return Ok(true);
        }
        let Subscribing { config, engine, members, tables, .. } = self.shared;
        if let Some(conn) = self.conn.filter(|_| self.shared.has_separate_logs) {
            // The change must not overtake the messages that the client has sent before it.
            conn.settle_appends(Instant::now() + config.append_timeout).await;
        }
        let durability =
            self.conn.map_or(Durability::Durable, |conn| engine.subscription_durability(conn));
        let mut rows = std::mem::take(&mut self.changes.rows);
        if self.changes.deleted.iter().any(TopicFilter::is_shared)
            && durability == Durability::Durable
            && let Some(session) = self.locked.session()
        {
            // `has_left_group` records that the client may still hold messages of the shared group.
            // One write stores the flag and the deletions, so a crash cannot separate them.
            session.has_left_group = true;
            rows.insert(0, session.row(&self.shared.node.0).row(self.client_id));
            members.track_former_member(self.client_id);
        }
        // In the log, a subscription must not come between a retained PUBLISH and its table row: it
        // would be too late to receive the message live, and its replay would miss the row.
        let rows = engine.fence_subscriptions(rows, self.epoch);
        let stored = tables.put_subscriptions(rows, durability).await;
        self.stored = stored.filter(|_| self.owns_session());
        self.new_groups = self.shared.group_quota.reserve(self.client_id, self.handle);
        self.memory.release();
        self.record();
        if let Some(conn) = self.conn {
            self.update_connection(conn).await?;
        }
        Ok(self.stored.is_some())
    }

    /// Returns `false` if this cluster node has read a newer claim of the session from the log.
    pub(super) fn owns_session(&self) -> bool {
        !self.shared.engine.is_superseded(self.client_id, self.epoch)
    }

    /// Adds the change to the client's timeline. A repeated subscription is no event.
    fn record(&self) {
        let (events, conn) = (&self.shared.events, self.conn.map(|conn| &**conn));
        for filter in self.changes.deleted.iter().filter(|_| self.stored.is_some()) {
            let reason = self.changes.deletion_reasons.get(filter).map(String::as_str);
            events.record_unsubscribed(self.client_id, conn, filter, reason);
        }
        for (filter, earlier) in &self.changes.added {
            match (self.stored, self.options(filter), conn) {
                (Some(_), Some(new), _) if *earlier != Some(new) => {
                    events.record_subscribed(self.client_id, conn, filter, new);
                }
                (None, _, Some(conn)) => {
                    let denial = Denial::NotStored;
                    events.record_denial(conn, Some(filter), denial.code(), denial.text());
                }
                _ => {}
            }
        }
    }

    async fn update_connection(&self, conn: &Conn) -> Result<(), EndReason> {
        let Changes { added, deleted, replays, .. } = &self.changes;
        conn.outbox.set_former_filters(self.shared.subscriptions.former(self.client_id));
        for filter in deleted.iter().chain(added.iter().map(|(filter, _)| filter)) {
            conn.outbox.set_requested_filter(filter, self.requested(filter));
        }
        if self.changes.handled.iter().any(TopicFilter::is_shared) {
            self.shared.members.subscriptions_changed(conn).await;
        }
        if self.stored.is_none() {
            return Ok(());
        }
        let moved = replays.iter().filter(|(_, replay)| replay.restarts).map(|(filter, _)| filter);
        let stopped: Vec<_> = deleted.iter().filter(|old| old.is_replay()).chain(moved).collect();
        for filter in stopped {
            self.shared.replays.stop(conn, filter).await;
        }
        let granted: Vec<_> =
            added.iter().filter_map(|(filter, _)| Some((filter, self.options(filter)?))).collect();
        let reporter = self.shared.events.reporter();
        reporter.unsubscribed(conn, &Vec::from_iter(deleted)).await?;
        reporter.subscribed(conn, &granted).await
    }

    /// Starts a stored replay on a new connection.
    pub(super) fn resume_replay(&self, conn: &Arc<Conn>, filter: &TopicFilter) {
        self.shared.replays.start(conn, self.handle, filter, None);
    }

    /// Starts to send retained and past messages. Call this after the client has its answers.
    pub(super) fn finish(self) {
        let Some((conn, position)) = self.conn.zip(self.stored) else { return };
        if let Some((filters, sender)) = self.changes.retained {
            self.shared.retained.replay(conn, self.handle, filters, sender, position);
        }
        for (filter, Replay { permit, .. }) in self.changes.replays {
            self.shared.replays.start(conn, self.handle, &filter, permit);
        }
    }
}
