//! The publish log and the tables of one node in the in-memory cluster engine.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use sluice_storage::cluster::MembershipRecord;
use sluice_storage::{
    AddressedCopy, AddressedRecord, AppendCallback, AppendOutcome, AppendSource, AtomicLogOffset,
    Batch, ClusterChange, Committed, DecisionKey, Durability, LogConsumer, LogIncarnation, LogItem,
    LogOffset, MessageRef, Peers, Position, PublishLog, RetainingLog, RunId, Table,
    retained_row_with_publisher,
};
use sluice_telemetry::clock::wall_ms;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::Traffic;
use super::consumer::{BatchBoundary, NodeConsumer, Unrouted};
use super::link::Link;
use super::pending::NodeAppends;
use super::shared_log::{SharedLog, SharedLogEntry, SharedRecord, SimulatedCommit};
use super::tables::SimulatedObservers;
use crate::memory::Rng;
use crate::offsets::offsets_from;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// A node is declared failed after this time without a heartbeat.
const FAILURE_TIMEOUT_MS: u64 = 6000;
/// The incarnation of the shared log. The value is arbitrary, because the log is never recreated.
pub(super) const INCARNATION: LogIncarnation = LogIncarnation::new(77);
/// The append number of membership records, which have no callback. Other appends start at 1.
const NO_APPEND: u64 = 0;
/// The maximum time that a starting node needs to read the commits.
const MAX_COMMIT_READ_TIME: Duration = Duration::from_millis(200);
/// The maximum time that a starting node needs to load its tables.
const MAX_TABLE_LOAD_TIME: Duration = Duration::from_millis(500);
/// The minimum time between two stored commits.
const COMMIT_INTERVAL: Duration = Duration::from_millis(20);

pub(super) fn at(offset: LogOffset) -> Position {
    Position { partition: 0, offset }
}

/// One node's view of the shared log.
pub(super) struct NodeLog {
    shared: Arc<SharedLog>,
    link: Arc<Link>,
    pub(super) peers: Arc<Peers>,
    /// The commit from which the node has started. A *commit* records how far a node has routed the
    /// log.
    pub(super) committed: SimulatedCommit,
    /// The end of the log when the node loaded its tables.
    pub(super) end_at_start: LogOffset,
    /// Higher than the position of every message append for which a response has arrived.
    known_end: AtomicLogOffset,
    /// The records that the next write request will send to the shared log, each with a number that
    /// identifies its append.
    unsent: Mutex<Unsent>,
    has_unsent: Notify,
    /// Pending appends of messages. They complete when the response arrives, or when this node
    /// reads them back from the log.
    messages: NodeAppends,
    /// Pending appends that are reported as stored only when this node has read them back from the
    /// log: table rows, and messages whose callback returns `true` from `waits_for_read_back`.
    awaiting_reader: NodeAppends,
    pub(super) observers: Mutex<SimulatedObservers>,
    pub(super) unrouted: Unrouted,
    unstored_commit: Mutex<Option<SimulatedCommit>>,
    has_commit: Notify,
    has_consumer: AtomicBool,
}

#[derive(Default)]
struct Unsent {
    records: VecDeque<(u64, SharedRecord)>,
    last_number: u64,
}

impl NodeLog {
    /// Reads the committed log positions of all nodes, and joins the cluster.
    pub(super) async fn join(shared: Arc<SharedLog>, name: &str, mut rng: Rng) -> Arc<Self> {
        // The *run* is a random number that identifies this start of the node.
        let run = RunId::new(1 + rng.below(1 << 30));
        let link = Arc::new(Link::new(rng));
        let (earlier_run_commit, committed) = shared.start_commit(name);
        let members = (*committed.members).clone();
        let peers = Peers::new(name, run, members, earlier_run_commit, FAILURE_TIMEOUT_MS);
        peers.record_commit(committed.position, committed.position);
        let joined = MembershipRecord::Joined { node: name.to_owned(), commit: committed.position };
        sleep(link.random_delay(MAX_COMMIT_READ_TIME)).await;
        shared.append(run, name, vec![(NO_APPEND, SharedRecord::Membership(joined))]);
        shared.store_first_commit(name, &committed);
        // Other nodes keep writing while this one loads its tables.
        sleep(link.random_delay(MAX_TABLE_LOAD_TIME)).await;
        let end_at_start = shared.end();
        peers.set_members((*shared.members_at(end_at_start)).clone());
        Arc::new(Self {
            unrouted: Unrouted::new(committed.position),
            shared,
            link,
            peers: Arc::new(peers),
            committed,
            end_at_start,
            known_end: AtomicLogOffset::new(end_at_start),
            unsent: Mutex::default(),
            has_unsent: Notify::new(),
            messages: NodeAppends::default(),
            awaiting_reader: NodeAppends::default(),
            observers: Mutex::default(),
            unstored_commit: Mutex::default(),
            has_commit: Notify::new(),
            has_consumer: AtomicBool::new(false),
        })
    }

    pub(super) fn link(&self) -> &Arc<Link> {
        &self.link
    }

    pub(super) fn shared(&self) -> &Arc<SharedLog> {
        &self.shared
    }

    /// Adds a record to the next request.
    pub(super) fn submit(
        &self,
        record: SharedRecord,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        // After a crash, the old process must not report any outcome.
        if self.link.is_closed() {
            return;
        }
        let mut unsent = self.unsent.lock();
        unsent.last_number += 1;
        let number = unsent.last_number;
        let pending = if callback.waits_for_read_back() {
            &self.awaiting_reader
        } else {
            self.pending(&record)
        };
        pending.push(number, callback, append_id);
        if matches!(record, SharedRecord::Messages { .. }) && self.link.rejects_messages() {
            drop(unsent);
            return pending.complete(number, AppendOutcome::NotStored);
        }
        unsent.records.push_back((number, record));
        drop(unsent);
        self.has_unsent.notify_one();
    }

    fn pending(&self, record: &SharedRecord) -> &NodeAppends {
        match record {
            SharedRecord::Rows { .. } => &self.awaiting_reader,
            SharedRecord::Messages { .. } | SharedRecord::Membership(_) => &self.messages,
        }
    }

    fn take_request(&self) -> Vec<(u64, SharedRecord)> {
        self.unsent.lock().records.drain(..).collect()
    }

    /// Called after a crash. Returns a random prefix of the unsent records, which simulates
    /// requests that had already left the node and will still arrive.
    pub(super) fn take_sent_requests(&self) -> Vec<(u64, SharedRecord)> {
        self.messages.clear();
        self.awaiting_reader.clear();
        let mut request = self.take_request();
        let sent = self.link.random_below(request.len() as u64 + 1);
        request.truncate(sent as usize);
        request
    }

    /// Waits for pending appends, stores the last commit, and leaves the cluster.
    pub(super) async fn leave(&self) {
        while !(self.messages.is_empty() && self.awaiting_reader.is_empty()) {
            sleep(Duration::from_millis(2)).await;
        }
        self.store_commit();
        self.link.transfer(Traffic::LogWrites).await;
        if !self.peers.is_fenced() {
            let left = MembershipRecord::Left { node: self.peers.node().to_string() };
            self.shared.append(
                self.peers.run(),
                self.peers.node(),
                vec![(NO_APPEND, SharedRecord::Membership(left))],
            );
        }
    }

    pub(super) fn commit(&self, position: LogOffset, state: Vec<u8>) {
        let members = self.shared.members_at(position);
        *self.unstored_commit.lock() = Some(SimulatedCommit { position, members, state });
        self.has_commit.notify_one();
    }

    fn store_commit(&self) {
        let commit = self.unstored_commit.lock().take();
        if let Some(commit) = commit.filter(|_| !self.peers.is_fenced()) {
            let position = commit.position;
            self.shared.store_commit(self.peers.node(), commit);
            self.peers.record_commit(position, position);
        }
    }

    /// Finds the messages after the commit that were already assigned to a member of a shared
    /// group. Returns each decision with the position of the member's copy. When these messages are
    /// routed again, they must not go to another member.
    fn group_decisions(&self) -> Vec<(Position, DecisionKey)> {
        let from = self.committed.position;
        let mut decided = Vec::new();
        for position in offsets_from(from).take_while(|position| *position < self.end_at_start) {
            let logged = self.shared.get(position).filter(|logged| !logged.is_void);
            if let Some(SharedRecord::Messages { item: LogItem::Addressed(record), .. }) =
                logged.as_ref().map(|logged| &logged.record)
            {
                let decisions = record.copies().iter().filter_map(AddressedCopy::decision);
                let new = decisions.filter(|decision| decision.position.offset >= from);
                decided.extend(new.map(|decision| (at(position), decision)));
            }
        }
        decided
    }

    // === reading ===

    fn read(&self, position: LogOffset, logged: &Arc<SharedLogEntry>) {
        let is_own = logged.run == self.peers.run();
        let complete = |outcome| {
            if is_own {
                // Only one of the lists contains this number.
                self.messages.complete(logged.number, outcome);
                self.awaiting_reader.complete(logged.number, outcome);
            }
        };
        if logged.is_void {
            complete(AppendOutcome::NotStored);
            return self.unrouted.skip(position);
        }
        // The tables and the member list that the node loaded at startup already include the
        // records below `end_at_start`.
        let is_new = position >= self.end_at_start;
        match &logged.record {
            SharedRecord::Messages { item, retained } => {
                if is_new {
                    self.shared.store_rows(position, retained);
                }
                // The publisher gets its acknowledgement before any subscriber receives the
                // message.
                complete(AppendOutcome::Stored(at(position)));
                self.unrouted.push_messages(position, item.clone(), retained.clone());
            }
            SharedRecord::Rows { rows, is_durable } => {
                let claims =
                    if is_new { self.apply_rows(position, rows, *is_durable) } else { vec![] };
                for claim in claims {
                    self.unrouted.push_change(position, claim, BatchBoundary::AfterAddressedCopies);
                }
                let retained = rows.iter().filter(|row| row.table == Table::Retained);
                self.unrouted.push_retained(position, retained.cloned().collect());
                complete(AppendOutcome::Stored(at(position)));
            }
            SharedRecord::Membership(membership) => {
                if is_new {
                    self.peers.apply(position, logged.run, membership);
                }
                let has_changed = logged.members.last_change() == position;
                let boundary =
                    if has_changed { BatchBoundary::Always } else { BatchBoundary::Never };
                let nodes = ClusterChange::Nodes(Arc::clone(&logged.members));
                self.unrouted.push_change(position, nodes, boundary);
            }
        }
    }
}

// === tasks ===

/// Sends the records that have accumulated since the last request.
pub(super) async fn write(node: Arc<NodeLog>) {
    loop {
        node.has_unsent.notified().await;
        while !node.unsent.lock().records.is_empty() {
            node.link.transfer(Traffic::LogWrites).await;
            if let Some(is_stored) = node.link.random_in_doubt() {
                let request = node.take_request();
                if is_stored {
                    node.shared.append(node.peers.run(), node.peers.node(), request);
                }
                node.messages.complete_all(AppendOutcome::InDoubt);
                node.awaiting_reader.complete_all(AppendOutcome::InDoubt);
                continue;
            }
            let request = node.take_request();
            let is_message =
                |(_, record): &(u64, SharedRecord)| matches!(record, SharedRecord::Messages { .. });
            let message_numbers: Vec<_> =
                request.iter().map(|append| is_message(append).then_some(append.0)).collect();
            let first = node.shared.append(node.peers.run(), node.peers.node(), request);
            node.link.transfer(Traffic::LogWrites).await;
            for (position, number) in offsets_from(first).zip(message_numbers) {
                if let Some(number) = number {
                    node.known_end.fetch_max(position.next(), Ordering::Relaxed);
                    node.messages.complete(number, AppendOutcome::Stored(at(position)));
                    node.awaiting_reader.report_awaiting_reader(number);
                }
            }
        }
    }
}

/// Reads the shared log, starting at the node's commit.
pub(super) async fn read(node: Arc<NodeLog>) {
    let mut next = node.committed.position;
    loop {
        node.shared.wait_for(next).await;
        node.link.transfer(Traffic::LogReads).await;
        while let Some(logged) = node.shared.get(next) {
            node.read(next, &logged);
            next += 1;
        }
    }
}

/// Writes this node's heartbeats into the log, and declares silent nodes failed.
pub(super) async fn send_heartbeats(node: Arc<NodeLog>) {
    let send = |record| {
        let record = vec![(NO_APPEND, SharedRecord::Membership(record))];
        node.shared.append(node.peers.run(), node.peers.node(), record)
    };
    while !node.peers.is_fenced() {
        let heartbeat = node.peers.heartbeat();
        node.link.transfer(Traffic::LogWrites).await;
        send(heartbeat);
        for (name, run) in node.peers.failed_nodes() {
            node.link.transfer(Traffic::LogWrites).await;
            send(MembershipRecord::Failed { node: name, run });
        }
        sleep(HEARTBEAT_INTERVAL).await;
    }
}

pub(super) async fn write_commits(node: Arc<NodeLog>) {
    loop {
        node.has_commit.notified().await;
        node.link.transfer(Traffic::LogWrites).await;
        node.store_commit();
        sleep(COMMIT_INTERVAL).await;
    }
}

// === impl PublishLog ===

/// Implements `PublishLog` and `TableStore` for a node.
pub(super) struct LogStores(pub(super) Arc<NodeLog>);

impl PublishLog for LogStores {
    fn append(
        &self,
        batch: Arc<Batch>,
        _durability: Durability,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let item = LogItem::Publishes(batch);
        self.0.submit(SharedRecord::Messages { item, retained: Vec::new() }, callback, append_id);
    }

    fn retaining(&self) -> Option<&dyn RetainingLog> {
        Some(self)
    }

    fn append_addressed(
        &self,
        record: AddressedRecord,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let item = LogItem::Addressed(record);
        self.0.submit(SharedRecord::Messages { item, retained: Vec::new() }, callback, append_id);
    }

    fn consumer(&self, partition: u32) -> (Committed, Box<dyn LogConsumer>) {
        assert_eq!(partition, 0, "the log has one partition");
        let had_consumer = self.0.has_consumer.swap(true, Ordering::Relaxed);
        assert!(!had_consumer, "a partition has one consumer");
        let SimulatedCommit { position, state, .. } = self.0.committed.clone();
        let committed =
            Committed { position: at(position), state, decided: self.0.group_decisions() };
        (committed, Box::new(NodeConsumer::new(Arc::clone(&self.0))))
    }

    fn end(&self, _partition: u32) -> Position {
        at(self.0.known_end.load(Ordering::Relaxed).max(self.0.unrouted.read_to()))
    }

    fn lag(&self) -> (u64, u64) {
        let (bytes, oldest_ms) = self.0.unrouted.lag();
        (bytes, oldest_ms.map_or(0, |oldest_ms| wall_ms().saturating_sub(oldest_ms)))
    }

    fn problem(&self) -> Option<String> {
        None
    }

    fn max_message_bytes(&self) -> usize {
        usize::MAX
    }

    fn damage(&self) -> Option<String> {
        None
    }

    /// This log does not poll.
    fn set_source(&self, _source: Weak<dyn AppendSource>) {}
}

impl RetainingLog for LogStores {
    fn append_and_retain(
        &self,
        batch: Arc<Batch>,
        retained: &[u32],
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let row = |index: &u32| {
            retained_row_with_publisher(&MessageRef::new(Arc::clone(&batch), *index as usize))
        };
        let retained = retained.iter().map(row).collect();
        self.0.submit(
            SharedRecord::Messages { item: LogItem::Publishes(batch), retained },
            callback,
            append_id,
        );
    }
}
