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
//! | `peers` | [`Peers`], a running node's view of the cluster |
//! | `log` | [`PublishLog`] and [`LogConsumer`] |
//! | `tables` | [`TableStore`] and its observers |
//! | `queue` | the durable queues, with one trait for each caller ([`QueueHandles`]) |
//! | `bucket` | [`TokenBucket`] |
//! | `monitoring` | events, node reports and drop statistics, which a store may lose |
//! | `stores` | [`Stores`], the handles that an engine gives to a node |

mod append;
mod bucket;
pub mod cluster;
mod codec;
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

pub use append::*;
pub use bucket::{LocalBucket, TokenBucket, Window};
pub use cluster::{ApplicationTopics, TopicOwner};
pub use codec::*;
pub use ids::*;
pub use lease::*;
pub use log::*;
pub use monitoring::{DropStats, DropStatsRow, EventLog, NodeReports, StorageUse, StoredEvent};
pub use operation::{BoxFuture, StorageError};
pub use peers::*;
pub use queue::*;
pub use record::{Batch, BatchBuilder, MessageKind, MessageRef, MessageView, Publisher};
pub use stores::Stores;
pub use tables::*;
