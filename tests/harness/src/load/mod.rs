//! Thousands of asynchronous clients that count lost messages and measure latency.

pub mod clients;
pub mod connection;
pub mod latency;
pub mod oracle;
pub mod shared;
