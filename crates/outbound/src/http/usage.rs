//! Counts a client's requests and pooled connections, so that it opens no connection in vain.
//!
//! hyper-util returns a connection to its pool a moment after the response has ended. A request in
//! between would open a second one, which a service with a single thread would never answer.

use std::time::Duration;

use tokio::sync::watch;

/// A connection may never return, for example if the service does not read the whole request.
const MAX_WAIT: Duration = Duration::from_millis(500);

/// The number of requests in progress, minus the number of open connections.
#[derive(Clone, Default)]
pub(super) struct Usage(watch::Sender<isize>);

/// Counts a request or a connection until it is dropped.
pub(super) struct Counted(Usage, isize);

impl Usage {
    pub(super) fn request(&self) -> Counted {
        self.count(1)
    }

    pub(super) fn connection(&self) -> Counted {
        self.count(-1)
    }

    fn count(&self, change: isize) -> Counted {
        self.0.send_modify(|shortage| *shortage += change);
        Counted(self.clone(), change)
    }

    /// Waits until there are more requests than connections, or the caller has been served.
    pub(super) async fn wait_for_shortage(&self, is_served: impl Fn() -> bool) {
        let mut changes = self.0.subscribe();
        let shortage = changes.wait_for(|shortage| *shortage > 0 || is_served());
        drop(tokio::time::timeout(MAX_WAIT, shortage).await);
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        let Self(Usage(sender), change) = self;
        sender.send_modify(|shortage| *shortage -= *change);
    }
}
