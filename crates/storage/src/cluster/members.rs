//! The members of the cluster at one position of the log.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::placement::rendezvous;
use crate::ids::{GroupId, LogOffset, RunId};

/// A log record in which a node reports its own status or that of another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembershipRecord {
    /// The node starts a new run, which lasts until its process exits. The node has loaded all the
    /// state needed to route the log from offset `commit` on.
    Joined { node: String, commit: LogOffset },
    /// The node has shut down cleanly.
    Left { node: String },
    /// The node has sent no heartbeat for too long. The record is ignored if its author is no
    /// longer alive, or if `run` has already ended.
    Failed { node: String, run: RunId },
    /// The node is alive. It has routed everything below `commit`. If it is the
    /// [`Members::table_writer`], the table topics (compacted Kafka topics) contain all table rows
    /// below the offset `tables_written_below`.
    Heartbeat { node: String, commit: LogOffset, tables_written_below: LogOffset },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Identifies the node's process. It changes whenever the node restarts.
    pub run: RunId,
    /// The position of the node's `Joined` record.
    pub joined: LogOffset,
    /// The node has routed everything below this offset.
    pub commit: LogOffset,
    /// See [`MembershipRecord::Heartbeat`].
    pub tables_written_below: LogOffset,
    /// The position at which the node left or failed.
    pub left_at: Option<LogOffset>,
    /// Whether the node failed rather than shut down cleanly. This field is not serialized, so
    /// it is `true` only on nodes that have read the `Failed` record themselves.
    #[serde(skip)]
    pub failed: bool,
}

/// The live nodes, plus departed or failed nodes whose work may not have been fully taken over yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    nodes: BTreeMap<String, Member>,
    /// The position at which a node last joined, left or failed.
    changed: LogOffset,
}

impl Members {
    /// Applies a record that `run` has written at `position`. Returns whether a node has joined,
    /// left or failed.
    pub fn apply(&mut self, position: LogOffset, run: RunId, record: &MembershipRecord) -> bool {
        let changed = match record {
            MembershipRecord::Joined { node, commit } => {
                // Keep the lower commit, so that the log keeps the records that an earlier run did
                // not route.
                let commit = self.nodes.get(node).map_or(*commit, |old| old.commit.min(*commit));
                let member = Member {
                    run,
                    joined: position,
                    commit,
                    tables_written_below: LogOffset::ZERO,
                    left_at: None,
                    failed: false,
                };
                self.nodes.insert(node.clone(), member);
                true
            }
            MembershipRecord::Left { node } => self.mark_left(position, node, run, false),
            MembershipRecord::Failed { node, run: failed_run } => {
                self.is_active(run) && self.mark_left(position, node, *failed_run, true)
            }
            MembershipRecord::Heartbeat { node, commit, tables_written_below } => {
                if let Some(member) = self.alive_mut(node).filter(|member| member.run == run) {
                    member.commit = member.commit.max(*commit);
                    member.tables_written_below =
                        member.tables_written_below.max(*tables_written_below);
                }
                false
            }
        };
        if changed {
            self.changed = position;
        }
        self.remove_finished();
        changed
    }

    fn alive_mut(&mut self, node: &str) -> Option<&mut Member> {
        self.nodes.get_mut(node).filter(|member| member.left_at.is_none())
    }

    fn mark_left(&mut self, position: LogOffset, node: &str, run: RunId, failed: bool) -> bool {
        let Some(member) = self.alive_mut(node).filter(|member| member.run == run) else {
            return false;
        };
        (member.left_at, member.failed) = (Some(position), failed);
        true
    }

    /// Removes a departed node once every node that may have taken over its work has committed
    /// beyond the position of its departure.
    fn remove_finished(&mut self) {
        while let Some(name) = self.finished().map(str::to_owned) {
            self.nodes.remove(&name);
        }
    }

    /// A departed node whose work the other nodes have taken over completely.
    fn finished(&self) -> Option<&str> {
        // Without a live node, nobody has taken over the work.
        self.alive().next()?;
        let is_finished = |name: &str, left_at: LogOffset| {
            let mut others = self.nodes.iter().filter(|(other, _)| *other != name);
            others.all(|(_, other)| {
                let may_take_over = other.left_at.is_none_or(|position| position > left_at);
                !may_take_over || other.commit > left_at
            })
        };
        let mut nodes = self.nodes.iter();
        let finished = nodes
            .find(|(name, node)| node.left_at.is_some_and(|left_at| is_finished(name, left_at)));
        finished.map(|(name, _)| name.as_str())
    }

    /// Whether the run belongs to a node that is alive. If it does not, the run's table rows,
    /// addressed copies, Wills and reports of failures are ignored.
    pub fn is_active(&self, run: RunId) -> bool {
        self.nodes.values().any(|member| member.run == run && member.left_at.is_none())
    }

    pub fn get(&self, node: &str) -> Option<&Member> {
        self.nodes.get(node)
    }

    /// The nodes that are alive, sorted by name.
    pub fn alive(&self) -> impl Iterator<Item = (&str, &Member)> {
        let alive = self.nodes.iter().filter(|(_, member)| member.left_at.is_none());
        alive.map(|(name, member)| (name.as_str(), member))
    }

    pub fn is_alive(&self, node: &str) -> bool {
        self.nodes.get(node).is_some_and(|member| member.left_at.is_none())
    }

    /// All nodes, including departed ones whose work may not have been taken over yet.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.nodes.keys().map(String::as_str)
    }

    pub fn contains(&self, node: &str) -> bool {
        self.nodes.contains_key(node)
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
            Some(_) | None => self.rendezvous(client),
        }
    }

    /// The live node that picks the members of a shared group.
    pub fn coordinator(&self, group: GroupId) -> Option<&str> {
        self.rendezvous(group.get())
    }

    /// Chooses the live node that is responsible for a key.
    fn rendezvous(&self, key: u64) -> Option<&str> {
        rendezvous(key, self.alive().map(|(name, _)| name))
    }

    /// The position at which a node last joined, left or failed.
    pub fn last_change(&self) -> LogOffset {
        self.changed
    }

    /// Returns the position below which the node has routed and queued all messages, or 0 if the
    /// node has not reported a commit beyond the last membership change. Such a change can give the
    /// node more sessions, whose messages it has not queued yet.
    pub fn completed_below(&self, node: &str) -> LogOffset {
        let commit = self.nodes.get(node).map_or(LogOffset::ZERO, |member| member.commit);
        if commit > self.changed { commit } else { LogOffset::ZERO }
    }

    /// Returns the lowest commit of all nodes.
    pub fn min_commit(&self) -> Option<LogOffset> {
        self.nodes.values().map(|member| member.commit).min()
    }

    /// Returns the lowest commit of all nodes other than `except`. None of them needs the records
    /// below it.
    pub fn min_commit_except(&self, except: &str) -> Option<LogOffset> {
        let others = self.nodes.iter().filter(|(name, _)| *name != except);
        others.map(|(_, member)| member.commit).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(offset: u64) -> LogOffset {
        LogOffset::new(offset)
    }

    fn run(number: u64) -> RunId {
        RunId::new(number)
    }

    fn joined(node: &str, commit: u64) -> MembershipRecord {
        MembershipRecord::Joined { node: node.into(), commit: at(commit) }
    }

    fn heartbeat(node: &str, commit: u64) -> MembershipRecord {
        MembershipRecord::Heartbeat {
            node: node.into(),
            commit: at(commit),
            tables_written_below: LogOffset::ZERO,
        }
    }

    /// The nodes a, b and c, with the runs 100 to 102. They join at the positions 10 to 12.
    fn three_nodes() -> Members {
        let mut members = Members::default();
        for (index, node) in ["a", "b", "c"].into_iter().enumerate() {
            assert!(members.apply(
                at(10 + index as u64),
                run(100 + index as u64),
                &joined(node, 5)
            ));
        }
        members
    }

    /// Only the first record about a failure counts, and only for the run that it names.
    #[test]
    fn only_the_first_failure_record_of_a_run_counts() {
        let mut members = three_nodes();
        let failed = MembershipRecord::Failed { node: "b".into(), run: run(101) };
        assert!(members.apply(at(20), run(100), &failed));
        assert!(!members.apply(at(21), run(102), &failed), "already known");
        assert!(!members.is_active(run(101)) && !members.is_alive("b"));
        assert!(
            !members.apply(
                at(22),
                run(101),
                &MembershipRecord::Failed { node: "a".into(), run: run(100) }
            ),
            "written by a failed node"
        );
        assert!(members.apply(at(23), run(200), &joined("b", 5)));
        assert!(!members.apply(at(24), run(100), &failed), "the record is about an earlier run");
        assert!(members.is_active(run(200)) && members.is_alive("b"));
        assert!(!members.apply(at(25), run(101), &heartbeat("b", 99)));
        assert_eq!(members.completed_below("b"), at(0));
    }

    /// A session belongs to the run that claimed it. After that run has ended, all nodes choose the
    /// same owner.
    #[test]
    fn all_nodes_choose_the_same_new_owner() {
        let mut members = three_nodes();
        assert_eq!(members.owner(7, "b", at(15)), Some("b"));
        members.apply(
            at(20),
            run(100),
            &MembershipRecord::Failed { node: "b".into(), run: run(101) },
        );
        let successor = members.owner(7, "b", at(15)).expect("a node is alive").to_owned();
        assert!(successor == "a" || successor == "c");
        members.apply(at(30), run(200), &joined("b", 5));
        let owner = members.owner(7, "b", at(15));
        assert_eq!(owner, members.rendezvous(7), "the new run has not claimed it");
        assert_eq!(members.owner(7, "b", at(31)), Some("b"));
        assert_eq!(Members::default().owner(7, "b", at(1)), None);
    }

    /// A departed node stays listed until its work has been taken over, so that its commit keeps
    /// the log records from being deleted.
    #[test]
    fn a_node_is_kept_until_its_work_is_taken_over() {
        let mut members = three_nodes();
        for (index, node) in ["a", "b", "c"].into_iter().enumerate() {
            members.apply(at(15), run(100 + index as u64), &heartbeat(node, 14));
        }
        members.apply(
            at(20),
            run(100),
            &MembershipRecord::Failed { node: "b".into(), run: run(101) },
        );
        members.apply(at(30), run(100), &heartbeat("a", 29));
        assert_eq!(members.min_commit_except("a"), Some(at(14)), "c's commit is still 14");
        members.apply(
            at(31),
            run(100),
            &MembershipRecord::Failed { node: "c".into(), run: run(102) },
        );
        assert!(
            members.contains("b") && members.contains("c"),
            "c failed before it had taken over b's work"
        );
        members.apply(at(40), run(100), &heartbeat("a", 39));
        assert_eq!(members.min_commit_except("a"), None);
        assert_eq!(members.completed_below("a"), at(39));
    }

    #[test]
    fn the_last_node_is_kept_after_it_has_left() {
        let mut members = Members::default();
        members.apply(at(1), run(9), &joined("a", 1));
        members.apply(at(2), run(9), &heartbeat("a", 2));
        assert!(members.apply(at(5), run(9), &MembershipRecord::Left { node: "a".into() }));
        assert!(members.contains("a") && members.table_writer().is_none());
        assert!(members.apply(at(6), run(10), &joined("a", 2)));
        assert_eq!(
            (members.table_writer(), members.get("a").map(|a| a.joined)),
            (Some("a"), Some(at(6)))
        );
    }
}
