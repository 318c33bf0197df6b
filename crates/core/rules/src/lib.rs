//! The message rules that operators change at run time (docs/message-rules.md).
//!
//! There is one list of rules for each [`Kind`]. The [`RuleStore`] keeps each list in one row of
//! the settings table, so a change is atomic, reaches all nodes, and is in backups. Sessions work
//! with [`Rules`], an immutable snapshot of all lists.
//!
//! This crate only computes topics and properties. It never decides what a client may do: callers
//! check its results against the client's permissions.
//!
//! Each module uses only those above it:
//!
//! | module | contents |
//! |---|---|
//! | `list` | reads a list from JSON, and names the field of an error |
//! | `template` | topics with placeholders |
//! | `rewrite` | replaces topics and filters |
//! | `past` | earlier rewrite rules, and where they sent the messages of a topic |
//! | `sender` | user properties that say who sent a message |
//! | `streams` | the topics that clients can replay |
//! | `auto_subscribe` | subscriptions that each client gets when it connects |
//! | `snapshot` | [`Kind`] and [`Rules`] |
//! | `rewrite_change` | what new rewrite rules mean for existing filters |
//! | `stored_rewrite` | reads the rewrite rules that earlier releases have stored |
//! | `store` | [`RuleStore`] |

mod auto_subscribe;
mod list;
mod past;
mod rewrite;
mod rewrite_change;
pub mod sender;
mod snapshot;
mod store;
mod stored_rewrite;
mod streams;
mod template;
#[cfg(test)]
mod tests;

pub use auto_subscribe::AutoSubscription;
pub use list::RuleError;
pub use past::{PastRewrites, RewrittenTopics};
pub use rewrite::Rewrites;
pub use rewrite_change::{Renaming, RewriteChange};
pub use snapshot::{Kind, Rules};
pub use store::{Edit, RuleStore, SaveError, checked_row};
pub use streams::Stream;
pub use template::{Client, FillError};
