//! The second stage of the pipeline: stores or sends the copies that matching has found.
//!
//! The dispatcher sees only the `Output` of `engine`, which is one of these two:
//!
//! * `local`: the output of a single node.
//! * `cluster`: the output of a cluster node, with its `queue_writer` and `failover`.
//!
//! Both are made of the same `stages`:
//!
//! * `limits`: applies the rate limits.
//! * `addressed`: reads the copies whose log records already name their queues.
//! * `direct`: sends copies that need no queue.
//! * `store`: stores each `queue_write`, and then offers its copies to the connection.
//! * `picks`: writes the recipients of shared-group messages to the log.

pub(crate) mod addressed;
pub(crate) mod cluster;
pub(crate) mod direct;
mod drops;
pub(crate) mod engine;
pub(crate) mod failover;
pub(crate) mod limits;
pub(crate) mod local;
pub(crate) mod picks;
mod queue_write;
pub(crate) mod queue_writer;
pub(crate) mod stages;
pub(crate) mod store;

#[cfg(test)]
mod queue_writer_tests;
