//! Tests of DEVICE queues and their owners, on Kafka and Redis in memory.

mod contract;
mod delivery;
mod faults;
mod harness;
mod payloads;
mod state;
