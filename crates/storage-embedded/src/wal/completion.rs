//! Reports the outcomes of a *group* of appends, which the log has written together. Large groups
//! use several threads (docs/decisions/027).
//!
//! The callback of a publisher's append writes PUBACK to the socket. With many publishers,
//! these writes take far longer than the sync that they share.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};
use sluice_storage::{AppendCallback, AppendOutcome};
use sluice_telemetry::task;
use tokio::runtime::Handle;

/// The average number of appends in a *job*: a list of callbacks that one thread runs in order. A
/// job takes roughly 0.1 ms.
const APPENDS_PER_JOB: usize = 16;
/// With fewer jobs than this, waking another thread is not worth the cost.
const JOBS_MIN: usize = 4;

/// The outcome of an append, and the callback that waits for it.
pub(super) struct Completion {
    pub(super) callback: Arc<dyn AppendCallback>,
    pub(super) append_id: u64,
    pub(super) outcome: AppendOutcome,
}

impl Completion {
    pub(super) fn run_callback(&self) {
        self.callback.on_complete(self.append_id, self.outcome);
    }

    /// Assigns the append to one of `jobs` jobs. All appends of a callback go to the same job, so
    /// they keep their order. The callback's address selects the job. It is hashed, because aligned
    /// addresses would not spread evenly.
    fn job_index(&self, jobs: usize) -> usize {
        let address = Arc::as_ptr(&self.callback).addr();
        ahash::RandomState::with_seeds(0, 0, 0, 0).hash_one(address) as usize % jobs
    }
}

/// Runs the callbacks in order. If one panics, the others still get their outcomes.
fn run_each(completions: &[Completion]) {
    for completion in completions {
        // The panic hook has already reported the panic.
        drop(catch_unwind(AssertUnwindSafe(|| completion.run_callback())));
    }
}

/// Runs the callbacks of a group. Without a runtime, it uses only the calling thread.
#[derive(Default)]
pub(super) struct CompletionRunner {
    /// The runtime whose worker threads help.
    runtime: Option<Handle>,
}

impl CompletionRunner {
    /// Lets the worker threads of the current Tokio runtime help, if there is one.
    pub(super) fn with_current_runtime() -> Self {
        let runtime = Handle::try_current().ok();
        Self { runtime: runtime.filter(|runtime| runtime.metrics().num_workers() > 1) }
    }

    /// Runs all callbacks, and waits until they have returned. A callback that does not allow
    /// [parallel calls](AppendCallback::may_run_in_parallel) runs after all earlier appends have
    /// completed, and before all later ones.
    pub(super) fn run(&self, completions: impl Iterator<Item = Completion>) {
        let mut parallel = Vec::with_capacity(completions.size_hint().1.unwrap_or(0));
        for completion in completions {
            if completion.callback.may_run_in_parallel() {
                parallel.push(completion);
            } else {
                self.run_in_parallel(std::mem::take(&mut parallel));
                completion.run_callback();
            }
        }
        self.run_in_parallel(parallel);
    }

    /// Splits the appends into jobs, if there are enough of them. The caller works through the jobs
    /// itself, and other threads join in as they become free. So it never waits for a thread that
    /// is busy with something else.
    fn run_in_parallel(&self, completions: Vec<Completion>) {
        let job_count = completions.len() / APPENDS_PER_JOB;
        let Some(runtime) = self.runtime.as_ref().filter(|_| job_count >= JOBS_MIN) else {
            return run_each(&completions);
        };
        let jobs = Arc::new(Jobs::new(completions, job_count));
        // Subtract one, because the calling thread also runs jobs and occupies a processor.
        let helpers = runtime.metrics().num_workers().min(job_count) - 1;
        for _ in 0..helpers {
            let jobs = Arc::clone(&jobs);
            task::spawn_on(runtime, "log helper", async move {
                while jobs.run_next() {
                    // The connections on this thread must not wait for the whole group.
                    tokio::task::yield_now().await;
                }
            });
        }
        while jobs.run_next() {}
        jobs.wait_until_finished();
    }
}

struct Jobs {
    waiting: Mutex<Vec<Vec<Completion>>>,
    /// The number of jobs that are waiting or running.
    unfinished: Mutex<usize>,
    all_finished: Condvar,
}

impl Jobs {
    fn new(completions: Vec<Completion>, count: usize) -> Self {
        let mut jobs: Vec<_> = (0..count).map(|_| Vec::with_capacity(APPENDS_PER_JOB)).collect();
        for completion in completions {
            jobs[completion.job_index(count)].push(completion);
        }
        Self {
            waiting: Mutex::new(jobs),
            unfinished: Mutex::new(count),
            all_finished: Condvar::new(),
        }
    }

    /// Runs a job. Returns `false` if none is waiting.
    fn run_next(&self) -> bool {
        let Some(job) = self.waiting.lock().pop() else { return false };
        run_each(&job);
        // Count the job as finished before its callbacks are dropped. A callback can hold the last
        // handle of the log, and dropping that handle waits for the log thread.
        let mut unfinished = self.unfinished.lock();
        *unfinished -= 1;
        if *unfinished == 0 {
            self.all_finished.notify_one();
        }
        true
    }

    fn wait_until_finished(&self) {
        self.all_finished.wait_while(&mut self.unfinished.lock(), |unfinished| *unfinished > 0);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::mpsc;
    use std::time::Duration;

    use tokio::runtime::{Builder, Runtime};
    use tokio::time::Instant;

    use super::*;

    /// A callback that calls a function with each append ID, and allows parallel calls.
    struct ParallelCallback<F>(F);

    impl<F: Fn(u64) + Send + Sync> AppendCallback for ParallelCallback<F> {
        fn on_complete(&self, append_id: u64, _outcome: AppendOutcome) {
            self.0(append_id);
        }

        fn may_run_in_parallel(&self) -> bool {
            true
        }
    }

    /// Like [`ParallelCallback`], but does not allow parallel calls.
    struct SerialCallback<F>(F);

    impl<F: Fn(u64) + Send + Sync> AppendCallback for SerialCallback<F> {
        fn on_complete(&self, append_id: u64, _outcome: AppendOutcome) {
            self.0(append_id);
        }
    }

    fn start_runner(workers: usize) -> (Runtime, CompletionRunner) {
        let runtime = Builder::new_multi_thread().worker_threads(workers).build().unwrap();
        let runner = runtime.block_on(async { CompletionRunner::with_current_runtime() });
        (runtime, runner)
    }

    fn completion(callback: Arc<dyn AppendCallback>, append_id: u64) -> Completion {
        Completion { callback, append_id, outcome: AppendOutcome::NotStored }
    }

    #[test]
    fn several_threads_run_the_callbacks_of_a_large_group() {
        let (_runtime, runner) = start_runner(4);
        let threads = Arc::new(Mutex::new(HashSet::new()));
        let deadline = Instant::now() + Duration::from_secs(60);
        let wait_for_others = |threads: Arc<Mutex<HashSet<_>>>| {
            move |_| {
                threads.lock().insert(std::thread::current().id());
                while threads.lock().len() < 4 && Instant::now() < deadline {
                    std::thread::yield_now();
                }
            }
        };
        let callback = || Arc::new(ParallelCallback(wait_for_others(Arc::clone(&threads))));
        runner.run((0..1000).map(|append_id| completion(callback(), append_id)));
        assert!(threads.lock().len() >= 4 && Instant::now() < deadline, "4 threads ran at once");
    }

    /// Each publisher's appends must complete in order (INV-3). A claim (the row with which a new
    /// connection takes over a session) must complete after the older connection's earlier appends.
    #[test]
    fn appends_keep_their_order_per_callback_and_around_a_claim() {
        let (_runtime, runner) = start_runner(4);
        let completed = Arc::new(Mutex::new(Vec::new()));
        let record = {
            let completed = Arc::clone(&completed);
            move |append_id| {
                std::thread::sleep(Duration::from_micros(10));
                completed.lock().push(append_id);
            }
        };
        let publishers: Vec<_> =
            (0..100).map(|_| Arc::new(ParallelCallback(record.clone()))).collect();
        let claim = Arc::new(SerialCallback(record));
        runner.run((0..1000).map(|append_id| match append_id {
            500 => completion(Arc::<SerialCallback<_>>::clone(&claim), append_id),
            _ => completion(
                Arc::<ParallelCallback<_>>::clone(&publishers[append_id as usize % 100]),
                append_id,
            ),
        }));

        let completed = completed.lock();
        assert_eq!((completed.len(), completed[500]), (1000, 500));
        assert!(completed[..500].iter().all(|append_id| *append_id < 500));
        for publisher in 0..100 {
            assert!(completed.iter().filter(|append_id| *append_id % 100 == publisher).is_sorted());
        }
    }

    #[test]
    fn a_callback_that_panics_does_not_affect_the_others() {
        let (_runtime, runner) = start_runner(4);
        for appends in [10, 1000] {
            let (sender, completed) = mpsc::sync_channel(1000);
            let record = move |append_id| {
                assert!(append_id != 3, "on purpose");
                sender.send(append_id).unwrap();
            };
            let callback = || Arc::new(ParallelCallback(record.clone()));
            runner.run((0..appends).map(|append_id| completion(callback(), append_id)));
            assert_eq!(completed.try_iter().count() as u64, appends - 1);
        }
    }

    #[test]
    fn the_log_does_not_wait_for_busy_workers() {
        let (runtime, runner) = start_runner(2);
        let (started, has_started) = mpsc::sync_channel(1);
        let block_worker = |_| {
            let (release, is_released) = mpsc::sync_channel::<()>(1);
            let started = started.clone();
            task::spawn_on(runtime.handle(), "busy", async move {
                started.send(()).unwrap();
                is_released.recv().ok();
            });
            has_started.recv().unwrap();
            release
        };
        let _releases: Vec<_> = (0..2).map(block_worker).collect();
        let (sender, completed) = mpsc::sync_channel(1000);
        let record = move |append_id| sender.send(append_id).unwrap();
        runner.run((0..1000).map(|n| completion(Arc::new(ParallelCallback(record.clone())), n)));
        assert_eq!(completed.try_iter().count(), 1000);
    }
}
