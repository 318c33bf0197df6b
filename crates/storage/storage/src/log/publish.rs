//! Writing to the log.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::addressed::AddressedRecord;
use super::consumer::{Committed, LogConsumer};
use crate::append::{AppendCallback, Durability};
use crate::facts::Journal;
use crate::ids::Position;
use crate::record::Batch;

/// The log of all received PUBLISH packets. Each packet is written to the log before it is routed
/// (IN-1).
///
/// * The appends of one publisher are stored in the order of the calls. They complete, and reach
///   the consumer, in the same order (in a cluster, an append can complete before an earlier one
///   that retains a message). `append` never blocks, so the caller must limit the number of
///   pending appends.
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
    fn max_message_bytes(&self) -> usize;

    /// Returns `None` if the log cannot store a retained message and its table row in one record.
    /// The caller must then write two records, and ensure that no other record for that topic comes
    /// between them.
    fn retaining(&self) -> Option<&dyn RetainingLog>;

    /// The size in bytes of the records awaiting dispatch, and the age of the oldest one in
    /// milliseconds. If either is too high, clients are slowed down (IN-8). In a cluster, this
    /// covers the records of this node.
    fn lag(&self) -> (u64, u64);

    /// Why the log cannot store messages, or `None` if it can.
    fn problem(&self) -> Option<String>;

    /// Describes data lost to unreadable records, if any. The rest of the store remains usable.
    fn damage(&self) -> Option<String>;

    /// Offers the log an [`AppendSource`] to poll. The log may ignore it, and uses at most one.
    fn set_source(&self, source: Weak<dyn AppendSource>);
}

/// The log of a single node, which has one order for all records, and is read by the same process.
pub trait LocalLog: PublishLog {
    /// Appends a record for one queue or session. The append is durable. The log may store a link
    /// to the [original messages](crate::StoredAt) instead of repeating them.
    fn append_addressed(
        &self,
        record: AddressedRecord,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    );

    /// The disk is nearly full, but will soon have more room. Until then, heavy publishers must wait.
    fn is_freeing_space(&self) -> bool {
        false
    }

    /// The size of the table rows that await a checkpoint, and its limit. From half of the limit on,
    /// the publishers of retained and delayed messages must wait.
    fn unsaved_rows(&self) -> (u64, u64) {
        (0, u64::MAX)
    }

    /// `None` if the disk has room for addressed records of this size. Otherwise, returns how long
    /// it has had no room for any, which is zero if smaller ones fit.
    fn lacks_room(&self, _bytes: u64) -> Option<Duration> {
        None
    }

    /// Whether the last attempt to free disk space began within this time, and was in vain.
    fn has_failed_to_free_space(&self, _within: Duration) -> bool {
        true
    }

    /// Whether the operator would rather lose copies than have routing wait for disk space.
    fn drops_when_full(&self) -> bool {
        false
    }

    /// Opens the consumer of a partition, which continues after its last commit.
    ///
    /// # Panics
    ///
    /// Panics if the partition already has a consumer.
    fn consumer(&self, partition: u32) -> (Committed, Box<dyn LogConsumer>);

    /// The position of the next record. The records of all completed appends are below it.
    fn end(&self, partition: u32) -> Position;

    /// Where the dispatcher notes its progress and its drops. The default is always off.
    fn journal(&self) -> Journal {
        Journal::default()
    }
}

/// A log that stores retained messages and their table rows in one record.
pub trait RetainingLog {
    /// Like a durable [`PublishLog::append`], but the messages whose indices are in `retained` also
    /// replace the retained messages of their topics. An empty payload deletes the retained
    /// message. The append and the replacement have the same position, so a new subscriber receives
    /// each message either live or as retained, but not twice.
    fn append_and_retain(
        &self,
        batch: Arc<Batch>,
        retained: &[u32],
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    );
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

    /// From now on, the source must append messages without being polled.
    fn polling_stopped(&self);
}
