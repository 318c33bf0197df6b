//! Implements the traits through which the broker uses the log (`publish_log`, `consumer`) and the
//! queues (`durable_queues`).

mod consumer;
pub(crate) mod durable_queues;
pub(crate) mod publish_log;
