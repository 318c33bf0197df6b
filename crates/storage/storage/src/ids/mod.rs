//! The identifiers that the log, the tables and the queues share.

mod group_part;
mod node;
mod numbers;
mod position;
mod queue_key;

pub use group_part::{part_name, split_part, without_part};
pub use node::NodeId;
pub use numbers::{
    AtomicEpoch, AtomicLogOffset, DecisionSubject, Epoch, GroupId, Incarnation, LogIncarnation,
    LogOffset, RunId,
};
pub use position::{Position, SourceId};
pub use queue_key::{INTEGRATION_PREFIX, QueueKey, is_integration};
