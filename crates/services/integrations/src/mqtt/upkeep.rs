//! Keeps a bridge connected even while it has nothing to send. On each new connection, publishes
//! the bridge's state and sends its retained messages.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use sluice_telemetry::clock;
use tokio::time::Instant;

use super::connection::Connection;
use super::error::BridgeError;
use super::notices::{Notices, Subject};
use super::outage::OutagePolicy;
use super::retained::RetainedSync;
use super::sender::Sender;
use super::state::StateTopic;
use crate::Inbox;

/// The delay before a new connection. It doubles, unless the last one has outlasted the maximum.
const DELAY_MIN: Duration = Duration::from_secs(1);
const DELAY_MAX: Duration = Duration::from_secs(30);
/// A failed attempt costs less than a connection, which sends all retained messages.
const OUTAGE_DELAY_MAX: Duration = Duration::from_secs(5);

pub(super) struct Upkeep {
    sender: Arc<Sender>,
    state: Option<StateTopic>,
    sync: Option<Arc<RetainedSync>>,
    /// If not set, the bridge connects only for its messages.
    is_needed: bool,
    notices: Arc<Notices>,
}

/// Tells the sender when the integration stops.
struct Running<'a>(&'a Sender);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.set_running(false);
    }
}

impl Upkeep {
    pub(super) fn new(
        sender: &Arc<Sender>,
        state: Option<StateTopic>,
        sync: Option<Arc<RetainedSync>>,
        outage: &OutagePolicy,
        notices: &Arc<Notices>,
    ) -> Self {
        let is_needed = state.is_some() || sync.is_some() || !outage.keeps_all();
        Self { sender: Arc::clone(sender), state, sync, is_needed, notices: Arc::clone(notices) }
    }

    pub(super) async fn run(&self, inbox: &dyn Inbox) -> Infallible {
        let _running = Running(&self.sender);
        match &self.state {
            // After a crash, the state is still 1.
            Some(state) => state.show_disconnected(inbox),
            None if !self.is_needed => std::future::pending::<!>().await,
            None => {}
        }
        let mut delay = Duration::ZERO;
        let mut last_number = 0;
        let oldest_queued_ms = || inbox.oldest_unsent_ms().unwrap_or_else(clock::wall_ms);
        loop {
            // The next connection gets the messages since this time from the queue.
            let queued_ms = oldest_queued_ms();
            tokio::time::sleep(delay).await;
            let started = Instant::now();
            let connected = self.sender.lock().await.connection().await;
            let has_connected = connected.is_ok();
            let max_delay = if has_connected { DELAY_MAX } else { OUTAGE_DELAY_MAX };
            let error = match connected {
                Ok((connection, number)) => {
                    let is_next = number == std::mem::replace(&mut last_number, number) + 1;
                    let before_ms = if is_next { queued_ms } else { oldest_queued_ms() };
                    self.attend(&connection, inbox, before_ms).await
                }
                Err(error) => error,
            };
            self.notices.set(Subject::Connection, Some(self.explain(&error)));
            if started.elapsed() > DELAY_MAX {
                delay = Duration::ZERO;
            }
            delay = (2 * delay).clamp(DELAY_MIN, max_delay);
            if !has_connected {
                inbox.not_connected(error.to_string(), delay);
            }
        }
    }

    /// A broker that forbids retained messages or the state topic often gives no reason.
    fn explain(&self, error: &BridgeError) -> String {
        let has_will = self.state.as_ref().and_then(StateTopic::will).is_some();
        let is_refused =
            error.is_unexplained_close() || matches!(error, BridgeError::Refused { .. });
        let advice = "; if it forbids retained messages on stateTopic, set stateLocalOnly";
        format!("not connected: {error}{}", if has_will && is_refused { advice } else { "" })
    }

    /// Returns when the connection has ended.
    async fn attend(
        &self,
        connection: &Connection,
        inbox: &dyn Inbox,
        before_ms: u64,
    ) -> BridgeError {
        inbox.connected();
        self.notices.set(Subject::Connection, None);
        let _shown = self.state.as_ref().map(|state| state.show_connected(inbox));
        if let Some(announcement) = self.state.as_ref().and_then(StateTopic::announcement) {
            let (_, error) = self.sender.lock().await.send(&[&announcement], &|| false).await;
            let notice = error.map(|error| format!("cannot publish to stateTopic: {error}"));
            self.notices.set(Subject::Connection, notice);
        }
        if let Some(sync) = &self.sync {
            self.notices.set(Subject::SentRetained, sync.send_all(inbox, before_ms).await);
        }
        connection.closed().await
    }
}
