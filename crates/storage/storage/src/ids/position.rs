//! The locations of records and messages in the log.

use serde::{Deserialize, Serialize};

use super::numbers::{LogIncarnation, LogOffset};

/// A position in one partition of the log. Positions only increase, even across restarts. An engine
/// that has removed a torn tail (an incomplete last write) skips the offsets of that write, so no
/// offset is used twice in one incarnation of the log.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize,
)]
pub struct Position {
    pub partition: u32,
    pub offset: LogOffset,
}

/// Identifies a message by its location in the log. That message is the *source* of the queue
/// entries that are created from it. A replayed message has the same ID as before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SourceId {
    pub incarnation: LogIncarnation,
    pub position: Position,
    /// The index of the message in the batch.
    pub index: u32,
}
