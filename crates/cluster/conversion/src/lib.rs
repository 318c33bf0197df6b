//! Converts a cluster from data format 1, at the first start of a later release (docs/previews.md).
//!
//! In format 1, one Kafka partition held all messages and table rows, and Redis held the queues.
//! Each node stored *commits*, which said how far it had routed that log. The *tail* is the part
//! after the oldest commit: the queues may or may not have its copies.
//!
//! 1. **Wait** until the old nodes have stopped.
//! 2. **Check** the permissions, the old data and its size. Until here, an old node can still start.
//! 3. **Seal** the log with a record that old nodes cannot read. This also elects the *converter*.
//! 4. **Convert** the queues, and the missing copies of the tail, to checkpoints and payloads.
//! 5. **Switch:** one transaction stores the tail's rows and the locations of the checkpoints.
//! 6. **Delete** the old keys in Redis. Only then does any node join the cluster.
//!
//! Step 4 removes nothing, and names its payloads anew at each attempt, so any node can repeat it.
//! The election only saves work: Kafka fences the transaction of all but the newest converter.
//!
//! Memory holds the tables and the index of all queues, but only a limited amount of payloads.
//!
//! | module | contents |
//! |---|---|
//! | `format_1` | the old formats, without I/O |
//! | `old_kafka`, `old_redis` | read the old data |
//! | `seal` | waits for the old nodes, and elects the converter |
//! | `history` | the first pass over the tail: the tables, and which copies count |
//! | `capacity` | whether the converted queues fit the limits |
//! | `queues` | the old queues, and the second pass over the tail |
//! | `checkpoints` | writes payloads and checkpoints |
//! | `steps` | [`Conversion`], which runs the steps |
//! | `late` | messages that a suspended old node stores after the seal |
//!
//! This crate starts no tasks.

#![cfg(feature = "engine")]

mod capacity;
mod checkpoints;
mod format_1;
mod history;
mod late;
mod old_kafka;
mod old_redis;
mod queues;
mod seal;
mod steps;

#[cfg(any(test, feature = "test-util"))]
pub use format_1::fuzzing::decode_as_format_1;
pub use late::translate;
pub use steps::{Conversion, converted_logs};
