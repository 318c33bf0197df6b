//! The rows of the sessions table, which contain everything about a session that has to survive a
//! restart or a move to another node. This module stores nothing itself.
//!
//! * `will`: Wills, as a row contains them
//! * `event`, `report`: client events for integrations, and those that a row contains
//! * `format`: the row of a session, and its encoding
//! * `claim`: the rules by which a new connection replaces that row
//! * `updates`, `subscriptions`: the effect of a row that is read from the log of a cluster
//! * `route`: what a row means for the dispatchers of a cluster
//! * `offline`: rows for imports and backups

pub(crate) mod claim;
pub(crate) mod event;
pub(crate) mod format;
pub(crate) mod offline;
pub(crate) mod report;
pub(crate) mod route;
pub(crate) mod subscriptions;
pub(crate) mod updates;
pub(crate) mod will;

#[cfg(test)]
mod tests;
