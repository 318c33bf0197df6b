//! The traits that every storage engine implements, and the records that they exchange.
//!
//! [`traits`] defines the durability and ordering that an engine must guarantee. This crate knows
//! nothing about sockets, subscriptions or any particular engine.

mod backpressure;
mod bucket;
pub mod cluster;
mod copy_origin;
mod data_format;
mod event_log;
mod export;
mod field_reader;
mod peers;
mod pending_append;
mod queue_key;
pub mod record;
mod replay_start;
mod retained;
pub mod traits;

pub use backpressure::Backpressure;
pub use bucket::{LocalBucket, Window};
pub use copy_origin::{CopyOrigin, DecisionKey, MovedFrom, SourceQueue};
pub use data_format::DataFormat;
pub use event_log::{EventLog, NodeReports, StorageUse, StoredEvent};
pub use export::{ClusterExport, ReturnedMessages, VisitQueued};
pub use field_reader::{FieldReader, put_varint};
pub use peers::Peers;
pub use pending_append::{PendingAppend, WarnOnFailure, pending_append};
pub use queue_key::{INTEGRATION_PREFIX, QueueKey, is_integration};
pub use record::{Batch, BatchBuilder, MessageKind, MessageRef, MessageView, Publisher};
pub use replay_start::ReplayStart;
pub use retained::{
    retained_message, retained_row, retained_row_with_publisher, retained_rows_for_put,
    stored_value,
};
pub use traits::{
    AddressedCopy, AppendCallback, AppendOutcome, AppendSource, Appended, ApplicationTopics,
    BoxFuture, ClusterChange, Committed, DropStats, DropStatsRow, Durability, DurableQueues,
    IntegrationProgress, LogBatch, LogConsumer, LogItem, NodeId, PacketIdRange, Page, Position,
    PublishLog, QueueAppend, QueueEntry, QueuePointer, QueueState, QueueSummary, QueuedMessage,
    ResolvedRow, Resolver, RetentionLimits, Row, SourceId, StorageError, Stores, Table,
    TableObserver, TableStore, TokenBucket, TopicOwner,
};
