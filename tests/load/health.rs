//! Compares what each node reports as its health with what its clients experience.

use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_harness::load::connection::Failure;
use sluice_harness::load::oracle::{TICKS_PER_SECOND, Ticks};
use sluice_harness::load::shared::{NODES, Shared};

use crate::cluster::health;

/// A node whose subscribers wait longer than this for messages is not healthy.
const MAX_HEALTHY_LAG: Ticks = 3 * TICKS_PER_SECOND;

/// The health that a node reports, and the experience of its clients.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeHealth {
    up_since: Option<Ticks>,
    down_since: Option<Ticks>,
    /// When the node began to accept its probe client, which resumes a session twice a second.
    serving_since: Option<Ticks>,
    /// When the node began to refuse its probe client.
    refusing_since: Option<Ticks>,
    lagging_since: Option<Ticks>,
    /// The longest period in which the node reported UP while it refused clients or exceeded
    /// `MAX_HEALTHY_LAG`.
    pub(crate) false_up: Ticks,
    /// How long the node reported DOWN in total.
    pub(crate) down: Ticks,
    /// The latest reason for DOWN.
    pub(crate) problem: String,
}

impl NodeHealth {
    /// `health` is an empty string if the node reports UP, and `None` if it does not answer.
    fn reported(&mut self, health: Option<String>, now: Ticks) {
        self.down += self.down_since.take().map_or(0, |since| now - since);
        match health {
            Some(problem) if problem.is_empty() => _ = self.up_since.get_or_insert(now),
            Some(problem) => {
                (self.up_since, self.down_since, self.problem) = (None, Some(now), problem);
            }
            None => self.up_since = None,
        }
    }

    fn probed(&mut self, failure: Option<Failure>, now: Ticks) {
        if failure.is_some() {
            (self.refusing_since, self.serving_since) = (self.refusing_since.or(Some(now)), None);
        } else {
            (self.refusing_since, self.serving_since) = (None, self.serving_since.or(Some(now)));
        }
    }

    fn record_lag(&mut self, lag: Ticks, now: Ticks) {
        self.lagging_since = (lag > MAX_HEALTHY_LAG).then(|| self.lagging_since.unwrap_or(now));
        let unhealthy_since = [self.refusing_since, self.lagging_since].into_iter().flatten().min();
        if let (Some(up_since), Some(unhealthy)) = (self.up_since, unhealthy_since) {
            self.false_up = self.false_up.max(now.saturating_sub(up_since.max(unhealthy)));
        }
    }
}

#[derive(Default)]
pub(crate) struct HealthWatch {
    nodes: Mutex<[NodeHealth; NODES]>,
}

impl HealthWatch {
    /// Requests the health of every node twice a second, until the test is over.
    pub(crate) fn start(
        shared: &Arc<Shared>,
        addresses: [SocketAddr; NODES],
    ) -> (Arc<HealthWatch>, Vec<JoinHandle<()>>) {
        let watch = Arc::new(HealthWatch::default());
        let poll = |node: usize| {
            let (watch, shared) = (Arc::clone(&watch), Arc::clone(shared));
            std::thread::spawn(move || {
                while !shared.is_over() {
                    let health = health(addresses[node]);
                    watch.nodes.lock()[node].reported(health, shared.now());
                    std::thread::sleep(Duration::from_millis(500));
                }
            })
        };
        let threads = (0..NODES).map(poll).collect();
        (watch, threads)
    }

    /// Records the result of a client's attempt to resume its session.
    pub(crate) fn probed(&self, node: usize, failure: Option<Failure>, now: Ticks) {
        self.nodes.lock()[node].probed(failure, now);
    }

    /// Records the lag of each node's subscribers: the age of the oldest acknowledged message that
    /// they have not received.
    pub(crate) fn record_lags(&self, lags: [Ticks; NODES], now: Ticks) {
        self.nodes.lock().iter_mut().zip(lags).for_each(|(node, lag)| node.record_lag(lag, now));
    }

    /// The time since which all nodes have been accepting resumed sessions.
    pub(crate) fn all_serving_since(&self) -> Option<Ticks> {
        let nodes = self.nodes.lock();
        nodes.iter().try_fold(0, |latest, node| Some(node.serving_since?.max(latest)))
    }

    pub(crate) fn all_up(&self) -> bool {
        self.nodes.lock().iter().all(|node| node.up_since.is_some())
    }

    /// Resets the results, for the next test case.
    pub(crate) fn begin(&self) {
        for node in self.nodes.lock().iter_mut() {
            (node.false_up, node.down) = (0, 0);
            node.problem.clear();
        }
    }

    pub(crate) fn nodes(&self) -> [NodeHealth; NODES] {
        self.nodes.lock().clone()
    }
}
