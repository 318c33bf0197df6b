//! The simulated network link from a node to the shared log and queues.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

use super::{LinkFaults, Traffic};
use crate::memory::Rng;

pub(super) struct Link {
    state: Mutex<LinkState>,
    changed: Notify,
}

struct LinkState {
    faults: LinkFaults,
    rng: Rng,
    is_closed: bool,
}

/// The node could not reach the service before the deadline.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unreachable;

impl Link {
    pub(super) fn new(rng: Rng) -> Self {
        let state = LinkState { faults: LinkFaults::default(), rng, is_closed: false };
        Self { state: Mutex::new(state), changed: Notify::new() }
    }

    pub(super) fn set_faults(&self, faults: LinkFaults) {
        self.state.lock().faults = faults;
        self.changed.notify_waiters();
    }

    /// Simulates a power failure: nothing that the node does from now on has any effect.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state.lock().is_closed
    }

    fn is_blocked(&self, traffic: Traffic) -> bool {
        let state = self.state.lock();
        state.faults.blocked.contains(&traffic) || state.is_closed
    }

    /// Simulates the transfer of a request or a response: waits for a random delay, and then for as
    /// long as this traffic is blocked.
    pub(super) async fn transfer(&self, traffic: Traffic) {
        let delay = self.state.lock().faults.delay;
        let delay = self.random_delay(delay);
        if !delay.is_zero() {
            sleep(delay).await;
        }
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if !self.is_blocked(traffic) {
                return;
            }
            changed.await;
        }
    }

    /// Like [`Self::transfer`], but gives up at the deadline.
    pub(super) async fn transfer_until(
        &self,
        traffic: Traffic,
        deadline: Instant,
    ) -> Result<(), Unreachable> {
        timeout_at(deadline, self.transfer(traffic)).await.map_err(|_| Unreachable)
    }

    /// Returns a random delay below `max`.
    pub(super) fn random_delay(&self, max: Duration) -> Duration {
        let max_micros = u64::try_from(max.as_micros()).unwrap_or(u64::MAX);
        match max_micros {
            0 => Duration::ZERO,
            _ => Duration::from_micros(self.random_below(max_micros)),
        }
    }

    /// Returns a random number below `bound`.
    pub(super) fn random_below(&self, bound: u64) -> u64 {
        self.state.lock().rng.below(bound)
    }

    pub(super) fn rejects_messages(&self) -> bool {
        self.state.lock().faults.rejects_messages
    }

    /// Decides at random whether the next request to the log gets no response. If so, returns
    /// `Some(is_stored)`.
    pub(super) fn random_in_doubt(&self) -> Option<bool> {
        let in_doubt_per_mille = u64::from(self.state.lock().faults.in_doubt_per_mille);
        (in_doubt_per_mille > 0 && self.random_below(1000) < in_doubt_per_mille)
            .then(|| self.random_below(2) == 0)
    }
}
