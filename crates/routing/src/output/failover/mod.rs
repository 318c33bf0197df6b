//! Keeps a cluster from losing copies when a node or Redis fails.
//!
//! * `takeover`: the copies and picks that this node keeps for other nodes.
//! * `commits`: delays commits, so that a replay can repeat the writes that Redis loses.
//! * `lost_queues`: recreates queues.

pub(crate) mod commits;
pub(crate) mod lost_queues;
pub(crate) mod takeover;
