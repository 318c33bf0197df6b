//! Publishers and subscribers that check every acknowledged message while brokers fail. They run in
//! one of two ways:
//!
//! * In a *steady* run, pairs of clients behave like devices, and send at a fixed rate. The test
//!   reads their counts and latencies, and decides what is acceptable.
//! * In a *strict* run, every subscriber gets all messages, and the first gap, unexplained duplicate
//!   or protocol error ends the run. See [`strict`].

pub mod connection;
pub mod failover;
pub mod latency;
pub mod oracle;
pub mod publisher;
pub mod series;
pub mod shared;
pub mod strict;
pub mod subscriber;
