//! Applies each frame of the log once it is written: table rows to the tables, queue frames to the
//! queues, and messages to the buffer from which the log's consumer (the dispatcher) reads.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use sluice_storage::{AtomicLogOffset, LogOffset, Row, StorageError, Table};
use sluice_telemetry::clock::wall_ms;

use super::checkpoint::trigger::CheckpointTrigger;
use super::consumer_buffer::{BufferedItem, ConsumerBuffer, PendingItem, item_bytes};
use super::database::records::Checkpoint;
use super::format::{read_durable_rows, read_rows, read_unsynced_flag};
use super::history::recorder::Recorder;
use super::links::Link;
use super::log_items::log_item;
use super::queues::Queues;
use super::tables::{ROUTING_TABLES, Tables};
use super::wal::{Applier, Decoded, Frame, FrameKind};

#[derive(Debug)]
pub(super) struct FrameApplier {
    pub(super) tables: Arc<Tables>,
    pub(super) queues: Arc<Queues>,
    pub(super) consumer_buffer: Arc<ConsumerBuffer>,
    pub(super) recorder: Arc<Recorder>,
    /// All frames below this offset are applied.
    pub(super) applied: Arc<AtomicLogOffset>,
    /// Items of applied frames. They go to the consumer buffer once their appends have completed.
    pub(super) new_items: Vec<PendingItem>,
    pub(super) checkpoint_trigger: Arc<CheckpointTrigger>,
}

fn only_retained(rows: &Arc<[Row]>) -> Arc<[Row]> {
    match rows.iter().all(|row| row.table == Table::Retained) {
        true => Arc::clone(rows),
        false => rows.iter().filter(|row| row.table == Table::Retained).cloned().collect(),
    }
}

impl FrameApplier {
    fn try_apply(&mut self, offset: LogOffset, frame: &Frame) -> Result<(), StorageError> {
        match frame.kind {
            FrameKind::Publishes | FrameKind::Addressed => {
                let item = log_item(
                    offset,
                    frame.kind,
                    &frame.metadata,
                    &frame.body,
                    frame.decoded.as_ref(),
                )?;
                self.recorder.add_frame(frame.offsets(offset), Some(&item));
                self.push_item(offset, BufferedItem::Log(item));
                if frame.kind == FrameKind::Publishes && !frame.metadata.is_empty() {
                    self.apply_rows(offset, &read_rows(&frame.metadata)?.into(), false);
                }
            }
            FrameKind::Rows => {
                let rows = match &frame.decoded {
                    Some(Decoded::Rows(rows)) => Arc::clone(rows),
                    Some(Decoded::Batch(_) | Decoded::Addressed(_)) | None => {
                        read_rows(&frame.body)?.into()
                    }
                };
                let unsynced = read_unsynced_flag(&frame.metadata)?;
                self.recorder.add_rows(frame.offsets(offset), &rows, unsynced, Some(wall_ms()));
                self.apply_rows(offset, &rows, unsynced);
            }
            FrameKind::Pubrec
            | FrameKind::PacketIdRange
            | FrameKind::QueueOpen
            | FrameKind::QueueRemove => {
                self.recorder.add_frame(frame.offsets(offset), None);
                self.queues.apply(offset, frame.kind, &frame.metadata)?;
            }
        }
        Ok(())
    }

    /// Applies table rows. `unsynced` rows (see `Durability::Unsynced`) are passed to the
    /// `TableObserver`, but are not stored in the database.
    fn apply_rows(&mut self, offset: LogOffset, rows: &Arc<[Row]>, unsynced: bool) {
        let mut has_retained = false;
        for row in rows.iter() {
            if !unsynced {
                self.tables.record_row(offset, row);
            }
            if row.table == Table::Retained {
                // The consumer notifies the observer, after it has routed all earlier messages.
                has_retained = true;
            } else {
                self.tables.notify_observer(offset, row);
            }
        }
        if has_retained {
            self.push_item(offset, BufferedItem::Retained(only_retained(rows)));
        }
    }

    fn push_item(&mut self, offset: LogOffset, item: BufferedItem) {
        let bytes = item_bytes(&item);
        self.new_items.push(PendingItem { offset, item, bytes });
    }
}

impl Applier for FrameApplier {
    fn apply(&mut self, offset: LogOffset, frame: &Frame) {
        if let Err(error) = self.try_apply(offset, frame) {
            // This process has just encoded the frame, so the error is a bug.
            tracing::error!(offset = offset.get(), kind = ?frame.kind, %error, "cannot apply a log frame");
        }
    }

    fn frames_applied(&mut self, end: LogOffset) {
        let start = self.applied.swap(end, Ordering::AcqRel);
        let settings = &self.consumer_buffer.settings;
        if self.tables.dirty_bytes() > settings.max_unsaved_row_bytes / 8
            || self.recorder.needs_checkpoint()
            || settings.is_sync_due(start, end)
        {
            self.checkpoint_trigger.request_now();
        }
    }

    fn needs_space(&mut self) {
        self.checkpoint_trigger.request_now();
    }

    fn appends_completed(&mut self, end: LogOffset) {
        self.consumer_buffer.push(&mut self.new_items, end);
    }
}

/// Adds a frame to the history during recovery.
pub(super) fn replay_history(
    recorder: &Recorder,
    offset: LogOffset,
    frame: &Frame,
) -> Result<(), StorageError> {
    let (Frame { kind, metadata, body, .. }, offsets) = (frame, frame.offsets(offset));
    if *kind == FrameKind::Rows {
        recorder.add_rows(offsets, &read_rows(body)?, read_unsynced_flag(metadata)?, None);
    } else if let Some(link) = Link::decode(body)? {
        recorder.add_link(offsets, link.received_at_ms);
    } else {
        let has_item = matches!(kind, FrameKind::Publishes | FrameKind::Addressed);
        let item = has_item.then(|| log_item(offset, *kind, metadata, body, None)).transpose()?;
        recorder.add_frame(offsets, item.as_ref());
    }
    Ok(())
}

/// Applies a frame during recovery. Messages are skipped: the consumer reads them from the log,
/// starting at its last commit.
///
/// Rows that `checkpoint` covers are skipped too. They may include a retained Will that the
/// `TableObserver` rejected because it reached the log after messages from the client's next
/// connection (see `is_retained_will` in `tables`). The observer does not see these rows again, so
/// replaying them would store that Will.
pub(super) fn replay(
    tables: &Tables,
    queues: &Queues,
    offset: LogOffset,
    kind: FrameKind,
    metadata: &Bytes,
    body: &Bytes,
    checkpoint: &Checkpoint,
) -> Result<(), StorageError> {
    match kind {
        FrameKind::Publishes | FrameKind::Addressed | FrameKind::Rows => {
            let rows = read_durable_rows(kind, metadata, body)?;
            let is_missing = |row: &&Row| match ROUTING_TABLES.contains(&row.table) {
                true => offset >= checkpoint.committed,
                false => offset >= checkpoint.applied,
            };
            rows.iter().filter(is_missing).for_each(|row| tables.record_row(offset, row));
            Ok(())
        }
        FrameKind::Pubrec
        | FrameKind::PacketIdRange
        | FrameKind::QueueOpen
        | FrameKind::QueueRemove => queues.apply(offset, kind, metadata),
    }
}
