//! Which nodes of a cluster are alive, and which node is responsible for each session.
//!
//! [`Members`] depends only on the cluster's control log, so all nodes get the same result. The
//! module performs no I/O and reads no clock.

mod application_topics;
mod members;
mod placement;

pub use application_topics::{ApplicationTopics, TopicOwner};
pub use members::{Member, Members};
pub use placement::{hash_name, rendezvous};
