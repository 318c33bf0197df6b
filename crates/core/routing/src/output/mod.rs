//! The second stage of the pipeline: stores or sends the copies that matching has found.
//!
//! The dispatcher sees only the `Output` of `local`, which is made of these `stages`:
//!
//! * `limits`: applies the rate limits.
//! * `addressed`: reads the copies whose log records already name their queues.
//! * `direct`: sends copies that need no queue.
//! * `store`: stores each `queue_write`, and then offers its copies to the connection.
//! * `picks`: writes the recipients of shared-group messages to the log.

pub(crate) mod addressed;
pub(crate) mod direct;
mod drops;
pub(crate) mod limits;
pub(crate) mod local;
pub(crate) mod picks;
mod queue_write;
pub(crate) mod stages;
pub(crate) mod store;
