//! Determines which nodes of the cluster are alive, and which node is responsible for each session
//! and shared group.
//!
//! Nodes write what they know about themselves and others into the log ([`MembershipRecord`]). This
//! module applies these records in log order. All nodes get the same result, because it depends
//! only on the log. [`FailureDetector`] tells a node when to report that another one has failed.
//! The module performs no I/O and reads no clock.

mod failure_detector;
mod members;
mod placement;

pub use failure_detector::FailureDetector;
pub use members::{Member, Members, MembershipRecord};
pub use placement::{hash_name, rendezvous};
