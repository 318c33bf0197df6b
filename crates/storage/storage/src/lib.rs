//! The traits that every storage engine implements, and the records that they exchange.
//!
//! The documentation of each trait and its module is the complete contract, including durability
//! and ordering. `sluice-storage-testing` has the contract tests that every engine must pass. This
//! crate knows nothing about sockets, subscriptions or any particular engine.
//!
//! Each module uses only those above it:
//!
//! | module | contents |
//! |---|---|
//! | `operation` | the future and the error of a storage operation |
//! | `ids` | offsets, epochs, incarnations, and the keys of queues |
//! | `codec` | the encoding of fields and table rows, and the version of the stored data |
//! | `record` | [`Batch`], the format of stored messages |
//! | `append` | [`AppendCallback`], which receives the outcome of a write |
//! | `cluster` | membership and placement, as functions of the log |
//! | `calls` | [`Calls`], the questions of one node to another |
//! | `peers` | [`Peers`], a running node's view of the cluster |
//! | `log` | [`PublishLog`] and [`LogConsumer`] |
//! | `tables` | [`TableStore`] and its observers |
//! | `erasure` | [`Erasures`], the messages that no reader may return |
//! | `queue` | the durable queues, with one trait for each caller ([`QueueHandles`]) |
//! | `history` | [`History`], the past messages in the log |
//! | [`facts`] | what happened to a past message |
//! | `lease` | [`Leases`], the queues of shared groups in a cluster |
//! | `bucket` | [`TokenBucket`] |
//! | `monitoring` | events, node reports and drop statistics, which a store may lose |
//! | `stores` | [`Stores`], the handles that an engine gives to a node |

mod append;
mod bucket;
mod calls;
pub mod cluster;
mod codec;
mod erasure;
pub mod facts;
mod history;
mod ids;
mod lease;
mod log;
mod monitoring;
mod operation;
mod peers;
mod queue;
pub mod record;
mod stores;
mod tables;

pub use append::{
    AppendCallback, AppendOutcome, Durability, PendingAppend, WarnOnFailure, pending_append,
};
pub use bucket::{LocalBucket, TokenBucket, Window};
pub use calls::{Call, Calls};
pub use cluster::{ApplicationTopics, TopicOwner};
pub use codec::{DataFormat, FieldReader, decode_leading_row, decode_row, encode_row, put_varint};
pub use erasure::{Erasures, with_blanks};
pub use history::{
    Cursor, History, HistoryChoice, HistoryConfig, HistoryError, HistoryFuture, HistoryPolicy,
    HistorySetting, InvalidId, KeptRange, NoHistory, PastMessage, Seek, Selector, Step,
};
pub use ids::{
    AtomicEpoch, AtomicLogOffset, DecisionSubject, Epoch, GroupId, INTEGRATION_PREFIX, Incarnation,
    LogIncarnation, LogOffset, NodeId, Position, QueueKey, RunId, SourceId, is_integration,
    part_name, split_part, without_part,
};
pub use lease::{
    GroupLink, GroupNotice, GroupRoster, IdBlock, Lease, LeaseHolder, Leases, MemberId,
    MemberRequest, Membership, Pace, Policy, Presence,
};
pub use log::{
    AddressedCopy, AddressedKind, AddressedRecord, AppendSource, Committed, CopyOrigin,
    DecisionKey, Fence, LocalLog, LogBatch, LogConsumer, LogItem, MovedFrom, PublishLog,
    RetainingLog, SourceQueue,
};
pub use monitoring::{DropStats, DropStatsRow, EventLog, NodeReports, StorageUse, StoredEvent};
pub use operation::{BoxFuture, StorageError};
pub use peers::{PartitionStatus, Peers};
pub use queue::{
    Appended, FindQuota, IntegrationProgress, IntegrationQueues, NearlyFull, OwnLimits,
    PacketIdRange, Page, QueueAppend, QueueAppender, QueueEntry, QueueHandles, QueueInspector,
    QueueLifecycle, QueuePointer, QueueReader, QueueSetting, QueueState, QueueSummary, QueueUsage,
    QueuedMessage, Resource, RetentionLimits, SeqSet, SessionQueues, SharedRoom, Shortage,
    Shortages, TenantDirectory, TenantStorage, backlog_name, burst, give_way,
};
pub use record::{Batch, BatchBuilder, MessageKind, MessageRef, MessageView, Publisher, StoredAt};
pub use stores::Stores;
pub use tables::{
    Row, Table, TableObserver, TableStore, delayed, retained_message, retained_row,
    retained_row_with_publisher, retained_rows_for_put, stored_value,
};
