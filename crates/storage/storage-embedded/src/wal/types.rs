//! The types of the log's interface.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sluice_storage::{
    AddressedKind, Batch, LogIncarnation, LogItem, LogOffset, Row, StorageError, Table, delayed,
};

use super::format::{FRAME_HEADER, padded};

/// The type of a [`Frame`] (a log record). The numbers are part of the file format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum FrameKind {
    /// A batch of published messages. The metadata is empty, or contains table rows that take
    /// effect with them.
    Publishes = 1,
    /// Copies of messages that are addressed to one specific queue ([`LogItem::Addressed`]).
    Addressed = 2,
    /// Table rows.
    Rows = 3,
    /// Marks queue entries whose PUBREC has arrived.
    Pubrec = 4,
    /// Reserves packet IDs for queue entries.
    PacketIdRange = 5,
    QueueOpen = 6,
    QueueRemove = 7,
}

impl FrameKind {
    pub fn from_u8(number: u8) -> Option<Self> {
        match number {
            1 => Some(FrameKind::Publishes),
            2 => Some(FrameKind::Addressed),
            3 => Some(FrameKind::Rows),
            4 => Some(FrameKind::Pubrec),
            5 => Some(FrameKind::PacketIdRange),
            6 => Some(FrameKind::QueueOpen),
            7 => Some(FrameKind::QueueRemove),
            0 | 8..=u8::MAX => None,
        }
    }
}

/// A record of the log.
#[derive(Clone, Debug)]
pub struct Frame {
    pub kind: FrameKind,
    /// A few bytes whose meaning depends on `kind`.
    pub metadata: Bytes,
    /// The main contents, which can be large. A large body is written without being copied.
    pub body: Bytes,
    /// The decoded messages or table rows of a frame that is being appended. `None` for other
    /// kinds, and for frames that were read from disk.
    pub decoded: Option<Decoded>,
}

impl Frame {
    /// The part of the log that the frame occupies if it starts at `offset`.
    pub(crate) fn offsets(&self, offset: LogOffset) -> Range<LogOffset> {
        offset..offset + padded(FRAME_HEADER + self.metadata.len() + self.body.len()) as u64
    }

    /// Whether the frame contains newly published messages, or their rows.
    pub(super) fn has_new_messages(&self) -> bool {
        let is_message = |row: &Row| {
            (row.table == Table::Retained || delayed::is_message(row)) && row.value.is_some()
        };
        self.kind == FrameKind::Publishes
            || matches!(&self.decoded, Some(Decoded::Rows(rows)) if rows.iter().any(is_message))
    }

    pub(super) fn copies(&self) -> Option<Copies> {
        let Some(Decoded::Addressed(LogItem::Addressed(record))) = &self.decoded else {
            return None;
        };
        let is_move = record.copies().iter().all(|copy| copy.source_entry().is_some());
        let copies = if is_move { Copies::Moved } else { Copies::New };
        (record.kind() == AddressedKind::Copies).then_some(copies)
    }
}

/// The copies of messages in a frame, by how much of the reserve they may use.
#[derive(Clone, Copy, Debug)]
pub(super) enum Copies {
    New,
    /// From another queue. The members of a group need such copies to empty the group's backlog.
    Moved,
}

/// The contents of a frame that is being appended. They are kept to avoid parsing the frame.
#[derive(Clone, Debug)]
pub enum Decoded {
    Batch(Arc<Batch>),
    /// The contents of a [`FrameKind::Addressed`] frame, as the dispatcher reads them.
    Addressed(LogItem),
    Rows(Arc<[Row]>),
}

/// Processes frames after they are written.
///
/// The log writes frames in groups. It passes the frames of a group to the applier in order of
/// their offsets, and then reports the outcomes to their callbacks. An applier must not block.
pub trait Applier: Send {
    fn apply(&mut self, offset: LogOffset, frame: &Frame);

    /// Called when all frames below `end` are applied, before their callbacks receive the outcomes.
    fn frames_applied(&mut self, end: LogOffset);

    /// Called when the callbacks of all frames below `end` have received their outcomes.
    fn appends_completed(&mut self, _end: LogOffset) {}

    /// Called repeatedly while the log waits for old segments to be removed.
    fn needs_space(&mut self) {}
}

/// When the log syncs its files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SyncMode {
    /// Sync after each group of frames that contains a durable one.
    #[default]
    Always,
    /// Never sync after writing frames. **Unsafe**: a power failure loses acknowledged messages. A
    /// process crash does not. Intended for development and load tests.
    Never,
}

#[derive(Clone, Debug)]
pub struct WalConfig {
    /// The size of a segment under heavy traffic. A larger frame gets a segment of its own.
    pub segment_bytes: u64,
    /// The free disk space that new messages must not use. 0: they may fill the disk.
    pub reserved_bytes: u64,
    pub sync: SyncMode,
    /// The interval between syncs while messages arrive steadily. Zero: sync at once, without
    /// waiting for more messages.
    pub group_commit: Duration,
    /// The number that identifies a new log. `None`: a random one. Existing logs keep theirs.
    pub incarnation: Option<LogIncarnation>,
    /// How long to wait after an error before the next attempt to write.
    pub retry_after: Duration,
    /// Workers that send the acknowledgements of large groups (docs/decisions/033).
    pub workers: Option<tokio::runtime::Handle>,
}

impl Default for WalConfig {
    fn default() -> Self {
        Self {
            segment_bytes: 64 << 20,
            reserved_bytes: 0,
            sync: SyncMode::Always,
            group_commit: Duration::from_millis(1),
            incarnation: None,
            retry_after: Duration::from_secs(1),
            workers: None,
        }
    }
}

/// The offsets that a segment covers: `base..end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentInfo {
    pub base: LogOffset,
    pub end: LogOffset,
}

/// A segment that is missing or partly unreadable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentDamage {
    pub offsets: Range<LogOffset>,
    /// Includes the path of the file.
    pub problem: String,
}

/// Receives a frame: offset, kind, metadata, body. Returns `false` to stop before this frame.
pub type VisitFrame<'a> =
    &'a mut dyn FnMut(LogOffset, FrameKind, &Bytes, Bytes) -> Result<bool, StorageError>;

/// Receives each frame during recovery, in order: offset, kind, metadata, body.
pub type ReplayCallback<'a> =
    &'a mut dyn FnMut(LogOffset, FrameKind, Bytes, Bytes) -> Result<(), StorageError>;
