//! Moves the clients of this node to other nodes: at shutdown, and while an administrator drains
//! the node before maintenance.

use std::sync::{Arc, Weak};
use std::time::Duration;

use sluice_mqtt::ReasonCode;
use sluice_storage::Peers;
use sluice_telemetry::clock;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::client::conn::EndReason;
use crate::state::registry::Registry;

/// How often a draining node checks for remaining clients.
const REMAINING_CLIENTS_INTERVAL: Duration = Duration::from_millis(100);
/// At shutdown, the rate is raised if disconnecting all clients would take longer than this.
const MAX_SHUTDOWN_SECONDS: usize = 10;
/// Load balancers need some time to notice that the node accepts no clients.
const LOAD_BALANCER_DELAY: Duration = Duration::from_secs(5);
const MAX_STEPS_PER_SECOND: usize = 10;
/// How often [`Drain::stop`] repeats its request to end all connections.
const STOP_INTERVAL: Duration = Duration::from_millis(10);

/// How far a drain has come. Times are in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default)]
pub struct DrainProgress {
    pub started_ms: u64,
    pub initial_clients: usize,
    pub disconnect_requests: usize,
    /// When the node was first found without clients.
    pub completed_ms: Option<u64>,
}

/// Knows whether this node accepts clients, and disconnects them when it does not.
pub struct Drain {
    registry: Arc<Registry>,
    peers: Option<Arc<Peers>>,
    /// Tracks each connection from its CONNECT until it has ended and its session is updated. A
    /// shutdown closes the tracker, and waits for these connections.
    connections: TaskTracker,
    /// Whether an administrator has taken the node out of service.
    draining: watch::Sender<bool>,
    progress: watch::Sender<Option<DrainProgress>>,
}

impl Drain {
    pub(crate) fn new(registry: &Arc<Registry>, peers: Option<Arc<Peers>>) -> Arc<Self> {
        Arc::new(Self {
            registry: Arc::clone(registry),
            peers,
            connections: TaskTracker::new(),
            draining: watch::Sender::new(false),
            progress: watch::Sender::new(None),
        })
    }

    /// At shutdown, disconnects the clients in steps, so that they do not all connect to the other
    /// nodes at once. MQTT 5 clients get DISCONNECT 0x8B. If `per_second` is 0, this does nothing,
    /// and `Sessions::stop` disconnects all of them at once.
    pub async fn move_clients(&self, per_second: usize) {
        if per_second > 0 {
            let per_second =
                per_second.max(self.registry.connected().div_ceil(MAX_SHUTDOWN_SECONDS));
            self.disconnect_in_steps(per_second, ReasonCode::ServerShuttingDown).await;
        }
    }

    /// Whether the node refuses new clients, and disconnects those that are connected.
    pub fn is_draining(&self) -> bool {
        *self.draining.borrow()
    }

    /// Send `true` to drain the node, and `false` to accept clients again.
    pub fn draining(&self) -> &watch::Sender<bool> {
        &self.draining
    }

    /// The value is `None` while the node is in service.
    pub fn progress(&self) -> watch::Receiver<Option<DrainProgress>> {
        self.progress.subscribe()
    }

    pub fn remaining_clients(&self) -> usize {
        self.registry.connected()
    }

    fn update_progress(&self, update: impl FnMut(&mut DrainProgress)) {
        self.progress.send_modify(|progress| progress.iter_mut().for_each(update));
    }

    /// Disconnects the clients in steps whenever the node is draining, until the task is aborted.
    /// If `per_second` is 0, all clients are disconnected at once.
    pub async fn drain_when_requested(self: Arc<Self>, per_second: usize) {
        let mut draining = self.draining.subscribe();
        while draining.wait_for(|draining| *draining).await.is_ok() {
            tracing::info!("draining this node: refusing new clients and closing connections");
            tokio::select! {
                _ = draining.wait_for(|draining| !draining) => {}
                () = self.drain(per_second) => {}
            }
            self.progress.send_replace(None);
            tracing::info!("accepting clients again");
        }
    }

    /// Disconnects all clients, and repeats this until it is cancelled: a client whose handshake
    /// was in progress can still be registered after the others were disconnected.
    async fn drain(&self, per_second: usize) {
        self.progress.send_replace(Some(DrainProgress {
            started_ms: clock::wall_ms(),
            initial_clients: self.remaining_clients(),
            ..DrainProgress::default()
        }));
        tokio::time::sleep(LOAD_BALANCER_DELAY).await;
        loop {
            self.disconnect_in_steps(per_second, ReasonCode::UseAnotherServer).await;
            if self.remaining_clients() == 0 {
                self.update_progress(|progress| {
                    progress.completed_ms.get_or_insert_with(clock::wall_ms);
                });
            }
            tokio::time::sleep(REMAINING_CLIENTS_INTERVAL).await;
        }
    }

    async fn disconnect_in_steps(&self, per_second: usize, reason: ReasonCode) {
        let (step_size, pause) = step_size_and_pause(per_second);
        let mut clients = Vec::with_capacity(self.registry.connected());
        clients.extend(self.registry.connections().map(|conn| Arc::downgrade(&conn)));
        for step in clients.chunks(step_size) {
            for conn in step.iter().filter_map(Weak::upgrade) {
                conn.end(EndReason::Server(reason));
            }
            self.update_progress(|progress| progress.disconnect_requests += step.len());
            tokio::time::sleep(pause).await;
        }
    }

    /// Whether the node is shutting down, and rejects new clients.
    pub(crate) fn is_stopping(&self) -> bool {
        self.connections.is_closed()
    }

    /// Whether this node has lost contact with its cluster. Its clients would receive nothing, so
    /// it refuses and disconnects them.
    pub(crate) fn is_isolated(&self) -> bool {
        self.peers.as_ref().is_some_and(|peers| peers.is_isolated())
    }

    /// A shutdown waits until the returned token is dropped.
    pub(crate) fn token(&self) -> TaskTrackerToken {
        self.connections.token()
    }

    /// Rejects new clients, disconnects all others, and waits for them, up to `timeout`.
    pub(crate) async fn stop(&self, timeout: Duration) {
        let connections = &self.connections;
        connections.close();
        let all_ended = async {
            loop {
                let end = EndReason::Server(ReasonCode::ServerShuttingDown);
                self.registry.connections().for_each(|conn| conn.end(end));
                // Repeat until all connections have ended, because a client whose handshake was in
                // progress may be registered later.
                if tokio::time::timeout(STOP_INTERVAL, connections.wait()).await.is_ok() {
                    break;
                }
            }
        };
        if tokio::time::timeout(timeout, all_ended).await.is_err() {
            tracing::warn!(
                connections = connections.len(),
                "closing connections that did not end in time"
            );
        }
    }
}

/// Returns how many clients to disconnect in one step, and the pause after each step. If
/// `per_second` is 0, one step disconnects all clients.
fn step_size_and_pause(per_second: usize) -> (usize, Duration) {
    if per_second == 0 {
        return (usize::MAX, Duration::ZERO);
    }
    let step_size = per_second.div_ceil(MAX_STEPS_PER_SECOND);
    (step_size, Duration::from_millis(step_size as u64 * 1000 / per_second as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_disconnected_at_the_configured_rate() {
        assert_eq!(step_size_and_pause(1), (1, Duration::from_secs(1)));
        assert_eq!(step_size_and_pause(16), (2, Duration::from_millis(125)));
        assert_eq!(step_size_and_pause(500), (50, Duration::from_millis(100)));
        assert_eq!(step_size_and_pause(0), (usize::MAX, Duration::ZERO));
    }
}
