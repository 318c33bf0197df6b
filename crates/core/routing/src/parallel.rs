//! Delivers a large batch in parallel on all worker threads (docs/decisions/027).
//!
//! The dispatcher waits for all jobs before it continues, so batches never overtake each other.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_telemetry::task;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// A socket write takes about as long as encoding this many messages.
const WRITE_COST: usize = 40;
/// The amount of work per job, measured in encoded messages. A job takes roughly 0.1 ms.
const JOB_COST: usize = 32 * WRITE_COST;
/// With fewer jobs than this, waking another thread is not worth the cost.
const JOBS_MIN: usize = 4;

pub(crate) fn worker_threads() -> usize {
    Handle::current().metrics().num_workers()
}

/// Whether several threads should send these copies. A *copy* is one message for one recipient.
pub(crate) fn is_large_fan_out(recipients: usize, copies: usize) -> bool {
    recipients > 1
        && recipients * WRITE_COST + copies >= JOBS_MIN * JOB_COST
        && worker_threads() > 1
}

/// Splits recipients into lists, one per job.
pub(crate) fn split_recipients<T>(recipients: Vec<T>, copies: impl Fn(&T) -> usize) -> Vec<Vec<T>> {
    let mut lists = Vec::new();
    let mut list = Vec::new();
    let mut cost = 0;
    for recipient in recipients {
        cost += WRITE_COST + copies(&recipient);
        list.push(recipient);
        if cost >= JOB_COST {
            lists.push(std::mem::take(&mut list));
            cost = 0;
        }
    }
    if !list.is_empty() {
        lists.push(list);
    }
    lists
}

/// Runs short jobs, and returns their results in the same order.
///
/// The caller works through the jobs itself, and other threads join in as they become free. So the
/// caller never waits for a thread that is busy with something else.
pub(crate) async fn run_all<J>(jobs: Vec<J>) -> Vec<J::Output>
where
    J: Future<Output: Send> + Send + 'static,
{
    // Spawn one more helper task than needed, because the last one stays in the LIFO slot of this
    // thread, where Tokio's other threads cannot steal it.
    let helpers = if jobs.len() > 1 { worker_threads().min(jobs.len()) } else { 0 };
    let (senders, receivers): (Vec<_>, Vec<_>) = jobs.iter().map(|_| oneshot::channel()).unzip();
    let waiting: Arc<WaitingJobs<J>> =
        Arc::new(Mutex::new(jobs.into_iter().zip(senders).collect()));
    for _ in 0..helpers {
        let waiting = Arc::clone(&waiting);
        task::spawn("dispatcher helper", async move {
            while run_next(&waiting).await {
                // The connections on this thread must not wait for the whole batch.
                tokio::task::yield_now().await;
            }
        });
    }
    while run_next(&waiting).await {}
    let mut results = Vec::with_capacity(receivers.len());
    for receiver in receivers {
        results.push(receiver.await.expect("a job ends without a result only if it panics"));
    }
    results
}

/// The jobs that have not started, each with the sender for its result.
type WaitingJobs<J> = Mutex<VecDeque<(J, oneshot::Sender<<J as Future>::Output>)>>;

/// Runs a job. Returns `false` if none is waiting, or if [`run_all`] was cancelled.
async fn run_next<J: Future>(waiting: &WaitingJobs<J>) -> bool {
    let Some((job, sender)) = waiting.lock().pop_front() else { return false };
    sender.send(job.await).is_ok()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use tokio::time::Instant;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 8)]
    async fn jobs_run_at_the_same_time_and_their_results_keep_their_order() {
        let running = Arc::new(AtomicUsize::new(0));
        let deadline = Instant::now() + Duration::from_mins(1);
        let job = |number| {
            let running = Arc::clone(&running);
            async move {
                running.fetch_add(1, Ordering::SeqCst);
                while running.load(Ordering::SeqCst) < 4 {
                    assert!(Instant::now() < deadline, "the jobs do not run at the same time");
                    std::thread::yield_now();
                }
                number
            }
        };
        let results = task::spawn("dispatcher", run_all((0..8).map(job).collect())).await;
        assert_eq!(results.unwrap(), [0, 1, 2, 3, 4, 5, 6, 7]);
    }
}
