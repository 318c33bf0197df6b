//! Recent writes, kept so that they can be replayed after a failover.
//!
//! A restarted Redis server lacks the writes that were not yet synced to disk, and a promoted
//! replica lacks those that had not reached it. All writes to queues are idempotent. Before this
//! node uses a new master, it replays its recent writes there, in order.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redis::Cmd;
use sluice_storage::{Incarnation, ReplayStart};
use sluice_telemetry::Throttle;
use tokio::time::Instant;

use super::keys::RedisKeys;

/// The size limit for the recent writes to one Redis master. Above it, the oldest are discarded,
/// which is logged.
const RECENT_WRITES_BYTES: usize = 64 << 20;

/// Estimated memory of a command, without its arguments.
const COMMAND_OVERHEAD: usize = 512;

static DISCARD_LOG_THROTTLE: Throttle = Throttle::per_minute();

/// A command that a master has executed.
#[derive(Debug)]
pub(super) struct RecentWrite {
    pub(super) keys: Arc<RedisKeys>,
    pub(super) command: Cmd,
    /// Set only for writes that open a queue or append to it.
    pub(super) queue_before: Option<PriorQueueState>,
    /// How many entries the append contained, if all of them were already in the queue; otherwise
    /// 0. The reply to such an append does not show which sequence numbers the entries have.
    pub(super) duplicates: u64,
    /// Whether the write removes entries that were moved to another queue or dropped.
    pub(super) removes_unacked_entries: bool,
    /// Whether the write opens the backlog of a shared group.
    pub(super) opens_backlog: bool,
    /// The approximate size of the command's arguments.
    pub(super) bytes: usize,
}

/// The state of a queue before a write. A replay restores it if the new master has lost it.
#[derive(Clone, Copy, Debug)]
pub(super) struct PriorQueueState {
    pub(super) incarnation: Incarnation,
    pub(super) next_seq: u64,
}

/// The recent writes to one master. Above [`RECENT_WRITES_BYTES`], the oldest are discarded.
#[derive(Debug)]
pub(super) struct RecentWrites {
    /// The period after a write during which Redis may still lose it (`redis.replica-lag-ms`).
    window: Duration,
    inner: Mutex<Inner>,
}

/// Writes that are being replayed. They are put back into `owner` when this is dropped.
pub(super) struct TakenWrites<'a> {
    pub(super) writes: Vec<(Instant, Arc<RecentWrite>)>,
    pub(super) owner: &'a RecentWrites,
}

impl Drop for TakenWrites<'_> {
    fn drop(&mut self) {
        self.owner.put_back(std::mem::take(&mut self.writes));
    }
}

#[derive(Debug, Default)]
struct Inner {
    writes: VecDeque<(Instant, Arc<RecentWrite>)>,
    bytes: usize,
    /// How many writes share each allocation of a [`RedisKeys::long_id`], by memory address.
    /// `bytes` includes each allocation only once.
    long_ids: HashMap<usize, usize>,
}

impl Inner {
    fn push(&mut self, time: Instant, write: Arc<RecentWrite>) {
        self.bytes += write.bytes + COMMAND_OVERHEAD;
        if let Some(id) = write.keys.long_id() {
            let writes = self.long_ids.entry(id.as_ptr().addr()).or_default();
            if *writes == 0 {
                self.bytes += id.len();
            }
            *writes += 1;
        }
        self.writes.push_back((time, write));
    }

    /// Subtracts the size of a write that was removed from `writes`.
    fn release(&mut self, write: &RecentWrite) {
        self.bytes -= write.bytes + COMMAND_OVERHEAD;
        if let Some(id) = write.keys.long_id()
            && let Entry::Occupied(mut writes) = self.long_ids.entry(id.as_ptr().addr())
        {
            *writes.get_mut() -= 1;
            if *writes.get() == 0 {
                writes.remove();
                self.bytes -= id.len();
            }
        }
    }
}

impl RecentWrites {
    pub(super) fn new(window: Duration) -> Self {
        Self { window, inner: Mutex::default() }
    }

    /// Adds writes that the master has just executed, in order. Writes older than the window are
    /// removed only here, when the master has just responded. A timer would be wrong: it would also
    /// remove them during an outage, when Redis cannot sync or replicate them.
    pub(super) fn add(&self, writes: impl IntoIterator<Item = RecentWrite>) {
        let now = Instant::now();
        let mut inner = self.inner.lock();
        for write in writes {
            inner.push(now, Arc::new(write));
        }
        let mut over_limit = false;
        while let Some((time, _)) = inner.writes.front() {
            let is_expired = now.duration_since(*time) > self.window;
            if !is_expired && inner.bytes <= RECENT_WRITES_BYTES {
                break;
            }
            over_limit |= !is_expired;
            if let Some((_, write)) = inner.writes.pop_front() {
                inner.release(&write);
            }
        }
        drop(inner);
        if over_limit && let Some(suppressed) = DISCARD_LOG_THROTTLE.ready() {
            tracing::warn!(
                limit_bytes = RECENT_WRITES_BYTES,
                suppressed,
                "write rate is too high to replay all recent writes after a Redis failover"
            );
        }
    }

    /// Removes and returns the writes to the selected Redis hash slots, in order.
    pub(super) fn take(
        &self,
        is_selected: impl Fn(u16) -> bool,
    ) -> Vec<(Instant, Arc<RecentWrite>)> {
        let mut inner = self.inner.lock();
        let writes = std::mem::take(&mut inner.writes);
        let (taken, kept): (Vec<_>, Vec<_>) =
            writes.into_iter().partition(|(_, write)| is_selected(write.keys.slot));
        for (_, write) in &taken {
            inner.release(write);
        }
        inner.writes = kept.into();
        taken
    }

    /// Adds writes that were taken for a replay. Even if the replay succeeded, Redis may lose them
    /// again, so they count as new.
    fn put_back(&self, writes: Vec<(Instant, Arc<RecentWrite>)>) {
        let now = Instant::now();
        let mut inner = self.inner.lock();
        for (_, write) in writes {
            inner.push(now, write);
        }
    }
}

/// For each queue (by hash tag and incarnation), the sequence number at which the replay starts.
/// A new master may not have the queue, or may have lost its newest entries.
///
/// Writes that open the backlog of a shared group are ignored. All nodes append the same entries to
/// a backlog, so a lagging node may open it and then append entries that other nodes have already
/// stored. Those entries are below the next sequence number that Redis returned when the node
/// opened the backlog.
pub(super) fn first_seqs(
    writes: &[(Instant, Arc<RecentWrite>)],
) -> HashMap<(u128, Incarnation), ReplayStart> {
    let mut first_seqs = HashMap::new();
    for (_, write) in writes.iter().rev().filter(|(_, write)| !write.opens_backlog) {
        let Some(PriorQueueState { incarnation, next_seq }) = write.queue_before else { continue };
        let start = first_seqs.entry((write.keys.tag, incarnation));
        start.or_insert(ReplayStart::new(next_seq)).include(next_seq, write.duplicates);
    }
    first_seqs
}

#[cfg(test)]
mod tests {
    use sluice_mqtt::ClientId;
    use sluice_storage::QueueKey;

    use super::*;

    fn write(bytes: usize) -> RecentWrite {
        let keys = Arc::new(RedisKeys::new("", &QueueKey::Device(ClientId::new("c"))));
        RecentWrite {
            keys,
            command: Cmd::new(),
            queue_before: None,
            duplicates: 0,
            removes_unacked_entries: false,
            opens_backlog: false,
            bytes,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn old_writes_are_discarded_only_while_the_master_is_responding() {
        let recent = RecentWrites::new(Duration::from_secs(5));
        recent.add([write(1), write(2)]);
        tokio::time::advance(Duration::from_secs(60)).await;
        assert!(recent.take(|_| false).is_empty());
        let kept = recent.take(|_| true);
        assert_eq!(kept.len(), 2, "Redis may have been unavailable the whole time");
        recent.put_back(kept);
        recent.add([write(3)]);
        assert_eq!(recent.take(|_| true).len(), 3, "replayed writes can be lost again");
        recent.add([write(4)]);
        tokio::time::advance(Duration::from_secs(6)).await;
        recent.add([write(5)]);
        let sizes: Vec<usize> =
            recent.take(|_| true).iter().map(|(_, write)| write.bytes).collect();
        assert_eq!(sizes, [5]);
    }

    /// A node that takes over a session repeats writes of the session's previous owner. After a
    /// failover, the entries must get the same sequence numbers as before.
    #[tokio::test]
    async fn repeated_entries_keep_their_sequence_numbers_in_a_replay() {
        let appended = |next_seq, duplicates| {
            let queue_before = Some(PriorQueueState { incarnation: Incarnation::new(1), next_seq });
            (Instant::now(), Arc::new(RecentWrite { queue_before, duplicates, ..write(1) }))
        };
        let first_seq =
            |writes: &[_]| first_seqs(writes).into_values().next().map(|start| start.seq);
        assert_eq!(first_seq(&[appended(11, 3), appended(11, 5), appended(11, 0)]), Some(3));
        assert_eq!(first_seq(&[appended(11, 3), appended(11, 7)]), Some(1));
        assert_eq!(first_seq(&[appended(4, 0), appended(11, 5)]), Some(4));
        assert_eq!(first_seq(&[appended(5, 0), appended(5, 4), appended(5, 0)]), Some(1));
    }

    /// All nodes append the same entries to a backlog, and another node is ahead. When this node
    /// appends entry 1, the backlog already has it. When it appends entry 2, the backlog already
    /// has entries up to 3. If the replay started at 2, entry 1 would get a new sequence number,
    /// and its replayed removal would miss it.
    #[tokio::test]
    async fn a_node_that_falls_behind_replays_entries_with_their_old_sequence_numbers() {
        let writes = [2, 4].map(|next_seq| {
            let queue_before = Some(PriorQueueState { incarnation: Incarnation::new(1), next_seq });
            (Instant::now(), Arc::new(RecentWrite { queue_before, duplicates: 1, ..write(1) }))
        });
        let starts: Vec<_> = first_seqs(&writes).into_values().collect();
        assert_eq!(starts, [ReplayStart { seq: 1, is_estimate: true }]);
    }

    /// Other nodes have stored the entries 1 to 3 of a backlog, and this node opens it afterwards.
    #[tokio::test]
    async fn opening_a_backlog_does_not_determine_where_a_replay_starts() {
        let queue_before = Some(PriorQueueState { incarnation: Incarnation::new(1), next_seq: 4 });
        let open = RecentWrite { queue_before, opens_backlog: true, ..write(0) };
        assert!(first_seqs(&[(Instant::now(), Arc::new(open))]).is_empty());
    }

    /// INV-5: long client IDs count towards the size limit, but only once per allocation.
    /// Otherwise, one client would push out the writes of the others.
    #[tokio::test]
    async fn each_copy_of_a_long_id_counts_once() {
        let long_id = || QueueKey::Device(ClientId::new(&"x".repeat(65_535)));
        let write_to = |queue: &QueueKey| RecentWrite {
            keys: Arc::new(RedisKeys::new("", queue)),
            ..write(0)
        };
        let recent = RecentWrites::new(Duration::from_secs(3600));
        let shared = long_id();
        recent.add([write(RECENT_WRITES_BYTES - (256 << 10))]);
        recent.add((0..5).map(|_| write_to(&shared)));
        let kept = recent.take(|_| true);
        assert_eq!(kept.len(), 6);
        recent.put_back(kept);
        recent.add((0..5).map(|_| write_to(&long_id())));
        assert_eq!(recent.take(|_| true).len(), 10, "the large write is discarded");
        assert_eq!(recent.inner.lock().bytes, 0);
    }

    /// INV-5: every buffer has a limit.
    #[tokio::test]
    async fn the_oldest_writes_are_discarded_at_the_limit() {
        let recent = RecentWrites::new(Duration::from_secs(5));
        recent.add((0..3).map(|_| write(RECENT_WRITES_BYTES / 2)));
        assert_eq!(recent.take(|_| true).len(), 1);
    }
}
