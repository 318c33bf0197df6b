//! Waits for the outcome of a single append. For frequent appends, implement [`AppendCallback`].

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::callback::{AppendCallback, AppendOutcome};

struct OneshotCallback(Mutex<Option<oneshot::Sender<AppendOutcome>>>);

impl AppendCallback for OneshotCallback {
    fn on_complete(&self, _append_id: u64, outcome: AppendOutcome) {
        if let Some(sender) = self.0.lock().take() {
            // If the receiver was dropped, nobody needs the outcome.
            sender.send(outcome).ok();
        }
    }
}

/// The pending outcome of one append. If the storage engine drops the callback without calling it,
/// the outcome is [`AppendOutcome::InDoubt`].
#[derive(Debug)]
pub struct PendingAppend {
    receiver: oneshot::Receiver<AppendOutcome>,
    /// The outcome is cached, because the channel returns it only once.
    cached: Option<AppendOutcome>,
}

impl PendingAppend {
    /// Waits for the outcome. Can be called again after it has returned. Cancel safe: yes.
    pub async fn outcome(&mut self) -> AppendOutcome {
        if let Some(cached) = self.cached {
            return cached;
        }
        let outcome = (&mut self.receiver).await.unwrap_or(AppendOutcome::InDoubt);
        self.cached = Some(outcome);
        outcome
    }
}

/// Returns a callback to pass to one append, and a [`PendingAppend`] that waits for its outcome.
pub fn pending_append() -> (Arc<dyn AppendCallback>, PendingAppend) {
    let (sender, receiver) = oneshot::channel();
    (Arc::new(OneshotCallback(Mutex::new(Some(sender)))), PendingAppend { receiver, cached: None })
}

/// A callback that only logs failures. The string describes the data, for the log line.
#[derive(Debug)]
pub struct WarnOnFailure(pub &'static str);

impl AppendCallback for WarnOnFailure {
    fn on_complete(&self, _append_id: u64, outcome: AppendOutcome) {
        match outcome {
            AppendOutcome::Stored(_) => {}
            AppendOutcome::NotStored | AppendOutcome::InDoubt => {
                tracing::warn!(what = self.0, ?outcome, "a change could not be stored");
            }
        }
    }
}
