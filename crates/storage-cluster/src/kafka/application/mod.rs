//! The logs of APPLICATION clients and of their shared subscription groups: one Kafka topic per
//! session or group (docs/decisions/009). Integrations store their messages in such logs, too.
//!
//! [`ApplicationLogs::queues`] returns handles that serve these logs, and forward the calls for all
//! other queues to the store that they wrap. Messages stay in Kafka: a connection reads them in
//! pages. The client's acknowledgements are stored in Redis ([`DeliveryStateStore`]).
//!
//! A topic belongs to one session and has its incarnation in the name, so a new session never finds
//! messages of an earlier one, even if the old topic is deleted late. After a failover, another
//! node may append some messages again; readers skip such duplicates ([`DeliveryState`]).
//!
//! In an integration's log, one Kafka record holds many messages. To count them, the log keeps
//! *marks*, each of which states how many messages precede a record (see the `counts` module).
//!
//! # Tasks
//!
//! | name | number | job |
//! |---|---|---|
//! | app reports | 1 thread | handles delivery reports for APPLICATION queues |
//! | app reader | 8 threads | run one Kafka consumer each: four read APPLICATION queues, two read the queues of integrations, one looks up single records, and one commits offsets and requests metadata |
//! | application log | 1 per APPLICATION client whose delivery state has unsaved changes | saves the client's acknowledgements to Redis |
//! | removal of an application log | 1 per ended APPLICATION session | deletes the session's queue |

mod append;
mod consumer_pool;
mod counts;
mod delivery_state;
mod duplicates;
mod export;
mod log;
#[cfg(test)]
mod mock_tests;
mod numbering;
mod orphans;
mod pack;
mod positions;
mod producer;
mod record;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use sluice_storage::{
    AppendCallback, AppendOutcome, Appended, ApplicationTopics, BoxFuture, Epoch, Incarnation,
    IntegrationProgress, IntegrationQueues, LogBatch, PacketIdRange, Page, QueueAppend,
    QueueAppender, QueueHandles, QueueInspector, QueueKey, QueueLifecycle, QueuePointer,
    QueueReader, QueueState, QueueSummary, RetentionLimits, SessionQueues, StorageError,
    pending_append,
};
use sluice_telemetry::{Direction, DropReason, record_dropped, task};
use tokio::time::Instant;

use self::consumer_pool::ConsumerPool;
use self::delivery_state::DeliveryState;
use self::log::{ApplicationLog, LogContext, blocking};
use self::orphans::KafkaApplicationTopics;
use self::producer::ApplicationProducer;
use super::KafkaSettings;
use super::admin::TopicAdmin;
use super::health::KafkaHealth;
use super::open::spawn_thread;
use super::topic_spec::TopicKind;
use crate::TopicConfig;
use crate::redis::{DeliveryStateStore, DeviceQueues, SessionRef};

pub(super) use self::export::ApplicationExport;

/// The number that [`QueueAppender::shard`] returns for the logs of APPLICATION clients. No Redis
/// shard has this number.
const APPLICATION_SHARD: usize = usize::MAX;
/// How long a new connection or `remove_entries` waits until the delivery state is saved.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);

// Parts of topic names. Kafka allows at most 249 characters for the whole name.
// `src/config/kafka.rs` reserves room for these lengths.
/// Longer client IDs are hashed.
const MAX_PLAIN_CLIENT_ID_LEN: usize = 128;
const CLIENT_DIGEST_BYTES: usize = 32;
const MAX_READABLE_FILTER_LEN: usize = 64;
const GROUP_DIGEST_BYTES: usize = 16;

/// The logs of APPLICATION clients and groups on one node. Dropping it without
/// [`ApplicationLogs::stop`] is equivalent to a crash.
pub struct ApplicationLogs {
    inner: Arc<Inner>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

struct Inner {
    settings: KafkaSettings,
    admin: TopicAdmin,
    producer: Arc<ApplicationProducer>,
    context: LogContext,
    /// The store of all other queues.
    other_queues: Arc<dyn DeviceQueues>,
    /// One log for each session and group that this node appends to or reads from.
    logs: Mutex<HashMap<QueueKey, Arc<ApplicationLog>, ahash::RandomState>>,
    /// If one of its concurrent writes fails, [`Self::append`] puts all queues of that call here.
    /// They are retried one at a time, and each is removed from the set when its retry succeeds.
    failed_queues: Mutex<HashSet<QueueKey>>,
    is_stopped: Arc<AtomicBool>,
}

impl ApplicationLogs {
    /// Creates the Kafka clients and starts their threads. Blocks.
    pub fn open(
        settings: KafkaSettings,
        states: DeliveryStateStore,
        other_queues: Arc<dyn DeviceQueues>,
        runtime: tokio::runtime::Handle,
    ) -> Result<Self, StorageError> {
        let health = Arc::<KafkaHealth>::default();
        let producer_config = settings.application_producer();
        let consumers = Arc::new(ConsumerPool::new(&settings, &health)?);
        let inner = Arc::new(Inner {
            admin: TopicAdmin::new(&settings, Arc::clone(&health))?,
            producer: Arc::new(ApplicationProducer::new(producer_config, Arc::clone(&health))?),
            context: LogContext { states, consumers: Arc::clone(&consumers), runtime },
            other_queues,
            logs: Mutex::default(),
            failed_queues: Mutex::default(),
            is_stopped: Arc::default(),
            settings,
        });
        let shared = Arc::clone(&inner);
        let mut threads = vec![spawn_thread("app reports", move || {
            shared.producer.serve_reports(&|| shared.is_stopped.load(Ordering::Acquire));
        })?];
        for index in 0..consumers.consumer_count() {
            let consumers = Arc::clone(&consumers);
            let health = Arc::clone(&health);
            let is_stopped = Arc::clone(&inner.is_stopped);
            threads.push(spawn_thread(&format!("app reader {index}"), move || {
                consumers.serve(index, &health, &|| is_stopped.load(Ordering::Acquire));
            })?);
        }
        Ok(Self { inner, threads: Mutex::new(threads) })
    }

    /// Access to the topics, to delete those of ended sessions.
    pub fn topics(&self) -> Arc<dyn ApplicationTopics> {
        Arc::new(KafkaApplicationTopics(Arc::clone(&self.inner)))
    }

    pub(super) fn export(&self) -> ApplicationExport {
        ApplicationExport(Arc::clone(&self.inner))
    }

    /// All durable queues: these logs, and the queues of `other_queues`.
    pub fn queues(&self) -> QueueHandles {
        QueueHandles::new(Arc::new(ApplicationQueues(Arc::clone(&self.inner))))
    }

    /// Saves the delivery state of all clients, within the timeout, and stops the threads.
    pub async fn stop(self, timeout: Duration) -> Result<(), StorageError> {
        let logs: Vec<Arc<ApplicationLog>> = self.inner.logs.lock().values().cloned().collect();
        let save_all = async {
            for log in &logs {
                log.saved().await;
            }
        };
        let timed_out = tokio::time::timeout(timeout, save_all).await.is_err();
        blocking(move || {
            self.stop_threads();
            Ok(())
        })
        .await?;
        if timed_out {
            let text = "could not save the state of all APPLICATION clients before shutdown";
            return Err(StorageError::Unavailable(text.into()));
        }
        Ok(())
    }

    fn stop_threads(&self) {
        self.inner.is_stopped.store(true, Ordering::Release);
        for thread in self.threads.lock().drain(..) {
            // If the thread panicked, that has already been logged.
            drop(thread.join());
        }
    }
}

impl Drop for ApplicationLogs {
    fn drop(&mut self) {
        self.stop_threads();
    }
}

impl Inner {
    /// The configuration of a log's topic, whose name contains the incarnation.
    fn topic_config(&self, queue: &QueueKey, incarnation: Incarnation) -> TopicConfig {
        let topics = &self.settings.config.topics;
        let (base, owner) = match queue {
            QueueKey::ApplicationGroup(filter) => {
                (&topics.application_shared, group_topic_part(filter))
            }
            QueueKey::Application(_) | QueueKey::Device(_) | QueueKey::DeviceGroup(_) => {
                (&topics.application, client_topic_part(queue.name()))
            }
        };
        let name = format!("{}.{owner}.{incarnation}", base.name);
        TopicConfig { name, ..base.clone() }
    }

    /// Returns the log if this node is already using it.
    fn log(&self, queue: &QueueKey, incarnation: Incarnation) -> Option<Arc<ApplicationLog>> {
        let logs = self.logs.lock();
        logs.get(queue).filter(|log| log.incarnation == incarnation).cloned()
    }

    /// Returns the log of a session, registering it if this node does not use it yet. Returns
    /// `None` if a newer session exists.
    fn get_or_register_log(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
    ) -> Option<Arc<ApplicationLog>> {
        let mut logs = self.logs.lock();
        if let Some(log) = logs.get(queue) {
            if log.incarnation == incarnation {
                return Some(Arc::clone(log));
            }
            if log.incarnation > incarnation {
                return None;
            }
        }
        let topic = self.settings.topic_name(&self.topic_config(queue, incarnation));
        let log = Arc::new(ApplicationLog::new(queue.clone(), incarnation, topic));
        logs.insert(queue.clone(), Arc::clone(&log));
        Some(log)
    }

    /// Opens the log for the connection with this `epoch`: closes the previous connection's stream
    /// of Kafka records, claims the delivery state in Redis, and starts to read the topic.
    async fn open_with_epoch(
        self: &Arc<Self>,
        queue: QueueKey,
        incarnation: Incarnation,
        epoch: Epoch,
    ) -> Result<QueueState, StorageError> {
        let log = self.get_or_register_log(&queue, incarnation).ok_or(StorageError::Fenced)?;
        blocking({
            let log = Arc::clone(&log);
            move || {
                log.set_stream(None);
                Ok(())
            }
        })
        .await?;
        if tokio::time::timeout(SAVE_TIMEOUT, log.saved()).await.is_err() {
            let text = "the state of the previous connection is not saved yet";
            return Err(StorageError::Unavailable(text.into()));
        }
        let session = SessionRef { queue, incarnation, epoch };
        let stored = self.context.states.claim(&session).await?;
        let is_new = stored.is_none();
        let state = stored.as_deref().map(DeliveryState::decode).transpose()?;
        let bounds = blocking({
            let inner = Arc::clone(self);
            let log = Arc::clone(&log);
            move || {
                if is_new {
                    let topic = inner.topic_config(&log.queue, incarnation);
                    inner.admin.create_topic(&inner.settings, &topic, TopicKind::Application)?;
                }
                inner.context.consumers.bounds(&log.topic)
            }
        })
        .await?;
        let mut state = state.unwrap_or_else(DeliveryState::new);
        log.restore_message_counts(&state);
        log.set_bounds(&self.context.consumers, bounds).await?;
        // The client's position is also committed to a Kafka consumer group, so it is roughly known
        // even if Redis has lost the state. For an integration, the position in Redis takes
        // precedence, because a rewind can move it to before the committed offset.
        if is_new || !log.queue.is_integration() {
            let committed = bounds.committed.min(bounds.end);
            log.load_mark(&self.context.consumers, committed).await?;
            state.discard_below(committed);
        }
        log.count_lost_to_retention(log.discard_below(&mut state, bounds.low));
        let from = log.numbering.record_of(state.acked_below());
        *log.state.lock() = state;
        log.epoch.store(epoch, Ordering::Release);
        log.reset_read_ahead().await;
        blocking({
            let inner = Arc::clone(self);
            let log = Arc::clone(&log);
            move || {
                let consumers = &inner.context.consumers;
                let stream = if log.queue.is_integration() {
                    consumers.open_integration_stream(&log.topic, from)?
                } else {
                    consumers.open_stream(&log.topic, from)?
                };
                log.set_stream(Some(stream));
                Ok(())
            }
        })
        .await?;
        let queue_state = log.state.lock().queue_state(incarnation, log.end());
        // The previous connection saved how far it had sent, and marked this position as final. The
        // new connection can send further messages without another save, using packet IDs that are
        // already reserved. After a crash, those messages would be resent without DUP, so first
        // save that the position is no longer final. If no IDs are reserved, the first reservation
        // does this.
        if !queue_state.id_ranges.is_empty() && log.state.lock().take_send_position_final() {
            let queues = ApplicationQueues(Arc::clone(self));
            let save = queues.flush_position(&log.queue, incarnation);
            let not_saved = |_| StorageError::Unavailable("cannot save the delivery state".into());
            let saved = tokio::time::timeout(SAVE_TIMEOUT, save).await;
            if let Err(error) = saved.map_err(not_saved).flatten() {
                // Nothing was sent, so mark the position as final again, and close the stream.
                queues.close(&log.queue, incarnation, queue_state.sent_below);
                return Err(error);
            }
        }
        Ok(queue_state)
    }

    /// Applies the retention limits of an integration to its topic. Returns the topic's bounds and
    /// the integration's position in it.
    async fn apply_retention(
        self: &Arc<Self>,
        queue: QueueKey,
        incarnation: Incarnation,
        limits: RetentionLimits,
    ) -> Result<IntegrationProgress, StorageError> {
        let log = self.log(&queue, incarnation).ok_or(StorageError::Fenced)?;
        let inner = Arc::clone(self);
        let topic = log.topic.clone();
        let has_changed = *log.limits.lock() != Some(limits);
        let bounds = blocking(move || {
            if has_changed {
                let config = inner.topic_config(&queue, incarnation);
                inner.admin.set_retention(&inner.settings, &config, limits)?;
            }
            inner.context.consumers.bounds(&topic)
        })
        .await?;
        *log.limits.lock() = Some(limits);
        log.set_bounds(&self.context.consumers, bounds).await?;
        let (position, saved_marks) = {
            let state = log.state.lock();
            (state.acked_below(), state.marks)
        };
        if saved_marks != log.marks_to_save(position) {
            log.save(&self.context, None);
        }
        let next_seq = log.end();
        let first_seq = log.numbering.start_of(bounds.low, position);
        let position = position.max(first_seq).min(next_seq);
        Ok(IntegrationProgress {
            first_seq,
            position,
            next_seq,
            unsent_bytes: log.counts.lock().bytes_from(position),
            lost: log.lost_to_retention.load(Ordering::Relaxed),
        })
    }

    /// Unregisters a log on this node. Its topic and its delivery state in Redis remain.
    fn forget(&self, queue: &QueueKey, incarnation: Incarnation) -> Option<Arc<ApplicationLog>> {
        // Check and remove under the same lock, or this could remove the log of a newer session.
        let mut logs = self.logs.lock();
        logs.get(queue).filter(|log| log.incarnation == incarnation)?;
        logs.remove(queue)
    }

    /// Deletes the topic and the delivery state of an ended session. Messages that were not
    /// acknowledged are counted as dropped (DEV-8). `known` is the log that this node was using
    /// when the session ended.
    async fn remove(
        self: Arc<Self>,
        queue: QueueKey,
        incarnation: Incarnation,
        known: Option<Arc<ApplicationLog>>,
    ) {
        let loaded = match known {
            Some(log) => Ok(Some(log)),
            None => self.load_ended_log(&queue, incarnation).await,
        };
        let existing = match loaded {
            Ok(log) => log,
            Err(error) => {
                tracing::warn!(%queue, %error, "cannot count the messages of an ended session");
                None
            }
        };
        let Some(log) = self.forget(&queue, incarnation).or(existing) else { return };
        let dropped = log.depth();
        record_dropped(DropReason::SessionEnded, Direction::Outbound, queue.name(), "", dropped);
        // Removing ignores the epoch.
        let session = SessionRef { queue: queue.clone(), incarnation, epoch: Epoch::MAX };
        let state_removed = self.context.states.remove(&session).await;
        let topic_removed = blocking(move || {
            log.set_stream(None);
            self.admin.delete_topic(&log.topic)
        })
        .await;
        if let Err(error) = state_removed.and(topic_removed) {
            tracing::warn!(%queue, %error, "cannot delete the log of an ended session");
        }
    }
}

/// The part of a topic's name that identifies a client. As in TBMQ (another MQTT broker), an ID
/// with characters other than ASCII letters and digits is hashed. So is an empty or long ID.
fn client_topic_part(client_id: &str) -> String {
    let has_valid_length = (1..=MAX_PLAIN_CLIENT_ID_LEN).contains(&client_id.len());
    if has_valid_length && client_id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return client_id.to_owned();
    }
    hex_digest(client_id, CLIENT_DIGEST_BYTES)
}

/// The part of a topic's name that identifies a group: a readable form of its filter, and a hash.
/// It always contains a dash, so it cannot collide with a result of [`client_topic_part`].
fn group_topic_part(filter: &str) -> String {
    let filter_text = filter.strip_prefix("$share/").unwrap_or(filter);
    let readable: String = filter_text
        .chars()
        .take(MAX_READABLE_FILTER_LEN)
        .map(|char| if char.is_ascii_alphanumeric() { char } else { '-' })
        .collect();
    format!("{readable}-{}", hex_digest(filter, GROUP_DIGEST_BYTES))
}

/// The first `bytes` bytes of the text's SHA-256 hash, in hexadecimal.
fn hex_digest(text: &str, bytes: usize) -> String {
    let digest: [u8; 32] = Sha256::digest(text).into();
    digest.iter().take(bytes).map(|byte| format!("{byte:02x}")).collect()
}

/// All queues of a cluster: handles APPLICATION queues itself and delegates the rest.
struct ApplicationQueues(Arc<Inner>);

/// Reports that a change was not stored, because this node does not have the log open.
fn refuse(callback: &Arc<dyn AppendCallback>, append_id: u64) {
    callback.on_complete(append_id, AppendOutcome::NotStored);
}

impl QueueLifecycle for ApplicationQueues {
    fn open_with_epoch(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        epoch: Epoch,
    ) -> BoxFuture<'_, Result<QueueState, StorageError>> {
        if !queue.is_application() {
            return self.0.other_queues.open_with_epoch(queue, incarnation, epoch);
        }
        Box::pin(self.0.open_with_epoch(queue.clone(), incarnation, epoch))
    }

    fn remove(&self, queue: &QueueKey, incarnation: Incarnation) {
        if !queue.is_application() {
            return self.0.other_queues.remove(queue, incarnation);
        }
        // Get the log now: a new session may have replaced it by the time the task runs.
        let known = self.0.log(queue, incarnation);
        let removal = Arc::clone(&self.0).remove(queue.clone(), incarnation, known);
        task::spawn_on(&self.0.context.runtime, "removal of an application log", removal);
    }
}

impl QueueReader for ApplicationQueues {
    fn read(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        after: u64,
        max_messages: usize,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Page, StorageError>> {
        if !queue.is_application() {
            return self.0.other_queues.read(queue, incarnation, after, max_messages, max_bytes);
        }
        // Get the calling connection's stream of Kafka records now: another connection may have
        // opened the log by the time the future runs.
        let log = self.0.log(queue, incarnation);
        let open_log = log.and_then(|log| log.stream().map(|stream| (log, stream)));
        Box::pin(async move {
            let (log, stream) = open_log.ok_or(StorageError::Fenced)?;
            let consumers = &self.0.context.consumers;
            log.read_page(consumers, stream, after, max_messages.max(1), max_bytes.max(1)).await
        })
    }
}

impl QueueAppender for ApplicationQueues {
    fn append(
        &self,
        appends: Vec<QueueAppend>,
    ) -> BoxFuture<'_, Result<Vec<Appended>, StorageError>> {
        if !appends.iter().any(|append| append.queue.is_application()) {
            return self.0.other_queues.append(appends);
        }
        Box::pin(async move {
            let is_ours = |append: &QueueAppend| append.queue.is_application();
            let ours_by_index: Vec<bool> = appends.iter().map(is_ours).collect();
            let (application_appends, others): (Vec<_>, Vec<_>) =
                appends.into_iter().partition(is_ours);
            let append_others = async {
                if others.is_empty() {
                    return Ok(Vec::new());
                }
                self.0.other_queues.append(others).await
            };
            let (application_results, others) =
                tokio::try_join!(self.0.append(&application_appends), append_others)?;
            // Merge the results in the order of the appends.
            let mut application_results = application_results.into_iter();
            let mut others = others.into_iter();
            let next =
                |is_ours: bool| if is_ours { application_results.next() } else { others.next() };
            Ok(ours_by_index.into_iter().filter_map(next).collect())
        })
    }

    /// These queues store whole messages.
    fn try_append_pointers(
        &self,
        _queue: &QueueKey,
        _incarnation: Incarnation,
        _batch: &LogBatch,
        _pointers: &[QueuePointer],
    ) -> bool {
        false
    }

    fn restore(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
    ) -> BoxFuture<'_, Result<(), StorageError>> {
        if !queue.is_application() {
            return self.0.other_queues.restore(queue, incarnation);
        }
        Box::pin(async { Ok(()) })
    }

    fn shard(&self, queue: &QueueKey) -> usize {
        if !queue.is_application() {
            return self.0.other_queues.shard(queue);
        }
        APPLICATION_SHARD
    }

    fn durable_before(&self) -> Option<Instant> {
        self.0.other_queues.durable_before()
    }

    fn remove_entries(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        seqs: &[u64],
    ) -> BoxFuture<'_, Result<(), StorageError>> {
        if !queue.is_application() {
            return self.0.other_queues.remove_entries(queue, incarnation, seqs);
        }
        let Some(log) = self.0.log(queue, incarnation) else { return Box::pin(async { Ok(()) }) };
        let (callback, mut saved) = pending_append();
        log.remove_entries(&self.0.context, seqs, (callback, 0));
        Box::pin(async move {
            match tokio::time::timeout(SAVE_TIMEOUT, saved.outcome()).await {
                // `NotStored` means that the session has ended, or that another node owns the
                // delivery state. A retry would never succeed, and is not needed: when entries of a
                // shared subscription move to another queue, every node calls `remove_entries`,
                // including the owner.
                Ok(AppendOutcome::Stored(_) | AppendOutcome::NotStored) => Ok(()),
                Ok(AppendOutcome::InDoubt) | Err(_) => {
                    Err(StorageError::Unavailable("Redis has not saved a removal yet".into()))
                }
            }
        })
    }
}

impl SessionQueues for ApplicationQueues {
    fn ack(&self, queue: &QueueKey, incarnation: Incarnation, seqs: &[u64], sent_below: u64) {
        if !queue.is_application() {
            return self.0.other_queues.ack(queue, incarnation, seqs, sent_below);
        }
        let Some(log) = self.0.log(queue, incarnation) else { return };
        log.ack(&self.0.context, seqs, sent_below);
    }

    fn close(&self, queue: &QueueKey, incarnation: Incarnation, sent_below: u64) {
        if !queue.is_application() {
            return self.0.other_queues.close(queue, incarnation, sent_below);
        }
        let Some(log) = self.0.log(queue, incarnation) else { return };
        log.close(&self.0.context, sent_below);
        // Stop fetching until the next connection opens the log.
        let stream = log.stream();
        let close = move || stream.inspect(|stream| stream.close());
        self.0.context.runtime.spawn_blocking(close);
    }

    fn mark_sent(&self, queue: &QueueKey, incarnation: Incarnation, sent_below: u64) {
        if !queue.is_application() {
            self.0.other_queues.mark_sent(queue, incarnation, sent_below);
        }
    }

    fn message_limit(&self, queue: &QueueKey) -> Option<u64> {
        if queue.is_application() { None } else { self.0.other_queues.message_limit(queue) }
    }

    fn mark_received(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        seqs: &[u64],
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        if !queue.is_application() {
            return self.0.other_queues.mark_received(
                queue,
                incarnation,
                seqs,
                callback,
                append_id,
            );
        }
        match self.0.log(queue, incarnation) {
            Some(log) => log.mark_received(&self.0.context, seqs, (callback, append_id)),
            None => refuse(&callback, append_id),
        }
    }

    fn reserve_ids(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        range: PacketIdRange,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        if !queue.is_application() {
            return self.0.other_queues.reserve_ids(queue, incarnation, range, callback, append_id);
        }
        match self.0.log(queue, incarnation) {
            Some(log) => log.reserve_ids(&self.0.context, range, (callback, append_id)),
            None => refuse(&callback, append_id),
        }
    }
}

impl IntegrationQueues for ApplicationQueues {
    fn apply_retention(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        limits: RetentionLimits,
    ) -> BoxFuture<'_, Result<IntegrationProgress, StorageError>> {
        Box::pin(self.0.apply_retention(queue.clone(), incarnation, limits))
    }

    fn count_from(&self, queue: &QueueKey, incarnation: Incarnation, position: u64) -> Option<u64> {
        Some(self.0.log(queue, incarnation).map_or(0, |log| log.count_from(position)))
    }

    fn set_position(&self, queue: &QueueKey, incarnation: Incarnation, position: u64) {
        if let Some(log) = self.0.log(queue, incarnation) {
            log.move_to(&self.0.context, position);
        }
    }

    fn flush_position(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
    ) -> BoxFuture<'_, Result<(), StorageError>> {
        let log = self.0.log(queue, incarnation);
        Box::pin(async move {
            let (callback, mut saved) = pending_append();
            log.ok_or(StorageError::Fenced)?.save(&self.0.context, Some((callback, 0)));
            match saved.outcome().await {
                AppendOutcome::Stored(_) => Ok(()),
                AppendOutcome::NotStored | AppendOutcome::InDoubt => Err(StorageError::Fenced),
            }
        })
    }

    fn find_by_time(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        received_ms: u64,
    ) -> BoxFuture<'_, Result<u64, StorageError>> {
        let log = self.0.log(queue, incarnation);
        Box::pin(async move {
            let log = log.ok_or(StorageError::Fenced)?;
            log.find_by_time(&self.0.context.consumers, received_ms).await
        })
    }
}

impl QueueInspector for ApplicationQueues {
    /// A cluster does not list its queues.
    fn list(&self) -> Vec<(QueueKey, Incarnation)> {
        Vec::new()
    }

    fn depth(&self, queue: &QueueKey) -> u64 {
        if !queue.is_application() {
            return self.0.other_queues.depth(queue);
        }
        let log = self.0.logs.lock().get(queue).cloned();
        log.map_or(0, |log| log.depth())
    }

    fn summary(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
    ) -> BoxFuture<'_, Result<QueueSummary, StorageError>> {
        if !queue.is_application() {
            return self.0.other_queues.summary(queue, incarnation);
        }
        // `oldest_ms` is unknown: reading the oldest message would move the client's read position
        // in the topic.
        let log = self.0.log(queue, incarnation);
        let summary = log.map(|log| QueueSummary { messages: log.depth(), oldest_ms: None });
        Box::pin(async move { summary.ok_or(StorageError::Fenced) })
    }
}

#[cfg(test)]
mod tests {
    use super::{client_topic_part, group_topic_part};

    /// TOP-11, SHR-4: the names contain only safe characters, and differ for different owners.
    #[test]
    fn topic_names_are_valid_and_unique() {
        let filters =
            ["$share/g/a/+", "$share/g/a/slw", "$share/g/a.+", "$share/g-a/+", "$share/g/ä/#"];
        let mut names: Vec<String> =
            filters.iter().map(|filter| group_topic_part(filter)).collect();
        assert!(names[0].starts_with("g-a---"), "{}", names[0]);
        names.push(group_topic_part(&"$share/g/x".repeat(6000)));
        names.extend(["shared", "a-b", "", "ä"].map(client_topic_part));
        let is_safe = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
        for (index, name) in names.iter().enumerate() {
            assert!((1..=128).contains(&name.len()) && name.bytes().all(is_safe), "{name}");
            assert!(!names[..index].contains(name), "{name} is not unique");
        }
    }
}
