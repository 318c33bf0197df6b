//! Finds the recipients of each message in the log.
//!
//! Sessions add and remove subscriptions, and the dispatcher matches batches from the log against
//! them. This crate also chooses the next member of a shared group and finds the retained messages
//! for a new subscription. It never waits for a slow client. The module `trie` uses neither Tokio
//! nor a clock (INV-8).
//!
//! Start with `dispatcher`, then read `matching` and `deliver`. These terms are used throughout:
//!
//! * A *copy* is one message for one recipient.
//! * An *addressed copy* is written to the log for one specific queue, so it needs no matching.
//! * An *item* is one record of a `LogBatch`: the messages of one publisher, or addressed copies.
//! * A *backlog* is the queue in which the messages of a shared group wait for a member.
//! * A *move* is an addressed copy that transfers a group's message between a backlog and a member,
//!   or from one member to another.
//! * A *decision* records in the log which member gets a message, or that a rate limit refused a
//!   copy, so that a replay has the same result.
//! * A *pick* is a decision that assigns a group's message to a member or to the backlog.
//! * A `group: u64` is the hash of a shared group's filter, and identifies the group.
//! * A group's *coordinator* is the cluster node that picks its members and delivers its backlog.
//!
//! Labels such as DEV-7 and SHR-1 refer to `docs/requirements.md`.

mod addressed_append;
mod addressed_copies;
mod admission;
mod cluster;
mod commits;
mod config;
mod decisions;
mod dedup;
mod deliver;
mod denied_topics;
mod dispatcher;
mod fan_out;
mod group_backlogs;
#[cfg(test)]
mod group_crash_tests;
mod group_quota;
mod group_redelivery;
mod group_state;
mod held_messages;
mod id_table;
mod index;
mod label;
mod live_messages;
mod matched_copies;
mod matching;
mod member_pacing;
mod parallel;
mod parallel_matching;
mod progress;
mod queue_fences;
mod queue_writer;
mod rate_limits;
mod recent_moves;
mod recent_resumptions;
mod replaced_members;
mod retained;
mod retained_table;
mod rows;
mod shared_group;
mod shared_subscriptions;
mod slab;
mod stored_state;
mod subscribers;
mod subscriptions;
mod trie;
mod unacknowledged_without_queue;
mod unlogged;

pub use cluster::ClusterRouting;
pub use config::Config;
pub use dedup::Deduplicator;
pub use dispatcher::Dispatcher;
pub use group_backlogs::GroupBacklogs;
pub use group_quota::GroupReservation;
pub use group_redelivery::{GroupRedelivery, MemberQueue, ReturnedCopies};
pub use group_state::GroupState;
pub use index::SubscriptionIndex;
pub use live_messages::{LiveMessage, LiveMessages, LiveSubscription};
pub use progress::Progress;
pub use queue_writer::QueueWriter;
pub use rate_limits::RateLimits;
pub use retained::{Retained, RetainedCursor};
pub use retained_table::RetainedTable;
pub use rows::{SubscriptionRow, decode_row, encode_row};
pub use shared_group::{
    Eligible, Group, GroupId, Groups, JoinResult, LeaveResult, MemberState, Pick, Policy,
    Selection, rendezvous,
};
pub use shared_subscriptions::{SharedSubscription, SharedSubscriptions};
pub use stored_state::{decode_dispatcher_state, dispatcher_state_with_backlogs};
pub use subscribers::Subscriber;
pub use subscriptions::{SubscriptionEntry, Subscriptions, subscription_bytes};
pub use trie::Trie;

#[cfg(test)]
mod dispatcher_tests;
#[cfg(test)]
mod group_backlog_tests;
#[cfg(test)]
mod group_redelivery_tests;
#[cfg(test)]
mod policy_tests;
#[cfg(test)]
mod queue_writer_tests;
#[cfg(test)]
mod retained_tests;
#[cfg(test)]
mod shared_group_tests;
#[cfg(test)]
mod trie_tests;
