//! The queues of persistent DEVICE sessions.
//!
//! | module | runs at | contents |
//! |---|---|---|
//! | `protocol` | | requests, answers and pushes |
//! | `entries` | the owner | the entries of one queue |
//! | `queue` | the owner | one queue: its connection, packet IDs and limits |
//! | `state` | the owner | all queues of a partition |
//! | `window` | the connection | the messages that it can read without asking the owner |
//! | `open_queues` | the connection | the windows of a node |
//! | `client` | the connection | the queue traits |

mod client;
mod entries;
mod largest;
mod open_queues;
mod protocol;
mod queue;
mod state;
mod window;

pub(crate) use client::DeviceQueues;
pub use client::QueueSink;
#[cfg(test)]
pub(crate) use protocol::{AckReason, RemoveReason};
pub(crate) use protocol::{Change, Listed, Request};
pub(crate) use state::Devices;
