//! Sends the script calls of sessions to one Redis master.
//!
//! Waiting calls are sent in one pipeline. Calls that arrive meanwhile wait for the next one.
//! A call that acknowledges messages, records a PUBREC, reserves packet IDs or removes a queue must
//! not be lost, so it is retried until a master has executed it. Such calls are idempotent. If a
//! task is waiting for the reply, however, the call fails at its deadline.
//!
//! The number of waiting calls needs no limit of its own. A queue's acknowledgements are merged,
//! and cannot outnumber its messages in flight. Every other call, except the removal of a queue,
//! has a caller that waits for it.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redis::{Cmd, Pipeline, ServerErrorKind, Value};
use sluice_storage::{
    AppendCallback, AppendOutcome, Epoch, Incarnation, PacketIdRange, Position, StorageError,
};
use sluice_telemetry::{DropReason, Throttle, metrics};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::connection::{MasterConnection, MasterTerm, refused, unavailable};
use super::keys::{KeyKind, RedisKeys};
use super::open_queues::OpenQueues;
use super::recent_writes::{PriorQueueState, RecentWrite};
use super::script::Script;
use super::sentinel;
use super::shards::{ConnectionPurpose, Shard, Shards};

const CALLS_PER_PIPELINE: usize = 256;
/// The limit on reads in the first pipeline after an idle period, when the size of the replies is
/// unknown.
const INITIAL_READS: usize = 8;
/// The target for the total size of the pages that one pipeline reads. It is limited because the
/// timeout applies to a whole pipeline, and Redis serves no other client while it builds replies.
const READ_BYTES_PER_PIPELINE: usize = 8 << 20;
/// The size of a sequence number in the arguments and replies of the scripts.
pub(super) const SEQ_BYTES: usize = 6;
/// While a master is unavailable, the delay between retries doubles from this to the maximum.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(1000);
/// The timeout of one WAIT command. The command is repeated until a replica has the writes.
const REPLICA_TIMEOUT: Duration = Duration::from_millis(500);

static DENIED: Throttle = Throttle::per_minute();

/// A script call for one queue.
pub(super) struct Call {
    pub(super) keys: Arc<RedisKeys>,
    pub(super) incarnation: Incarnation,
    pub(super) epoch: Epoch,
    pub(super) operation: QueueOperation,
    pub(super) waiter: ReplyWaiter,
}

/// The recipient of the reply to a call.
pub(super) enum ReplyWaiter {
    None,
    /// A task, which gives up at the deadline.
    Task {
        reply: oneshot::Sender<Result<Value, StorageError>>,
        deadline: Instant,
    },
    /// The callback of a session, and the append ID to pass to it.
    Callback(Arc<dyn AppendCallback>, u64),
}

/// How to interpret the *send position* in an acknowledgement: `sent_below`, the sequence number
/// below which the connection has sent the entries to its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SendPositionKind {
    /// The connection is still open and may already have sent more.
    Provisional,
    /// The connection has ended: it has sent nothing at or above `sent_below`.
    Final,
    /// The position is unaffected: the entries were not acknowledged, but moved to another queue or
    /// dropped.
    Unchanged,
}

pub(super) enum QueueOperation {
    Open,
    Read {
        after: u64,
        max_messages: usize,
        max_bytes: usize,
    },
    /// Removes the entries `seqs`, if any, and updates the send position as `kind` describes.
    Ack {
        seqs: Vec<u64>,
        sent_below: u64,
        kind: SendPositionKind,
    },
    /// Marks entries whose PUBREC has arrived.
    Received {
        seqs: Vec<u64>,
    },
    /// Reserves packet IDs.
    Reserve {
        range: PacketIdRange,
    },
    Remove,
    /// Recreates the queue if Redis has lost it, and raises its next sequence number to `next_seq`.
    Restore {
        next_seq: u64,
    },
    /// Returns the queue's depth and the time of its oldest message, for an administrator.
    Summary,
    /// Does nothing. Completes once Redis has executed all earlier calls for the same queue.
    Barrier,
    /// Like `Barrier`, but for all queues of one master. It stays in that master's pipeline even if
    /// earlier calls move to another master.
    BarrierAll,
}

/// The queued calls for one master and one [`ConnectionPurpose`].
pub(super) struct CallPipeline {
    purpose: ConnectionPurpose,
    waiting: Mutex<WaitingCalls>,
    has_calls: Notify,
}

#[derive(Default)]
struct WaitingCalls {
    calls: VecDeque<Call>,
    /// Calls have consecutive IDs. This is the ID of the call at the front of `calls`.
    first_id: u64,
    /// For each queue whose last call is an acknowledgement, the ID of that call. The next
    /// acknowledgement is merged into it.
    last_acks: HashMap<u128, u64>,
}

impl WaitingCalls {
    fn push(&mut self, call: Call) {
        let tag = call.keys.tag;
        if let QueueOperation::Ack { .. } = call.operation {
            let index = self.last_acks.get(&tag).and_then(|id| id.checked_sub(self.first_id));
            let last_ack = index.and_then(|index| self.calls.get_mut(index as usize));
            if last_ack.is_some_and(|last_ack| last_ack.merge(&call)) {
                return;
            }
            self.last_acks.insert(tag, self.first_id + self.calls.len() as u64);
        } else {
            self.last_acks.remove(&tag);
        }
        self.calls.push_back(call);
    }

    fn take(&mut self, max_calls: usize) -> Vec<Call> {
        let count = self.calls.len().min(max_calls);
        self.first_id += count as u64;
        if count == self.calls.len() {
            self.last_acks.clear();
        }
        self.calls.drain(..count).collect()
    }

    /// Takes the calls for the next pipeline from the front, including at most `max_reads` reads.
    fn take_pipeline(&mut self, max_reads: usize) -> Vec<Call> {
        let calls = self.calls.iter().take(CALLS_PER_PIPELINE).enumerate();
        let excess_read = calls.filter(|(_, call)| call.is_read()).nth(max_reads);
        let count = excess_read.map_or(CALLS_PER_PIPELINE, |(index, _)| index);
        self.take(count)
    }

    /// Puts calls that still have to be sent, or sent again, back at the front.
    fn put_back(&mut self, calls: Vec<Call>) {
        self.last_acks.clear();
        for call in calls.into_iter().rev() {
            self.calls.push_front(call);
        }
    }
}

impl Call {
    /// Merges a later acknowledgement of the same connection into this one. Returns `false` if that
    /// is not possible.
    fn merge(&mut self, later: &Call) -> bool {
        let is_same_connection = (self.incarnation, self.epoch) == (later.incarnation, later.epoch)
            && self.keys.identity == later.keys.identity;
        match (&mut self.operation, &later.operation) {
            (
                QueueOperation::Ack { seqs, sent_below, kind },
                QueueOperation::Ack {
                    seqs: later_seqs,
                    sent_below: later_sent_below,
                    kind: later_kind,
                },
            ) if is_same_connection
                && (*kind == SendPositionKind::Unchanged)
                    == (*later_kind == SendPositionKind::Unchanged) =>
            {
                seqs.extend_from_slice(later_seqs);
                *sent_below = (*sent_below).max(*later_sent_below);
                *kind = *later_kind;
                true
            }
            _ => false,
        }
    }

    /// Whether this call is a barrier that must wait for one of the `earlier` calls.
    fn waits_for_any(&self, earlier: &[Call]) -> bool {
        if matches!(self.operation, QueueOperation::Barrier) {
            return earlier.iter().any(|call| call.keys.tag == self.keys.tag);
        }
        matches!(self.operation, QueueOperation::BarrierAll) && !earlier.is_empty()
    }

    fn is_read(&self) -> bool {
        matches!(self.operation, QueueOperation::Read { .. })
    }

    fn deadline(&self) -> Option<Instant> {
        match &self.waiter {
            ReplyWaiter::Task { deadline, .. } => Some(*deadline),
            ReplyWaiter::Callback(..) | ReplyWaiter::None => None,
        }
    }

    fn fail(self, error: StorageError) {
        match self.waiter {
            // Sending fails only if the task is no longer waiting.
            ReplyWaiter::Task { reply, .. } => drop(reply.send(Err(error))),
            ReplyWaiter::Callback(callback, append_id) => {
                tracing::error!(%error, "cannot store a PUBREC or packet ids in Redis");
                callback.on_complete(append_id, AppendOutcome::InDoubt);
            }
            ReplyWaiter::None => {
                tracing::error!(%error, "cannot remove messages from a queue in Redis");
            }
        }
    }

    /// Builds the Redis command for this call. `is_recovering` is set if other nodes may still have
    /// to replay their writes after a failover.
    fn encode(&mut self, term: MasterTerm, is_recovering: bool) -> Cmd {
        let script = match self.operation {
            QueueOperation::Open => Script::Open,
            QueueOperation::Read { .. } => Script::Read,
            QueueOperation::Ack { .. } => Script::Ack,
            QueueOperation::Received { .. } => Script::Received,
            QueueOperation::Reserve { .. } => Script::Reserve,
            QueueOperation::Remove => Script::Remove,
            QueueOperation::Restore { .. } => Script::Restore,
            QueueOperation::Summary => Script::Summary,
            QueueOperation::Barrier | QueueOperation::BarrierAll => return redis::cmd("PING"),
        };
        let keys = &self.keys;
        let mut cmd = script_call(script, keys);
        cmd.arg(&keys.identity).arg(&self.incarnation.get().to_le_bytes());
        let epoch = self.epoch.get().to_be_bytes();
        match &mut self.operation {
            QueueOperation::Open => {
                cmd.arg(&epoch).arg(&term.0).arg(keys.long_id().unwrap_or_default());
                cmd.arg(u8::from(is_recovering));
            }
            QueueOperation::Read { after, max_messages, max_bytes } => {
                cmd.arg(&epoch).arg(*after).arg(*max_messages).arg(*max_bytes);
            }
            QueueOperation::Ack { seqs, sent_below, kind } => {
                seqs.sort_unstable();
                seqs.dedup();
                cmd.arg(&epoch).arg(*sent_below);
                // `lua/ack.lua` stores the `MasterTerm` in which the position became final.
                match kind {
                    // Just after a failover, no position is stored as final: Redis may not know yet
                    // that a newer connection has sent more.
                    SendPositionKind::Final if !is_recovering => cmd.arg(&term.0),
                    SendPositionKind::Final | SendPositionKind::Provisional => {
                        cmd.arg(&MasterTerm::default().0)
                    }
                    SendPositionKind::Unchanged => cmd.arg(""),
                };
                cmd.arg(pack_seqs(seqs));
            }
            QueueOperation::Received { seqs } => {
                cmd.arg(&epoch).arg(pack_seqs(seqs));
            }
            QueueOperation::Reserve { range } => {
                let mut packed = pack_seqs(&[range.first_seq]);
                packed.extend_from_slice(&range.first_id.get().to_le_bytes());
                packed.extend_from_slice(&range.count.to_le_bytes());
                cmd.arg(&epoch).arg(packed);
            }
            QueueOperation::Restore { next_seq } => {
                cmd.arg(*next_seq).arg(keys.long_id().unwrap_or_default());
            }
            QueueOperation::Remove
            | QueueOperation::Summary
            | QueueOperation::Barrier
            | QueueOperation::BarrierAll => {}
        }
        cmd
    }

    /// Returns the write to replay after a failover, or `None` if the call only reads.
    fn as_recent_write(&self, command: &Cmd) -> Option<RecentWrite> {
        let bytes = match &self.operation {
            QueueOperation::Read { .. }
            | QueueOperation::Summary
            | QueueOperation::Barrier
            | QueueOperation::BarrierAll => {
                return None;
            }
            QueueOperation::Ack { seqs, .. } | QueueOperation::Received { seqs } => {
                SEQ_BYTES * seqs.len()
            }
            QueueOperation::Open | QueueOperation::Restore { .. } => {
                self.keys.long_id().map_or(0, <[u8]>::len)
            }
            QueueOperation::Reserve { .. } | QueueOperation::Remove => 0,
        };
        let is_open = matches!(self.operation, QueueOperation::Open);
        Some(RecentWrite {
            keys: Arc::clone(&self.keys),
            command: command.clone(),
            // `if_executed` replaces the 0 with the sequence number from the reply.
            queue_before: is_open
                .then_some(PriorQueueState { incarnation: self.incarnation, next_seq: 0 }),
            duplicates: 0,
            removes_unacked_entries: matches!(
                self.operation,
                QueueOperation::Ack { kind: SendPositionKind::Unchanged, .. }
            ),
            opens_backlog: is_open && self.keys.is_backlog(),
            bytes,
        })
    }

    fn complete(self, value: Value, open_queues: &OpenQueues) {
        let is_removal = matches!(self.operation, QueueOperation::Remove);
        match (self.waiter, value) {
            // Sending fails only if the task is no longer waiting.
            (ReplyWaiter::Task { reply, .. }, value) => drop(reply.send(Ok(value))),
            (ReplyWaiter::Callback(callback, append_id), _) => {
                callback.on_complete(append_id, AppendOutcome::Stored(Position::default()));
            }
            (ReplyWaiter::None, Value::Int(dropped @ 1..)) if is_removal => {
                self.keys.count_dropped(DropReason::SessionEnded, dropped as u64);
            }
            // The only other calls without a waiter are acknowledgements.
            (ReplyWaiter::None, Value::Int(depth @ 0..)) if !is_removal => {
                open_queues.set_depth(self.keys.tag, depth as u64);
            }
            (ReplyWaiter::None, _) => {}
        }
    }
}

/// Creates the command that calls a script for a queue. The script's arguments are not included.
pub(super) fn script_call(script: Script, keys: &RedisKeys) -> Cmd {
    let kinds: &[KeyKind] = match script {
        Script::Open | Script::Remove | Script::Restore if keys.long_id().is_some() => {
            &[KeyKind::Meta, KeyKind::List, KeyKind::Spilled, KeyKind::Id]
        }
        Script::Bucket | Script::DeliveryState => &[],
        _ => &[KeyKind::Meta, KeyKind::List, KeyKind::Spilled],
    };
    let mut cmd = redis::cmd("EVALSHA");
    cmd.arg(script.sha()).arg(kinds.len());
    for kind in kinds {
        cmd.arg(keys.key(*kind));
    }
    cmd
}

fn pack_seqs(seqs: &[u64]) -> Vec<u8> {
    // `Reserve` appends four more bytes.
    let mut packed = Vec::with_capacity(SEQ_BYTES * seqs.len() + 4);
    for seq in seqs {
        packed.extend_from_slice(&seq.to_le_bytes()[..SEQ_BYTES]);
    }
    packed
}

/// Redis returns this error if an ACL denies a command in a script. `lua/core.lua` raises it, too.
const ACL_FAILURE: &str = "ACL failure in script";

/// Parts of the errors with which Redis refuses a command, also inside a script, until the cluster
/// recovers or an operator intervenes.
const REFUSALS: [&str; 7] = [
    // Redis lacks memory, disk space or replicas.
    "OOM ",
    "MISCONF ",
    "NOREPLICAS ",
    // An ACL denies the command. Redis up to 7.0 sends the first text; later versions and Valkey
    // send the second.
    "The user executing the script can't",
    ACL_FAILURE,
    // Redis Cluster is moving the slot, or is down.
    "non local key",
    "cluster is down",
];

/// A Redis reply, classified by what the caller must do next.
#[derive(Debug)]
pub(super) enum Reply {
    Value(Value),
    /// The server does not have the script. Load all scripts, and try again.
    NoScript,
    /// Another master owns the hash slot.
    Moved,
    /// The slot is migrating, and the keys are not here. The error text names the importing master.
    ///
    /// Calls for a queue do not follow this redirection, but wait until the slot has moved. They
    /// name keys that rarely all exist, so the importing master would refuse them.
    Ask(String),
    /// The slot is migrating, and some of several keys are not here (TRYAGAIN).
    Migrating,
    /// The command may work later.
    TryAgain {
        reason: String,
        /// This server is no longer a usable master.
        must_reconnect: bool,
    },
    /// A script has failed, so the call must not be retried.
    Failed(StorageError),
}

impl Reply {
    pub(super) fn new(value: Value) -> Self {
        let Value::ServerError(error) = value else { return Self::Value(value) };
        // Rebuild the text that Redis sent. `Display` puts the error code in quotes, so its output
        // would not match the patterns below.
        let reason = format!("{} {}", error.code(), error.details().unwrap_or_default());
        match error.kind() {
            Some(ServerErrorKind::NoScript) => Self::NoScript,
            Some(ServerErrorKind::Moved) => Self::Moved,
            Some(ServerErrorKind::Ask) => Self::Ask(reason),
            Some(ServerErrorKind::TryAgain) => Self::Migrating,
            Some(
                ServerErrorKind::BusyLoading
                | ServerErrorKind::ReadOnly
                | ServerErrorKind::MasterDown,
            ) => Self::TryAgain { reason, must_reconnect: true },
            Some(ServerErrorKind::ClusterDown) => Self::TryAgain { reason, must_reconnect: false },
            // A script has found damaged data, or has failed after a write (`lua/core.lua`).
            _ if reason.contains("SLUICE ") => Self::Failed(StorageError::Damaged(reason)),
            // Redis 6 reports every error in a script with the code ERR.
            _ if reason.contains("-READONLY ") => Self::TryAgain { reason, must_reconnect: true },
            _ if REFUSALS.iter().any(|text| reason.contains(text)) => {
                Self::TryAgain { reason, must_reconnect: false }
            }
            // The script itself raised this error.
            _ if reason.contains("user_script") => Self::Failed(StorageError::Damaged(reason)),
            _ => Self::TryAgain { reason, must_reconnect: false },
        }
    }
}

impl CallPipeline {
    pub(super) fn new(purpose: ConnectionPurpose) -> Self {
        Self { purpose, waiting: Mutex::default(), has_calls: Notify::new() }
    }

    pub(super) fn push(&self, call: Call) {
        self.waiting.lock().push(call);
        self.has_calls.notify_one();
    }

    /// Fails all calls whose deadline has passed.
    fn fail_overdue(&self, error: &StorageError) {
        let now = Instant::now();
        let is_overdue = |call: &Call| call.deadline().is_some_and(|deadline| deadline <= now);
        let mut waiting = self.waiting.lock();
        if !waiting.calls.iter().any(is_overdue) {
            return;
        }
        let (overdue, others): (Vec<Call>, Vec<Call>) =
            waiting.take(usize::MAX).into_iter().partition(is_overdue);
        others.into_iter().for_each(|call| waiting.push(call));
        drop(waiting);
        overdue.into_iter().for_each(|call| call.fail(error.clone()));
    }

    /// Moves the calls for these slots behind all others, and fails those that are overdue. The
    /// calls of each queue stay in order. Returns whether other calls are waiting.
    fn postpone(&self, slots: &HashSet<u16>, error: &StorageError) -> bool {
        let now = Instant::now();
        let is_overdue = |call: &Call| call.deadline().is_some_and(|deadline| deadline <= now);
        let must_wait = |call: &Call| {
            slots.contains(&call.keys.slot) || matches!(call.operation, QueueOperation::BarrierAll)
        };
        let mut waiting = self.waiting.lock();
        let (postponed, others): (Vec<Call>, Vec<Call>) =
            waiting.take(usize::MAX).into_iter().partition(must_wait);
        let (overdue, postponed): (Vec<Call>, Vec<Call>) =
            postponed.into_iter().partition(is_overdue);
        let has_others = !others.is_empty();
        others.into_iter().chain(postponed).for_each(|call| waiting.push(call));
        drop(waiting);
        for call in overdue {
            call.fail(error.clone());
        }
        has_others
    }
}

/// Sends the calls of a [`CallPipeline`], one Redis pipeline at a time, until the storage stops.
pub(super) async fn run_pipeline(
    shards: Arc<Shards>,
    shard: Arc<Shard>,
    purpose: ConnectionPurpose,
) {
    let pipeline = shard.pipeline(purpose);
    let mut retry_delay = MIN_RETRY_DELAY;
    let mut max_reads = INITIAL_READS;
    // The slots that were found to be migrating since the last pause.
    let mut migrating = HashSet::new();
    loop {
        let calls = pipeline.waiting.lock().take_pipeline(max_reads);
        if calls.is_empty() {
            max_reads = max_reads.min(INITIAL_READS);
            pipeline.has_calls.notified().await;
            continue;
        }
        match send(&shards, &shard, pipeline, calls, &mut max_reads).await {
            Ok(slots) if slots.is_empty() => {
                retry_delay = MIN_RETRY_DELAY;
                migrating.clear();
            }
            Ok(slots) => {
                migrating.extend(slots);
                if pipeline.postpone(&migrating, &shards.redirected()) {
                    continue;
                }
                migrating.clear();
                // A new call ends the pause, because the master still serves its other slots.
                if tokio::time::timeout(retry_delay, pipeline.has_calls.notified()).await.is_err() {
                    retry_delay = (retry_delay * 2).min(MAX_RETRY_DELAY);
                }
            }
            Err(error) => {
                tracing::debug!(%error, "cannot send calls to Redis; will retry");
                tokio::time::sleep(retry_delay).await;
                retry_delay = (retry_delay * 2).min(MAX_RETRY_DELAY);
                pipeline.fail_overdue(&error);
            }
        }
    }
}

/// Returns the limit on reads for the pipeline that follows these calls: the number of replies of
/// the same average size that fit into [`READ_BYTES_PER_PIPELINE`]. The limit is at least one.
/// Above [`INITIAL_READS`], it is at most twice the number of reads among `calls`.
fn next_max_reads(calls: &[Call], replies: &[Value]) -> usize {
    let (mut reads, mut bytes) = (0_usize, 0_usize);
    for (_, reply) in calls.iter().zip(replies).filter(|(call, _)| call.is_read()) {
        reads += 1;
        let Value::Array(fields) = reply else { continue };
        for field in fields {
            if let Value::BulkString(entry) = field {
                bytes += entry.len();
            }
        }
    }
    let fitting = (reads * READ_BYTES_PER_PIPELINE).checked_div(bytes).unwrap_or(usize::MAX);
    fitting.clamp(1, INITIAL_READS.max(2 * reads))
}

/// Sends one pipeline, and sets `max_reads` for the next one. Returns the slots that are migrating:
/// the master has redirected their calls, but still owns them according to the map of hash slots.
async fn send(
    shards: &Arc<Shards>,
    shard: &Arc<Shard>,
    pipeline: &CallPipeline,
    mut calls: Vec<Call>,
    max_reads: &mut usize,
) -> Result<Vec<u16>, StorageError> {
    let purpose = pipeline.purpose;
    let connection = match shards.connection(shard, purpose).await {
        Ok(connection) => connection,
        Err(error) => {
            redistribute(shards, shard, pipeline, calls).await;
            return Err(error);
        }
    };
    match execute(shards, shard, &connection, purpose, &mut calls).await {
        Ok(replies) => {
            *max_reads = next_max_reads(&calls, &replies);
            let answered = calls.into_iter().zip(replies);
            handle_replies(shards, shard, pipeline, &connection, answered).await
        }
        Err(error) => {
            // If the replies were too large for the timeout, the same pipeline would fail again.
            *max_reads = 1;
            // Some calls may have been executed. Sending them again is safe.
            shard.drop_connection(purpose, &connection);
            redistribute(shards, shard, pipeline, calls).await;
            Err(error)
        }
    }
}

/// Sends the calls, and records the writes among them for a replay. For
/// [`ConnectionPurpose::Durable`], also waits until a replica has the writes.
async fn execute(
    shards: &Arc<Shards>,
    shard: &Arc<Shard>,
    connection: &MasterConnection,
    purpose: ConnectionPurpose,
    calls: &mut [Call],
) -> Result<Vec<Value>, StorageError> {
    let mut commands = Pipeline::with_capacity(calls.len());
    let mut writes = Vec::with_capacity(calls.len());
    let is_recovering = shards.health.is_recovering();
    for call in &mut *calls {
        let command = call.encode(connection.term, is_recovering);
        writes.push(call.as_recent_write(&command));
        commands.add_command(command);
    }
    let replies = connection.run(commands.ignore_errors(), calls.len()).await?;
    let executed =
        writes.into_iter().zip(&replies).filter_map(|(write, reply)| write?.if_executed(reply));
    shards.record_writes(shard, connection, executed)?;
    if purpose == ConnectionPurpose::Durable {
        wait_for_replica(shards, connection).await?;
    }
    Ok(replies)
}

impl RecentWrite {
    /// Returns the write, or `None` if Redis returned an error or refused to open the queue.
    fn if_executed(self, reply: &Value) -> Option<Self> {
        match (reply, self.queue_before) {
            (Value::ServerError(_), _) => None,
            // Field 3 of the reply to `Open` is the next sequence number (`lua/open.lua`).
            (Value::Array(fields), Some(before)) => match fields.get(3) {
                Some(Value::Int(next_seq)) => {
                    let queue_before =
                        Some(PriorQueueState { next_seq: *next_seq as u64, ..before });
                    Some(Self { queue_before, ..self })
                }
                Some(_) | None => None,
            },
            _ => Some(self),
        }
    }
}

async fn handle_replies(
    shards: &Arc<Shards>,
    shard: &Arc<Shard>,
    pipeline: &CallPipeline,
    connection: &Arc<MasterConnection>,
    answered: impl Iterator<Item = (Call, Value)>,
) -> Result<Vec<u16>, StorageError> {
    let mut to_retry = Vec::new();
    let mut redirected = Vec::new();
    let mut needs_scripts = false;
    let mut error = None;
    for (call, value) in answered {
        match Reply::new(value) {
            Reply::Value(_) if call.waits_for_any(&to_retry) => to_retry.push(call),
            Reply::Value(value) => call.complete(value, &shards.open_queues),
            Reply::Failed(error) => call.fail(error),
            Reply::NoScript => {
                needs_scripts = true;
                to_retry.push(call);
            }
            Reply::Moved | Reply::Ask(_) | Reply::Migrating => {
                redirected.push(call.keys.slot);
                to_retry.push(call);
            }
            Reply::TryAgain { reason, must_reconnect } => {
                if must_reconnect {
                    shard.drop_connection(pipeline.purpose, connection);
                }
                if reason.contains(ACL_FAILURE)
                    && let Some(suppressed) = DENIED.ready()
                {
                    tracing::warn!(reason, suppressed, "a Redis ACL denies a command; will retry");
                }
                error = Some(refused(reason));
                to_retry.push(call);
            }
        }
    }
    if needs_scripts && let Err(not_loaded) = connection.load_scripts().await {
        error = Some(not_loaded);
    }
    if !redirected.is_empty() {
        redistribute(shards, shard, pipeline, to_retry).await;
        redirected.retain(|slot| Arc::ptr_eq(&shards.of_slot(*slot), shard));
    } else if !to_retry.is_empty() {
        pipeline.waiting.lock().put_back(to_retry);
    }
    error.map_or(Ok(redirected), Err)
}

/// Refreshes the map of hash slots, and passes all waiting calls to the shards that now own their
/// keys. They are older than the calls already queued there, so they go to the front.
async fn redistribute(
    shards: &Arc<Shards>,
    shard: &Arc<Shard>,
    pipeline: &CallPipeline,
    to_retry: Vec<Call>,
) {
    shards.refresh_slots().await;
    let mut moved = Vec::new();
    {
        let mut waiting = pipeline.waiting.lock();
        waiting.put_back(to_retry);
        let mut remaining = Vec::new();
        for call in waiting.take(usize::MAX) {
            let owner = shards.of_slot(call.keys.slot);
            if Arc::ptr_eq(&owner, shard) || matches!(call.operation, QueueOperation::BarrierAll) {
                remaining.push(call);
            } else {
                moved.push((owner, call));
            }
        }
        waiting.put_back(remaining);
    }
    for (owner, call) in moved.into_iter().rev() {
        let pipeline = owner.pipeline(pipeline.purpose);
        pipeline.waiting.lock().put_back(vec![call]);
        pipeline.has_calls.notify_one();
    }
}

/// Waits until a replica has all writes of the connection. Fails if the server is no longer the
/// master.
async fn wait_for_replica(
    shards: &Shards,
    connection: &MasterConnection,
) -> Result<(), StorageError> {
    while !connection.wait_for_replica(REPLICA_TIMEOUT).await? {
        metrics::REDIS_REPLICA_LATE.inc();
        // No replica has confirmed the writes. A replica may have been promoted to master, so ask
        // the Sentinels.
        sentinel::poll(&shards.settings).await.confirm(&connection.address)?;
        // Or the replica may have disconnected. `role` also records whether the server still has
        // replicas. Without any, `wait_for_replica` returns `true`, which ends this loop.
        if !connection.role().await?.is_master {
            return Err(unavailable("the server is no longer the Redis master"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn classify(error: &str) -> Reply {
        Reply::new(redis::parse_redis_value(format!("-{error}\r\n").as_bytes()).unwrap())
    }

    /// Redis 6 reports every error in a script with the code ERR.
    fn from_redis_6(error: &str) -> Reply {
        classify(&format!("ERR Error running script (call to f_89b2): @user_script:104: {error}"))
    }

    #[test]
    fn refusals_inside_a_script_are_retried() {
        let demoted = from_redis_6("-READONLY You can't write against a read only replica.");
        assert!(matches!(demoted, Reply::TryAgain { must_reconnect: true, .. }), "{demoted:?}");
        for reply in [
            from_redis_6("-OOM command not allowed when used memory > 'maxmemory'."),
            from_redis_6("The user executing the script can't run this command or subcommand"),
            from_redis_6("Lua script attempted to access a non local key in a cluster node"),
            classify("ERR ACL failure in script: No permissions script: on @user_script:33."),
        ] {
            assert!(matches!(reply, Reply::TryAgain { .. }), "{reply:?}");
        }
    }

    #[test]
    fn damage_is_not_retried() {
        for reply in [
            from_redis_6("WRONGTYPE Operation against a key holding the wrong kind of value"),
            from_redis_6("SLUICE a script failed after a write: ACL failure in script"),
        ] {
            assert!(matches!(reply, Reply::Failed(_)), "{reply:?}");
        }
    }
}
