//! Settings of the embedded storage engine.

use std::time::Duration;

use sluice_storage::{LogOffset, Window};

use super::wal::WalConfig;

const SECONDS_PER_WEEK: u64 = 7 * 24 * 3600;
const MIB: u64 = 1 << 20;
/// With this much disk space or more, no limit is lowered.
const AMPLE_DISK_BYTES: u64 = 4 << 30;
/// A larger space is left to the database's background compaction, which rewrites about this much
/// at a time. Compacting it as a whole would delay checkpoints for too long.
pub(super) const MAX_COMPACTION_BYTES: u64 = 128 << 20;

#[derive(Clone, Debug)]
pub struct EmbeddedSettings {
    pub wal: WalConfig,
    /// The interval between checkpoints.
    pub checkpoint_every: Duration,
    /// How often a checkpoint also syncs the database.
    pub sync_every: Duration,
    /// Each time the log has grown by this size, a checkpoint starts early and syncs the database.
    /// Only then can segments be removed, and reusing their files is cheaper than creating new
    /// ones.
    pub sync_bytes: u64,
    /// Above this size, a checkpoint empties the database's journal and memtables.
    pub max_journal_bytes: u64,
    /// How much a part of the database may grow beyond twice its compacted size before a checkpoint
    /// compacts it. `None`: the database decides, and may keep hundreds of MiB of deleted rows.
    pub max_garbage_bytes: Option<u64>,
    /// Limits for the messages that wait for the dispatcher in memory. An item is one append to the
    /// log, usually a batch. Above either limit, the oldest items are read from the log instead.
    pub consumer_buffer_bytes: usize,
    pub consumer_buffer_items: usize,
    /// Approximate limits for one batch that the dispatcher reads.
    pub batch_bytes: usize,
    pub batch_messages: usize,
    /// The maximum number of unsent messages in a DEVICE queue (DEV-5). Set by
    /// `mqtt.persistent-session.device.persisted-messages.limit`.
    pub queue_limit: u64,
    /// The total size of the messages by which DEVICE queues may exceed `queue_limit` while their
    /// clients keep acknowledging (DEV-5). `None`: half of `max_log_bytes`, so that they fit into
    /// the log.
    pub burst_bytes: Option<u64>,
    /// How long a DEVICE queue keeps a message without its own expiry time (DEV-6). Set by
    /// `mqtt.persistent-session.device.persisted-messages.ttl`.
    pub queue_ttl: Duration,
    /// The size limit of an APPLICATION client's queue (APP-3). Above it, the oldest messages are
    /// dropped and counted. `None`: unlimited.
    pub application_bytes: Option<u64>,
    /// How long an APPLICATION client's queue keeps a message without its own expiry time. `None`:
    /// forever.
    pub application_ttl: Option<Duration>,
    /// The same limits for the backlog of a shared group of APPLICATION clients (SHR-4).
    pub shared_bytes: Option<u64>,
    pub shared_ttl: Option<Duration>,
    /// Size limit for queued messages in memory. Above it, messages are evicted from memory, and
    /// read back from disk when needed. Above twice the limit, new messages are not kept in memory.
    /// The same limit applies separately to the encoded queue entries that are not in the database
    /// yet: above it, a checkpoint starts early.
    pub max_queue_memory_bytes: u64,
    /// Size limit for table rows that no checkpoint has stored yet. Above it, further durable rows
    /// are rejected (`NotStored`) until a checkpoint succeeds. Above an eighth of it, a checkpoint
    /// starts early.
    pub max_unsaved_row_bytes: u64,
    /// Size limit of the log. Above it, messages that queues still need are copied out of the
    /// oldest segments, which are then removed. Messages that have not been dispatched yet always
    /// stay (IN-8). The size of the largest integration queue is added to this limit.
    pub max_log_bytes: u64,
    /// Before queues fill the disk, the largest drop their oldest messages instead of being closed.
    pub drop_when_full: bool,
    /// The room for queued messages, for a simulation whose database takes no space on the disk.
    /// `None`: the free space of the disk decides.
    pub max_queued_bytes: Option<u64>,
    /// The message history gives way if less of the disk than this is free.
    pub history_min_free_bytes: u64,
    /// The size of fjall's block cache. A small cache is enough, because only consecutive reads of
    /// one queue need the same block twice.
    pub cache_bytes: u64,
    /// The limits of the throughput quota (QUO-1). Empty: no limit.
    pub quota_windows: Vec<Window>,
}

impl Default for EmbeddedSettings {
    fn default() -> Self {
        Self {
            wal: WalConfig::default(),
            checkpoint_every: Duration::from_millis(250),
            sync_every: Duration::from_secs(5),
            sync_bytes: 128 << 20,
            max_journal_bytes: 12 << 20,
            max_garbage_bytes: None,
            consumer_buffer_bytes: 32 << 20,
            consumer_buffer_items: 65_536,
            batch_bytes: 1 << 20,
            // With larger batches, routing is slower at full load, and falls behind the log.
            batch_messages: 1024,
            queue_limit: 10_000,
            burst_bytes: Some(0),
            queue_ttl: Duration::from_secs(SECONDS_PER_WEEK),
            application_bytes: Some(1000 << 20),
            application_ttl: Some(Duration::from_secs(SECONDS_PER_WEEK)),
            shared_bytes: Some(1000 << 20),
            shared_ttl: Some(Duration::from_secs(SECONDS_PER_WEEK)),
            max_queue_memory_bytes: 64 << 20,
            max_unsaved_row_bytes: 256 << 20,
            max_log_bytes: 1 << 30,
            drop_when_full: false,
            max_queued_bytes: None,
            history_min_free_bytes: 0,
            cache_bytes: 4 << 20,
            quota_windows: Vec::new(),
        }
    }
}

impl EmbeddedSettings {
    /// Lowers the limits on disk usage, so that the engine can run in `bytes` of space.
    pub fn fit_disk(&mut self, bytes: u64) {
        let share = |divisor: u64| (bytes / divisor / MIB).max(1) * MIB;
        self.wal.segment_bytes = self.wal.segment_bytes.min(share(64));
        self.wal.reserved_bytes = (bytes / 6).min(64 * MIB);
        self.max_log_bytes = self.max_log_bytes.min(share(4));
        self.history_min_free_bytes = (bytes / 2).min(1024 * MIB);
        self.sync_bytes = self.sync_bytes.min(share(24));
        self.max_journal_bytes = self.max_journal_bytes.min(share(48));
        self.max_garbage_bytes = (bytes < AMPLE_DISK_BYTES).then(|| share(48));
    }

    /// On such a disk, no room is reserved for rewriting the relocated messages.
    pub(super) fn is_disk_small(&self) -> bool {
        self.max_garbage_bytes.is_some()
    }

    /// Lowers the limits on buffers for a process that may use `bytes` of memory.
    pub fn fit_memory(&mut self, bytes: u64) {
        let share = |divisor: u64| usize::try_from(bytes / divisor).unwrap_or(usize::MAX);
        self.consumer_buffer_bytes = self.consumer_buffer_bytes.min(share(32));
        self.consumer_buffer_items = self.consumer_buffer_items.min(share(8192));
        // A subscriber that has just stopped reading can be left with one batch in its buffer.
        self.batch_bytes = self.batch_bytes.min(share(1024));
        self.max_queue_memory_bytes = self.max_queue_memory_bytes.min(bytes / 16);
        self.max_unsaved_row_bytes = self.max_unsaved_row_bytes.min(bytes / 4);
        self.max_journal_bytes = self.max_journal_bytes.min(bytes / 32);
    }

    /// Whether the log has passed a multiple of `sync_bytes` between these offsets.
    pub(super) fn is_sync_due(&self, from: LogOffset, to: LogOffset) -> bool {
        from.get() / self.sync_bytes < to.get() / self.sync_bytes
    }
}
