//! The state that all threads of a benchmark share.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::plan::LoadPlan;
use super::tally::{SharedTally, Tally, Timeline};

pub(super) const SECOND_NS: u64 = 1_000_000_000;

#[derive(Debug)]
pub(super) struct RunState {
    pub(super) plan: LoadPlan,
    /// The counters of each worker thread.
    pub(super) tallies: Vec<SharedTally>,
    /// Set once, at the end of the connect phase.
    pub(super) timeline: OnceLock<Timeline>,
    stop: AtomicBool,
    created: Instant,
    /// The text of the first error. Later errors are only counted.
    first_error: Mutex<Option<String>>,
}

impl RunState {
    pub(super) fn new(plan: LoadPlan) -> RunState {
        let tallies = (0..plan.args.threads).map(|_| SharedTally::default()).collect();
        RunState {
            plan,
            tallies,
            timeline: OnceLock::new(),
            stop: AtomicBool::new(false),
            created: Instant::now(),
            first_error: Mutex::new(None),
        }
    }

    /// Monotonic time since the start of the benchmark. Publishers put it into payloads as the send
    /// time.
    #[inline]
    pub(super) fn now_ns(&self) -> u64 {
        self.created.elapsed().as_nanos() as u64
    }

    pub(super) fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    pub(super) fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    pub(super) fn report_error(&self, text: impl FnOnce() -> String) {
        self.first_error.lock().get_or_insert_with(text);
    }

    pub(super) fn first_error(&self) -> Option<String> {
        self.first_error.lock().clone()
    }

    /// The first error since the previous call.
    pub(super) fn take_error(&self) -> Option<String> {
        self.first_error.lock().take()
    }

    pub(super) fn sum(&self) -> Tally {
        Tally::sum(&self.tallies)
    }
}
