//! One deadline for the whole shutdown. The steps have timeouts of their own, but these add up to
//! more than a service manager allows before it kills the process.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

/// The time for all steps other than waiting for connections to end. In a cluster, the gradual
/// disconnection of clients takes up to half of this time. With the default settings, the whole
/// shutdown must take less than the 40 s that the Compose files and docs/cluster.md allow.
const OTHER_STEPS: Duration = Duration::from_secs(20);

/// Ends the process with exit code 1 if a shutdown takes too long. This has the same effect as a
/// crash, so acknowledged messages survive (INV-2 in ARCHITECTURE.md).
pub(super) struct ShutdownDeadline {
    timeout: Duration,
    step: Arc<Mutex<&'static str>>,
}

impl ShutdownDeadline {
    pub(super) fn new(connections_timeout: Duration) -> Self {
        let step = Arc::new(Mutex::new("cancelling the startup"));
        Self { timeout: connections_timeout + OTHER_STEPS, step }
    }

    /// Starts the countdown. It cannot be cancelled, because the process is about to exit. A second
    /// call does not extend it.
    ///
    /// A Tokio timeout would not work here: cancelling a step drops the storage engine, which
    /// blocks until its threads have ended, and those may be waiting for Kafka or the disk.
    pub(super) fn start(&self) {
        let timeout = self.timeout;
        let step = Arc::clone(&self.step);
        let exit_after_timeout = move || {
            std::thread::sleep(timeout);
            let unfinished: &str = *step.lock();
            tracing::error!(
                unfinished,
                ?timeout,
                "shutdown timed out, stopping now; the next start recovers as after a crash"
            );
            std::process::exit(1);
        };
        let thread = std::thread::Builder::new().name("shutdown".to_owned());
        if let Err(error) = thread.spawn(exit_after_timeout) {
            tracing::warn!(%error, "cannot start a thread, shutting down without a deadline");
        }
    }

    /// Records the step that begins now, so that a timeout can report it.
    pub(super) fn set_step(&self, step: &'static str) {
        *self.step.lock() = step;
    }
}
