//! The rules that every cluster engine shares: which nodes are alive, which node is responsible for
//! each session and shared group, and how lost queue writes are replayed.
//!
//! Nodes write what they know about themselves and others into the log ([`MembershipRecord`]).
//! [`Members`] applies these records in log order. All nodes get the same result, because it
//! depends only on the log. [`FailureDetector`] tells a node when to report that another one has
//! failed. The module performs no I/O and reads no clock.

mod application_topics;
mod failure_detector;
mod members;
mod placement;
mod replay_start;

pub use application_topics::{ApplicationTopics, TopicOwner};
pub use failure_detector::FailureDetector;
pub use members::{Member, Members, MembershipRecord};
pub use placement::{hash_name, rendezvous};
pub use replay_start::ReplayStart;
