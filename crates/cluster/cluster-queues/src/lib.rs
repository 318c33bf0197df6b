//! The durable queues of a cluster, as a function of the queue log (docs/decisions/013).
//!
//! ```text
//! dispatcher ──copies────┐                  ┌─▶ downlink ─▶ the connection's node
//!                        ├─▶ queue log ─▶ owner ─▶ checkpoints: the entries
//! connection ──requests──┘                  └─▶ payload log ─▶ cache: the messages that stay queued
//! ```
//!
//! Each module uses only those above it:
//!
//! | module | contents |
//! |---|---|
//! | `codec`, `record` | the format of the queue log |
//! | `settings`, `sessions`, `index_sizes` | what a node knows apart from that log |
//! | `burst` | how a queue may exceed its limit |
//! | `payloads`, `drops`, `trace`, `effects` | what all kinds of queues in a partition share |
//! | `usage` | what each tenant stores, and its largest backlogs |
//! | `bundle` | the format of the downlink |
//! | `payload_log` | reads saved messages |
//! | `requests` | writes a node's requests, and waits for the answers |
//! | `device`, `group`, [`application`] | each kind of queue: its state, and a node's access to it |
//! | `partition` | the state machine |
//! | `owner` | runs the state machine, and does its I/O |
//! | `node` | [`Queues`], the handle of a node |
//! | `snapshot`, `transfer` | backups |
//! | `salvage` | reads the queues of a damaged cluster |
//! | `split` | spreads the queues over more partitions |
//! | `tracer` | what became of the copies of past messages |
//! | `import` | builds a first checkpoint from the queues of an earlier format |
//! | `describe` | records as text |
//!
//! | task | per node | work |
//! |---|---|---|
//! | `worker` | one for each owned partition | [`Queues::work`] |
//! | `queue requests` | one for each partition | writes requests |
//! | `queue questions` | one | repeats questions, and enforces their time limits |

pub mod application;
mod bundle;
mod burst;
mod codec;
mod describe;
mod device;
mod drops;
mod effects;
mod group;
mod import;
mod index_sizes;
mod large_messages;
mod node;
mod owner;
mod partition;
mod payload_log;
mod payloads;
mod record;
mod requests;
mod salvage;
mod sessions;
mod settings;
mod snapshot;
mod split;
#[cfg(test)]
mod tests;
mod trace;
mod tracer;
mod transfer;
mod usage;

pub use codec::StoredMessage;
pub use describe::describe_record;
pub use device::QueueSink;
pub use group::{GroupEntry, Holder};
pub use import::{Import, ImportedQueue};
pub use index_sizes::is_index_size_row;
pub use node::Queues;
pub use payloads::PayloadId;
pub use record::{AppendRecord, Copies, GroupCopy, Limits, Recipient, SessionCopy, Source};
pub use salvage::{Findings, ReadTopic, Salvage, VisitMessage, check_payload, check_record};
pub use sessions::{DecodeSession, SessionState};
pub use settings::Settings;
pub use trace::CopyName;
pub use tracer::Tracer;
pub use transfer::ExportedSessions;
