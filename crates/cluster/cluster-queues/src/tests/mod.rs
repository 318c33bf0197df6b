//! Tests of queues and their owners, on Kafka and Redis in memory.

mod application;
mod bursts;
mod capacity;
mod contract;
mod delivery;
mod fates;
mod faults;
mod harness;
mod payloads;
mod state;
mod tenants;
