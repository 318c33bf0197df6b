//! The queue of submitted frames (log records), and the loop that passes them to the writer. The
//! loop takes all waiting frames at once, as a *group*.
//!
//! The queue is unbounded. Each submission belongs to a caller that waits for its outcome, and
//! callers limit how many they have in flight.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use sluice_storage::{AppendSource, Durability};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::group_commit::{GroupCommit, WaitOutcome};
use super::types::{Applier, FrameKind};
use super::writer::{Submission, Writer};

/// After a group is written, its buffer keeps space for at most this many submissions.
const KEPT_CAPACITY: usize = 4096;
/// A group whose frame bodies reach this size is written without waiting for more messages.
const FULL_GROUP_BYTES: usize = 16 << 10;

#[derive(Debug, Default)]
pub(super) struct SubmissionQueue {
    waiting: Mutex<WaitingSubmissions>,
    wake: Notify,
    /// Wakes `collect_until`, which waits for more messages so that they can share one sync.
    became_urgent: Condvar,
    /// Submits frames when it is polled. Weak, because the source holds a handle of the log.
    pub(super) source: OnceLock<Weak<dyn AppendSource>>,
}

#[derive(Debug, Default)]
struct WaitingSubmissions {
    submissions: Vec<Submission>,
    body_bytes: usize,
    /// The number of submissions that need a sync.
    durable: usize,
    last_durable_at: Option<Instant>,
    /// Whether the group must be written without waiting for more messages. This is the case if it
    /// is full, or contains a frame other than `Publishes`: a session or the dispatcher may be
    /// waiting for such a frame.
    urgent: bool,
    /// Whether the loop is asleep or about to sleep, and must be woken.
    sleeping: bool,
    closed: bool,
}

impl SubmissionQueue {
    /// Never blocks. After `close`, the submission is dropped, which reports it as not stored.
    pub(super) fn push(&self, submission: Submission) {
        let mut waiting = self.waiting.lock();
        if waiting.closed {
            // Unlock first, because dropping the submission runs its callback.
            drop(waiting);
            return;
        }
        waiting.body_bytes += submission.frame.body.len();
        if submission.durability == Durability::Durable {
            waiting.durable += 1;
            waiting.last_durable_at = Some(Instant::now());
        }
        if waiting.body_bytes >= FULL_GROUP_BYTES || submission.frame.kind != FrameKind::Publishes {
            waiting.urgent = true;
            self.became_urgent.notify_one();
        }
        waiting.submissions.push(submission);
        let wake = std::mem::take(&mut waiting.sleeping);
        drop(waiting);
        if wake {
            self.wake.notify_one();
        }
    }

    pub(super) fn close(&self) {
        self.waiting.lock().closed = true;
        self.wake.notify_one();
    }

    /// Moves all submissions into `group`, which must be empty. Returns `false` when the queue is
    /// closed and empty.
    fn take(&self, group: &mut Vec<Submission>) -> bool {
        let mut waiting = self.waiting.lock();
        std::mem::swap(&mut waiting.submissions, group);
        (waiting.body_bytes, waiting.durable, waiting.urgent) = (0, 0, false);
        waiting.sleeping = group.is_empty() && !waiting.closed;
        !group.is_empty() || !waiting.closed
    }

    /// Blocks until the deadline. Returns `false` if the submissions become urgent first.
    fn collect_until(&self, deadline: Instant) -> bool {
        let mut waiting = self.waiting.lock();
        self.became_urgent.wait_while_until(
            &mut waiting,
            |waiting| !waiting.urgent,
            deadline.into_std(),
        );
        !waiting.urgent
    }

    /// Classifies the wait that has just ended. Waiting was worthwhile only if frames were still
    /// arriving in the last quarter of the interval. `last_quarter` is when that quarter began, or
    /// `None` if the wait was cut short or not measured.
    fn wait_outcome(&self, last_quarter: Option<Instant>) -> Option<WaitOutcome> {
        let waiting = self.waiting.lock();
        if waiting.body_bytes >= FULL_GROUP_BYTES {
            return Some(WaitOutcome::Busy);
        }
        Some(WaitOutcome::of(waiting.durable, waiting.last_durable_at > Some(last_quarter?)))
    }

    fn source(&self) -> Option<Arc<dyn AppendSource>> {
        self.source.get()?.upgrade()
    }

    /// Drops all submissions, which reports them as not stored.
    pub(super) fn clear(&self) {
        self.take(&mut Vec::new());
    }
}

/// The writer and the state of its loop.
pub(super) struct WriterLoop {
    writer: Writer,
    applier: Box<dyn Applier>,
    queue: Arc<SubmissionQueue>,
    group: Vec<Submission>,
    retry_after: Duration,
    group_commit: GroupCommit,
}

/// What the loop does next.
enum LoopAction {
    Continue,
    /// Sleeps until a submission arrives, or at most this long.
    Sleep(Option<Duration>),
    Stop,
}

impl WriterLoop {
    pub(super) fn new(
        writer: Writer,
        applier: Box<dyn Applier>,
        queue: Arc<SubmissionQueue>,
        retry_after: Duration,
        group_commit: GroupCommit,
    ) -> Self {
        Self { writer, applier, queue, group: Vec::new(), retry_after, group_commit }
    }

    fn step(&mut self) -> LoopAction {
        if !self.queue.take(&mut self.group) {
            return LoopAction::Stop;
        }
        if self.group.is_empty() && !self.group_commit.is_polling() {
            self.writer.retry();
            return LoopAction::Sleep(self.writer.needs_retry().then_some(self.retry_after));
        }
        let started = Instant::now();
        let needs_sync =
            self.group.iter().any(|submission| submission.durability == Durability::Durable);
        self.writer.write_group(&mut self.group, &mut *self.applier);
        self.group.shrink_to(KEPT_CAPACITY);
        if self.group_commit.is_polling() {
            self.wait_and_poll(started);
        } else if needs_sync {
            self.wait(started);
        }
        LoopAction::Continue
    }

    /// Waits for other threads to submit the next group. The previous one began at `started`.
    fn wait(&mut self, started: Instant) {
        let Some(deadline) = self.group_commit.deadline(started, Instant::now()) else { return };
        let is_complete = self.queue.collect_until(deadline);
        self.record_wait(is_complete.then(|| self.group_commit.last_quarter(deadline)));
    }

    /// Like [`Self::wait`], and then polls the source for the messages that have arrived meanwhile.
    fn wait_and_poll(&mut self, started: Instant) {
        let mut last_quarter = None;
        if let Some(deadline) = self.group_commit.deadline(started, Instant::now()) {
            if self.group_commit.measurement_is_due()
                && self.queue.collect_until(self.group_commit.last_quarter(deadline))
            {
                self.poll();
                last_quarter = Some(Instant::now());
            }
            self.queue.collect_until(deadline);
        }
        self.poll();
        self.record_wait(last_quarter);
        if !self.group_commit.is_polling()
            && let Some(source) = self.queue.source()
        {
            source.polling_stopped();
        }
    }

    fn poll(&mut self) {
        if self.queue.source().is_some_and(|source| !source.poll()) {
            self.group_commit.record(WaitOutcome::Busy);
        }
    }

    fn record_wait(&mut self, last_quarter: Option<Instant>) {
        if let Some(outcome) = self.queue.wait_outcome(last_quarter) {
            self.group_commit.record(outcome);
        }
    }

    /// Writes everything that was submitted, and closes the log.
    pub(super) fn finish(mut self) {
        while let LoopAction::Continue = self.step() {}
        self.writer.close();
    }
}

/// Holds the loop's state between steps, so that `Wal::stop` can finish the remaining work.
pub(super) type SharedWriterLoop = Arc<Mutex<Option<WriterLoop>>>;

/// Writes groups until the queue is closed and empty.
///
/// Cancel safe: yes. A group is always written in full.
pub(super) async fn run(
    state: SharedWriterLoop,
    queue: Arc<SubmissionQueue>,
    problem: Arc<Mutex<Option<String>>>,
) {
    let _guard = CloseOnExit { queue: Arc::clone(&queue), problem };
    loop {
        // `state` is not locked during the step: a callback may drop the last handle of the log,
        // which stops the log and locks `state`. If the step panics, the writer is dropped, which
        // completes the appends in its group.
        let Some(mut writer_loop) = state.lock().take() else { return };
        match writer_loop.step() {
            LoopAction::Continue => {
                *state.lock() = Some(writer_loop);
                tokio::task::yield_now().await;
            }
            LoopAction::Sleep(at_most) => {
                *state.lock() = Some(writer_loop);
                match at_most {
                    None => queue.wake.notified().await,
                    // The next step retries, whether the loop was woken or timed out.
                    Some(at_most) => {
                        drop(tokio::time::timeout(at_most, queue.wake.notified()).await);
                    }
                }
            }
            LoopAction::Stop => return writer_loop.finish(),
        }
    }
}

/// Fails the submissions that are still queued when the loop ends, even after a panic.
struct CloseOnExit {
    queue: Arc<SubmissionQueue>,
    problem: Arc<Mutex<Option<String>>>,
}

impl Drop for CloseOnExit {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let text = "the log writer has crashed; restart the node";
            *self.problem.lock() = Some(text.into());
        }
        self.queue.close();
        self.queue.clear();
    }
}
