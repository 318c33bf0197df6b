//! One trace on this node: the records that its reader has not confirmed yet.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;

use super::record::{Event, Record};

/// Above this size, a trace skips PUBLISH packets and their acknowledgements.
const ROUTINE_BYTES: usize = 512 << 10;
/// Above this size, it also skips the rarer records, such as the reason for a close.
const MAX_BYTES: usize = 640 << 10;

pub(crate) struct TraceBuffer(Mutex<Records>);

#[derive(Default)]
struct Records {
    list: VecDeque<Arc<Record>>,
    /// The position of the first record in `list`.
    first: u64,
    bytes: usize,
    /// The records that were skipped after the last one in `list`.
    skipped: u64,
}

impl Records {
    fn push(&mut self, record: Arc<Record>) {
        self.bytes += record.memory();
        self.list.push_back(record);
    }

    fn note_skipped(&mut self) {
        if let count @ 1.. = std::mem::take(&mut self.skipped) {
            self.push(Arc::new(Record::new(None, Event::Skipped(count))));
        }
    }
}

impl TraceBuffer {
    pub(super) fn starting_at(first: u64) -> Self {
        Self(Mutex::new(Records { first, ..Records::default() }))
    }

    /// Calls `record` only if there is space for it.
    pub(super) fn offer(&self, is_routine: bool, record: impl FnOnce() -> Arc<Record>) {
        let mut records = self.0.lock();
        if records.bytes >= if is_routine { ROUTINE_BYTES } else { MAX_BYTES } {
            records.skipped += 1;
            return;
        }
        records.note_skipped();
        records.push(record());
    }

    /// Removes the records before `position`, and returns the others with the position of the first.
    /// They stay in the buffer, because the answer to the reader can be lost.
    pub(crate) fn read_from(&self, position: u64) -> (u64, Vec<Arc<Record>>) {
        let mut records = self.0.lock();
        let count = (position.saturating_sub(records.first) as usize).min(records.list.len());
        let confirmed: Vec<_> = records.list.drain(..count).collect();
        records.first += count as u64;
        records.bytes -= confirmed.iter().map(|record| record.memory()).sum::<usize>();
        if records.bytes < MAX_BYTES {
            records.note_skipped();
        }
        let unconfirmed = (records.first, records.list.iter().cloned().collect());
        // The connection must not wait while the confirmed records are freed.
        drop(records);
        unconfirmed
    }
}
