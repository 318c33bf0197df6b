//! Unhealthy components of this node, and other nodes that cannot report their own problems.

use sluice_telemetry::clock;
use sluice_telemetry::problems::{Finding, MAX_PER_KIND, ProblemKind};

use super::timing::{Lasting, PLANNED_ABSENCE_MS};
use crate::monitoring::{Departure, NodeReport, Problem as UnhealthyComponent};

/// After an outage of Redis, reports need this long to arrive again.
const REPORT_GRACE_MS: u64 = 15_000;
const REDIS_COMPONENT: &str = "queues";

/// Returns `None` for the components that a more detailed check covers.
pub(super) fn of_component(component: &UnhealthyComponent) -> Option<Finding> {
    let is_down = component.status == "DOWN";
    let (kind, affected, advice) = match component.component.as_str() {
        "storage" if is_down => (
            ProblemKind::StorageFailing,
            "all publishers and new clients of the node",
            "Check the disk, or Kafka in a cluster. Messages are not acknowledged until it works.",
        ),
        "storage" => (
            ProblemKind::DataDamaged,
            "the subscribers of messages that cannot be read",
            "The node's log names the data. Check the disk, or Kafka in a cluster. If damage \
             stops a node or a partition, run `sluice repair` (docs/repair.md).",
        ),
        "sessions" => (
            ProblemKind::SessionsFailing,
            "the clients of the node",
            "Check the node's CPU and its disk. In a cluster, check Kafka, and whether its fetch \
             quota (`consumer_byte_rate`) is below the traffic.",
        ),
        "partitions" => (
            ProblemKind::PartitionStalled,
            "clients on all nodes, whose messages in these partitions wait but are not lost",
            "Read the node's log, and check its CPU and how fast Kafka answers it. A partition \
             with many queued messages needs time to load, and a restart would begin that again.",
        ),
        REDIS_COMPONENT => (
            ProblemKind::RedisUnavailable,
            "clients with older queued messages, which arrive late but are not lost",
            "Check Redis, and the network to it.",
        ),
        _ => return None,
    };
    let finding = Finding::new(kind, &component.message, affected, advice);
    Some(finding.critical_if(kind != ProblemKind::RedisUnavailable))
}

pub(super) fn crash(node: &str) -> Finding {
    Finding::new(
        ProblemKind::NodeCrashed,
        format!("the node {node} has restarted without a clean shutdown"),
        "its clients, which lost their connections",
        "Read the end of its previous log. If the log gives no reason, check whether the system \
         ran out of memory, lost power, or killed the process during its shutdown.",
    )
    .about(node)
}

pub(super) fn rejoin(node: &str) -> Finding {
    Finding::new(
        ProblemKind::NodeRejoined,
        format!("the node {node} has lost contact with the cluster, and has joined it again"),
        "its clients, which lost their connections",
        "Its log gives the reason, at `restarting to rejoin`. Check its network to Kafka, and \
         whether its machine was suspended or overloaded.",
    )
    .about(node)
}

pub(super) struct Nodes {
    planned_absence_ms: u64,
    has_redis: Lasting,
}

impl Nodes {
    pub(super) fn new(window_ms: u64) -> Self {
        Self {
            planned_absence_ms: PLANNED_ABSENCE_MS.min(window_ms),
            has_redis: Lasting::default(),
        }
    }

    pub(super) fn check<'a>(
        &mut self,
        others: impl Iterator<Item = &'a NodeReport> + Clone,
        own_health: &[UnhealthyComponent],
        now_ms: u64,
    ) -> Vec<Finding> {
        let has_redis = own_health.iter().all(|part| part.component != REDIS_COMPONENT);
        let gets_reports = self.has_redis.update(has_redis, now_ms, REPORT_GRACE_MS);
        let running = 1 + others.clone().filter(|other| !other.has_left()).count();
        let finding = |other: &NodeReport| {
            let is_missed = other.is_stale() && gets_reports;
            let is_overdue = other.updated_at + self.planned_absence_ms < clock::wall_ms();
            // A new container has a new name.
            let is_replaced = other.nodes_before_stop.is_some_and(|before| running >= before);
            let (state, advice, is_critical) = match other.departure() {
                Some(Departure::Failed) => (
                    "has failed",
                    "Its log may say why. If it was only frozen or cut off, it rejoins by itself. \
                     Otherwise restart it, or add another node.",
                    true,
                ),
                Some(Departure::Stopped) if is_missed && is_overdue && !is_replaced => (
                    "has stopped",
                    "Start it again. If it was removed on purpose, this clears in a few minutes.",
                    false,
                ),
                None if is_missed => (
                    "does not report its state",
                    "Check that it runs, and that it can reach Redis and Kafka.",
                    other.status == "DOWN",
                ),
                Some(Departure::Stopped) | None => return None,
            };
            let summary = format!("the node {} {state}", other.node_id);
            let affected = "its clients, until they connect to another node";
            let finding = Finding::new(ProblemKind::NodeDown, summary, affected, advice);
            Some(finding.about(&other.node_id).critical_if(is_critical))
        };
        others.filter_map(finding).take(MAX_PER_KIND).collect()
    }
}
