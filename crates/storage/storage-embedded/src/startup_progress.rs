//! Logs the current step when startup is slow.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::time::Instant;

const FIRST_LOG_AFTER: Duration = Duration::from_secs(2);
const LOG_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
struct ProgressState {
    /// `None` once startup has finished.
    step: Mutex<Option<&'static str>>,
    finished: Condvar,
    log_bytes_read: AtomicU64,
}

/// Periodically logs the current step until it is dropped. `StartupProgress::default()` never logs.
#[derive(Debug, Default)]
pub(super) struct StartupProgress {
    shared: Arc<ProgressState>,
}

impl StartupProgress {
    /// Starts the thread that logs, with `step` as the current step.
    pub(super) fn watch(step: &'static str) -> Self {
        let shared =
            Arc::new(ProgressState { step: Mutex::new(Some(step)), ..ProgressState::default() });
        let watched = Arc::clone(&shared);
        let builder = std::thread::Builder::new().name("sluice-start".into());
        // If the thread cannot start, only these log lines are missing.
        drop(builder.spawn(move || watched.report()));
        Self { shared }
    }

    pub(super) fn step(&self, step: &'static str) {
        *self.shared.step.lock() = Some(step);
    }

    pub(super) fn add_read_bytes(&self, bytes: u64) {
        self.shared.log_bytes_read.fetch_add(bytes, Ordering::Relaxed);
    }
}

impl Drop for StartupProgress {
    fn drop(&mut self) {
        *self.shared.step.lock() = None;
        self.shared.finished.notify_all();
    }
}

impl ProgressState {
    fn report(&self) {
        let started = Instant::now();
        let mut step = self.step.lock();
        let mut next_log_after = FIRST_LOG_AFTER;
        while let Some(name) = *step {
            let left = next_log_after.saturating_sub(started.elapsed());
            if !left.is_zero() {
                self.finished.wait_for(&mut step, left);
                continue;
            }
            next_log_after += LOG_INTERVAL;
            let log_mib = self.log_bytes_read.load(Ordering::Relaxed) >> 20;
            let seconds = started.elapsed().as_secs();
            tracing::info!(step = name, seconds, log_mib, "still opening the data folder");
        }
    }
}
