//! The commits in the state topic.

use std::collections::BTreeMap;

use serde::Deserialize;
use sluice_storage::{
    DecisionSubject, Epoch, Incarnation, LogOffset, StorageError, decode_leading_row, decode_row,
};

use super::fields::{damaged, decode};
use super::members::Members;

const FIRST_POSITION: LogOffset = LogOffset::new(1);
const KIND: &str = "dispatcher state";

#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct Commit {
    /// The queues have the copies of all records below this position.
    pub(crate) position: LogOffset,
    /// The table topics have all rows below this position.
    pub(crate) tables_written_below: LogOffset,
    pub(crate) members: Members,
    state: Vec<u8>,
}

/// The state of routing at a commit.
#[derive(Default)]
pub(crate) struct Routed<'a> {
    /// For [`sluice_routing::Deduplicator::decode`].
    pub(crate) exchanges: &'a [u8],
    /// The connections whose Wills were published. A long client ID may be replaced by its hash.
    pub(crate) wills: Vec<(&'a str, Epoch)>,
    /// Sessions, each with the hash of its client ID, and its newest connection that sent a PUBREL.
    pub(crate) resumptions: Vec<((Incarnation, u64), Epoch)>,
    /// The filter and incarnation of each group's backlog, and whether it is in Kafka.
    pub(crate) backlogs: Vec<(&'a str, Incarnation, bool)>,
    pub(crate) recent: Recent,
}

/// Recognizes late and repeated copies.
#[derive(Default, Deserialize)]
pub(crate) struct Recent {
    /// The fence of each session, and two positions that the conversion does not need.
    pub(crate) fences: Vec<(Incarnation, Fence, [LogOffset; 2])>,
    pub(crate) decisions: Vec<(LogOffset, u32, DecisionSubject)>,
    /// A hash of the source queue, and the sequence number there.
    pub(crate) moves: Vec<(u64, u64)>,
}

/// The greatest fence of a session applies.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(crate) struct Fence {
    /// An earlier connection cannot move messages out of the session's queue.
    pub(crate) epoch: Epoch,
    /// The session is about to end, so further messages for it return to their groups.
    pub(crate) is_closed: bool,
}

impl Commit {
    pub(crate) fn decode(value: &[u8]) -> Result<Self, StorageError> {
        decode(value, "a commit")
    }

    /// The commit at which the tail begins: the oldest one of any member.
    pub(crate) fn oldest(by_node: &BTreeMap<String, Self>) -> Self {
        let written_below = by_node.values().map(|commit| commit.tables_written_below).max();
        let tables_written_below = written_below.unwrap_or_default().max(FIRST_POSITION);
        let Some(newest) = by_node.values().max_by_key(|commit| commit.position) else {
            return Self { position: FIRST_POSITION, tables_written_below, ..Self::default() };
        };
        let members = by_node.iter().filter(|(node, _)| newest.members.contains(node));
        let oldest = members.map(|(_, commit)| commit).min_by_key(|commit| commit.position);
        Self { tables_written_below, ..oldest.unwrap_or(newest).clone() }
    }

    pub(crate) fn routed(&self) -> Result<Routed<'_>, StorageError> {
        type Exchanges<'a> = Vec<(&'a str, Incarnation, Epoch, Vec<u16>)>;
        let ((exchanges, backlogs), recent) = match self.state.as_slice() {
            [] => return Ok(Routed::default()),
            [0x80, state @ ..] => decode_leading_row(state, KIND)?,
            exchanges @ [1, ..] => ((exchanges, Vec::new()), &[][..]),
            _ => return Err(damaged("a commit has an unknown kind of state")),
        };
        let ((_, wills), resumptions) = decode_leading_row::<(Exchanges<'_>, _)>(exchanges, KIND)?;
        let (resumptions, recent) = (optional(resumptions)?, optional(recent)?);
        Ok(Routed { exchanges, wills, resumptions, backlogs, recent })
    }
}

fn optional<'a, T: Default + Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, StorageError> {
    if bytes.is_empty() { Ok(T::default()) } else { decode_row(bytes, KIND) }
}
