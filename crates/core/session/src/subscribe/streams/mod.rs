//! Replays past messages to `$stream/` and `$s/` subscriptions (docs/decisions/038).
//!
//! Such a subscription matches no topic, so routing ignores it. Instead, a task reads the history,
//! and keeps following it when it has reached the end.
//!
//! * `bookmark`: the position that is stored in the subscription's row
//! * `progress`: what the client has been sent, and what it has acknowledged
//! * `catalog`: which topics can be replayed, and how many replays may run
//! * `pace`: rate limits
//! * `task`: one replay
//! * `running`: starts and stops the tasks

pub(super) mod bookmark;
pub(super) mod catalog;
mod pace;
mod progress;
pub(super) mod running;
mod task;
