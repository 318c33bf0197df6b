//! Implements the queue traits for one node of the simulated cluster.
//!
//! The queue server simulates a Redis master with a replica. A failover can lose the newest writes,
//! so the node keeps its recent writes and *replays* them on the new master.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_storage::{
    AppendCallback, AppendOutcome, Appended, BoxFuture, Epoch, Incarnation, IntegrationProgress,
    IntegrationQueues, LogBatch, PacketIdRange, Page, Position, QueueAppend, QueueAppender,
    QueueInspector, QueueKey, QueueLifecycle, QueuePointer, QueueReader, QueueState, QueueSummary,
    ReplayStart, RetentionLimits, SessionQueues, StorageError,
};
use sluice_telemetry::clock::wall_ms;
use sluice_telemetry::task;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::link::Link;
use super::pipeline::{OnReply, Pipeline, ServerRequest, SimulatedCall, TIMEOUT, run};
use super::queue_server::{
    QUEUE_LIMIT, QueueChange, QueueRead, QueueServer, ServerReply, ServerWrite,
};
use super::tracer::{self, Tracer};
use super::{REPLICA_LAG, Traffic};
use crate::memory::no_integrations;

/// The default time to live of queued messages: seven days (DEV-6).
const TTL_MS: u64 = 7 * 24 * 60 * 60 * 1000;
/// How often a node checks whether there is a new master.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Cached state of a queue that this node has opened.
#[derive(Clone, Copy, Debug, Default)]
struct CachedQueue {
    epoch: Epoch,
    next_seq: u64,
}

/// The master that this node uses.
#[derive(Clone, Copy, Debug)]
struct SimulatedMaster {
    /// Increases with each failover.
    term: u64,
    /// When this node started to use this master.
    since: Instant,
    /// This node has used another master before.
    is_after_failover: bool,
    last_reply: Instant,
}

/// A write that a new master may lack.
struct UnreplicatedWrite {
    written_at: Instant,
    write: ServerWrite,
    /// The next sequence number of the queue before this write. `None`: the write does not affect
    /// where a replay starts.
    next_seq: Option<u64>,
    /// The number of entries in an append, if the queue already had all of them; otherwise 0.
    duplicates: u64,
}

/// For each queue and incarnation, the sequence number at which the replay of `writes` starts. The
/// replayed entries must get the same numbers as on the old master.
fn replay_starts(
    writes: &VecDeque<UnreplicatedWrite>,
) -> BTreeMap<(QueueKey, Incarnation), ReplayStart> {
    let mut replay_starts = BTreeMap::new();
    for UnreplicatedWrite { write, next_seq, duplicates, .. } in writes.iter().rev() {
        let Some(next_seq) = *next_seq else { continue };
        let queue = (write.queue.clone(), write.incarnation);
        replay_starts
            .entry(queue)
            .or_insert(ReplayStart::new(next_seq))
            .include(next_seq, *duplicates);
    }
    replay_starts
}

pub(super) struct NodeQueues {
    name: String,
    tracer: Tracer,
    pub(super) server: Arc<QueueServer>,
    pub(super) link: Arc<Link>,
    open: Mutex<BTreeMap<QueueKey, CachedQueue>>,
    master: Mutex<SimulatedMaster>,
    recent_writes: Mutex<VecDeque<UnreplicatedWrite>>,
    /// A pipeline sends its calls in order. Each simulates one of the real engine's three Redis
    /// connections: `appends` for new messages, `durable` for writes that must reach a replica, and
    /// `sessions` for all other calls.
    appends: Arc<Pipeline>,
    sessions: Arc<Pipeline>,
    durable: Arc<Pipeline>,
}

impl NodeQueues {
    pub(super) fn new(
        name: &str,
        server: &Arc<QueueServer>,
        link: &Arc<Link>,
        tracer: &Tracer,
    ) -> Arc<Self> {
        let (term, since) = (server.term(), Instant::now());
        Arc::new(Self {
            name: name.to_owned(),
            tracer: tracer.clone(),
            server: Arc::clone(server),
            link: Arc::clone(link),
            open: Mutex::default(),
            master: Mutex::new(SimulatedMaster {
                term,
                since,
                is_after_failover: false,
                last_reply: since,
            }),
            recent_writes: Mutex::default(),
            appends: Arc::default(),
            sessions: Arc::default(),
            durable: Arc::default(),
        })
    }

    pub(super) fn start(self: &Arc<Self>) -> Vec<JoinHandle<()>> {
        let mut tasks = vec![task::spawn("queue master monitor", monitor_master(Arc::clone(self)))];
        for (pipeline, waits_for_replica) in
            [(&self.appends, false), (&self.sessions, false), (&self.durable, true)]
        {
            let run = run(Arc::clone(self), Arc::clone(pipeline), waits_for_replica);
            tasks.push(task::spawn("queue calls", run));
        }
        tasks
    }

    /// Waits until all calls have been executed.
    pub(super) async fn drain(&self) {
        while [&self.appends, &self.sessions, &self.durable].iter().any(|calls| !calls.is_idle()) {
            sleep(Duration::from_millis(2)).await;
        }
    }

    // === the master ===

    /// Replays this node's recent writes if there is a new master. Returns its term.
    pub(super) fn replay_if_new_master(&self) -> u64 {
        let (term, now) = (self.server.term(), Instant::now());
        let mut master = self.master.lock();
        if master.term != term {
            let mut recent = self.recent_writes.lock();
            let mut replay_starts = replay_starts(&recent);
            for UnreplicatedWrite { written_at, write, .. } in &mut *recent {
                // The new master may lack the queue, or the entries before the first replayed
                // write.
                let queue = (write.queue.clone(), write.incarnation);
                if let Some(start) = replay_starts.remove(&queue) {
                    let change = QueueChange::Restore(start);
                    self.execute_write(&ServerWrite {
                        epoch: Epoch::NONE,
                        change,
                        ..write.clone()
                    });
                }
                self.execute_write(write);
                // The replayed write can be lost again.
                *written_at = now;
            }
            // After taking over a session, this node may have removed entries, and then repeated
            // the append that had added them. The old master skipped them as duplicates, but the
            // new one may store them, so repeat the removals.
            for UnreplicatedWrite { write, .. } in &*recent {
                if matches!(write.change, QueueChange::RemoveEntries(_)) {
                    self.execute_write(write);
                }
            }
            *master =
                SimulatedMaster { term, since: now, is_after_failover: true, last_reply: now };
        }
        term
    }

    fn execute_write(&self, write: &ServerWrite) -> ServerReply {
        let reply = self.server.write(write.clone());
        self.tracer.record(&self.name, || Some(tracer::describe_write(write, &reply)));
        reply
    }

    pub(super) fn execute(&self, request: &ServerRequest) -> ServerReply {
        match request {
            ServerRequest::Write(write) => self.execute_write(write),
            ServerRequest::Read { queue, incarnation, read } => {
                self.server.read(queue, *incarnation, read)
            }
            ServerRequest::Barrier => ServerReply::Done,
        }
    }

    /// Updates the cached queue state after a request, and keeps a write for replay.
    pub(super) fn record(&self, request: ServerRequest, reply: &ServerReply) {
        let now = Instant::now();
        self.master.lock().last_reply = now;
        let mut open = self.open.lock();
        let write = match request {
            ServerRequest::Write(write) => write,
            ServerRequest::Read { queue, .. } => {
                if let ServerReply::Page(page) = reply {
                    let known = open.entry(queue).or_default();
                    known.next_seq = known.next_seq.max(page.next_seq);
                }
                return;
            }
            ServerRequest::Barrier => return,
        };
        let (next_seq, duplicates) = match (&write.change, reply) {
            (QueueChange::Open, ServerReply::Opened { state, .. }) => {
                let (epoch, next_seq) = (write.epoch, state.next_seq);
                open.insert(write.queue.clone(), CachedQueue { epoch, next_seq });
                // As in the real cluster engine, opening the queue of a shared group does not
                // determine where a replay starts.
                (write.queue.client().map(|_| next_seq), 0)
            }
            // An empty append changes nothing, so there is nothing to replay.
            (QueueChange::Append(entries), _) if entries.is_empty() => return,
            (
                QueueChange::Append(entries),
                ServerReply::Appended(Appended::Added { first_seq, skipped }),
            ) => {
                if let Some(known) = open.get_mut(&write.queue) {
                    let next_seq = first_seq + (entries.len() - skipped) as u64;
                    known.next_seq = known.next_seq.max(next_seq);
                }
                let all_are_duplicates = *skipped == entries.len();
                match all_are_duplicates {
                    true => (Some(*first_seq), *skipped as u64),
                    false => (Some(first_seq.saturating_sub(*skipped as u64).max(1)), 0),
                }
            }
            (QueueChange::Open | QueueChange::Append(_), _) => return,
            _ => (None, 0),
        };
        drop(open);
        let mut recent = self.recent_writes.lock();
        recent.push_back(UnreplicatedWrite { written_at: now, write, next_seq, duplicates });
        while recent.front().is_some_and(|first| now.duration_since(first.written_at) > REPLICA_LAG)
        {
            recent.pop_front();
        }
    }

    // === calls ===

    fn epoch(&self, queue: &QueueKey) -> Epoch {
        self.open.lock().get(queue).map_or(Epoch::NONE, |open| open.epoch)
    }

    fn write_request(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        epoch: Epoch,
        change: QueueChange,
    ) -> ServerRequest {
        ServerRequest::Write(ServerWrite { queue: queue.clone(), incarnation, epoch, change })
    }

    /// Sends a call without waiting for the reply.
    fn send(&self, request: ServerRequest) {
        self.sessions.push(SimulatedCall { request, on_reply: Box::new(drop), deadline: None });
    }

    /// Sends a call, and runs the callback when a replica has the write.
    fn send_durable(
        &self,
        request: ServerRequest,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let on_reply: OnReply = Box::new(move |_| {
            callback.on_complete(append_id, AppendOutcome::Stored(Position::default()))
        });
        self.durable.push(SimulatedCall { request, on_reply, deadline: None });
    }

    /// Sends a call at once. The future returns the reply.
    fn call(
        &self,
        pipeline: &Pipeline,
        request: ServerRequest,
    ) -> impl Future<Output = Result<ServerReply, StorageError>> + Send + use<> {
        let (sender, reply) = oneshot::channel();
        // Sending fails only if the caller is no longer waiting.
        let on_reply: OnReply = Box::new(|reply| drop(sender.send(reply)));
        pipeline.push(SimulatedCall {
            request,
            on_reply,
            deadline: Some(Instant::now() + TIMEOUT),
        });
        async move {
            match reply.await {
                Ok(reply) => reply,
                // The node has lost power.
                Err(_) => std::future::pending().await,
            }
        }
    }
}

async fn monitor_master(node: Arc<NodeQueues>) {
    loop {
        node.link.transfer(Traffic::Queues).await;
        node.replay_if_new_master();
        node.master.lock().last_reply = Instant::now();
        sleep(CHECK_INTERVAL).await;
    }
}

impl QueueLifecycle for NodeQueues {
    fn open_with_epoch(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        epoch: Epoch,
    ) -> BoxFuture<'_, Result<QueueState, StorageError>> {
        let open = self.write_request(queue, incarnation, epoch, QueueChange::Open);
        let reply = self.call(&self.sessions, open);
        let queue = queue.clone();
        Box::pin(async move {
            let (state, reported_sent_below) = match reply.await? {
                ServerReply::Opened { state, reported_sent_below } => (state, reported_sent_below),
                ServerReply::Fenced => return Err(StorageError::Fenced),
                other => return Err(other.unexpected()),
            };
            // An earlier connection may have ended before its reservation of packet IDs reached a
            // replica. Repeat the reservation, and wait for a replica to confirm it.
            if let Some(range) = state.unconfirmed_range(reported_sent_below) {
                let reserve =
                    self.write_request(&queue, incarnation, epoch, QueueChange::Reserve(range));
                let replicated = self.call(&self.durable, reserve);
                let no_replica = |_| StorageError::Unavailable("no replica is responding".into());
                timeout(TIMEOUT, replicated).await.map_err(no_replica)??;
            }
            Ok(state)
        })
    }

    fn remove(&self, queue: &QueueKey, incarnation: Incarnation) {
        self.open.lock().remove(queue);
        self.send(self.write_request(queue, incarnation, Epoch::NONE, QueueChange::Remove));
    }
}

impl QueueReader for NodeQueues {
    fn read(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        after: u64,
        max_messages: usize,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Page, StorageError>> {
        let epoch = self.epoch(queue);
        let read = QueueRead::Page { epoch, after, max_messages, max_bytes };
        let reply = self
            .call(&self.sessions, ServerRequest::Read { queue: queue.clone(), incarnation, read });
        Box::pin(async move {
            match reply.await? {
                ServerReply::Page(page) => Ok(page),
                ServerReply::Fenced => Err(StorageError::Fenced),
                other => Err(other.unexpected()),
            }
        })
    }
}

impl QueueAppender for NodeQueues {
    fn append(
        &self,
        appends: Vec<QueueAppend>,
    ) -> BoxFuture<'_, Result<Vec<Appended>, StorageError>> {
        let mut replies = Vec::new();
        for QueueAppend { queue, incarnation, mut entries } in appends {
            for entry in &mut entries {
                let received_ms = entry.message.batch().received_at_ms();
                entry.expires_at_ms.get_or_insert(received_ms + TTL_MS);
            }
            let append =
                self.write_request(&queue, incarnation, Epoch::NONE, QueueChange::Append(entries));
            replies.push(self.call(&self.appends, append));
        }
        Box::pin(async move {
            let mut appended = Vec::with_capacity(replies.len());
            for reply in replies {
                appended.push(match reply.await? {
                    ServerReply::Appended(appended) => appended,
                    ServerReply::Fenced => Appended::NoQueue,
                    other => return Err(other.unexpected()),
                });
            }
            Ok(appended)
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
        // If the queue is not open here, another node may have it open. In that case, use the
        // current time in milliseconds as the next sequence number, because it exceeds every
        // number that any node has used.
        let known = self.open.lock().get(queue).map(|open| open.next_seq);
        let restore = QueueChange::Restore(ReplayStart {
            seq: known.unwrap_or_else(wall_ms),
            is_estimate: false,
        });
        let reply =
            self.call(&self.sessions, self.write_request(queue, incarnation, Epoch::NONE, restore));
        Box::pin(async move { reply.await.map(|_| ()) })
    }

    fn shard(&self, _queue: &QueueKey) -> usize {
        0
    }

    fn durable_before(&self) -> Option<Instant> {
        let master = *self.master.lock();
        let durable_before = master.last_reply.checked_sub(REPLICA_LAG)?;
        (durable_before >= master.since).then_some(durable_before)
    }

    fn remove_entries(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        seqs: &[u64],
    ) -> BoxFuture<'_, Result<(), StorageError>> {
        let removal = QueueChange::RemoveEntries(seqs.to_vec());
        self.send(self.write_request(queue, incarnation, Epoch::NONE, removal));
        let executed = self.call(&self.sessions, ServerRequest::Barrier);
        Box::pin(async move { executed.await.map(|_| ()) })
    }
}

impl SessionQueues for NodeQueues {
    fn ack(&self, queue: &QueueKey, incarnation: Incarnation, seqs: &[u64], sent_below: u64) {
        let ack = QueueChange::Ack { seqs: seqs.to_vec(), sent_below };
        self.send(self.write_request(queue, incarnation, self.epoch(queue), ack));
    }

    fn close(&self, queue: &QueueKey, incarnation: Incarnation, sent_below: u64) {
        let epoch = self.epoch(queue);
        self.open.lock().remove(queue);
        let SimulatedMaster { term, since, is_after_failover, .. } = *self.master.lock();
        let is_recovering = is_after_failover && since.elapsed() < REPLICA_LAG;
        let term_when_sent = (!is_recovering).then_some(term);
        let close = QueueChange::Close { sent_below, term_when_sent };
        self.send(self.write_request(queue, incarnation, epoch, close));
    }

    fn mark_sent(&self, queue: &QueueKey, incarnation: Incarnation, sent_below: u64) {
        let epoch = self.epoch(queue);
        self.send(self.write_request(queue, incarnation, epoch, QueueChange::Sent(sent_below)));
    }

    fn message_limit(&self, queue: &QueueKey) -> Option<u64> {
        (!queue.is_application()).then_some(QUEUE_LIMIT)
    }

    fn mark_received(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        seqs: &[u64],
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let received = QueueChange::Received(seqs.to_vec());
        let change = self.write_request(queue, incarnation, self.epoch(queue), received);
        self.send_durable(change, callback, append_id);
    }

    fn reserve_ids(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        range: PacketIdRange,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let change =
            self.write_request(queue, incarnation, self.epoch(queue), QueueChange::Reserve(range));
        self.send_durable(change, callback, append_id);
    }
}

/// An integration can read its queue, but positions and retention are not simulated.
impl IntegrationQueues for NodeQueues {
    fn apply_retention(
        &self,
        _queue: &QueueKey,
        _incarnation: Incarnation,
        _limits: RetentionLimits,
    ) -> BoxFuture<'_, Result<IntegrationProgress, StorageError>> {
        Box::pin(async { Err(no_integrations()) })
    }

    fn count_from(
        &self,
        _queue: &QueueKey,
        _incarnation: Incarnation,
        _position: u64,
    ) -> Option<u64> {
        None
    }

    fn set_position(&self, _queue: &QueueKey, _incarnation: Incarnation, _position: u64) {}

    fn flush_position(
        &self,
        _queue: &QueueKey,
        _incarnation: Incarnation,
    ) -> BoxFuture<'_, Result<(), StorageError>> {
        Box::pin(async { Err(no_integrations()) })
    }

    fn find_by_time(
        &self,
        _queue: &QueueKey,
        _incarnation: Incarnation,
        _received_ms: u64,
    ) -> BoxFuture<'_, Result<u64, StorageError>> {
        Box::pin(async { Err(no_integrations()) })
    }
}

impl QueueInspector for NodeQueues {
    /// A cluster does not list its queues.
    fn list(&self) -> Vec<(QueueKey, Incarnation)> {
        Vec::new()
    }

    fn depth(&self, queue: &QueueKey) -> u64 {
        let is_open = self.open.lock().contains_key(queue);
        if is_open { self.server.depth(queue) } else { 0 }
    }

    fn summary(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
    ) -> BoxFuture<'_, Result<QueueSummary, StorageError>> {
        let request =
            ServerRequest::Read { queue: queue.clone(), incarnation, read: QueueRead::Summary };
        let reply = self.call(&self.sessions, request);
        Box::pin(async move {
            match reply.await? {
                ServerReply::Summary(summary) => Ok(summary),
                ServerReply::Fenced => Err(StorageError::Fenced),
                other => Err(other.unexpected()),
            }
        })
    }
}
