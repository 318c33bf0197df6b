//! Queues that are too large for an owner's index, and have a topic of their own: those of
//! APPLICATION clients and integrations, and the *overflow* of APPLICATION groups
//! (docs/decisions/009).
//!
//! ```text
//! copy ─▶ staged entry ──forwarder──▶ topic ─┬─▶ the node of the client or integration
//!                                            └─▶ forwarder ─▶ Refill ─▶ the group
//! ```
//!
//! | module | contents |
//! |---|---|
//! | `topics` | the traits that Kafka implements |
//! | `protocol` | the changes in the queue log, and the notices |
//! | `queue` | one queue: its staged entries, and the state of its topic |
//! | `state` | all such queues of a partition, as a function of the queue log |
//! | `forwarder` | the owner's work: writes, reads and deletes topics |
//! | `client` | the requests of this node |
//! | `handles` | chooses between these queues and those of DEVICE clients |
//! | `memory` | topics in memory, for tests |

mod client;
mod forwarder;
mod handles;
#[cfg(any(test, feature = "test-util"))]
mod memory;
mod protocol;
mod queue;
mod state;
mod topics;

pub(crate) use forwarder::{Forwarder, Host};
pub(crate) use handles::ApplicationQueues;
#[cfg(any(test, feature = "test-util"))]
pub use memory::MemoryTopics;
pub(crate) use protocol::{ApplicationNotice, ApplicationOp};
pub(crate) use state::Applications;
pub use topics::{
    Delivered, DeliveryStates, FORWARDED, ReaderId, Stored, TopicPage, TopicReaders, TopicState,
    Topics,
};
