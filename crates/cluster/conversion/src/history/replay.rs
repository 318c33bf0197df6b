//! Applies the records of the tail, and then tells the copies of each.

use std::cell::Cell;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use sluice_cluster_services::SavedRow;
use sluice_mqtt::{ClientId, Delivery, PacketId};
use sluice_routing::SessionRoute;
use sluice_session::without_wills;
use sluice_storage::{
    AddressedRecord, Batch, CopyOrigin, DecisionSubject, GroupId, Incarnation, LogIncarnation,
    LogOffset, MessageKind, MessageRef, Position, QueueEntry, QueueKey, QueuedMessage, Row, RunId,
    SourceId, StorageError, Table, retained_row_with_publisher,
};

use super::decisions::Decisions;
use super::exchanges::Exchanges;
use super::subscriptions::{Group, Subscriptions};
use super::tables::Tables;
use crate::format_1::commit::Commit;
use crate::format_1::members::{Members, Membership};
use crate::format_1::record::{Content, OldRecord};

/// Where a copy of the tail belongs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Destination {
    /// The queue may already have the copy, or may have ended.
    Queue(QueueKey, Incarnation),
    /// No old node has given the message to a member or to the backlog of this group.
    Group(Arc<str>),
}

pub(crate) struct History {
    log: LogIncarnation,
    start: LogOffset,
    tables_written_below: LogOffset,
    tables: Tables,
    /// These wait until the sessions are complete.
    subscription_rows: Vec<(LogOffset, Row)>,
    subscriptions: Subscriptions,
    exchanges: Exchanges,
    decisions: Decisions,
    members: Members,
    /// The members before each change.
    members_until: BTreeMap<LogOffset, Members>,
    /// The highest commit that each run has reported.
    commits: HashMap<RunId, LogOffset>,
    /// The position and index of each message or copy that is late or repeated.
    void: HashSet<(LogOffset, usize)>,
    /// The records with copies for a session that was about to end.
    refused: HashSet<LogOffset>,
}

fn messages(batch: &Arc<Batch>) -> impl Iterator<Item = MessageRef> {
    (0..batch.len()).map(|index| MessageRef::new(Arc::clone(batch), index))
}

impl History {
    pub(crate) fn new(
        log: LogIncarnation,
        commit: &Commit,
        tables: Tables,
    ) -> Result<Self, StorageError> {
        let routed = commit.routed()?;
        Ok(Self {
            log,
            start: commit.position,
            tables_written_below: commit.tables_written_below,
            tables,
            subscription_rows: Vec::new(),
            subscriptions: Subscriptions::new(&mut Tables::default(), Vec::new()),
            exchanges: Exchanges::new(&routed)?,
            decisions: Decisions::new(routed),
            members: commit.members.clone(),
            members_until: BTreeMap::new(),
            commits: HashMap::new(),
            void: HashSet::new(),
            refused: HashSet::new(),
        })
    }

    // === the first pass ===

    /// Before the tail, only the rows of a record have an effect.
    pub(crate) fn apply(&mut self, position: LogOffset, OldRecord { writer, content }: &OldRecord) {
        let is_member = self.members.accept(position, *writer);
        match content {
            Content::Rows(rows) if is_member => self.apply_rows(position, rows.iter().cloned()),
            Content::Publishes { batch, retained } => {
                // A node that was declared failed may still have acknowledged messages.
                let counts = is_member || batch.views().any(|view| view.kind != MessageKind::Will);
                if counts {
                    self.apply_rows(position, retained.iter().map(retained_row_with_publisher));
                }
                for message in messages(batch).filter(|_| position >= self.start) {
                    if !counts || self.exchanges.is_repeat(&message) {
                        self.void.insert((position, message.index()));
                    }
                }
            }
            Content::Rows(_) => {}
            _ if position < self.start => {}
            Content::Addressed(record) if is_member => self.apply_addressed(position, record),
            Content::Addressed(record) => {
                self.void.extend((0..record.copies().len()).map(|index| (position, index)));
            }
            Content::Membership(Membership::Heartbeat { commit, .. }) => {
                if is_member && self.commits.get(writer) < Some(commit) {
                    self.commits.insert(*writer, *commit);
                }
            }
            Content::Membership(change) => {
                self.members_until.insert(position, self.members.clone());
                self.members.apply(position, *writer, change);
            }
        }
    }

    fn apply_rows(&mut self, position: LogOffset, rows: impl Iterator<Item = Row>) {
        for row in rows.filter(|_| position >= self.tables_written_below) {
            match row.table {
                Table::Subscriptions => self.subscription_rows.push((position, row)),
                _ => self.tables.apply(position, row),
            }
        }
    }

    fn apply_addressed(&mut self, position: LogOffset, record: &AddressedRecord) {
        if record.copies().is_empty() {
            return self.decisions.apply_empty(record);
        }
        if record.to().client().is_some() && self.decisions.fence(record.incarnation()).is_closed {
            self.refused.insert(position);
        }
        for (message, copy) in messages(record.batch()).zip(record.copies().iter()) {
            let counts = match &copy.origin {
                CopyOrigin::RetainedOrImported => self.tables.is_retained(&message),
                CopyOrigin::Decided(decision) => self.decisions.decide(decision),
                CopyOrigin::Moved(moved) => self.decisions.apply_move(moved, &message),
            };
            if counts {
                self.decisions.add_backlog(position, record.to());
            } else {
                self.void.insert((position, message.index()));
            }
        }
    }

    /// Call this after the last record.
    pub(crate) fn finish(&mut self) {
        let rows = std::mem::take(&mut self.subscription_rows);
        self.subscriptions = Subscriptions::new(&mut self.tables, rows);
        let rows = self.tables.clients().filter_map(|id| self.without_published_wills(&id));
        for SavedRow { position, row } in rows.collect::<Vec<_>>() {
            self.tables.set(position, row);
        }
    }

    /// An old node published a Will first, and then removed it from the session's row.
    fn without_published_wills(&self, client_id: &ClientId) -> Option<SavedRow> {
        let (table, key) = (Table::Sessions, client_id.as_str().as_bytes());
        let (position, value) = self.tables.get(table, key)?;
        let has_changed = Cell::new(false);
        let value = without_wills(value?, |epoch| {
            let is_published = self.exchanges.has_published_will(client_id, epoch);
            has_changed.set(has_changed.get() || is_published);
            is_published
        });
        let row = Row { table, key: key.to_vec().into(), value: Some(value.ok()?) };
        has_changed.get().then_some(SavedRow { position, row })
    }

    // === the second pass ===

    /// The position of the tail's first record.
    pub(crate) fn start(&self) -> LogOffset {
        self.start
    }

    fn source(&self, offset: LogOffset, index: u32) -> SourceId {
        SourceId { incarnation: self.log, position: Position { partition: 0, offset }, index }
    }

    /// The copies of a record of the tail that must be queued, message by message.
    pub(crate) fn copies(
        &self,
        position: LogOffset,
        content: &Content,
    ) -> impl Iterator<Item = (Destination, QueueEntry)> {
        let copies = content.batch().into_iter().flat_map(messages).flat_map(move |message| {
            let (view, index) = (message.view(), message.index());
            if view.kind == MessageKind::Release || self.void.contains(&(position, index)) {
                return Vec::new();
            }
            let published = QueueEntry {
                source: self.source(position, index as u32),
                delivery: Delivery { qos: view.qos, retain: view.retain },
                subscription_ids: Arc::default(),
                expires_at_ms: message.expires_at_ms(),
                group: None,
                message,
            };
            match content {
                Content::Addressed(record) => Vec::from_iter(self.addressed(record, published)),
                _ => self.matched(&published),
            }
        });
        copies.filter(|(_, entry)| entry.delivery.qos.is_acknowledged())
    }

    fn matched(&self, published: &QueueEntry) -> Vec<(Destination, QueueEntry)> {
        let (position, message) = (published.source.position.offset, &published.message);
        let is_decided = |subject| self.decisions.is_decided(published.source, subject);
        let mut copies = Vec::new();
        for (queue, (incarnation, delivery, ids)) in self.subscriptions.sessions(position, message)
        {
            // The only decision about such a copy is a refusal.
            if !queue.client().map(DecisionSubject::client).is_some_and(is_decided) {
                let subscription_ids = ids.into_iter().collect();
                let entry = QueueEntry { delivery, subscription_ids, ..published.clone() };
                copies.push((Destination::Queue(queue, incarnation), entry));
            }
        }
        for id in self.subscriptions.matching_groups(position, message.view().topic) {
            if !is_decided(DecisionSubject::group(id)) && !self.was_coordinated(position, id) {
                copies.extend(self.for_group(QueueEntry { group: Some(id), ..published.clone() }));
            }
        }
        copies
    }

    /// Whether the group's coordinator has routed a position. It logs no decision if it drops a
    /// message, or sends it at QoS 0.
    fn was_coordinated(&self, position: LogOffset, group: GroupId) -> bool {
        let earlier = self.members_until.range(position..).next();
        let coordinator = earlier.map_or(&self.members, |(_, members)| members).coordinator(group);
        coordinator.and_then(|run| self.commits.get(&run)) > Some(&position)
    }

    fn for_group(&self, entry: QueueEntry) -> Option<(Destination, QueueEntry)> {
        Some((Destination::Group(Arc::clone(&self.group(entry.group?)?.filter)), entry))
    }

    fn addressed(
        &self,
        record: &AddressedRecord,
        published: QueueEntry,
    ) -> Option<(Destination, QueueEntry)> {
        let (position, copy) =
            (published.source.position.offset, &record.copies()[published.message.index()]);
        let (delivery, subscription_ids) = (copy.delivery, Arc::clone(&copy.subscription_ids));
        let entry = QueueEntry { delivery, subscription_ids, group: copy.group(), ..published };
        match record.to().group_filter() {
            _ if self.decisions.is_returned(entry.source) => None,
            None if entry.group.is_some() && self.refused.contains(&position) => {
                self.for_group(entry)
            }
            None => Some((Destination::Queue(record.to().clone(), record.incarnation()), entry)),
            Some(filter) => {
                let (queue, incarnation) = self.backlog(filter)?.clone();
                let is_current = incarnation <= Incarnation::at(position.next());
                is_current.then_some((Destination::Queue(queue, incarnation), entry))
            }
        }
    }

    // === the state at the end of the tail ===

    pub(crate) fn session(&self, client_id: &ClientId) -> Option<SessionRoute> {
        self.tables.session(client_id)
    }

    fn persistent_sessions(&self) -> impl Iterator<Item = (ClientId, SessionRoute)> {
        let sessions =
            self.tables.clients().filter_map(|id| Some((id.clone(), self.session(&id)?)));
        sessions.filter(|(_, session)| session.has_queue)
    }

    pub(crate) fn queues(&self) -> impl Iterator<Item = (QueueKey, Incarnation)> {
        let sessions = self.persistent_sessions().map(|(client_id, session)| {
            (QueueKey::of(&client_id, session.is_application), session.incarnation)
        });
        sessions.chain(self.decisions.backlogs().values().cloned())
    }

    /// Also the queues of members whose sessions have just ended. If Redis still has such a queue,
    /// its node may have been killed before it had returned the messages to their groups.
    pub(crate) fn queues_to_read(&self) -> impl Iterator<Item = (QueueKey, Incarnation)> {
        self.subscriptions.ended_members().iter().cloned().chain(self.queues())
    }

    pub(crate) fn has_ended(&self, queue: &(QueueKey, Incarnation)) -> bool {
        self.subscriptions.ended_members().contains(queue)
    }

    /// All queues that may have keys in Redis, including those that ended just before the seal.
    pub(crate) fn possible_queues(&self) -> impl Iterator<Item = QueueKey> {
        let clients = self.tables.clients();
        let clients =
            clients.flat_map(|id| [QueueKey::Device(id.clone()), QueueKey::Application(id)]);
        let groups = self.subscriptions.groups().values().map(|group| &group.filter);
        clients.chain(groups.chain(self.decisions.backlogs().keys()).flat_map(|filter| {
            [QueueKey::DeviceGroup, QueueKey::ApplicationGroup].map(|kind| kind(Arc::clone(filter)))
        }))
    }

    /// Returns `None` if the group has no member whose session outlasts the conversion.
    pub(crate) fn group(&self, id: GroupId) -> Option<&Group> {
        self.subscriptions.groups().get(&id).filter(|group| !group.members.is_empty())
    }

    pub(crate) fn groups(&self) -> impl Iterator<Item = &Group> {
        self.subscriptions.groups().values()
    }

    pub(crate) fn backlog(&self, filter: &str) -> Option<&(QueueKey, Incarnation)> {
        self.decisions.backlogs().get(filter)
    }

    /// Whether a record of the tail has moved this entry to another queue.
    pub(crate) fn is_moved(&self, queue: &(QueueKey, Incarnation), entry: &QueuedMessage) -> bool {
        self.decisions.is_removed(queue, entry.seq, &entry.message)
    }

    /// The sequence numbers of all entries that the tail has moved out of a queue.
    pub(crate) fn moved(&self, queue: &(QueueKey, Incarnation)) -> Vec<u64> {
        self.decisions.removed(queue)
    }

    pub(crate) fn open_exchanges(&self) -> impl Iterator<Item = (ClientId, Incarnation, PacketId)> {
        self.persistent_sessions().flat_map(|(client_id, session)| {
            let ids = self.exchanges.open(&client_id, session.incarnation);
            ids.into_iter().map(move |id| (client_id.clone(), session.incarnation, id))
        })
    }

    pub(crate) fn changed_rows(&self) -> Vec<SavedRow> {
        self.tables.changed_rows()
    }
}
