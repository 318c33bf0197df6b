//! Slows the publishers of a cluster to the rate at which its nodes can route (docs/decisions/034).
//!
//! A node's *backlog* consists of the messages that it has read from the log, but not yet passed to
//! its dispatcher. While the backlog is large, the node is *overloaded*. It pauses its own heavy
//! publishers, and writes a *pause request* to the log, so that the other nodes pause theirs.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::ids::RunId;

/// A node becomes overloaded when its backlog reaches either size, and recovers below half of both.
/// The buffer for the backlog is larger, because publishers take a moment to pause.
const HIGH_WATER_MESSAGES: usize = 32_768;
const HIGH_WATER_BYTES: usize = 16 << 20;
/// A request expires after this time, so that a faulty node cannot stop the whole cluster.
const REQUEST_LIFETIME: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub struct Backpressure {
    state: Mutex<LoadState>,
    /// Wakes the thread that writes this node's requests to the log.
    overload_changed: Condvar,
    /// Wakes the task that pauses and resumes publishers.
    pause_changed: Notify,
}

#[derive(Debug, Default)]
struct LoadState {
    is_overloaded: bool,
    /// How often this node has become overloaded.
    overloads: u64,
    /// Whether this node has reached the end of the log since it started, and since its queues
    /// were last unavailable. Until then, it requests no pause, because publishers are not the
    /// cause of its backlog.
    has_caught_up: bool,
    queues_are_unavailable: bool,
    /// When the request of each other node expires. The key is the node's run.
    requests: HashMap<RunId, Instant>,
}

impl LoadState {
    fn own_request(&self) -> Option<u64> {
        (self.is_overloaded && self.has_caught_up).then_some(self.overloads)
    }
}

impl Backpressure {
    /// Whether this node must pause its heavy publishers.
    pub fn should_pause_publishers(&self) -> bool {
        let mut state = self.state.lock();
        let now = Instant::now();
        state.requests.retain(|_, expiry| *expiry > now);
        state.is_overloaded || !state.requests.is_empty()
    }

    /// Waits until [`Self::should_pause_publishers`] may have changed. It does not return when a
    /// request expires, so the caller must also poll. Only one task may wait. Cancel safe: yes.
    pub async fn changed(&self) {
        self.pause_changed.notified().await;
    }

    /// Records whether this node's writes to the durable queues are failing.
    pub fn set_queues_unavailable(&self, are_unavailable: bool) {
        let mut state = self.state.lock();
        state.queues_are_unavailable = are_unavailable;
        if are_unavailable && std::mem::take(&mut state.has_caught_up) {
            self.overload_changed.notify_one();
        }
    }

    // === called by the storage engine ===

    /// Call this whenever the backlog changes.
    pub fn set_backlog(&self, messages: usize, bytes: usize) {
        let mut state = self.state.lock();
        let is_overloaded = if state.is_overloaded {
            messages >= HIGH_WATER_MESSAGES / 2 || bytes >= HIGH_WATER_BYTES / 2
        } else {
            messages >= HIGH_WATER_MESSAGES || bytes >= HIGH_WATER_BYTES
        };
        if is_overloaded != state.is_overloaded {
            state.is_overloaded = is_overloaded;
            state.overloads += u64::from(is_overloaded);
            self.overload_changed.notify_one();
            self.pause_changed.notify_one();
        }
    }

    /// Marks this node as caught up, unless it is overloaded or its queues are unavailable.
    pub fn reached_end_of_log(&self) {
        let mut state = self.state.lock();
        if !state.is_overloaded && !state.queues_are_unavailable {
            state.has_caught_up = true;
        }
    }

    /// Returns the number of this node's pause request, or `None` if it wants no pause. Blocks
    /// until the result differs from `previous`, or for at most `timeout`.
    pub fn wait_for_request_change(&self, previous: Option<u64>, timeout: Duration) -> Option<u64> {
        let mut state = self.state.lock();
        if state.own_request() == previous {
            self.overload_changed.wait_for(&mut state, timeout);
        }
        state.own_request()
    }

    /// Records that another node has made or withdrawn a request.
    pub fn set_request(&self, run: RunId, wants_pause: bool) {
        let mut state = self.state.lock();
        if wants_pause {
            state.requests.insert(run, Instant::now() + REQUEST_LIFETIME);
        } else {
            state.requests.remove(&run);
        }
        self.pause_changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    /// Whether the node pauses its own publishers, and whether it asks the others to.
    fn pauses(node: &Backpressure) -> (bool, bool) {
        (
            node.should_pause_publishers(),
            node.wait_for_request_change(None, Duration::ZERO).is_some(),
        )
    }

    #[test]
    fn publishers_pause_until_the_backlog_has_halved() {
        let node = Backpressure::default();
        node.reached_end_of_log();
        for (messages, mib, is_paused) in [
            (30_000, 15, false),
            (40_000, 1, true),
            (30_000, 1, true),
            (20_000, 1, true),
            (10_000, 1, false),
            (20, 20, true),
            (10, 10, true),
            (5, 5, false),
        ] {
            node.set_backlog(messages, mib << 20);
            assert_eq!(pauses(&node), (is_paused, is_paused), "{messages} messages");
        }
    }

    #[test]
    fn each_overload_has_a_new_request() {
        let node = Backpressure::default();
        node.reached_end_of_log();
        node.set_backlog(100_000, 0);
        let first = node.wait_for_request_change(None, Duration::ZERO);
        node.set_backlog(0, 0);
        node.set_backlog(100_000, 0);
        assert!(node.wait_for_request_change(first, Duration::ZERO) > first);
    }

    #[test]
    fn a_node_that_is_replaying_the_log_pauses_only_its_own_publishers() {
        let node = Backpressure::default();
        node.set_backlog(100_000, 0);
        node.reached_end_of_log();
        assert_eq!(pauses(&node), (true, false));
    }

    #[test]
    fn a_node_requests_no_pause_while_its_queue_writes_fail() {
        let node = Backpressure::default();
        node.reached_end_of_log();
        node.set_queues_unavailable(true);
        node.reached_end_of_log();
        node.set_backlog(100_000, 0);
        assert_eq!(pauses(&node), (true, false));
        node.set_queues_unavailable(false);
        assert_eq!(pauses(&node), (true, false));

        node.set_backlog(0, 0);
        node.reached_end_of_log();
        node.set_backlog(100_000, 0);
        assert_eq!(pauses(&node), (true, true));
    }

    #[tokio::test(start_paused = true)]
    async fn publishers_resume_when_all_requests_are_withdrawn_or_have_expired() {
        let node = Backpressure::default();
        node.set_request(RunId::new(1), true);
        node.set_request(RunId::new(1), false);
        assert!(!node.should_pause_publishers());
        node.set_request(RunId::new(2), true);
        node.set_request(RunId::new(1), false);
        assert!(node.should_pause_publishers());
        advance(REQUEST_LIFETIME).await;
        assert!(!node.should_pause_publishers());
    }
}
