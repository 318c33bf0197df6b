//! The durable queues of persistent clients, shared groups and integrations. DEVICE queues are
//! limited by their number of messages, and APPLICATION queues by size and age (APP-3).
//!
//! | caller | trait |
//! |---|---|
//! | the dispatcher | [`QueueAppender`] |
//! | a client's connection | [`SessionQueues`] |
//! | an integration | [`IntegrationQueues`] |
//! | administration and monitoring | [`QueueInspector`] |
//!
//! [`QueueLifecycle`] and [`QueueReader`] contain the methods that several of them need.
//!
//! Except for `open` and `open_with_epoch`, a call has no effect if its incarnation differs from
//! the queue's. `read` returns `Fenced` if the incarnation differs or the queue does not exist.

mod append;
pub mod burst;
pub mod give_way;
mod handles;
mod inspect;
mod integration;
mod lifecycle;
mod nearly_full;
mod own_limits;
mod read;
mod seq_set;
mod session;
mod setting;
mod shortage;
mod tenant_storage;

pub use append::{Appended, QueueAppend, QueueAppender, QueueEntry, QueuePointer};
pub use handles::QueueHandles;
pub use inspect::{QueueInspector, QueueSummary};
pub use integration::{IntegrationProgress, IntegrationQueues, RetentionLimits};
pub use lifecycle::{PacketIdRange, QueueLifecycle, QueueState};
pub use nearly_full::NearlyFull;
pub use own_limits::OwnLimits;
pub use read::{Page, QueueReader, QueuedMessage};
pub use seq_set::SeqSet;
pub use session::SessionQueues;
pub use setting::QueueSetting;
pub use shortage::{Resource, SharedRoom, Shortage, backlog_name};
pub use tenant_storage::{FindQuota, QueueUsage, Shortages, TenantDirectory, TenantStorage};
