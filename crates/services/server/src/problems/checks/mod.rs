//! Looks for problems. The checks only read counters and events, so no connection or message
//! waits for them.

mod census;
mod disconnects;
mod diversions;
mod drops;
mod duplicates;
mod fleet;
mod gone_subscribers;
mod handshakes;
mod integrations;
mod logins;
mod nodes;
mod queues;
mod redis;
mod resources;
mod slow_subscribers;
mod sources;
mod timing;
mod words;

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sluice_storage::EventLog;
use sluice_telemetry::problems::{self, Finding};
use sluice_telemetry::{clock, metrics};

use self::disconnects::{Disconnects, SavedFleet};
use self::diversions::Diversions;
use self::drops::Drops;
use self::duplicates::Duplicates;
use self::gone_subscribers::{GoneSubscribers, Vacancies};
use self::handshakes::Handshakes;
use self::integrations::IntegrationCheck;
use self::logins::Logins;
use self::nodes::Nodes;
use self::queues::Queues;
use self::resources::Resources;
use self::slow_subscribers::SlowSubscribers;
use super::config::Config;
use super::problem::Problem;
use crate::monitoring::{NodeReport, SlowSubscriber};

pub(super) use census::Census;
pub(super) use redis::watch_redis_memory;
pub use resources::{Certificate, DataDisk};
pub use sources::{Probe, Sources};

/// A crash or a rejoin is reported for the window, but long enough for Prometheus to see it.
const MIN_RESTART_NOTICE_MS: u64 = 120_000;

/// The state that the checks cannot find again after a restart.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Saved {
    fleet: SavedFleet,
    vacancies: Vacancies,
    #[serde(default)]
    diversions: diversions::ByRule,
}

impl Saved {
    /// Adds the newer state of another node. All nodes see the same fleet, but different drops.
    pub(super) fn then(mut self, newer: Self) -> Self {
        gone_subscribers::merge(&mut self.vacancies, newer.vacancies);
        self.diversions.extend(newer.diversions);
        Self { fleet: newer.fleet, ..self }
    }
}

pub struct Checks {
    sources: Sources,
    window_ms: u64,
    census: Census,
    is_restored: bool,
    restart_notice_until_ms: u64,
    /// The last client event that the checks have seen.
    event_position: u64,
    logins: Logins,
    handshakes: Handshakes,
    duplicates: Duplicates,
    disconnects: Disconnects,
    gone_subscribers: GoneSubscribers,
    diversions: Diversions,
    slow_subscribers: SlowSubscribers,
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
            gone_subscribers: GoneSubscribers::new(window_ms),
            diversions: Diversions::new(window_ms),
            slow_subscribers: SlowSubscribers::new(window_ms),
            sources,
            window_ms,
            census: Census::default(),
            is_restored: false,
            restart_notice_until_ms: 0,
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

    pub(super) fn run_log(&self) -> Arc<dyn EventLog> {
        Arc::clone(&self.sources.run_log)
    }

    pub(super) fn save(&mut self) -> Saved {
        let vacancies = self.gone_subscribers.save(&self.sources, clock::wall_ms());
        Saved { fleet: self.disconnects.save(), vacancies, diversions: self.diversions.save() }
    }

    /// Changes when an outage begins or ends.
    pub(super) fn outages(&self) -> (bool, usize) {
        (self.disconnects.has_outage(), self.gone_subscribers.missed() + self.diversions.open())
    }

    /// Empty in a cluster.
    pub(super) fn census(&mut self) -> Census {
        if self.sources.disk.is_some() {
            self.census.update(&self.sources.sessions);
        }
        self.census.clone()
    }

    /// `crash` is the last census of a run that has crashed. Only the first call has an effect.
    pub(super) fn restore(&mut self, saved: Saved, crash: Option<Census>) {
        if std::mem::replace(&mut self.is_restored, true) {
            return;
        }
        let now_ms = clock::steady_ms();
        if crash.is_some() || self.sources.has_rejoined {
            self.restart_notice_until_ms = now_ms + self.window_ms.max(MIN_RESTART_NOTICE_MS);
        }
        let Census { connected, subscribers, .. } = crash.unwrap_or_default();
        self.disconnects.restore(saved.fleet, connected, now_ms);
        self.diversions.restore(saved.diversions, clock::wall_ms());
        self.gone_subscribers.restore(saved.vacancies, subscribers, clock::wall_ms());
    }

    /// The checks of clients wait for their earlier state, and for the first reports.
    pub(super) fn are_complete(&self, reports: &[NodeReport]) -> bool {
        self.is_restored && !reports.is_empty()
    }

    pub(super) fn slow_subscribers(&self) -> Vec<SlowSubscriber> {
        self.slow_subscribers.list()
    }

    /// Returns the problems that this node finds.
    pub(super) fn run(&mut self, node: &str, reports: &[NodeReport]) -> Vec<Problem> {
        let (now_ms, wall_ms) = (clock::steady_ms(), clock::wall_ms());
        let others = || reports.iter().filter(|report| report.node_id != node);
        let connected = others().filter(|other| !other.has_left()).map(|o| o.load.connections);
        let connected = connected.sum::<u64>() + metrics::CONNECTED_SESSIONS.get().max(0) as u64;
        let health = (self.sources.health)();

        let mut of_cluster = self.nodes.check(others(), &health, now_ms);
        let mut of_node = self.check_node(now_ms);
        if self.are_complete(reports) {
            of_cluster.extend(self.check_clients(connected, now_ms));
            of_node.extend(self.gone_subscribers.check(&self.sources, wall_ms));
            of_node.extend(self.diversions.check(&self.sources, wall_ms));
        }
        if now_ms < self.restart_notice_until_ms {
            let has_rejoined = self.sources.has_rejoined;
            of_node.push(if has_rejoined { nodes::rejoin(node) } else { nodes::crash(node) });
        }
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
            self.logins.learn(event);
            self.disconnects.observe(event, now_ms);
            let age_ms = wall_ms.saturating_sub(event.time);
            if age_ms < self.window_ms + timing::EVENT_DELAY_MS {
                let at_ms = now_ms.saturating_sub(age_ms.saturating_sub(timing::EVENT_DELAY_MS));
                self.logins.observe(event, at_ms);
                self.handshakes.observe(event);
                self.duplicates.observe(event, at_ms);
            }
        });
        if sluice_telemetry::metrics::LOGIN_DATABASE_FAILING.get() > 0 {
            self.logins.excuse_database_outage();
        }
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
        found.extend(self.slow_subscribers.check(|| sources.sessions.unacknowledged(), now_ms));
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
