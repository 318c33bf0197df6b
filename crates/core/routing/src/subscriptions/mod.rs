//! The subscriptions of all sessions.
//!
//! * `ended`: the subscriptions that have just ended with their sessions.
//! * `notes`: the data that only few subscriptions have.
//! * `row`: the stored form of a subscription.
//! * `samples`: the topics of messages that a subscriber may have missed.
//! * `shared_group`: the members of each shared group, and the policies that choose among them.
//! * `shares`: the settings of shared groups.
//! * `index`: finds the subscriptions and groups that match a topic.
//! * `table`: keeps the index in step with the log.
//! * `queue_owners`: finds the queues that a message could enlarge.

pub(crate) mod client_patterns;
pub(crate) mod ended;
pub(crate) mod index;
pub(crate) mod notes;
pub(crate) mod queue_owners;
pub(crate) mod row;
pub(crate) mod samples;
pub(crate) mod shared_group;
pub(crate) mod shares;
pub(crate) mod table;

#[cfg(test)]
mod policy_tests;
#[cfg(test)]
mod shared_group_tests;
