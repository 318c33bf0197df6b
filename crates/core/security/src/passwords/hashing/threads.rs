//! The threads that run the jobs of the [`JobQueue`].

use std::sync::{Arc, Once};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use sluice_limits::AUTHENTICATION_TIMEOUT_MS;
use sluice_telemetry::metrics;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::queue::{JobQueue, JobSource, Lane};

const MAX_WAIT: Duration = Duration::from_millis(AUTHENTICATION_TIMEOUT_MS);

/// A job has no result, because the queue was full, the job did not start in time, or it failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Busy;

type Job = Box<dyn FnOnce() + Send>;

pub(super) struct Threads {
    shared: Arc<Shared>,
    count: usize,
    started: Once,
}

struct Shared {
    /// `None` tells the threads to exit.
    queue: Mutex<Option<JobQueue<Job>>>,
    changed: Condvar,
}

/// A job that was added to the queue. If this is dropped, the job is not started.
pub(super) struct Submitted<T> {
    started: oneshot::Receiver<()>,
    result: oneshot::Receiver<T>,
}

impl Threads {
    pub(super) fn new(count: usize) -> Self {
        let shared = Shared { queue: Mutex::new(Some(JobQueue::new())), changed: Condvar::new() };
        Self { shared: Arc::new(shared), count, started: Once::new() }
    }

    pub(super) fn count(&self) -> usize {
        self.count
    }

    pub(super) fn submit<T: Send + 'static>(
        &self,
        lane: Lane,
        source: JobSource,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Submitted<T> {
        self.started.call_once(|| self.start());
        let (start, started) = oneshot::channel();
        let (finish, result) = oneshot::channel();
        let job = move || {
            if start.send(()).is_ok() {
                // The caller may have been cancelled meanwhile.
                finish.send(work()).ok();
            }
        };
        if let Some(queue) = &mut *self.shared.queue.lock() {
            queue.push(lane, source, Box::new(job));
        }
        self.shared.changed.notify_one();
        Submitted { started, result }
    }

    fn start(&self) {
        for number in 0..self.count {
            let shared = Arc::clone(&self.shared);
            let thread = std::thread::Builder::new().name(format!("hashing-{number}"));
            if let Err(error) = thread.spawn(move || run_jobs(&shared)) {
                tracing::error!(%error, "cannot start a thread for password checks");
            }
        }
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        *self.shared.queue.lock() = None;
        self.shared.changed.notify_all();
    }
}

impl<T> Submitted<T> {
    /// Only the wait for a thread has a time limit. Under overload, every job starts just before
    /// its deadline, so a limit on the whole job would discard nearly all results.
    pub(super) async fn result(self) -> Result<T, Busy> {
        let result = match timeout(MAX_WAIT, self.started).await {
            Ok(Ok(())) => self.result.await.map_err(|_| Busy),
            Ok(Err(_)) | Err(_) => Err(Busy),
        };
        result.inspect_err(|_| metrics::AUTHENTICATION_BUSY.inc())
    }
}

fn run_jobs(shared: &Shared) {
    // Connected clients take precedence over clients that are connecting: if the machine is busy
    // with password checks, network threads still run first.
    if let Err(error) = sluice_platform::lower_thread_priority() {
        tracing::debug!(%error, "cannot lower the priority of password checks");
    }
    let mut guard = shared.queue.lock();
    while let Some(queue) = &mut *guard {
        let Some((lane, job)) = queue.pop() else {
            shared.changed.wait(&mut guard);
            continue;
        };
        let time = MutexGuard::unlocked(&mut guard, || run_job(job));
        if let Some(queue) = &mut *guard {
            queue.charge(lane, time);
        }
    }
}

/// Returns how long the job took.
fn run_job(job: Job) -> Duration {
    let started = Instant::now();
    // A panic in a job must not end the thread. The panic drops the job's result sender, so the
    // caller gets `Busy`.
    if std::panic::catch_unwind(std::panic::AssertUnwindSafe(job)).is_err() {
        metrics::TASK_PANICS.inc();
    }
    started.elapsed()
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_job_times_out_only_if_it_has_not_started() {
        let threads = Threads::new(1);
        let barrier = Arc::new(Barrier::new(2));
        let in_job = Arc::clone(&barrier);
        let running = threads.submit(Lane::Passwords, None, move || {
            in_job.wait();
            in_job.wait();
        });
        let waiting = threads.submit(Lane::Passwords, None, || ());
        barrier.wait();
        let finish_late = async {
            tokio::time::sleep(2 * MAX_WAIT).await;
            barrier.wait();
        };
        let (running, waiting, ()) = tokio::join!(running.result(), waiting.result(), finish_late);
        assert_eq!((running, waiting), (Ok(()), Err(Busy)));
    }
}
