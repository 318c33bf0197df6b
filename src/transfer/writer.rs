//! Writes the rows, messages and queues of an import.
//!
//! Restoring a cluster's backup also uses this module to write rows, but uses the module
//! `restore::queues` to fill the queues.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use sluice_migration::{ImportedInFlight, ImportedMessage, ImportedQueuedMessage, ImportedSession};
use sluice_mqtt::{ClientId, Delivery, PacketId, ProtocolVersion};
use sluice_routing::SubscriptionRow;
use sluice_session::OfflineSession;
use sluice_storage::{
    AddressedCopy, AddressedRecord, AppendOutcome, Appended, Batch, BatchBuilder, CopyOrigin,
    Durability, Epoch, Incarnation, LogIncarnation, LogOffset, MessageKind, MessageRef,
    MessageView, NodeId, PacketIdRange, Peers, PendingAppend, Position, Publisher, QueueKey, Row,
    SessionQueues, Stores, Table, pending_append, retained_row,
};
use sluice_telemetry::clock;
use tokio::time::Instant;

use super::local_log::{LogFollower, queue_append};
use crate::broker::PARTITION;
use crate::config::Config;
use crate::error::BoxError;

/// A batch of messages or rows is closed when it has reached this size.
const BATCH_BYTES: usize = 256 << 10;
const BATCH_MESSAGES: usize = 1000;
/// The maximum number of bytes that a record adds to the key and the value of a row.
pub(super) const ROW_OVERHEAD: usize = 16;
/// When this many bytes are awaiting storage, further appends wait.
const MAX_PENDING_BYTES: usize = 8 << 20;
/// How long rows that storage has refused are offered again. Embedded storage refuses rows while
/// too many await a checkpoint.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(30);
const NOT_STORED: &str =
    "the data could not be stored; check that storage is available and not full";
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct ImportWriter {
    stores: Stores,
    node: NodeId,
    target: Target,
    /// When the import started. Imported messages count as received at this time, and sessions
    /// without a known disconnect time count as offline since then.
    now_ms: u64,
    /// QoS 2 messages whose publishers had not sent PUBREL yet. They go to the dispatcher.
    unreleased: Vec<Unreleased>,
}

enum Target {
    Folder(LogFollower),
    /// This process is its only node, and works on all partitions.
    Cluster(Arc<Peers>),
}

/// The messages of one publisher, and the row that then completes its session.
struct Unreleased {
    batch: Arc<Batch>,
    session: Row,
}

/// Appends that have been submitted, but whose outcome has not been checked yet.
#[derive(Default)]
pub(super) struct ImportAppends {
    appends: Vec<PendingAppend>,
}

impl ImportAppends {
    /// Waits until everything is stored.
    pub(super) async fn wait_until_stored(&mut self) -> Result<(), BoxError> {
        for mut append in self.appends.drain(..) {
            match append.outcome().await {
                AppendOutcome::Stored(_) => {}
                AppendOutcome::NotStored | AppendOutcome::InDoubt => {
                    return Err(NOT_STORED.into());
                }
            }
        }
        Ok(())
    }
}

impl ImportWriter {
    pub(super) fn new(config: &Config, stores: Stores) -> Self {
        let folder = stores.local_log.clone().map(LogFollower::new).map(Target::Folder);
        Self {
            target: folder
                .or(stores.peers.clone().map(Target::Cluster))
                .expect("one of the engines is open"),
            stores,
            node: NodeId(Arc::clone(&config.service.id)),
            now_ms: clock::wall_ms(),
            unreleased: Vec::new(),
        }
    }

    /// On a single node, adds the messages in the log to their queues. In a cluster, fails if
    /// another node has joined.
    pub(super) async fn process_log(&mut self) -> Result<(), BoxError> {
        match &mut self.target {
            Target::Folder(follower) => follower.catch_up(&*self.stores.queues.append).await,
            Target::Cluster(peers) if peers.members().alive().count() > 1 => {
                Err("another node of the cluster has started".into())
            }
            Target::Cluster(_) => Ok(()),
        }
    }

    /// The incarnation for the next session: the offset of the end of the log. The sessions of one
    /// [`Self::put_sessions`] call get consecutive incarnations, starting with this one.
    pub(super) async fn next_incarnation(&mut self) -> Result<Incarnation, BoxError> {
        Ok(Incarnation::at(match &self.target {
            Target::Folder(follower) => follower.log().end(PARTITION).offset.max(LogOffset::new(1)),
            Target::Cluster(_) => self.append_rows(Vec::new()).await?.offset.next(),
        }))
    }

    /// Stores rows of sessions and subscriptions. Incarnations are log offsets, so the end of the
    /// log must move past those of all these sessions. A Kafka offset increases only by one per
    /// record, so each session gets its own record.
    pub(super) async fn put_sessions(&mut self, rows: Vec<Row>) -> Result<(), BoxError> {
        let (sessions, others): (Vec<Row>, _) =
            rows.into_iter().partition(|row| row.table == Table::Sessions);
        let mut pending = ImportAppends::default();
        for row in sessions {
            let (callback, append) = pending_append();
            self.stores.tables.put(vec![row], Durability::Durable, callback, 0);
            pending.appends.push(append);
        }
        pending.wait_until_stored().await?;
        self.put(others).await
    }

    /// Stores rows in records of up to [`BATCH_BYTES`], and processes the log. A larger row gets
    /// its own record.
    pub(super) async fn put(&mut self, rows: Vec<Row>) -> Result<(), BoxError> {
        let mut record = Vec::new();
        let mut bytes = 0;
        for row in rows {
            let row_bytes = row.key.len() + row.value.as_ref().map_or(0, Bytes::len) + ROW_OVERHEAD;
            if bytes + row_bytes > BATCH_BYTES && !record.is_empty() {
                self.put_record(std::mem::take(&mut record)).await?;
                bytes = 0;
            }
            bytes += row_bytes;
            record.push(row);
        }
        self.put_record(record).await
    }

    async fn put_record(&mut self, rows: Vec<Row>) -> Result<(), BoxError> {
        self.append_rows(rows).await?;
        self.process_log().await
    }

    /// Stores rows in one record, without processing the log.
    pub(super) async fn append_rows(&mut self, rows: Vec<Row>) -> Result<Position, BoxError> {
        let deadline = Instant::now() + REFUSAL_TIMEOUT;
        loop {
            let (callback, mut append) = pending_append();
            self.stores.tables.put(rows.clone(), Durability::Durable, callback, 0);
            match append.outcome().await {
                AppendOutcome::Stored(position) => return Ok(position),
                AppendOutcome::NotStored if Instant::now() < deadline => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                AppendOutcome::NotStored | AppendOutcome::InDoubt => return Err(NOT_STORED.into()),
            }
        }
    }

    pub(super) async fn store_retained(
        &mut self,
        messages: &[Arc<ImportedMessage>],
    ) -> Result<(), BoxError> {
        let now_ms = self.now_ms;
        let row = |message: &Arc<ImportedMessage>| {
            let mut batch = BatchBuilder::new(sessionless_publisher(&message.publisher), now_ms);
            batch.push(&MessageView { retain: true, ..view(message, None, now_ms) });
            retained_row(&MessageRef::new(batch.finish(), 0))
        };
        self.put(messages.iter().map(row).collect()).await
    }

    /// Stores sessions with their subscriptions, queues and packet IDs. Until a session is
    /// complete, its expiry interval is 0. If the import is interrupted, the broker thus ends the
    /// session, and no client resumes it without its messages.
    pub(super) async fn store_sessions(
        &mut self,
        sessions: &[ImportedSession],
    ) -> Result<(), BoxError> {
        let first_incarnation = self.next_incarnation().await?;
        let numbered: Vec<(Incarnation, &ImportedSession)> =
            incarnations_from(first_incarnation).zip(sessions).collect();
        let incomplete = numbered
            .iter()
            .map(|(incarnation, session)| self.session_row(*incarnation, session, Some(0)));
        self.put_sessions(incomplete.collect()).await?;
        let subscriptions = numbered
            .iter()
            .flat_map(|(incarnation, session)| subscription_rows(*incarnation, session));
        self.put(subscriptions.collect()).await?;

        let queues = Arc::clone(&self.stores.queues.session);
        let keys: Vec<QueueKey> = sessions.iter().map(queue_key).collect();
        let opened = numbered
            .iter()
            .zip(&keys)
            .map(|((incarnation, _), key)| queues.open(key, *incarnation));
        try_join_all(opened).await?;
        // In a cluster, opening such a queue starts a fetch from its Kafka topic.
        for ((incarnation, _), key) in numbered.iter().zip(&keys) {
            if key.is_application() {
                queues.close(key, *incarnation, 0);
            }
        }

        let (mut records, mut bytes, mut stored) = (Vec::new(), 0, 0);
        for (incarnation, session) in &numbered {
            for (batch, copies) in queue_batches(&session.queue, self.now_ms) {
                bytes += batch.body().len();
                records.push(AddressedRecord::new(queue_key(session), *incarnation, batch, copies));
                if bytes > MAX_PENDING_BYTES {
                    self.enqueue(std::mem::take(&mut records), &mut stored).await?;
                    bytes = 0;
                }
            }
        }
        self.enqueue(records, &mut stored).await?;

        let mut pending = ImportAppends::default();
        let mut complete = Vec::new();
        for (incarnation, session) in &numbered {
            let in_flight: Vec<ImportedInFlight> =
                session.queue.iter().map_while(|queued| queued.in_flight).collect();
            restore_packet_ids(
                &*queues,
                &queue_key(session),
                *incarnation,
                &in_flight,
                &mut pending,
            );
            let row = self.session_row(*incarnation, session, session.expiry_s);
            if session.unreleased.is_empty() {
                complete.push(row);
            } else {
                let batch = self.unreleased_batch(*incarnation, session);
                self.unreleased.push(Unreleased { batch, session: row });
            }
        }
        pending.wait_until_stored().await?;
        self.put(complete).await
    }

    /// Adds messages to their queues. `stored` counts the records, to give them rising sources.
    async fn enqueue(
        &mut self,
        records: Vec<AddressedRecord>,
        stored: &mut u64,
    ) -> Result<(), BoxError> {
        match &self.target {
            Target::Folder(follower) => {
                let mut pending = ImportAppends::default();
                for record in records {
                    let (callback, append) = pending_append();
                    follower.log().append_addressed(record, callback, 0);
                    pending.appends.push(append);
                }
                pending.wait_until_stored().await?;
            }
            Target::Cluster(_) => {
                let appends = records.iter().map(|record| {
                    *stored += 1;
                    let position = Position { partition: 0, offset: LogOffset::new(*stored) };
                    queue_append(record, LogIncarnation::NONE, position)
                });
                if self
                    .stores
                    .queues
                    .append
                    .append(appends.collect())
                    .await?
                    .contains(&Appended::NoQueue)
                {
                    return Err(NOT_STORED.into());
                }
            }
        }
        self.process_log().await
    }

    fn session_row(
        &self,
        incarnation: Incarnation,
        session: &ImportedSession,
        expiry_s: Option<u32>,
    ) -> Row {
        let ImportedSession { client_id, owner, offline_since_s, .. } = session;
        let offline = OfflineSession {
            incarnation,
            // A placeholder: the next CONNECT stores the real protocol version.
            version: ProtocolVersion::V311,
            expiry_s,
            application: session.is_application,
            has_left_group: false,
            queue_limit: None,
            offline_since_ms: offline_since_s.map_or(self.now_ms, |since_s| since_s * 1000),
            owner: owner.as_deref().map(Into::into),
        };
        match self.target {
            Target::Folder(_) => offline.row(client_id, &self.node),
            Target::Cluster(_) => offline.replacement(client_id, &self.node),
        }
    }

    fn unreleased_batch(&self, incarnation: Incarnation, session: &ImportedSession) -> Arc<Batch> {
        let epoch = match self.target {
            Target::Folder(_) => incarnation.first_epoch(),
            // A cluster ignores the QoS 2 messages of a connection that has ended.
            Target::Cluster(_) => Epoch::NONE,
        };
        let publisher = Publisher { client_id: session.client_id.clone(), incarnation, epoch };
        let mut batch = BatchBuilder::new(Arc::new(publisher), self.now_ms);
        for (packet_id, message) in &session.unreleased {
            batch.push(&view(message, Some(*packet_id), self.now_ms));
        }
        batch.finish()
    }

    /// Appends the messages that the dispatcher has to route, and then the row `last`, which marks
    /// the import as complete.
    pub(super) async fn finish(mut self, last: Row) -> Result<(), BoxError> {
        if self.unreleased.is_empty() {
            return self.put(vec![last]).await;
        }
        let sessions: Vec<Row> =
            self.unreleased.iter().map(|publisher| publisher.session.clone()).collect();
        match self.target {
            Target::Folder(_) => {
                self.publish_unreleased().await?;
                // `put` would process the log, but these messages are for the dispatcher.
                for session in sessions {
                    self.append_rows(vec![session]).await?;
                }
            }
            // The dispatchers are running, and queue messages only for complete sessions.
            Target::Cluster(_) => {
                self.put(sessions).await?;
                self.publish_unreleased().await?;
            }
        }
        self.append_rows(vec![last]).await.map(drop)
    }

    async fn publish_unreleased(&mut self) -> Result<(), BoxError> {
        let mut pending = ImportAppends::default();
        for Unreleased { batch, .. } in &self.unreleased {
            let (callback, append) = pending_append();
            self.stores.log.append(Arc::clone(batch), Durability::Durable, callback, 0);
            pending.appends.push(append);
            // A single node requires the rows of retained messages to follow their batch directly.
            let messages = (0..batch.len()).map(|index| MessageRef::new(Arc::clone(batch), index));
            let retained = messages.filter(|message| message.view().retain);
            let rows: Vec<Row> = retained.map(|message| retained_row(&message)).collect();
            if !rows.is_empty() && matches!(self.target, Target::Folder(_)) {
                let (callback, append) = pending_append();
                self.stores.tables.put(rows, Durability::Durable, callback, 0);
                pending.appends.push(append);
            }
        }
        pending.wait_until_stored().await
    }
}

/// Consecutive incarnations, for the sessions of one [`ImportWriter::put_sessions`] call.
pub(super) fn incarnations_from(first: Incarnation) -> impl Iterator<Item = Incarnation> {
    (first.get()..).map(Incarnation::new)
}

fn subscription_rows(incarnation: Incarnation, session: &ImportedSession) -> Vec<Row> {
    let rows = session.subscriptions.iter().map(|(filter, options)| {
        let row = SubscriptionRow { options: *options, incarnation, since: None };
        let key = SubscriptionRow::key(&session.client_id, filter);
        Row { table: Table::Subscriptions, key, value: Some(row.encode()) }
    });
    rows.collect()
}

/// Restores the packet IDs of the in-flight messages at the head of a queue. The client may have
/// received these messages already, so they must be resent with the same IDs.
pub(super) fn restore_packet_ids(
    queues: &dyn SessionQueues,
    key: &QueueKey,
    incarnation: Incarnation,
    in_flight: &[ImportedInFlight],
    pending: &mut ImportAppends,
) {
    // Reserve each run of consecutive packet IDs as one range. Sequence numbers start at 1.
    let mut first_seq = 1;
    for run in in_flight.chunk_by(|previous, next| previous.packet_id.next() == next.packet_id) {
        let first_id = run[0].packet_id;
        let count = run.len() as u16;
        let range = PacketIdRange { first_seq, first_id, count };
        let (callback, append) = pending_append();
        queues.reserve_ids(key, incarnation, range, callback, 0);
        pending.appends.push(append);
        first_seq += u64::from(count);
    }
    // For these QoS 2 messages, the client has already sent PUBREC.
    let pubrecs = (1..).zip(in_flight).filter(|(_, message)| message.has_pubrec);
    let pubrecs: Vec<u64> = pubrecs.map(|(seq, _)| seq).collect();
    if !pubrecs.is_empty() {
        let (callback, append) = pending_append();
        queues.mark_received(key, incarnation, &pubrecs, callback, 0);
        pending.appends.push(append);
    }
    if !in_flight.is_empty() {
        // These messages count as sent, so they are resent with DUP.
        queues.close(key, incarnation, first_seq);
    }
}

/// Returns a publisher whose incarnation and epoch are lower than those of any real session.
pub(super) fn sessionless_publisher(client_id: &ClientId) -> Arc<Publisher> {
    Arc::new(Publisher {
        client_id: client_id.clone(),
        incarnation: Incarnation::NONE,
        epoch: Epoch::NONE,
    })
}

fn view(message: &ImportedMessage, packet_id: Option<PacketId>, now_ms: u64) -> MessageView<'_> {
    let remaining_s = |at_s: u64| at_s.saturating_sub(now_ms / 1000).max(1) as u32;
    MessageView {
        kind: MessageKind::Publish,
        qos: message.qos,
        retain: message.retain,
        packet_id,
        expiry_s: message.expires_at_s.map(remaining_s),
        topic: &message.topic,
        properties: &message.properties,
        payload: &message.payload,
    }
}

/// Splits a queue into batches. All messages of a batch have the same publisher.
fn queue_batches(
    mut queue: &[ImportedQueuedMessage],
    now_ms: u64,
) -> impl Iterator<Item = (Arc<Batch>, Arc<[AddressedCopy]>)> {
    std::iter::from_fn(move || {
        let from = &queue.first()?.message.publisher;
        let mut batch = BatchBuilder::new(sessionless_publisher(from), now_ms);
        let mut copies = Vec::new();
        while let Some((next, rest)) = queue.split_first()
            && next.message.publisher == *from
            && batch.bytes() < BATCH_BYTES
            && batch.len() < BATCH_MESSAGES
        {
            batch.push(&view(&next.message, None, now_ms));
            copies.push(addressed_copy(next));
            queue = rest;
        }
        Some((batch.finish(), copies.into()))
    })
}

fn queue_key(session: &ImportedSession) -> QueueKey {
    QueueKey::of(&session.client_id, session.is_application)
}

fn addressed_copy(queued: &ImportedQueuedMessage) -> AddressedCopy {
    AddressedCopy {
        delivery: Delivery { qos: queued.qos, retain: queued.retain },
        subscription_ids: queued.subscription_id.into_iter().collect(),
        origin: CopyOrigin::RetainedOrImported,
    }
}
