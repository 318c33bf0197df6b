//! Decides when the next checkpoint begins.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    #[default]
    Regular,
    Soon,
    Now,
}

/// The delays before the next checkpoint, by urgency.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CheckpointDelays {
    pub(crate) urgent: Duration,
    pub(crate) soon: Duration,
    pub(crate) regular: Duration,
}

/// Asks for a checkpoint before it is due.
#[derive(Debug, Default)]
pub(crate) struct CheckpointTrigger {
    urgency: Mutex<Urgency>,
    wake: Notify,
    stop: AtomicBool,
}

impl CheckpointTrigger {
    /// Asks for a checkpoint as soon as possible, to free memory.
    pub(crate) fn request_now(&self) {
        self.request(Urgency::Now);
    }

    /// Asks for a checkpoint after a short delay, to store a large number of acknowledgements or to
    /// delete expired messages.
    pub(crate) fn request_soon(&self) {
        self.request(Urgency::Soon);
    }

    fn request(&self, requested: Urgency) {
        let mut urgency = self.urgency.lock();
        if *urgency < requested {
            *urgency = requested;
            drop(urgency);
            self.wake.notify_one();
        }
    }

    pub(crate) fn stop(&self) {
        self.stop.store(true, Ordering::Release);
        self.wake.notify_one();
    }

    pub(crate) fn stopped(&self) -> bool {
        self.stop.load(Ordering::Acquire)
    }

    /// Waits until the next checkpoint is due, or until shutdown.
    pub(crate) async fn wait(&self, delays: CheckpointDelays) {
        let started = Instant::now();
        while !self.stopped() {
            let delay = match *self.urgency.lock() {
                Urgency::Regular => delays.regular,
                Urgency::Soon => delays.soon,
                Urgency::Now => delays.urgent,
            };
            let left = delay.saturating_sub(started.elapsed());
            if left.is_zero() {
                break;
            }
            // A request may have shortened the delay.
            drop(tokio::time::timeout(left, self.wake.notified()).await);
        }
        *self.urgency.lock() = Urgency::Regular;
    }
}
