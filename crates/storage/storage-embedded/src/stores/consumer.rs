//! Reads messages for the dispatcher: from memory, or from the log if the dispatcher is behind.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sluice_storage::{
    BoxFuture, LogBatch, LogConsumer, LogItem, LogOffset, Position, Row, StorageError, Table,
};
use sluice_telemetry::{Direction, DropReason, record_dropped};
use tokio::time::Instant;

use crate::checkpoint::Checkpointer;
use crate::chunks::cold_read::{LastFrame, MessageReader};
use crate::consumer_buffer::{BufferRead, BufferedItem, ConsumerBuffer, item_bytes};
use crate::driver::Driver;
use crate::format::{read_addressed_frame, read_rows, read_unsynced_flag};
use crate::history::recorder::Recorder;
use crate::links::{Link, is_still_queued};
use crate::log_items::log_item;
use crate::settings::EmbeddedSettings;
use crate::tables::Tables;
use crate::wal::FrameKind;

/// While the dispatcher is caught up with the log, its state is encoded on every commit if it has
/// at most this size. A larger state is encoded less often, to limit the time spent on it.
const LARGE_STATE_BYTES: usize = 4096;
/// The minimum time between two encodings of a large state is this interval multiplied by the
/// state's size in units of [`STATE_PART_BYTES`].
const LARGE_STATE_INTERVAL: Duration = Duration::from_millis(20);
const STATE_PART_BYTES: usize = 64 << 10;

#[derive(Debug)]
pub(crate) struct Consumer {
    pub(crate) consumer_buffer: Arc<ConsumerBuffer>,
    pub(crate) engine: Arc<Checkpointer>,
    /// While the consumer is behind: the frame to which the last link has led.
    pub(crate) last_original: LastFrame,
    pub(crate) tables: Arc<Tables>,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) driver: Driver,
    /// The size of the dispatcher's state when it was last encoded.
    pub(crate) state_len: usize,
    pub(crate) state_encoded_at: Instant,
}

/// A batch that is read from the log files, because the consumer buffer no longer has it in memory.
#[derive(Default)]
struct ReadBack {
    items: Vec<(Position, LogItem)>,
    /// Rows of retained messages, and their offset. They must be applied after earlier items are
    /// routed and before later ones are, so `items` is empty if this is set.
    retained: Option<(LogOffset, Vec<Row>)>,
    /// The metadata of the links that were skipped.
    unreadable_links: Vec<Bytes>,
    bytes: usize,
    messages: usize,
    next_offset: LogOffset,
}

impl Consumer {
    /// Passes rows of retained messages to the `TableObserver`. The module `applier` leaves this to
    /// the consumer, so that it happens after all earlier messages are routed.
    fn apply_rows(&self, offset: LogOffset, rows: &[Row]) {
        self.tables.notify_retained(offset, rows);
    }

    /// Counts the copies of a link whose original is unreadable. A copy that is still in its old
    /// queue is counted when that queue is read.
    fn count_lost(&self, metadata: &[u8]) -> Result<(), StorageError> {
        let (to, _, copies) = read_addressed_frame(metadata)?;
        let lost = copies.iter().filter(|copy| !is_still_queued(copy, &self.engine.queues)).count();
        if lost > 0 {
            let reason = DropReason::StorageDamaged;
            record_dropped(reason, Direction::Outbound, to.name(), "", lost as u64);
        }
        Ok(())
    }

    async fn read_back(
        &mut self,
        from: LogOffset,
        to: LogOffset,
    ) -> Result<LogBatch, StorageError> {
        let (engine, last_original) = (Arc::clone(&self.engine), self.last_original.take());
        let EmbeddedSettings { batch_bytes, batch_messages, .. } = self.consumer_buffer.settings;
        let (read, last_original) = self
            .driver
            .run_blocking(move || {
                let mut read = ReadBack { next_offset: from, ..ReadBack::default() };
                let mut originals = MessageReader::new(&engine.wal, &*engine.database);
                originals.last = last_original;
                let next = engine.wal.scan(from, to, &mut |offset, kind, metadata, body| {
                    let is_full = read.bytes >= batch_bytes
                        || read.messages >= batch_messages
                        || read.retained.is_some();
                    if !is_full
                        && kind == FrameKind::Addressed
                        && let Some(link) = Link::decode(&body)?
                    {
                        match link.follow(metadata, &mut originals) {
                            Ok(record) => read.add_item(offset, LogItem::Addressed(record)),
                            Err(StorageError::Damaged(problem)) => {
                                engine.damage.report(&problem);
                                read.unreadable_links.push(metadata.clone());
                            }
                            Err(error) => return Err(error),
                        }
                        return Ok(true);
                    }
                    Ok(!is_full && read.add_frame(offset, kind, metadata, body)?)
                })?;
                read.next_offset = next;
                Ok((read, originals.last))
            })
            .await?;
        self.last_original = last_original.filter(|_| read.next_offset < to);
        read.unreadable_links.iter().try_for_each(|metadata| self.count_lost(metadata))?;
        if let Some((offset, rows)) = &read.retained {
            self.apply_rows(*offset, rows);
        }
        self.consumer_buffer.resume_at(read.items.first().map(|(_, item)| item), read.next_offset);
        Ok(self.consumer_buffer.batch(read.items, read.next_offset))
    }
}

impl ReadBack {
    fn add_item(&mut self, offset: LogOffset, item: LogItem) {
        self.messages += item.batch().len();
        self.bytes += item_bytes(&BufferedItem::Log(item.clone()));
        self.items.push((Position { partition: 0, offset }, item));
    }

    /// Adds a frame. Returns `false` if it must wait for the next batch.
    fn add_frame(
        &mut self,
        offset: LogOffset,
        kind: FrameKind,
        metadata: &Bytes,
        body: Bytes,
    ) -> Result<bool, StorageError> {
        match kind {
            FrameKind::Publishes | FrameKind::Addressed => {
                self.add_item(offset, log_item(offset, kind, metadata, &body, None)?);
            }
            FrameKind::Rows => {
                // This call only validates the metadata. Rows are applied whether or not they were
                // written with `Durability::Unsynced`.
                read_unsynced_flag(metadata)?;
                let mut rows = read_rows(&body)?;
                rows.retain(|row| row.table == Table::Retained);
                if !rows.is_empty() {
                    if !self.items.is_empty() {
                        return Ok(false);
                    }
                    self.retained = Some((offset, rows));
                }
            }
            FrameKind::Pubrec
            | FrameKind::PacketIdRange
            | FrameKind::QueueOpen
            | FrameKind::QueueRemove => {}
        }
        Ok(true)
    }
}

impl LogConsumer for Consumer {
    fn next(&mut self) -> BoxFuture<'_, Result<LogBatch, StorageError>> {
        Box::pin(async move {
            loop {
                let consumer_buffer = Arc::clone(&self.consumer_buffer);
                let arrived = consumer_buffer.arrived.notified();
                match consumer_buffer.take() {
                    BufferRead::Batch(batch) => return Ok(batch),
                    BufferRead::Retained(offset, rows) => self.apply_rows(offset, &rows),
                    BufferRead::Lagging { from, to } => return self.read_back(from, to).await,
                    BufferRead::Empty => arrived.await,
                }
            }
        })
    }

    fn commit(&mut self, position: Position, state: &mut dyn FnMut() -> Vec<u8>) {
        let interval = LARGE_STATE_INTERVAL * self.state_len.div_ceil(STATE_PART_BYTES) as u32;
        let may_encode =
            self.state_len <= LARGE_STATE_BYTES || self.state_encoded_at.elapsed() >= interval;
        if self.consumer_buffer.wants_state(position.offset, may_encode) {
            let encoded = state();
            self.state_len = encoded.len();
            self.state_encoded_at = Instant::now();
            self.consumer_buffer.commit(position.offset, encoded);
        }
    }

    fn skipped(&mut self, duplicates: &[(LogOffset, u32)]) {
        if !duplicates.is_empty() {
            self.recorder.add_duplicates(duplicates);
        }
    }

    /// `next` applies the retained messages and updates the lag.
    fn routed(&mut self, end: Position) {
        self.recorder.set_routed(end.offset);
    }
}
