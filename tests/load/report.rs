//! The result of one case: a row of the table, remarks, and failures.

use std::collections::BTreeMap;
use std::fmt;

use sluice_harness::load::connection::Failure;
use sluice_harness::load::latency::{Latency, seconds};
use sluice_harness::load::oracle::{Counts, TICKS_PER_SECOND, Ticks};
use sluice_harness::load::shared::{NODES, Refusal};

use crate::cases::{SHARED_GROUPS, UPGRADES};
use crate::health::NodeHealth;

/// A case fails if a node reports UP for longer than this while it does not serve its clients.
const MAX_FALSE_UP: Ticks = 15 * TICKS_PER_SECOND;
/// The case `shared_groups` fails if a message is delayed for longer than this before the fault.
const MAX_GROUP_LAG: Ticks = 2 * TICKS_PER_SECOND;

/// The columns `order`, `repeat` and `dup` count reordered, redelivered and otherwise duplicated
/// messages. `false UP` is the longest time that a node reported UP without serving its clients.
pub(crate) const HEADER: &str = "\
    case                   rate    sent    lost order repeat  dup refused | \
    before ms     during ms          after ms      | outage recovery | DOWN s a/b/c   false UP";

/// The result of one case. Latencies are printed as p50/p99/max.
#[derive(Debug, Default)]
pub(crate) struct Report {
    pub(crate) name: &'static str,
    pub(crate) rate: u32,
    pub(crate) before: Latency,
    pub(crate) during: Latency,
    pub(crate) after: Latency,
    /// The time from the first fault to the end of the case's last step.
    pub(crate) outage: Ticks,
    /// The time from the end of the outage until latency is normal and every node serves its
    /// clients.
    pub(crate) recovery: Option<Ticks>,
    pub(crate) counts: Counts,
    /// The duplicates that had DUP, or that their publisher had sent again.
    pub(crate) redelivered: u64,
    pub(crate) skipped: usize,
    pub(crate) sessions_lost: usize,
    /// Clients without a connection at the end.
    pub(crate) disconnected: usize,
    pub(crate) refused: usize,
    pub(crate) refused_after_recovery: usize,
    pub(crate) refusals: BTreeMap<String, usize>,
    /// Whether every node reports UP at the end.
    pub(crate) all_up: bool,
    pub(crate) nodes: [NodeHealth; NODES],
    /// Whether an idle client is still disconnected after the recovery, or the wildcard subscriber
    /// still lags behind.
    pub(crate) extra_clients_waiting: bool,
    /// Messages that the wildcard subscriber did not receive.
    pub(crate) missing: usize,
    /// A restarted node or service did not open its port in time.
    pub(crate) start_timed_out: bool,
    /// Descriptions of unexpected node exits.
    pub(crate) exited_nodes: Vec<String>,
    pub(crate) remarks: Vec<String>,
}

impl Report {
    pub(crate) fn add_connect_times(&mut self, times: Vec<Ticks>) {
        let (count, times) = (times.len(), Latency::from_samples(times, 1));
        self.remarks.push(format!("{count} additional CONNECTs, p50/p99/max {times} ms"));
    }

    /// Names some of the subscribers that lost messages, so that they can be found in the logs.
    pub(crate) fn add_losses(&mut self, losses: &[(usize, usize, Ticks, Ticks)], fault: Ticks) {
        let after = |time: Ticks| seconds(time) - seconds(fault);
        for (pair, count, first, last) in losses.iter().take(3) {
            let (first, last) = (after(*first), after(*last));
            self.remarks.push(format!(
                "subscriber-{pair} lost {count} messages, sent {first:.1} to {last:.1} s after the \
                 fault; {} subscribers lost messages",
                losses.len()
            ));
        }
    }

    pub(crate) fn add_refusals(&mut self, refusals: Vec<Refusal>, recovered: Ticks) {
        self.refused = refusals.len();
        self.refused_after_recovery =
            refusals.iter().filter(|refusal| refusal.at > recovered).count();
        for refusal in refusals {
            let node = ["a", "b", "c"][refusal.node];
            let text = match refusal.failure {
                Failure::Refused(code) => format!("0x{code:02x} from {node}"),
                Failure::TimedOut | Failure::Unreachable => format!("no CONNACK from {node}"),
            };
            *self.refusals.entry(text).or_default() += 1;
        }
    }

    fn false_up(&self) -> Ticks {
        self.nodes.iter().map(|node| node.false_up).max().unwrap_or(0)
    }

    /// Describes the failed checks. These checks must pass even on a busy machine.
    pub(crate) fn failures(&self) -> Vec<String> {
        let Counts { lost, reordered, .. } = self.counts;
        let shared_groups = self.name == SHARED_GROUPS.name;
        let false_up = self.false_up();
        let failures = [
            (lost > 0, format!("{lost} acknowledged messages were lost")),
            (reordered > 0, format!("{reordered} messages were out of order")),
            (
                shared_groups && self.before.max > MAX_GROUP_LAG,
                format!("a group was {:.1} s behind before the fault", seconds(self.before.max)),
            ),
            (self.missing > 0, format!("the wildcard subscriber missed {} messages", self.missing)),
            (self.sessions_lost > 0, format!("{} sessions were lost", self.sessions_lost)),
            (self.recovery.is_none(), "latency did not return to normal".to_owned()),
            (self.extra_clients_waiting, "idle or wildcard clients did not recover".to_owned()),
            (self.disconnected > 0, format!("{} clients cannot connect", self.disconnected)),
            (
                self.refused_after_recovery > 0,
                format!("{} clients refused after the recovery", self.refused_after_recovery),
            ),
            // The test restarts an exited node with the default binary instead of
            // `SLUICE_OTHER_BIN`, which would hide a failed upgrade.
            (
                UPGRADES.iter().any(|case| case.name == self.name)
                    && (self.start_timed_out || !self.exited_nodes.is_empty()),
                "a node did not start, or exited unexpectedly".to_owned(),
            ),
            (!self.all_up, "not all nodes report UP at the end".to_owned()),
            (
                false_up > MAX_FALSE_UP,
                format!(
                    "a node reported UP for {:.0} s while not serving clients",
                    seconds(false_up)
                ),
            ),
        ];
        failures.into_iter().filter(|(failed, _)| *failed).map(|(_, text)| text).collect()
    }

    /// Everything else that helps to understand the row.
    pub(crate) fn all_remarks(&self) -> Vec<String> {
        let mut remarks = self.remarks.clone();
        remarks.extend_from_slice(&self.exited_nodes);
        if !self.refusals.is_empty() {
            remarks.push(format!("refused clients: {:?}", self.refusals));
        }
        if self.skipped > 0 {
            remarks
                .push(format!("{} messages not sent: too many unacknowledged ones", self.skipped));
        }
        for (node, name) in self.nodes.iter().zip(["a", "b", "c"]) {
            if !node.problem.is_empty() {
                remarks.push(format!("node {name} reported {}", node.problem));
            }
        }
        remarks
    }
}

impl fmt::Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = &self.counts;
        let recovery = self.recovery.map(|ticks| format!("{:.1}", seconds(ticks)));
        let down = self.nodes.each_ref().map(|node| format!("{:.0}", seconds(node.down)));
        write!(
            out,
            "{:<21} {:>5} {:>7} {:>7} {:>5} {:>6} {:>4} {:>7} | {:<13} {:<18} {:<13} | {:>6.1} \
             {:>8} | {:<14} {:>8.1}",
            self.name,
            self.rate,
            counts.sent,
            counts.lost,
            counts.reordered,
            self.redelivered,
            counts.duplicated - self.redelivered,
            self.refused,
            self.before,
            self.during,
            self.after,
            seconds(self.outage),
            recovery.as_deref().unwrap_or("never"),
            down.join("/"),
            seconds(self.false_up()),
        )
    }
}
