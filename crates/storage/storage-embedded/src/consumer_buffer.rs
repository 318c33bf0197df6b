//! Passes new log items to the log's consumer, which is the dispatcher. A limited number of them
//! stays in memory. If the consumer is further behind, it reads older items from the log.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_storage::{LogBatch, LogIncarnation, LogItem, LogOffset, Position, Row};
use sluice_telemetry::clock::wall_ms;
use tokio::sync::Notify;

use super::settings::EmbeddedSettings;

#[derive(Clone, Debug)]
pub(super) enum BufferedItem {
    Log(LogItem),
    /// Rows of retained messages. They are applied after the consumer has processed all earlier
    /// items.
    Retained(Arc<[Row]>),
}

#[derive(Debug)]
pub(super) struct PendingItem {
    pub(super) offset: LogOffset,
    pub(super) item: BufferedItem,
    pub(super) bytes: usize,
}

#[derive(Debug)]
pub(super) struct ConsumerBuffer {
    state: Mutex<BufferState>,
    pub(super) arrived: Notify,
    pub(super) settings: EmbeddedSettings,
    pub(super) log_incarnation: LogIncarnation,
}

#[derive(Debug)]
struct BufferState {
    /// Each item has the time at which it was stored, in wall-clock milliseconds.
    ring: VecDeque<(PendingItem, u64)>,
    bytes: usize,
    /// The ring contains all items from this offset to `end`.
    front: LogOffset,
    end: LogOffset,
    /// The offset that the consumer reads next.
    next: LogOffset,
    /// The end offset of the last batch that the consumer has received.
    batch_end: LogOffset,
    /// The consumer has processed everything below this offset.
    processed: LogOffset,
    /// Arrival time of the oldest unprocessed item, in wall-clock milliseconds.
    oldest_ms: u64,
    /// The offset of the last commit.
    committed: LogOffset,
    /// The dispatcher's encoded state at that commit.
    dispatcher_state: Arc<Vec<u8>>,
    /// Set if the next commit must not be skipped, because it is the first one or a checkpoint has
    /// asked for it.
    state_wanted: bool,
    opened: bool,
}

#[derive(Debug)]
pub(super) enum BufferRead {
    Batch(LogBatch),
    /// Rows of retained messages, and their offset.
    Retained(LogOffset, Arc<[Row]>),
    /// The items at the offsets `from..to` are no longer in memory, and must be read from the log.
    Lagging {
        from: LogOffset,
        to: LogOffset,
    },
    Empty,
}

impl ConsumerBuffer {
    pub(super) fn new(
        settings: EmbeddedSettings,
        log_incarnation: LogIncarnation,
        committed: LogOffset,
        dispatcher_state: Vec<u8>,
        end: LogOffset,
    ) -> Self {
        let state = BufferState {
            ring: VecDeque::new(),
            bytes: 0,
            front: end,
            end,
            next: committed.min(end),
            batch_end: committed.min(end),
            processed: committed.min(end),
            oldest_ms: wall_ms(),
            committed,
            dispatcher_state: Arc::new(dispatcher_state),
            state_wanted: true,
            opened: false,
        };
        Self { state: Mutex::new(state), arrived: Notify::new(), settings, log_incarnation }
    }

    /// Opens the consumer, and returns the last commit. Returns `None` if the consumer is already
    /// open.
    pub(super) fn open(&self) -> Option<(LogOffset, Vec<u8>)> {
        let mut state = self.state.lock();
        let was_open = std::mem::replace(&mut state.opened, true);
        (!was_open).then(|| (state.committed, state.dispatcher_state.to_vec()))
    }

    /// Adds new items, and evicts the oldest ones beyond the memory limits. The log calls this once
    /// for each group of frames that it has written together.
    pub(super) fn push(&self, new_items: &mut Vec<PendingItem>, end: LogOffset) {
        {
            let (now_ms, mut state) = (wall_ms(), self.state.lock());
            if state.next == state.processed && state.is_drained() {
                state.oldest_ms = now_ms;
            }
            state.bytes += new_items.iter().map(|item| item.bytes).sum::<usize>();
            state.ring.extend(new_items.drain(..).map(|item| (item, now_ms)));
            state.end = end;
            while state.bytes > self.settings.consumer_buffer_bytes
                || state.ring.len() > self.settings.consumer_buffer_items
            {
                let Some((dropped, _)) = state.ring.pop_front() else { break };
                state.bytes -= dropped.bytes;
                state.front = state.ring.front().map_or(end, |(next, _)| next.offset);
            }
        }
        self.arrived.notify_one();
    }

    /// Returns the next batch. This call also confirms that the consumer has processed the previous
    /// one.
    pub(super) fn take(&self) -> BufferRead {
        let mut state = self.state.lock();
        state.processed = state.processed.max(state.next);
        if state.next < state.front {
            return BufferRead::Lagging { from: state.next, to: state.front };
        }
        let oldest_ms = state.ring.front().map_or_else(wall_ms, |(_, stored_ms)| *stored_ms);
        let mut items = Vec::new();
        let mut bytes = 0;
        let mut messages = 0;
        while bytes < self.settings.batch_bytes && messages < self.settings.batch_messages {
            let is_retained = matches!(
                state.ring.front(),
                Some((PendingItem { item: BufferedItem::Retained(_), .. }, _))
            );
            if is_retained && !items.is_empty() {
                break;
            }
            let Some((PendingItem { offset, item, bytes: size }, _)) = state.ring.pop_front()
            else {
                break;
            };
            state.bytes -= size;
            match item {
                BufferedItem::Retained(rows) => {
                    state.advance();
                    state.oldest_ms = oldest_ms;
                    return BufferRead::Retained(offset, rows);
                }
                BufferedItem::Log(item) => {
                    bytes += size;
                    messages += item.batch().len();
                    items.push((Position { partition: 0, offset }, item));
                }
            }
        }
        state.advance();
        if items.is_empty() && state.next <= state.batch_end {
            return BufferRead::Empty;
        }
        state.oldest_ms = oldest_ms;
        state.batch_end = state.next;
        BufferRead::Batch(self.batch(items, state.next))
    }

    pub(super) fn batch(&self, items: Vec<(Position, LogItem)>, end: LogOffset) -> LogBatch {
        LogBatch {
            incarnation: self.log_incarnation,
            items,
            end: Position { partition: 0, offset: end },
        }
    }

    /// Continues at `offset` after a batch was read from the log. `first` is that batch's first
    /// item.
    pub(super) fn resume_at(&self, first: Option<&LogItem>, offset: LogOffset) {
        let mut state = self.state.lock();
        state.next = offset;
        state.batch_end = offset;
        // An addressed copy has the time of its original, which may be old. It was stored after the
        // previous item, so that item's time stays.
        if let Some(LogItem::Publishes(first)) = first {
            state.oldest_ms = first.received_at_ms();
        }
    }

    /// Whether the caller should encode the dispatcher's state and call [`Self::commit`].
    /// Otherwise, the commit at `position` is skipped. The state is wanted for the first commit,
    /// if a checkpoint has asked for it, or if the consumer has caught up and `may_encode` is set.
    /// `may_encode` is false if the state is large and was encoded recently.
    pub(super) fn wants_state(&self, position: LogOffset, may_encode: bool) -> bool {
        let mut state = self.state.lock();
        // A checkpoint may have moved the commit to the end of the log.
        let position = position.max(state.committed);
        state.processed = state.processed.max(position);
        let idle = state.is_drained() && position >= state.next;
        state.state_wanted || (idle && may_encode)
    }

    pub(super) fn commit(&self, position: LogOffset, encoded: Vec<u8>) {
        let mut state = self.state.lock();
        state.committed = position.max(state.committed);
        state.dispatcher_state = Arc::new(encoded);
        state.state_wanted = false;
    }

    /// Returns the commit for a checkpoint to store, and asks the dispatcher for a newer one.
    pub(super) fn checkpoint(&self) -> (LogOffset, Arc<Vec<u8>>) {
        let mut state = self.state.lock();
        state.state_wanted = true;
        // No item is left for the consumer, so its state is also valid at the end of the log.
        // Without this, a log that contains only table rows could never be truncated.
        if state.is_drained() && state.committed >= state.next {
            state.committed = state.committed.max(state.end);
            state.next = state.end;
            state.front = state.end;
            state.processed = state.end;
        }
        (state.committed, Arc::clone(&state.dispatcher_state))
    }

    /// Unprocessed bytes and the age of the oldest unprocessed item in milliseconds. `applied` is
    /// the current end of the log.
    pub(super) fn lag(&self, applied: LogOffset) -> (u64, u64) {
        let state = self.state.lock();
        let idle = state.is_drained() && state.processed >= state.next;
        if idle {
            // Frames above `end` were just written to the log, and are about to be pushed.
            return (applied.distance_from(state.end), 0);
        }
        let end = state.end.max(applied);
        (end.distance_from(state.processed), wall_ms().saturating_sub(state.oldest_ms))
    }

    #[cfg(test)]
    pub(super) fn buffered(&self) -> (usize, usize) {
        let state = self.state.lock();
        (state.bytes, state.ring.len())
    }
}

impl BufferState {
    /// Whether the consumer has received every item, from the ring and from the log.
    fn is_drained(&self) -> bool {
        self.ring.is_empty() && self.next >= self.front
    }

    /// Moves to the first item of the ring, or to the end of the log.
    fn advance(&mut self) {
        self.next = self.ring.front().map_or(self.end, |(next, _)| next.offset);
        self.front = self.next;
    }
}

/// The approximate memory use of an item.
pub(super) fn item_bytes(item: &BufferedItem) -> usize {
    const BATCH_OVERHEAD: usize = 128;
    const MESSAGE_OVERHEAD: usize = 20;
    const ROW_OVERHEAD: usize = 64;
    match item {
        BufferedItem::Log(item) => {
            BATCH_OVERHEAD + item.batch().body().len() + MESSAGE_OVERHEAD * item.batch().len()
        }
        BufferedItem::Retained(rows) => {
            let size = |row: &Row| {
                ROW_OVERHEAD + row.key.len() + row.value.as_ref().map_or(0, |v| v.len())
            };
            rows.iter().map(size).sum()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use sluice_mqtt::{ClientId, Delivery, QoS};
    use sluice_storage::{AddressedCopy, AddressedRecord, CopyOrigin, Incarnation, QueueKey};

    use super::*;

    /// A buffer whose last item arrived long ago.
    fn idle_buffer() -> ConsumerBuffer {
        let buffer = ConsumerBuffer::new(
            EmbeddedSettings::default(),
            LogIncarnation::new(1),
            LogOffset::new(0),
            Vec::new(),
            LogOffset::new(0),
        );
        buffer.state.lock().oldest_ms = 0;
        buffer
    }

    /// Neither the age of a message nor its kind counts, only its wait since it was stored.
    #[test]
    fn the_lag_is_the_time_since_the_oldest_item_was_stored() {
        let batch = sluice_storage_testing::contract::batch_of("p", &["old"], None);
        let (queue, incarnation) = (QueueKey::Device(ClientId::new("c")), Incarnation::NONE);
        let copy = AddressedCopy {
            delivery: Delivery { qos: QoS::AtLeastOnce, retain: false },
            subscription_ids: Arc::default(),
            origin: CopyOrigin::RetainedOrImported,
        };
        let addressed = AddressedRecord::new(queue, incarnation, Arc::clone(&batch), [copy].into());
        for item in [LogItem::Publishes(batch), LogItem::Addressed(addressed)] {
            let (buffer, end) = (idle_buffer(), LogOffset::new(100));
            let item = BufferedItem::Log(item);
            buffer.push(&mut vec![PendingItem { offset: LogOffset::ZERO, item, bytes: 1 }], end);
            buffer.state.lock().ring[0].1 -= 3_600_000;
            assert_matches!(buffer.take(), BufferRead::Batch(_));
            assert_eq!(buffer.lag(end).1 / 3_600_000, 1);
        }
    }

    /// The end of the log advances shortly before the new items are pushed to the buffer.
    #[test]
    fn idle_time_is_not_lag() {
        assert_eq!(idle_buffer().lag(LogOffset::new(100)), (100, 0));
    }

    /// Most table rows advance the end of the log without adding an item. Here, each group of rows
    /// arrives while the consumer handles the previous one.
    #[test]
    fn a_stream_of_table_rows_is_not_lag() {
        let buffer = idle_buffer();
        buffer.state.lock().end = LogOffset::new(100);
        assert_matches!(buffer.take(), BufferRead::Batch(_));
        buffer.push(&mut Vec::new(), LogOffset::new(200));
        assert!(buffer.lag(LogOffset::new(200)).1 < 3_600_000);
    }
}
