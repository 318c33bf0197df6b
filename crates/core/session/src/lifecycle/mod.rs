//! The life of a session beyond its connections.
//!
//! * `timers`: when Wills are due and sessions expire
//! * `wills`: publishes Wills
//! * `groups`: the members of shared groups, with `group_returns` on a single node, and
//!   `group_leases` in a cluster
//! * `transitions`: takes a session from connected to offline, and to its end
//! * `commands`: disconnects clients and deletes sessions, on any node
//! * `panic`: ends a connection whose task has panicked
//! * `wall_clock`: stores offline sessions again after the clock has jumped
//! * `loading`: loads the stored sessions at startup

pub(crate) mod commands;
mod group_leases;
mod group_returns;
pub(crate) mod groups;
pub(crate) mod loading;
pub(crate) mod panic;
mod timers;
pub(crate) mod transitions;
pub(crate) mod wall_clock;
pub(crate) mod wills;
