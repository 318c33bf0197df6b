//! Tells operators what happens in the broker. A module uses only those listed before it:
//!
//! * [`history`] records client events and the audit log, for all nodes. It never makes its caller
//!   wait for storage.
//! * [`system_topics`] publishes client events and the state of the broker under `$SYS`. It never
//!   writes to the log.
//!
//! # Tasks
//!
//! One task, `history`, executes [`history::run`]. It stores new events at least once a second,
//! loads those of other nodes, and publishes events under `$SYS`.

pub mod history;
pub mod system_topics;
