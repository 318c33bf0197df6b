//! Looks for problems. The checks read counters and events that the broker keeps anyway, so they
//! add no work to a connection or a message.

mod disconnects;
mod drops;
mod duplicates;
mod handshakes;
mod integrations;
mod logins;
mod nodes;
mod queues;
mod redis;
mod resources;
mod timing;
mod words;

use std::sync::Arc;

use sluice_events::history::History;
use sluice_storage::NearlyFull;
use sluice_telemetry::problems::{self, Finding};
use sluice_telemetry::{clock, metrics};

use self::disconnects::Disconnects;
use self::drops::Drops;
use self::duplicates::Duplicates;
use self::handshakes::Handshakes;
use self::integrations::IntegrationCheck;
use self::logins::Logins;
use self::nodes::Nodes;
use self::queues::Queues;
use self::resources::Resources;
use super::config::Config;
use super::problem::Problem;
use crate::integrations::Integrations;
use crate::monitoring::{NodeReport, Problem as UnhealthyComponent};

pub(super) use redis::watch_redis_memory;
pub use resources::{Certificate, DataDisk};

/// Reads a current value. It may block briefly.
pub type Probe<T> = Box<dyn Fn() -> T + Send + Sync>;

/// The parts of the broker that the checks look at.
pub struct Sources {
    pub history: Arc<History>,
    pub integrations: Arc<Integrations>,
    pub health: Probe<Vec<UnhealthyComponent>>,
    pub queues: Probe<NearlyFull>,
    pub certificates: Probe<Vec<Certificate>>,
    /// For each limit: its setting, the open connections, and the maximum.
    pub connections: Probe<Vec<(String, usize, usize)>>,
    /// `None` in a cluster.
    pub disk: Option<DataDisk>,
    /// The findings of crates that this one does not use.
    pub others: Probe<Vec<Finding>>,
}

pub struct Checks {
    sources: Sources,
    window_ms: u64,
    /// By the wall clock.
    started_ms: u64,
    /// The last client event that the checks have seen.
    event_position: u64,
    logins: Logins,
    handshakes: Handshakes,
    duplicates: Duplicates,
    disconnects: Disconnects,
    drops: Drops,
    queues: Queues,
    integrations: IntegrationCheck,
    resources: Resources,
    nodes: Nodes,
}

impl Checks {
    pub fn new(config: &Config, sources: Sources) -> Self {
        let window_ms = config.window.as_millis() as u64;
        Self {
            sources,
            window_ms,
            started_ms: clock::wall_ms(),
            event_position: 0,
            logins: Logins::new(window_ms),
            handshakes: Handshakes::new(window_ms),
            duplicates: Duplicates::new(window_ms),
            disconnects: Disconnects::new(window_ms),
            drops: Drops::new(window_ms),
            queues: Queues::new(window_ms),
            integrations: IntegrationCheck::new(window_ms),
            resources: Resources::new(config),
            nodes: Nodes::new(window_ms),
        }
    }

    /// Returns the problems that this node finds.
    pub(super) fn run(&mut self, node: &str, reports: &[NodeReport]) -> Vec<Problem> {
        let (now_ms, wall_ms) = (clock::steady_ms(), clock::wall_ms());
        let others = || reports.iter().filter(|report| report.node_id != node);
        let connected = others().filter(|other| !other.has_left()).map(|o| o.load.connections);
        let connected = connected.sum::<u64>() + metrics::CONNECTED_SESSIONS.get().max(0) as u64;
        let health = (self.sources.health)();

        let mut of_cluster = self.check_clients(connected, now_ms);
        of_cluster.extend(self.nodes.check(others(), &health, now_ms));
        let mut of_node = self.check_node(now_ms);
        of_node.extend(health.iter().filter_map(nodes::of_component));

        let of_node = of_node.into_iter().map(|finding| Problem::new(finding, Some(node), wall_ms));
        let of_cluster = of_cluster.into_iter().map(|finding| Problem::new(finding, None, wall_ms));
        of_node.chain(of_cluster).collect()
    }

    /// The event history covers all nodes, so a fleet counts as a whole wherever it connects.
    fn check_clients(&mut self, connected: u64, now_ms: u64) -> Vec<Finding> {
        let wall_ms = clock::wall_ms();
        let events = &self.sources.history.clients;
        self.event_position = events.visit_after(self.event_position, |event| {
            let age_ms = wall_ms.saturating_sub(event.time);
            if age_ms < self.window_ms + timing::EVENT_DELAY_MS {
                let at_ms = now_ms.saturating_sub(age_ms.saturating_sub(timing::EVENT_DELAY_MS));
                self.logins.observe(event, at_ms);
                self.handshakes.observe(event);
                self.duplicates.observe(event, at_ms);
                self.disconnects.observe(event, at_ms);
                if event.time < self.started_ms {
                    self.disconnects.observe_earlier(event, now_ms);
                }
            }
        });
        let mut found = Vec::from_iter(self.logins.check(connected, now_ms));
        found.extend(self.duplicates.check(now_ms));
        found.extend(self.disconnects.check(connected, now_ms));
        found
    }

    fn check_node(&mut self, now_ms: u64) -> Vec<Finding> {
        let Self { sources, resources, .. } = self;
        let mut found = problems::raised();
        found.extend((sources.others)());
        found.extend(self.handshakes.check(now_ms));
        found.extend(self.drops.check(now_ms));
        found.extend(self.queues.check(&*sources.queues, now_ms));
        found.extend(self.integrations.check(&sources.integrations, now_ms));
        found.extend(resources::certificates((sources.certificates)()));
        found.extend(sources.disk.as_ref().and_then(|disk| resources.disk(disk)));
        found.extend(resources.memory());
        found.extend(resources.connections((sources.connections)()));
        found.extend(resources.refusals(now_ms));
        found
    }
}
