//! The operations of administrators. Views are copies, so no lock is held while they are used.
//!
//! * `views`: sessions, subscriptions and backlogs
//! * `commands`: disconnects clients and deletes sessions, on any node
//! * `empty_queue`: deletes the waiting messages of a session on this node
//! * `answers`: the details that only the node of a session knows
//! * `nodes`: asks that node
//! * `inspector`: connections and queues, on any node
//! * `shares`: shared groups and their settings

pub(crate) mod answers;
pub(crate) mod commands;
pub(crate) mod empty_queue;
pub(crate) mod inspector;
pub(crate) mod nodes;
pub(crate) mod shares;
pub(crate) mod views;
