//! Keeps the expiry of sessions correct when the wall clock jumps.

use std::sync::Arc;
use std::time::Duration;

use sluice_telemetry::clock;

use crate::engine::Engine;
use crate::state::registry::Registry;

const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Offline sessions are stored again only if the wall clock has jumped by at least this much.
const MIN_CLOCK_JUMP_MS: u64 = 60_000;
/// After such a jump, sessions are stored in pages of this size, with a pause after each page.
/// Otherwise, publishers would have to wait until the log has stored all sessions, possibly
/// millions.
const CLOCK_JUMP_PAGE_SIZE: usize = 1000;
const CLOCK_JUMP_PAGE_PAUSE: Duration = Duration::from_millis(100);

/// Compares the wall clock with the steady clock.
pub(crate) struct ClockCheck {
    registry: Arc<Registry>,
    engine: Arc<dyn Engine>,
}

impl ClockCheck {
    pub(crate) fn new(registry: &Arc<Registry>, engine: &Arc<dyn Engine>) -> Arc<Self> {
        Arc::new(Self { registry: Arc::clone(registry), engine: Arc::clone(engine) })
    }

    /// Stores the rows of offline sessions again after the wall clock has jumped. The sessions keep
    /// their remaining time until expiry, but their rows contain wall-clock times. With the old
    /// rows, the sessions would end too early or too late after a restart.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut stored_offset_ms = 0;
        loop {
            tokio::time::sleep(CLOCK_CHECK_INTERVAL).await;
            let offset_ms = clock::wall_offset_ms();
            if offset_ms.abs_diff(stored_offset_ms) < MIN_CLOCK_JUMP_MS {
                continue;
            }
            let mut clients = self.registry.clients_after("", CLOCK_JUMP_PAGE_SIZE);
            while let Some(last) = clients.last().cloned() {
                for client_id in &clients {
                    let mut locked = self.registry.lock(client_id).await;
                    if let Some(session) = locked.session()
                        && session.offline_since_ms.is_some()
                        && session.default_lifetime.is_none()
                    {
                        self.engine.store(client_id, session);
                    }
                }
                tokio::time::sleep(CLOCK_JUMP_PAGE_PAUSE).await;
                clients = self.registry.clients_after(last.as_str(), CLOCK_JUMP_PAGE_SIZE);
            }
            let forward_s = (offset_ms - stored_offset_ms) / 1000;
            tracing::warn!(
                forward_s,
                "the wall clock has jumped; offline sessions keep their remaining time"
            );
            stored_offset_ms = offset_ms;
        }
    }
}
