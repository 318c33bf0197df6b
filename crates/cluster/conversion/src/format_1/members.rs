//! The nodes of the cluster at one position of the log.

use std::collections::BTreeMap;

use serde::Deserialize;
use sluice_storage::{GroupId, LogOffset, RunId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Leaves out the last fields of a record if the conversion does not need them.
#[derive(Debug, PartialEq, Eq, Deserialize)]
pub(crate) enum Membership {
    Joined {
        node: String,
    },
    Left {
        node: String,
    },
    Failed {
        node: String,
        run: RunId,
    },
    /// The writer has routed everything below `commit`.
    Heartbeat {
        node: String,
        commit: LogOffset,
    },
}

#[derive(Clone, Debug, Default, Deserialize)]
struct Member {
    run: RunId,
    _joined: LogOffset,
    _commit: LogOffset,
    _tables_written_below: LogOffset,
    left_at: Option<LogOffset>,
}

/// The live nodes, and the departed ones whose work may not have been taken over.
#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct Members {
    nodes: BTreeMap<String, Member>,
    last_change: LogOffset,
}

impl Members {
    pub(crate) fn apply(&mut self, position: LogOffset, writer: RunId, record: &Membership) {
        match record {
            Membership::Joined { node } => {
                self.nodes.insert(node.clone(), Member { run: writer, ..Member::default() });
            }
            Membership::Left { node } => self.end(position, node, writer),
            Membership::Failed { node, run } if self.accept(position, writer) => {
                self.end(position, node, *run);
            }
            Membership::Failed { .. } | Membership::Heartbeat { .. } => {}
        }
    }

    fn end(&mut self, position: LogOffset, node: &str, run: RunId) {
        if let Some(member) = self.nodes.get_mut(node).filter(|member| member.run == run) {
            member.left_at = Some(position);
        }
    }

    /// Whether the rows, copies and Wills of a writer count. Before the last change that the commit
    /// knows of, the members are unknown, and all records count.
    pub(crate) fn accept(&self, position: LogOffset, writer: RunId) -> bool {
        position <= self.last_change || self.alive().any(|(_, run)| run == writer)
    }

    pub(crate) fn alive(&self) -> impl Iterator<Item = (&str, RunId)> {
        let alive = self.nodes.iter().filter(|(_, member)| member.left_at.is_none());
        alive.map(|(name, member)| (name.as_str(), member.run))
    }

    pub(super) fn contains(&self, node: &str) -> bool {
        self.nodes.contains_key(node)
    }

    /// The run that picks the recipients of a group's messages.
    pub(crate) fn coordinator(&self, group: GroupId) -> Option<RunId> {
        let rank = |node: &str| xxh3_64_with_seed(node.as_bytes(), group.get());
        self.alive().max_by_key(|(node, _)| rank(node)).map(|(_, run)| run)
    }
}
