//! Keeps the index of the history up to date. The log thread and the dispatcher call it once for
//! each frame or batch, and it does no I/O for them.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use sluice_storage::facts::Journal;
use sluice_storage::{
    CopyOrigin, HistoryError, HistoryPolicy, LogItem, LogOffset, Row, StorageError, encode_row,
};
use sluice_storage_io::Database;
use sluice_telemetry::clock::wall_ms;
use tokio::sync::watch;

use super::index::Index;
use super::notes::{Change, RowNote, TABLES};
use crate::queue::losses::Place;
use crate::wal::Wal;

#[derive(Debug)]
pub(crate) struct Recorder {
    /// Whether there is an index.
    is_on: AtomicBool,
    state: Mutex<State>,
    journal: Journal,
    /// Only below this offset is it known which messages are duplicates.
    routed: watch::Sender<LogOffset>,
    /// A checkpoint is due at an eighth of this. If none succeeds, the history starts again.
    max_unsaved_bytes: u64,
}

#[derive(Debug, Default)]
struct State {
    /// `None` until the node has loaded its settings, and in commands such as `sluice import`.
    policy: Option<Arc<HistoryPolicy>>,
    index: Option<Index>,
    /// Increases whenever the stored notes cease to belong to `index`.
    generation: u64,
    /// The end of the last frame that changed a session or a subscription.
    rows_changed_below: LogOffset,
}

impl Recorder {
    /// `applied` is the offset up to which the last checkpoint covers the log.
    pub(crate) fn load(
        database: &dyn Database,
        applied: LogOffset,
        max_unsaved_bytes: u64,
    ) -> Result<Self, StorageError> {
        let stored = Index::load(database).or_else(|error| {
            let StorageError::Damaged(problem) = error else { return Err(error) };
            tracing::warn!(problem, "discarding the message history");
            Ok(None)
        })?;
        // If the index ends before the checkpoint, a release without history has run since.
        let index = stored.filter(|index| index.header().end >= applied);
        Ok(Self {
            is_on: AtomicBool::new(index.is_some()),
            state: Mutex::new(State {
                generation: index.is_none().into(),
                index,
                ..State::default()
            }),
            journal: Journal::default(),
            routed: watch::Sender::default(),
            max_unsaved_bytes,
        })
    }

    /// Call this when recovery has replayed the log.
    pub(crate) fn resume(&self, wal: &Wal, committed: LogOffset) {
        self.set_routed(committed);
        self.update(|index| {
            index.extend_to(wal.end());
            index.trim(wal.first(), 0, u64::MAX);
            let restart = encode_row(&Change::Restart(index.header().end));
            TABLES.iter().for_each(|(_, changes, _)| index.add_note(*changes, &restart, wall_ms()));
        });
    }

    #[inline]
    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::SeqCst)
    }

    pub(crate) fn journal(&self) -> &Journal {
        &self.journal
    }

    pub(crate) fn policy(&self) -> Option<Arc<HistoryPolicy>> {
        self.state.lock().policy.clone()
    }

    pub(crate) fn set_policy(&self, policy: HistoryPolicy, wal: &Wal) {
        self.journal.set_on(policy.enabled);
        let mut state = self.state.lock();
        if self.is_on.swap(policy.enabled, Ordering::SeqCst) != policy.enabled {
            // The end of the log moves before its frames are applied, so no later frame is missed.
            state.replace(policy.enabled.then(|| Index::new(wal.end(), wall_ms())));
        }
        state.policy = Some(Arc::new(policy));
        // Wakes the readers that wait.
        self.routed.send_modify(|_| {});
    }

    pub(crate) fn read<T>(&self, read: impl FnOnce(&Index) -> T) -> Result<T, HistoryError> {
        self.state.lock().index.as_ref().map(read).ok_or(HistoryError::Off)
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut Index)) {
        if !self.is_on() {
            return;
        }
        let mut state = self.state.lock();
        let Some(index) = &mut state.index else { return };
        change(index);
        if index.unsaved_bytes() > self.max_unsaved_bytes {
            drop(state);
            self.discard("checkpoints do not keep up");
        }
    }

    /// Starts again with an empty history.
    pub(crate) fn discard(&self, problem: &str) {
        tracing::warn!(problem, "discarding the message history");
        let mut state = self.state.lock();
        let empty = state.index.as_ref().map(|index| Index::new(index.header().end, wall_ms()));
        state.replace(empty);
    }

    /// Whether this process has begun the history, instead of loading it.
    pub(crate) fn is_new(&self) -> bool {
        self.is_on() && self.generation() > 0
    }

    pub(crate) fn generation(&self) -> u64 {
        self.state.lock().generation
    }

    /// Returns `None` if there is no index of this generation.
    pub(crate) fn in_generation<T>(
        &self,
        generation: u64,
        change: impl FnOnce(&mut Index) -> T,
    ) -> Option<T> {
        let state = &mut *self.state.lock();
        state.index.as_mut().filter(|_| state.generation == generation).map(change)
    }

    pub(crate) fn rows_changed_below(&self) -> LogOffset {
        self.state.lock().rows_changed_below
    }

    /// The offset from which the history needs the log, and its size.
    pub(crate) fn needed(&self) -> (LogOffset, u64) {
        self.read(|index| (index.start(), index.bytes())).unwrap_or((LogOffset::MAX, 0))
    }

    pub(crate) fn needs_checkpoint(&self) -> bool {
        self.is_on() && self.read(Index::unsaved_bytes).unwrap_or(0) > self.max_unsaved_bytes / 8
    }

    // === frames, which recovery may report a second time ===

    /// Adds a frame without rows. `item` contains its messages, if it has any.
    pub(crate) fn add_frame(&self, offsets: Range<LogOffset>, item: Option<&LogItem>) {
        self.update(|index| {
            if offsets.start >= index.header().end {
                let time_ms = item.map_or(0, |item| item.batch().received_at_ms());
                index.add_frame(offsets, time_ms, item.is_some_and(is_decision));
            }
        });
    }

    /// Like [`Self::add_frame`], for a link to messages that were received at `time_ms`.
    pub(crate) fn add_link(&self, offsets: Range<LogOffset>, time_ms: u64) {
        self.update(|index| {
            if offsets.start >= index.header().end {
                index.add_frame(offsets, time_ms, true);
            }
        });
    }

    pub(crate) fn add_rows(
        &self,
        offsets: Range<LogOffset>,
        rows: &[Row],
        is_unsynced: bool,
        time_ms: Option<u64>,
    ) {
        let mut has_changes = false;
        self.update(|index| {
            let offset = offsets.start;
            if offset < index.header().end {
                return;
            }
            index.add_frame(offsets.clone(), time_ms.unwrap_or(0), false);
            for (table, changes, _) in TABLES {
                for Row { key, value, .. } in rows.iter().filter(|row| row.table == table) {
                    let note =
                        RowNote { offset, time_ms, is_unsynced, key, value: value.as_deref() };
                    index.add_note(changes, &encode_row(&Change::Row(note)), time_ms.unwrap_or(0));
                    has_changes = true;
                }
            }
        });
        if has_changes {
            self.state.lock().rows_changed_below = offsets.end;
        }
    }

    // === routing ===

    pub(crate) fn add_duplicates(&self, places: &[Place]) {
        self.update(|index| places.iter().for_each(|place| index.add_duplicate(*place)));
    }

    pub(crate) fn set_routed(&self, end: LogOffset) {
        let has_readers = |routed: &mut LogOffset| {
            *routed = end;
            self.routed.receiver_count() > 0
        };
        self.routed.send_if_modified(has_readers);
    }

    pub(crate) fn routed(&self) -> LogOffset {
        *self.routed.borrow()
    }

    /// Also returns if the history is turned off.
    pub(crate) async fn wait_routed(&self, end: LogOffset) {
        self.routed.subscribe().wait_for(|routed| *routed >= end || !self.is_on()).await.ok();
    }
}

impl State {
    fn replace(&mut self, index: Option<Index>) {
        self.index = index;
        self.generation += 1;
    }
}

fn is_decision(item: &LogItem) -> bool {
    let LogItem::Addressed(record) = item else { return false };
    record.copies().iter().any(|copy| copy.origin != CopyOrigin::RetainedOrImported)
}
