//! Keeps a listener from getting ahead of the tasks that it starts (docs/decisions/048).

use std::sync::Arc;

use sluice_telemetry::task;
use tokio::sync::Semaphore;

/// Fewer would leave clients in the listen backlog until they are about to give up.
const MAX_UNSTARTED: usize = 256;

pub(crate) struct Pace(Arc<Semaphore>);

impl Pace {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(MAX_UNSTARTED)))
    }

    /// Waits while too many earlier handshakes have not begun to run.
    pub(crate) async fn spawn(&self, handshake: impl Future<Output = ()> + Send + 'static) {
        let unstarted = Arc::clone(&self.0).acquire_owned().await;
        task::spawn("handshake", async move {
            drop(unstarted);
            handshake.await;
        });
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// This scheduler prefers the listener to the tasks that have overflowed its local queue.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_storm_cannot_fill_the_scheduler_and_slow_handshakes_hold_up_no_others() {
        let listener = async {
            let (pace, unstarted) = (Pace::new(), Arc::new(AtomicUsize::new(0)));
            let mut most = 0;
            for _ in 0..10_000 {
                most = most.max(unstarted.fetch_add(1, Ordering::Relaxed));
                let unstarted = Arc::clone(&unstarted);
                let handshake = async move {
                    unstarted.fetch_sub(1, Ordering::Relaxed);
                    pending().await
                };
                pace.spawn(handshake).await;
            }
            most
        };
        let most = task::spawn("listener", listener).await.unwrap();
        assert!(most <= 256, "{most}");
    }
}
