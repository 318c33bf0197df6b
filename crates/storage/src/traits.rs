//! The traits that storage engines implement, and their types.
//!
//! The documentation of each trait is its complete contract. `sluice-storage-testing` has the
//! contract tests that every engine must pass.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sluice_mqtt::{ClientId, Delivery, PacketId};
use tokio::time::Instant;

use super::copy_origin::{CopyOrigin, DecisionKey};
use super::peers::Peers;
use super::queue_key::QueueKey;
use super::record::{Batch, MessageRef};
use crate::cluster::Members;

pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The error returned by a storage operation. The text is for logs and must not be sent to clients.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StorageError {
    /// A temporary problem, for example a full disk or an unreachable Kafka broker.
    #[error("storage is unavailable: {0}")]
    Unavailable(String),
    /// Invalid credentials, missing permissions or invalid settings. A retry does not help, so a
    /// starting node exits.
    #[error("storage rejected this node: {0}")]
    Rejected(String),
    /// Stored data is not what was written. It must not be used.
    #[error("stored data is damaged: {0}")]
    Damaged(String),
    /// A newer connection or another node has taken over (docs/decisions/019). The caller must stop
    /// working on this session.
    #[error("fenced: a newer owner has taken over")]
    Fenced,
}

/// A position in one partition of the log. Positions only increase, even across restarts. An engine
/// that has removed a torn tail (an incomplete last write) skips the offsets of that write, so no
/// offset is used twice in one incarnation of the log.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize,
)]
pub struct Position {
    pub partition: u32,
    pub offset: u64,
}

/// Identifies a message by its location in the log. That message is the *source* of the queue
/// entries that are created from it. A replayed message has the same ID as before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SourceId {
    /// Identifies the log. Deleting and recreating the log changes its incarnation.
    pub incarnation: u64,
    pub position: Position,
    /// The index of the message in the batch.
    pub index: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// The append completes once the record would survive a power failure (embedded engine:
    /// `fdatasync`; Kafka: `acks=all`).
    Durable,
    /// The append completes when its position is known. A crash may lose the record. QoS 0 messages
    /// use this.
    Unsynced,
}

/// The outcome of an append. Each append has exactly one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendOutcome {
    /// Stored at this position, with the requested durability.
    Stored(Position),
    /// Not stored, and it never will be. It is safe to report an error to the client (IN-2).
    NotStored,
    /// It is unknown whether the record is stored. Only a retransmission by the client can resolve
    /// this (docs/decisions/021).
    InDoubt,
}

/// Receives the outcomes of appends. An append is complete when its callback has been called.
///
/// The engine runs the callback on one of its own threads, or directly if it rejects the append at
/// once. The callback must not block, and must not use the store that invoked it, except for
/// [`DurableQueues::ack`]: the engine must hold no lock that `ack` takes.
///
/// The caller can use one callback for many appends, and tell them apart by the `append_id` that it
/// passes with each. This avoids an allocation per append.
pub trait AppendCallback: Send + Sync {
    fn on_complete(&self, append_id: u64, outcome: AppendOutcome);

    /// Whether the engine may run this callback at the same time as other callbacks that return
    /// `true` here. The appends of each callback still complete in order.
    fn may_run_in_parallel(&self) -> bool {
        false
    }

    /// Whether a clustered engine reports `Stored` only after this node has read the record back
    /// from the log. The [table observers](TableObserver) have then seen all earlier session rows,
    /// including those of other nodes. Later appends with other callbacks do not wait, and may
    /// complete first.
    fn waits_for_read_back(&self) -> bool {
        false
    }

    /// Called before `on_complete` if the log has stored the messages, and the append now waits
    /// only for the read-back (see [`Self::waits_for_read_back`]). That wait has no time limit.
    fn on_awaiting_read_back(&self, _append_id: u64) {}
}

#[derive(Clone, Debug)]
pub enum LogItem {
    /// Messages and PUBRELs of one publisher, in order.
    Publishes(Arc<Batch>),
    /// Copies that a node has created and addressed to one queue or session: retained messages, and
    /// messages of a shared group for the selected member. `incarnation` is that of the queue or
    /// session. The record has three other uses:
    ///
    /// * It can note that a rate limit has refused a copy.
    /// * If `copies` is empty and `to` is a group, it deletes the group's backlog.
    /// * If `copies` is empty and `to` is a client, it is a *fence*: from then on, earlier owners
    ///   of the session cannot move messages out of its queue. A fence can also close the queue to
    ///   further messages from shared groups (docs/decisions/010).
    Addressed { to: QueueKey, incarnation: u64, batch: Arc<Batch>, copies: Arc<[AddressedCopy]> },
}

impl LogItem {
    pub fn batch(&self) -> &Arc<Batch> {
        match self {
            LogItem::Publishes(batch) | LogItem::Addressed { batch, .. } => batch,
        }
    }
}

/// How to deliver one message of an `Addressed` batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressedCopy {
    pub delivery: Delivery,
    pub subscription_ids: Arc<[u32]>,
    pub origin: CopyOrigin,
}

/// Consecutive records of the log, as the consumer reads them. Each item has its own [`Batch`].
#[derive(Clone, Debug)]
pub struct LogBatch {
    /// The incarnation of the log.
    pub incarnation: u64,
    /// Changes that apply before the items are routed, in order.
    pub changes: Vec<(Position, ClusterChange)>,
    /// In log order. Empty if the log contained only table rows; `end` still advances.
    pub items: Vec<(Position, LogItem)>,
    /// The position to commit after all items are processed.
    pub end: Position,
}

/// A change in the cluster that affects which node is responsible for a session or a shared group.
#[derive(Clone, Debug)]
pub enum ClusterChange {
    /// The nodes that are alive from here on, and how far each of them has routed.
    Nodes(Arc<Members>),
    /// From here on, the node `claimant` owns the client's session.
    Claimed { client: ClientId, claimant: Arc<str> },
}

/// The last commit of the consumer's previous run.
#[derive(Clone, Debug, Default)]
pub struct Committed {
    pub position: Position,
    /// The encoded state of the dispatcher at that position. Empty at the first start.
    pub state: Vec<u8>,
    /// Which members of shared groups were picked for the messages after that position. The
    /// decisions are in log order, each with the position of the record that contains it. The same
    /// messages will be routed again, and must go to the same members. A decision can occur twice
    /// if its first append was in doubt. On a single node, this also lists the messages that
    /// members [gave back](crate::MovedFrom::returned) to their groups after that position, even if
    /// the messages were published before it.
    pub decided: Vec<(Position, DecisionKey)>,
}

/// The log of all received PUBLISH packets. Each packet is written to the log before it is routed
/// (IN-1).
///
/// * The appends of one publisher are stored in the order of the calls. They complete, and reach
///   the consumer, in the same order (for an exception, see
///   [`AppendCallback::waits_for_read_back`]). `append` never blocks, so the caller must limit the
///   number of pending appends.
/// * A `Durable` append completes once the record would survive a crash, and an `Unsynced` one when
///   its position is known. The consumer sees a batch only once it has the requested durability.
///   It may also see a batch whose append completes as `InDoubt`.
/// * After a crash, the log contains every `Durable` record that was reported as `Stored`. It may
///   contain others.
/// * A record is kept until every consumer has committed it and no queue points to it (IN-8).
/// * If the storage medium fails, an append completes as `NotStored` if it was definitely not
///   written, and otherwise as `InDoubt`. A failed sync is not repeated for the same data. Later
///   appends still complete, and the log recovers without a restart.
pub trait PublishLog: Send + Sync {
    fn append(
        &self,
        batch: Arc<Batch>,
        durability: Durability,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    );

    /// The maximum size of a message's topic, properties and payload. A message that a listener
    /// accepts always fits. Other messages may be too large, such as a message from an
    /// administrator, or a retained message from before the packet size limit was lowered.
    fn max_message_bytes(&self) -> usize {
        usize::MAX
    }

    /// Whether [`Self::append_and_retain`] is supported. If it is not, a retained message and its
    /// table row are two records, and the caller must ensure that no other record for that topic
    /// comes between them.
    fn supports_append_and_retain(&self) -> bool {
        false
    }

    /// Like a durable `append`, but the messages whose indices are in `retained` also replace the
    /// retained messages of their topics. An empty payload deletes the retained message. The append
    /// and the replacement have the same position, so a new subscriber receives each message either
    /// live or as retained, but not twice.
    ///
    /// # Panics
    ///
    /// Panics if [`Self::supports_append_and_retain`] returns `false`.
    fn append_and_retain(
        &self,
        _batch: Arc<Batch>,
        _retained: &[u32],
        _callback: Arc<dyn AppendCallback>,
        _append_id: u64,
    ) {
        unreachable!("the caller must check `supports_append_and_retain` first")
    }

    /// Appends a [`LogItem::Addressed`]: this node's copies for one queue or session.
    fn append_addressed(
        &self,
        to: QueueKey,
        incarnation: u64,
        batch: Arc<Batch>,
        copies: Arc<[AddressedCopy]>,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    );

    /// Opens the consumer of a partition, which continues after its last commit.
    ///
    /// # Panics
    ///
    /// Panics if the partition already has a consumer.
    fn consumer(&self, partition: u32) -> (Committed, Box<dyn LogConsumer>);

    /// The position of the next record. The records of all completed appends are below it.
    fn end(&self, partition: u32) -> Position;

    /// The size in bytes of the records awaiting dispatch, and the age of the oldest one in
    /// milliseconds. If either is too high, clients are slowed down (IN-8).
    fn lag(&self) -> (u64, u64);

    /// Why the log cannot store messages, or `None` if it can.
    fn problem(&self) -> Option<String>;

    /// Describes data lost to unreadable records, if any. The rest of the store remains usable.
    fn damage(&self) -> Option<String> {
        None
    }

    /// Offers the log an [`AppendSource`] to poll. The log may ignore it, and uses at most one.
    fn set_source(&self, _source: Weak<dyn AppendSource>) {}
}

/// A source of appends, such as the sockets of a listener, that the log can poll just before it
/// writes (docs/decisions/031).
pub trait AppendSource: Send + Sync {
    /// Appends the messages that have arrived, without waiting for more. The log calls this again
    /// within milliseconds, unless its disk stalls or it calls [`Self::polling_stopped`].
    ///
    /// Returns `false` if there was too much work for one poll. The source then does the rest on
    /// other threads.
    fn poll(self: Arc<Self>) -> bool;

    /// Must call `store`, which stores a group of appends and invokes their callbacks. The source
    /// may hold back its acknowledgements until `store` returns, to send them together.
    fn batch_acks(&self, store: &mut dyn FnMut());

    /// From now on, the source must append messages without being polled.
    fn polling_stopped(&self);
}

pub trait LogConsumer: Send {
    /// Waits for the next batch. From this call on, the previous batch no longer counts towards
    /// [`PublishLog::lag`]. Each batch has a higher `end` than the previous one. Once the consumer
    /// has caught up, `end` is the end of the log.
    ///
    /// Cancel safe: yes.
    fn next(&mut self) -> BoxFuture<'_, Result<LogBatch, StorageError>>;

    /// Called when all items of the last batch, which ends at `end`, are routed. A clustered engine
    /// now applies the batch's retained messages. It must also exclude the batch from
    /// [`PublishLog::lag`] from now on, because the commit may follow much later.
    fn routed(&mut self, _end: Position) {}

    /// Commits everything below `position`. `state` is a function that encodes the dispatcher's
    /// state. The engine calls `state` only when a commit is about to be stored, and stores
    /// position and state together: after a crash, both are from the same commit. If the state
    /// changes between two batches, the caller commits the same position again.
    fn commit(&mut self, position: Position, state: &mut dyn FnMut() -> Vec<u8>);
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum Table {
    Sessions = 1,
    Subscriptions = 2,
    Retained = 3,
    Credentials = 4,
    /// The rules that block clients.
    Blocked = 5,
    Settings = 6,
    /// Integrations, and the messages that their targets have rejected.
    Integrations = 7,
}

impl Table {
    pub const ALL: [Table; 7] = [
        Table::Sessions,
        Table::Subscriptions,
        Table::Retained,
        Table::Credentials,
        Table::Blocked,
        Table::Settings,
        Table::Integrations,
    ];

    /// The table that is stored as this number.
    pub fn from_number(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|table| *table as u8 == number)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    pub table: Table,
    pub key: Bytes,
    /// `None` deletes the row.
    pub value: Option<Bytes>,
}

/// Receives the rows of one table.
///
/// `apply` is called in the order of positions, once the row has the requested durability, and
/// before the callback of `put` runs. So the row is applied when the caller sees the outcome. Rows
/// of retained messages are different: they are applied when the dispatcher has processed
/// everything before them.
pub trait TableObserver: Send + Sync {
    fn apply(&self, position: Position, row: &Row);

    /// Called instead of `apply` for a retained message that may reach the log after a newer one
    /// from the same client: any message in a cluster, and a Will on embedded storage. Normally
    /// applies the row and returns `true`. Returns `false` if a later connection of that client has
    /// published the topic's current retained message; the engine must then not store the row.
    ///
    /// A row without a value does not name its publisher, so it is always applied. To have a
    /// deletion checked as well, create its row with
    /// [`retained_row_with_publisher`](crate::retained_row_with_publisher).
    fn accept(&self, position: Position, row: &Row) -> bool {
        self.apply(position, row);
        true
    }

    /// Returns the log offset and the value of the key's current row. Implement this only if the
    /// table's resolver needs the previous value.
    fn current_value(&self, _key: &[u8]) -> Option<(u64, Bytes)> {
        None
    }
}

/// The result of conflict resolution for a row (see [`Resolve`]).
#[derive(Clone, Debug)]
pub struct ResolvedRow {
    pub row: Row,
    /// The node that has claimed the session, if the row is a claim.
    pub claimant: Option<Arc<str>>,
}

/// Decides what a row changes, given its position and the previous value of the key. Returns `None`
/// if the row is outdated. All nodes must get the same result.
pub type Resolve = dyn Fn(Position, Option<&[u8]>, Row) -> Option<ResolvedRow> + Send + Sync;

/// Resolves conflicts in a table that several nodes write.
#[derive(Clone)]
pub struct Resolver {
    pub resolve: Arc<Resolve>,
    /// Whether `resolve` always needs the key's previous value. If not, `resolve` gets that value
    /// only until the table has an observer. From then on, it gets `None` and must consult the
    /// observer's state.
    pub needs_previous: bool,
}

/// Tables of key-value rows.
///
/// * `put` stores all its rows or none, in order, and applies them together.
/// * For each key, puts complete in order, and positions only increase, even across restarts.
/// * `Unsynced` rows are ordered with the durable rows of the same key and are applied without
///   waiting for the storage medium. A restart may lose them.
/// * A retained message and its row are in the same record, or the row follows the message with no
///   other record for that topic between them.
/// * `load` visits the newest row of every key, with its position. Call it before `observe`, and
///   both before the first `put`. A cluster backup also calls `load` later, on a running node.
/// * For subscriptions and retained messages, `load` visits the rows that were valid at the
///   consumer's last commit. Later durable rows follow in order: subscriptions when `observe` is
///   called, and retained messages when the consumer reaches them. This ensures that the records
///   after the commit are routed as they were the first time.
pub trait TableStore: Send + Sync {
    fn put(
        &self,
        rows: Vec<Row>,
        durability: Durability,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    );

    /// Like a durable `put`, but may complete before the rows are synced. They survive a crash of
    /// the process at once, and a power failure after a few seconds.
    fn put_and_sync_later(
        &self,
        rows: Vec<Row>,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        self.put(rows, Durability::Durable, callback, append_id);
    }

    fn load(
        &self,
        table: Table,
        visit: &mut dyn FnMut(Position, &[u8], &[u8]),
    ) -> Result<(), StorageError>;

    /// Sets the resolver of a table that several nodes write. Call it before `load`.
    fn set_resolver(&self, _table: Table, _resolver: Resolver) {}

    /// Sets the table's only observer.
    fn observe(&self, table: Table, observer: Arc<dyn TableObserver>);
}

/// A message to be added to a queue.
#[derive(Clone, Debug)]
pub struct QueueEntry {
    pub source: SourceId,
    /// The message at `source`. An engine may store only the position.
    pub message: MessageRef,
    /// The QoS is 1 or 2.
    pub delivery: Delivery,
    pub subscription_ids: Arc<[u32]>,
    /// The message is not delivered after this time, in milliseconds since the Unix epoch (DEV-4,
    /// DEV-6).
    pub expires_at_ms: Option<u64>,
    /// For a message of a shared group: the hash of the group's filter, which identifies the group.
    pub group: Option<u64>,
}

/// Entries for one queue. Their messages are from the same partition of the log, in log order.
#[derive(Clone, Debug)]
pub struct QueueAppend {
    pub queue: QueueKey,
    /// The entries are ignored if the queue has a different incarnation.
    pub incarnation: u64,
    pub entries: Vec<QueueEntry>,
}

/// Refers to a message of a [`LogBatch`] that is to be added to a queue.
#[derive(Clone, Copy, Debug)]
pub struct QueuePointer {
    /// The index of the item in the log batch.
    pub item: u32,
    /// The index of the message in the item.
    pub index: u32,
    pub delivery: Delivery,
}

/// The result of a [`QueueAppend`]. The first `skipped` entries were already in the queue, because
/// of a replay. The others have the sequence numbers `first_seq`, `first_seq + 1`, …
///
/// A queue in Kafka reports all entries as skipped, so that the connection reads them from Kafka.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Appended {
    Added {
        first_seq: u64,
        skipped: usize,
    },
    /// The queue does not exist or has a different incarnation. No entry was added.
    NoQueue,
}

/// Assigns consecutive packet IDs, starting with `first_id`, to the sequence numbers
/// `first_seq..first_seq + count`. The packet ID 65,535 is followed by 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PacketIdRange {
    pub first_seq: u64,
    pub first_id: PacketId,
    pub count: u16,
}

/// The state of a queue when a client connects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueState {
    pub incarnation: u64,
    /// The sequence number of the next entry. The first one is 1.
    pub next_seq: u64,
    /// Entries below this sequence number may already have been sent. They are sent again with
    /// DUP=1.
    pub sent_below: u64,
    /// The reserved ranges of packet IDs that cover unacknowledged or future entries, in order.
    pub id_ranges: Vec<PacketIdRange>,
}

impl QueueState {
    /// Returns the newest range of reserved packet IDs, if queued messages need it and it may not
    /// be durable yet. A range is known to be durable once a connection has reported a `sent_below`
    /// above its start, because a connection uses only durable packet IDs.
    pub fn unconfirmed_range(&self, reported_sent_below: u64) -> Option<PacketIdRange> {
        let unsent = reported_sent_below..self.next_seq;
        self.id_ranges.last().copied().filter(|range| unsent.contains(&range.first_seq))
    }
}

/// A [`QueueEntry`] that was read from its queue.
#[derive(Clone, Debug)]
pub struct QueuedMessage {
    pub seq: u64,
    pub message: MessageRef,
    pub delivery: Delivery,
    pub subscription_ids: Arc<[u32]>,
    pub expires_at_ms: Option<u64>,
    pub group: Option<u64>,
    /// The client has sent PUBREC. The server must send PUBREL, and not PUBLISH.
    pub has_pubrec: bool,
}

/// The result of [`DurableQueues::read`].
#[derive(Clone, Debug, Default)]
pub struct Page {
    /// Unacknowledged messages in the order of their sequence numbers.
    pub messages: Vec<QueuedMessage>,
    /// The sequence number after the queue's last entry. The reader has reached the end if
    /// `messages` is empty, or if its last message is `next_seq - 1`.
    pub next_seq: u64,
}

/// A summary of the unacknowledged entries of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueSummary {
    pub messages: u64,
    /// When the broker received the oldest one, in milliseconds since the Unix epoch. `None`: there
    /// is none, or the engine does not know the time.
    pub oldest_ms: Option<u64>,
}

/// The limits of an integration's queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetentionLimits {
    pub max_bytes: u64,
    pub max_age: Duration,
}

/// Describes an integration's queue. Such a queue keeps messages after they have been sent, so that
/// they can be sent again. Its sequence numbers can have gaps ([`DurableQueues::count_from`]).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IntegrationProgress {
    /// The sequence number of the oldest message.
    pub first_seq: u64,
    /// All messages below this sequence number have been sent.
    pub position: u64,
    /// The sequence number that the next appended message will get.
    pub next_seq: u64,
    /// The approximate size of the unsent messages.
    pub unsent_bytes: u64,
    /// The number of unsent messages that retention has removed since this node opened the queue.
    pub lost: u64,
}

/// The durable queues of persistent clients, shared groups and integrations. DEVICE queues are
/// limited by their number of messages, and APPLICATION queues by size and age (APP-3).
///
/// * A queue contains each message ([`SourceId`]) only once. An entry is visible to `read` when the
///   future of `append` resolves. It becomes durable no later than the consumer commit that covers
///   it. If a crash removes the end of a queue, it also removes the commits that cover the lost
///   entries, so the replay adds the entries again. The replay must route them in the same way.
///   Then each entry gets the same sequence number, packet ID and `has_pubrec` flag as before.
/// * When a queue exceeds its limit, the oldest entries are removed and counted as
///   `Queue limit exceeded` (DEV-5). Entries that the connection has reported as sent are kept, and
///   do not count towards a limit on the number of messages. Entries whose PUBREC has arrived are
///   also kept. The connection may have sent a removed entry without reporting it yet; such an
///   entry counts as dropped only if it is never acknowledged.
/// * Entries without an expiry time get the configured time to live, counted from the time of
///   receipt (DEV-6).
/// * `ack` removes entries and ignores unknown sequence numbers. A crash may undo it; then the
///   message is sent again with DUP=1. `mark_received` and `reserve_ids` are durable once their
///   callbacks report `Stored`. Until then, PUBREL must not be sent, and the packet IDs must not be
///   used.
/// * Except for `open` and `open_with_epoch`, a call has no effect if its incarnation differs from
///   the queue's. `read` returns `Fenced` if the incarnation differs or the queue does not exist.
pub trait DurableQueues: Send + Sync {
    /// Opens the queue for the connection with this epoch, and creates it if necessary. If the
    /// existing queue belongs to another incarnation, its messages are removed and counted as
    /// `Session ended` (DEV-8).
    ///
    /// In a cluster, several nodes can own the queue in turn. After this call, calls from earlier
    /// connections have no effect.
    fn open_with_epoch(
        &self,
        queue: &QueueKey,
        incarnation: u64,
        epoch: u64,
    ) -> BoxFuture<'_, Result<QueueState, StorageError>>;

    /// Like [`Self::open_with_epoch`], but does not fence other connections.
    fn open(
        &self,
        queue: &QueueKey,
        incarnation: u64,
    ) -> BoxFuture<'_, Result<QueueState, StorageError>> {
        self.open_with_epoch(queue, incarnation, 0)
    }

    /// Appends to many queues. The results are in the same order.
    fn append(
        &self,
        appends: Vec<QueueAppend>,
    ) -> BoxFuture<'_, Result<Vec<Appended>, StorageError>>;

    /// A faster [`Self::append`] that stores only the messages' positions in the log. It works only
    /// for an integration that lags so far behind that its queue keeps no messages in memory. If it
    /// returns `false`, nothing was added, and the caller must use `append`.
    fn try_append_pointers(
        &self,
        _queue: &QueueKey,
        _incarnation: u64,
        _batch: &LogBatch,
        _pointers: &[QueuePointer],
    ) -> bool {
        false
    }

    /// Recreates the queue of an existing session after the store has lost it. If the client is
    /// connected to this node, the sequence numbers continue without a gap. Otherwise, they start
    /// above all earlier ones. An existing queue keeps its messages.
    fn restore(
        &self,
        _queue: &QueueKey,
        _incarnation: u64,
    ) -> BoxFuture<'_, Result<(), StorageError>> {
        Box::pin(async { Ok(()) })
    }

    /// The shard that stores this queue. Appends to different shards are independent.
    fn shard(&self, _queue: &QueueKey) -> usize {
        0
    }

    /// Writes that completed before the returned time can no longer be lost, for example in a Redis
    /// failover. Returns `None` if the store may still lose any write. A commit waits until its
    /// writes are safe, so that a restarted node repeats any write that may have been lost.
    fn durable_before(&self) -> Option<Instant> {
        Some(Instant::now())
    }

    /// Reads messages above the sequence number `after`: up to `max_messages` and about
    /// `max_bytes`, but at least one if there is any. A page may be shorter than requested even if
    /// more messages follow: see [`Page::next_seq`].
    fn read(
        &self,
        queue: &QueueKey,
        incarnation: u64,
        after: u64,
        max_messages: usize,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Page, StorageError>>;

    /// Removes messages that need not be sent again: they were acknowledged, have expired, or are
    /// too large for the client.
    ///
    /// The connection has sent the messages below `sent_below`; a later connection resends them
    /// with DUP=1. When a connection ends, it calls `ack` with an empty `seqs`, which guarantees
    /// that it sent nothing from `sent_below` on. Without such a call, and after a crash or a Redis
    /// failover, every message with a reserved packet ID counts as sent.
    fn ack(&self, queue: &QueueKey, incarnation: u64, seqs: &[u64], sent_below: u64);

    /// Reports that the connection has sent the messages below `sent_below`, so that the queue
    /// limit does not remove them (DEV-5). The connection stays open and may send more. A crash may
    /// undo the call. Only needed for queues with a [`Self::message_limit`].
    fn mark_sent(&self, queue: &QueueKey, incarnation: u64, sent_below: u64);

    /// How many unsent messages the queue keeps. `None` if their number is not limited.
    fn message_limit(&self, queue: &QueueKey) -> Option<u64>;

    /// Removes entries that were moved to another queue or dropped. Unlike [`Self::ack`], the
    /// caller need not be the connection that uses the queue, and `sent_below` does not change. The
    /// removal is as durable as an append, and ignores unknown sequence numbers.
    fn remove_entries(
        &self,
        queue: &QueueKey,
        incarnation: u64,
        seqs: &[u64],
    ) -> BoxFuture<'_, Result<(), StorageError>>;

    /// Marks entries whose PUBREC has arrived.
    fn mark_received(
        &self,
        queue: &QueueKey,
        incarnation: u64,
        seqs: &[u64],
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    );

    /// Stores a range of packet IDs, so that its messages keep their IDs after a crash.
    fn reserve_ids(
        &self,
        queue: &QueueKey,
        incarnation: u64,
        range: PacketIdRange,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    );

    /// Removes the queue of an ended session, and counts its messages as `Session ended`. Later
    /// calls to `open` see an empty queue, but the removal may take some time.
    fn remove(&self, queue: &QueueKey, incarnation: u64);

    /// All queues with their incarnations, so that a single node can find those without an owner.
    /// Empty in a cluster.
    fn list(&self) -> Vec<(QueueKey, u64)> {
        Vec::new()
    }

    /// The number of unacknowledged entries. In a cluster, a node knows this number only while it
    /// has the queue open.
    fn depth(&self, queue: &QueueKey) -> u64;

    /// Describes the unacknowledged entries for an administrator. Unlike [`Self::read`], this has
    /// no effect on the queue and its connection. In a cluster, any node can query the queues of
    /// DEVICE clients.
    fn summary(
        &self,
        queue: &QueueKey,
        incarnation: u64,
    ) -> BoxFuture<'_, Result<QueueSummary, StorageError>>;

    /// Applies the limits of an integration's queue, and describes its content. The age limit is
    /// enforced only by this call. Removed messages that were not sent are counted as
    /// `Queue limit exceeded`.
    fn apply_retention(
        &self,
        _queue: &QueueKey,
        _incarnation: u64,
        _limits: RetentionLimits,
    ) -> BoxFuture<'_, Result<IntegrationProgress, StorageError>> {
        Box::pin(async { Err(unsupported()) })
    }

    /// The number of messages from `position` to the end of an integration's queue. Returns `None`
    /// if the queue's sequence numbers are consecutive, so that the caller can subtract them.
    fn count_from(&self, _queue: &QueueKey, _incarnation: u64, _position: u64) -> Option<u64> {
        None
    }

    /// Sets the position of an integration: all messages below `position` were sent. The position
    /// can also move back. A crash may undo the last changes.
    fn set_position(&self, _queue: &QueueKey, _incarnation: u64, _position: u64) {}

    /// Waits until a crash can no longer undo the last [`Self::set_position`]. This can force a
    /// checkpoint, so do not call it for every batch.
    fn flush_position(
        &self,
        _queue: &QueueKey,
        _incarnation: u64,
    ) -> BoxFuture<'_, Result<(), StorageError>> {
        Box::pin(async { Err(unsupported()) })
    }

    /// Returns the sequence number of the first message in an integration's queue that the broker
    /// received at this time or later.
    fn find_by_time(
        &self,
        _queue: &QueueKey,
        _incarnation: u64,
        _received_ms: u64,
    ) -> BoxFuture<'_, Result<u64, StorageError>> {
        Box::pin(async { Err(unsupported()) })
    }
}

fn unsupported() -> StorageError {
    StorageError::Rejected("this storage engine does not support integrations".into())
}

/// A rate limit for the whole cluster (QUO-1).
pub trait TokenBucket: Send + Sync {
    /// Takes up to `n` tokens, and returns the number taken.
    fn draw(&self, n: u64) -> BoxFuture<'_, Result<u64, StorageError>>;

    /// Like [`Self::draw`], without waiting. Returns `None` if the bucket is in another process,
    /// such as Redis.
    fn draw_now(&self, _n: u64) -> Option<u64> {
        None
    }

    /// Puts unused tokens back into the bucket, up to its capacity.
    fn refund(&self, n: u64) -> BoxFuture<'_, Result<(), StorageError>>;
}

/// The key and the encoded value of a row of drop statistics.
pub type DropStatsRow = (Vec<u8>, Vec<u8>);

/// Dropped-message statistics shared by the nodes of a cluster. They are for operators only, so a
/// store may lose them.
pub trait DropStats: Send + Sync {
    /// Stores these rows for this node. With `replace_all`, also deletes this node's other rows.
    /// Returns `true` if another node has deleted the rows of all nodes since the last call.
    fn put<'a>(
        &'a self,
        replace_all: bool,
        rows: &'a [DropStatsRow],
    ) -> BoxFuture<'a, Result<bool, StorageError>>;

    /// Returns the rows of all other nodes.
    fn rows_of_other_nodes(&self) -> BoxFuture<'_, Result<Vec<DropStatsRow>, StorageError>>;

    /// Deletes the rows of all nodes in the store. The other nodes find out through [`Self::put`]
    /// and clear their local copies. The caller must clear its own copy.
    fn delete(&self) -> BoxFuture<'_, Result<(), StorageError>>;
}

/// The client or group that owns a Kafka topic, and the incarnation of its queue. An incarnation of
/// `None` matches any incarnation.
pub type TopicOwner = (QueueKey, Option<u64>);

/// The Kafka topics of APPLICATION clients and groups. A topic is left over if Kafka was
/// unavailable when its session ended.
pub trait ApplicationTopics: Send + Sync {
    fn list(&self) -> BoxFuture<'_, Result<Vec<String>, StorageError>>;

    /// Returns the topics that belong to none of these owners.
    fn orphans(&self, topics: Vec<String>, owners: &[TopicOwner]) -> Vec<String>;

    fn remove(&self, topic: String) -> BoxFuture<'_, Result<(), StorageError>>;
}

/// The name of a node: `TB_SERVICE_ID`, or the host name.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NodeId(pub Arc<str>);

/// The storage of one node.
#[derive(Clone)]
pub struct Stores {
    pub log: Arc<dyn PublishLog>,
    pub tables: Arc<dyn TableStore>,
    pub queues: Arc<dyn DurableQueues>,
    /// For the throughput quota, which limits the messages received and delivered (QUO-1).
    pub quota_bucket: Arc<dyn TokenBucket>,
    /// Limits the rate at which messages are stored in DEVICE queues (DEV-7).
    pub device_bucket: Arc<dyn TokenBucket>,
    /// The other nodes. `None` for a single node.
    pub peers: Option<Arc<Peers>>,
}

impl std::fmt::Debug for Stores {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Stores")
    }
}
