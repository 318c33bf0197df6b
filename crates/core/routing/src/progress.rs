//! The dispatcher's position in the log, for tasks that wait for it.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;
use sluice_storage::{AtomicLogOffset, LogOffset, Position};
use tokio::sync::oneshot;

/// The number of new waits between two cleanups, which remove the cancelled waits.
const WAITS_PER_CLEANUP: u64 = 1024;

/// Gets the offset and the number of copies of each newly routed record, and the offset below which
/// everything is routed. It runs in the dispatcher's task, and must not block.
type Listener = Box<dyn Fn(&[(LogOffset, u64)], LogOffset) + Send + Sync>;

/// How far the dispatcher has processed the log.
#[derive(Default)]
pub struct Progress {
    /// Everything below this offset is routed.
    routed: WaitableOffset,
    /// Everything below this offset is also stored in its queues. Never above `routed`.
    stored: WaitableOffset,
    listener: OnceLock<Listener>,
}

impl Progress {
    /// Starts at the last commit: an earlier run has dispatched everything below it.
    pub fn starting_at(committed: Position) -> Self {
        Self {
            routed: WaitableOffset::at(committed.offset),
            stored: WaitableOffset::at(committed.offset),
            listener: OnceLock::new(),
        }
    }

    /// # Panics
    ///
    /// Panics if there already is a listener.
    pub fn report_to(&self, listener: Listener) {
        assert!(self.listener.set(listener).is_ok(), "a dispatcher has only one listener");
    }

    pub(crate) fn report(&self, copies: &[(LogOffset, u64)], end: LogOffset) {
        if let Some(listener) = self.listener.get() {
            listener(copies, end);
        }
    }

    /// Waits until everything below `offset` is routed. Cancel safe: yes.
    pub async fn wait_routed(&self, offset: LogOffset) {
        self.routed.wait(offset).await;
    }

    /// Waits until everything below `offset` is routed and stored in its queues. Cancel safe: yes.
    pub async fn wait_stored(&self, offset: LogOffset) {
        self.stored.wait(offset).await;
    }

    pub fn routed_offset(&self) -> LogOffset {
        self.routed.get()
    }

    pub(crate) fn stored_offset(&self) -> LogOffset {
        self.stored.get()
    }

    pub(crate) fn set_routed(&self, offset: LogOffset) {
        self.routed.set(offset);
    }

    pub(crate) fn set_stored(&self, offset: LogOffset) {
        self.stored.set(offset);
    }
}

/// An offset that only increases. Each task is woken only when its own offset is reached, because
/// thousands may be waiting.
#[derive(Debug, Default)]
struct WaitableOffset {
    offset: AtomicLogOffset,
    waiting: Mutex<OffsetWaiters>,
}

/// The waiting tasks. A cancelled wait is removed when its offset is reached, or by the next
/// cleanup.
#[derive(Debug, Default)]
struct OffsetWaiters {
    /// Keyed by the awaited offset, plus a number that makes the key unique.
    by_offset: BTreeMap<(LogOffset, u64), oneshot::Sender<()>>,
    last_number: u64,
}

impl WaitableOffset {
    fn at(offset: LogOffset) -> Self {
        Self { offset: AtomicLogOffset::new(offset), waiting: Mutex::default() }
    }

    fn get(&self) -> LogOffset {
        self.offset.load(Ordering::Acquire)
    }

    async fn wait(&self, offset: LogOffset) {
        let reached = {
            let mut waiting = self.waiting.lock();
            if self.get() >= offset {
                return;
            }
            let (sender, reached) = oneshot::channel();
            waiting.last_number += 1;
            if waiting.last_number.is_multiple_of(WAITS_PER_CLEANUP) {
                waiting.by_offset.retain(|_, sender| !sender.is_closed());
            }
            let number = waiting.last_number;
            waiting.by_offset.insert((offset, number), sender);
            reached
        };
        if reached.await.is_err() {
            // Unreachable: while this task waits, its sender is removed only to wake it.
            std::future::pending::<()>().await;
        }
    }

    fn set(&self, offset: LogOffset) {
        self.offset.fetch_max(offset, Ordering::AcqRel);
        let mut waiting = self.waiting.lock();
        while let Some(first) =
            waiting.by_offset.first_entry().filter(|first| first.key().0 <= offset)
        {
            // The waiting task may have been cancelled.
            first.remove().send(()).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test]
    async fn a_task_is_woken_only_when_its_offset_is_reached() {
        let offset = Arc::new(WaitableOffset::at(LogOffset::new(5)));
        offset.wait(LogOffset::new(5)).await;
        let wait = |target| {
            let offset = Arc::clone(&offset);
            sluice_telemetry::task::spawn("waiting task", async move { offset.wait(target).await })
        };
        let (near_waiter, far_waiter) = (wait(LogOffset::new(7)), wait(LogOffset::new(9)));
        while offset.waiting.lock().by_offset.len() < 2 {
            tokio::task::yield_now().await;
        }
        offset.set(LogOffset::new(8));
        near_waiter.await.unwrap();
        assert!(!far_waiter.is_finished() && offset.waiting.lock().by_offset.len() == 1);
        offset.set(LogOffset::new(9));
        far_waiter.await.unwrap();
        offset.set(LogOffset::new(3));
        assert_eq!(offset.get(), LogOffset::new(9), "the offset never decreases");
    }
}
