//! The publish log: its records, and the traits that write and read them.

mod addressed;
mod consumer;
mod copy_origin;
mod publish;

pub use addressed::{AddressedCopy, AddressedKind, AddressedRecord, Fence};
pub use consumer::{Committed, LogBatch, LogConsumer, LogItem};
pub use copy_origin::{CopyOrigin, DecisionKey, MovedFrom, SourceQueue};
pub use publish::{AppendSource, LocalLog, PublishLog, RetainingLog};
