//! The operations of administrators. Views are copies, so no lock is held while they are used.
//!
//! * `views`: sessions, subscriptions and backlogs
//! * `commands`: disconnects clients and deletes sessions, on any node
//! * `shares`: shared groups and their settings

pub(crate) mod commands;
pub(crate) mod shares;
pub(crate) mod views;
