//! Limits the copies that collect in Kafka while queue partitions wait for memory
//! (docs/decisions/034).
//!
//! The owner must replay all these copies into its index. Dispatchers cannot hold them back without
//! delaying other messages, so their publishers wait, before the messages enter the log.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use sluice_cluster_control::{Control, Watched};
use sluice_cluster_queues::Queues;
use sluice_cluster_services::Layout;
use sluice_mqtt::ClientId;
use sluice_storage::MessageView;
use sluice_telemetry::problems::{self, Finding, ProblemKind};
use tokio::time::{Instant, sleep, timeout};

use crate::tables::Tables;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A partition can wait briefly in any hand-over, until others have freed their memory.
const REPORTED_AFTER: Duration = Duration::from_secs(5);
/// Each publisher may send at the rate that would fill the remaining room in this time.
const FILL_TIME: Duration = Duration::from_mins(1);
/// In the index of each partition, the message itself needs the memory of this many copies.
const COST_PER_PARTITION: usize = 2;

pub(crate) struct Shortage {
    layout: Layout,
    /// Whether any partition waits. Every message reads this, so it needs no lock.
    exists: AtomicBool,
    state: Watched<State>,
}

#[derive(Default)]
struct State {
    waiting: BTreeSet<u32>,
    /// The cost that this node may admit during one shortage.
    limit: u64,
    admitted: u64,
}

impl State {
    fn room(&self) -> u64 {
        self.limit.saturating_sub(self.admitted)
    }
}

impl Shortage {
    pub(crate) fn new(layout: Layout) -> Self {
        Self { layout, exists: AtomicBool::new(false), state: Watched::default() }
    }

    /// Follows the reports of the queue owners, and reports a lasting shortage as a problem.
    pub(crate) async fn watch(&self, control: &Control, queues: &Queues) {
        let mut since = None;
        loop {
            let is_waiting = |partition: &u32| queues.is_waiting_for_memory(*partition);
            let waiting: BTreeSet<u32> = (0..self.layout.queue).filter(is_waiting).collect();
            let (count, exists) = (waiting.len(), !waiting.is_empty());
            let limit = queues.spare_copies() / control.addresses().len().max(1) as u64;
            if self.state.borrow().waiting != waiting {
                self.state.change(|state| {
                    let admitted = if state.waiting.is_empty() { 0 } else { state.admitted };
                    *state = State { waiting, limit, admitted };
                });
                self.exists.store(exists, Ordering::Relaxed);
            }
            since = exists.then(|| since.unwrap_or_else(Instant::now));
            let lasts = since.is_some_and(|since| since.elapsed() >= REPORTED_AFTER);
            problems::replace(ProblemKind::QueueMemory, lasts.then(|| self.finding(count)));
            sleep(CHECK_INTERVAL).await;
        }
    }

    pub(crate) fn affects(&self, partition: u32) -> bool {
        self.exists.load(Ordering::Relaxed) && self.state.borrow().waiting.contains(&partition)
    }

    /// Returns 0 unless the message has a copy for a waiting partition. Its copies for the other
    /// partitions then count too, because their nodes are nearly full. So does each kibibyte, which
    /// limits the use of Kafka's disk.
    pub(crate) fn cost(
        &self,
        control: &Control,
        tables: &Tables,
        publisher: &ClientId,
        message: &MessageView<'_>,
    ) -> u64 {
        if !self.exists.load(Ordering::Relaxed) {
            return 0;
        }
        let copies: Vec<u32> = {
            let history = tables.read();
            let sessions = history.newest().sessions(publisher, message, |_| false).0.into_iter();
            let groups = history.newest().groups(message.topic).into_iter().map(|group| {
                let name = control.spreads().target(&group, publisher, control.position());
                self.layout.queue_log_of_name(&name).partition
            });
            let queued = sessions.filter(|found| found.is_queued());
            queued.map(|found| found.queue_partition).chain(groups).collect()
        };
        let partitions: BTreeSet<u32> = copies.iter().copied().collect();
        if self.state.borrow().waiting.is_disjoint(&partitions) {
            return 0;
        }
        (copies.len() + partitions.len() * (COST_PER_PARTITION + message.bytes() / 1024)) as u64
    }

    /// Waits in proportion to the cost, so that heavy publishers leave room for light ones. If the
    /// cost does not fit, waits until a partition is loaded. Cancel safe: yes.
    pub(crate) async fn admit(&self, cost: u64) {
        let (waiting, room) = {
            let state = self.state.borrow();
            (state.waiting.clone(), state.room())
        };
        let has_eased = |now: &State| waiting.is_empty() || !waiting.is_subset(&now.waiting);
        let eased = || self.state.wait_for(|now| has_eased(now).then_some(()));
        let pause = FILL_TIME.mul_f64(cost.min(room) as f64 / room.max(1) as f64);
        timeout(pause, eased()).await.ok();
        if self.state.borrow().room() < cost {
            eased().await;
        }
        self.state.borrow().admitted += cost;
    }

    fn finding(&self, waiting: usize) -> Finding {
        let all = self.layout.queue;
        let finding = Finding::new(
            ProblemKind::QueueMemory,
            format!("queues are waiting for memory in {waiting} of {all} partitions"),
            "the clients of these queues, which receive nothing from them, and the publishers that \
             feed them, which are slowed down",
            "Start the cluster's other nodes, or give the nodes more memory. The queued messages \
             are safe in Kafka.",
        );
        finding.critical_if(true)
    }
}
