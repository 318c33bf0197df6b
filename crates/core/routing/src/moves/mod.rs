//! Moves messages of shared groups between queues, through the log (docs/decisions/010).
//!
//! Everything in this folder exists because a group's message is stored in the queue of the member
//! that gets it. `redelivery` plans moves for the sessions. The output uses `returns` and
//! `removals`. `state` holds the data that all of them share, and the other modules are its parts.

mod appends;
mod held_messages;
pub(crate) mod redelivery;
pub(crate) mod removals;
pub(crate) mod returns;
pub(crate) mod state;
mod unacknowledged_without_queue;

#[cfg(test)]
mod backlog_tests;
#[cfg(test)]
mod crash_tests;
#[cfg(test)]
mod redelivery_tests;
