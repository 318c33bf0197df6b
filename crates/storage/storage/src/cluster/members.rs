//! The members of the cluster at one position of the control log.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::placement::rendezvous;
use crate::ids::{LogOffset, RunId};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Identifies the node's process. It changes whenever the node restarts.
    pub run: RunId,
    /// The position at which this run joined.
    pub joined: LogOffset,
    /// The position at which the node left or failed.
    pub left_at: Option<LogOffset>,
    /// Whether the node failed rather than shut down cleanly.
    pub failed: bool,
    /// The last record that the node had applied at its last heartbeat.
    #[serde(skip)]
    pub read_to: LogOffset,
    /// The same for the node's previous run.
    #[serde(skip)]
    pub earlier_read_to: LogOffset,
}

/// The live nodes, and those that have left or failed in the last minutes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    nodes: BTreeMap<String, Member>,
    /// The position at which a node last joined, left or failed.
    changed: LogOffset,
}

impl Members {
    /// Adds a run, which replaces an earlier run of the same node.
    pub fn join(&mut self, position: LogOffset, node: &str, run: RunId) {
        let member = Member {
            run,
            joined: position,
            left_at: None,
            failed: false,
            read_to: LogOffset::ZERO,
            earlier_read_to: self.get(node).map_or(LogOffset::ZERO, |earlier| earlier.read_to),
        };
        self.nodes.insert(node.to_owned(), member);
        self.changed = position;
    }

    /// Ends a run. Returns `false` if it had already ended.
    pub fn end(&mut self, position: LogOffset, run: RunId, failed: bool) -> bool {
        let Some(member) = self.active_mut(run) else { return false };
        (member.left_at, member.failed) = (Some(position), failed);
        self.changed = position;
        true
    }

    /// Returns whether the run has read further than before.
    pub fn set_read_to(&mut self, run: RunId, position: LogOffset) -> bool {
        let behind = self.active_mut(run).filter(|member| member.read_to < position);
        behind.map(|member| member.read_to = position).is_some()
    }

    /// Forgets the nodes that left or failed before a position.
    pub fn forget_departed(&mut self, before: LogOffset) {
        self.nodes.retain(|_, member| member.left_at.is_none_or(|left_at| left_at >= before));
    }

    fn active_mut(&mut self, run: RunId) -> Option<&mut Member> {
        self.nodes.values_mut().find(|member| member.run == run && member.left_at.is_none())
    }

    /// Whether the run is alive. If it is not, its control records are ignored.
    pub fn is_active(&self, run: RunId) -> bool {
        self.alive().any(|(_, member)| member.run == run)
    }

    pub fn get(&self, node: &str) -> Option<&Member> {
        self.nodes.get(node)
    }

    /// The node of a run, which may have ended.
    pub fn by_run(&self, run: RunId) -> Option<(&str, &Member)> {
        let (name, member) = self.nodes.iter().find(|(_, member)| member.run == run)?;
        Some((name, member))
    }

    /// The nodes that are alive, sorted by name.
    pub fn alive(&self) -> impl Iterator<Item = (&str, &Member)> {
        let alive = self.nodes.iter().filter(|(_, member)| member.left_at.is_none());
        alive.map(|(name, member)| (name.as_str(), member))
    }

    pub fn is_alive(&self, node: &str) -> bool {
        self.nodes.get(node).is_some_and(|member| member.left_at.is_none())
    }

    /// The node that copies table rows from the log to the table topics (compacted Kafka topics),
    /// and deletes old log records. This is the first live node by name.
    pub fn table_writer(&self) -> Option<&str> {
        self.alive().next().map(|(name, _)| name)
    }

    /// Returns the node that owns a session. `client` is the hash of the client ID, `claimed_by` is
    /// the node that wrote the session's claim, and `claimed` is the claim's position. If the run
    /// that wrote the claim has ended, all nodes choose the same new owner.
    pub fn owner(&self, client: u64, claimed_by: &str, claimed: LogOffset) -> Option<&str> {
        match self.nodes.get_key_value(claimed_by) {
            Some((name, member)) if member.left_at.is_none() && member.joined <= claimed => {
                Some(name)
            }
            Some(_) | None => rendezvous(client, self.alive().map(|(name, _)| name)),
        }
    }

    /// The position of the last sign of life of the run that wrote a claim. If its heartbeats are
    /// unknown, this is a later position.
    pub fn last_seen(&self, claimed_by: &str, claimed: LogOffset) -> LogOffset {
        let Some(member) = self.get(claimed_by) else { return self.changed };
        let (read_to, end) = match member.joined <= claimed {
            true => (member.read_to, member.left_at.unwrap_or(self.changed)),
            false => (member.earlier_read_to, member.joined),
        };
        if read_to == LogOffset::ZERO { end } else { read_to.max(claimed) }
    }

    /// The position at which a node last joined, left or failed.
    pub fn last_change(&self) -> LogOffset {
        self.changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(offset: u64) -> LogOffset {
        LogOffset::new(offset)
    }

    /// The nodes a, b and c, with the runs 10 to 12, which are also their positions.
    fn three_nodes() -> Members {
        let mut members = Members::default();
        for (number, node) in (10..).zip(["a", "b", "c"]) {
            members.join(at(number), node, RunId::new(number));
        }
        members
    }

    #[test]
    fn a_run_ends_only_once_and_does_not_end_the_next_run() {
        let mut members = three_nodes();
        assert!(members.end(at(20), RunId::new(11), true));
        assert!(!members.end(at(21), RunId::new(11), true) && !members.is_alive("b"));
        members.join(at(23), "b", RunId::new(23));
        assert!(!members.end(at(24), RunId::new(11), true) && members.is_alive("b"));
    }

    /// A session belongs to the run that claimed it. After that run has ended, all nodes choose the
    /// same owner.
    #[test]
    fn all_nodes_choose_the_same_new_owner() {
        let mut members = three_nodes();
        assert_eq!(members.owner(7, "b", at(15)), Some("b"));
        members.end(at(20), RunId::new(11), true);
        assert_eq!(members.owner(7, "b", at(15)), rendezvous(7, ["a", "c"].into_iter()));
        members.join(at(30), "b", RunId::new(30));
        assert_eq!(members.owner(7, "b", at(15)), rendezvous(7, ["a", "b", "c"].into_iter()));
        assert_eq!(members.owner(7, "b", at(31)), Some("b"));
        assert_eq!(Members::default().owner(7, "b", at(1)), None);
    }
}
