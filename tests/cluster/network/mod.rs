//! CLU-1, INV-1: hosts fall silent. Each node and each Kafka broker has a network namespace, and
//! packets are dropped without an answer. The nodes have their default settings.
//!
//! `tests/run network-faults` runs all cases, and prints how long each fault has paused the service.

mod as_root;
mod hosts;
mod stage;
mod users;
