//! The state of shared groups, beyond their subscriptions (docs/decisions/010).
//!
//! * `backlogs`: which backlogs exist, and which may contain messages.
//! * `backlog_queues`: their queues in storage.
//! * `members`: who can take a message now.
//! * `quota`: the limit on the filters of all groups.

pub(crate) mod backlog_queues;
pub(crate) mod backlogs;
pub(crate) mod members;
pub(crate) mod quota;
