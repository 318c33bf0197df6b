//! The operations of administrators. Views are copies, so no lock is held while they are used.
//!
//! * `views`: sessions, subscriptions and backlogs
//! * `unacknowledged`: the connections that owe acknowledgements
//! * `empty_queue`: deletes the waiting messages of a session on this node
//! * `rewrite_node`: this node's part in a change of the rewrite rules
//! * `trace_node`: this node's part in a packet trace
//! * `answers`: the details that only the node of a session knows
//! * `nodes`: asks that node
//! * `trace_reader`: collects a packet trace from all nodes
//! * `inspector`: connections and queues, on any node
//! * `shares`: shared groups and their settings
//! * `drained_groups`: the groups that their members can leave
//! * `rewrite_access`: what such a change means for stored topic rules
//! * `rewrite_holders`: what it means for everything else that stores a filter
//! * `rewrites`: changes the rewrite rules, and moves subscriptions on all nodes
//! * `tenant_data`: finds and removes the sessions and messages of a tenant

pub(crate) mod answers;
mod drained_groups;
pub(crate) mod empty_queue;
pub(crate) mod inspector;
pub(crate) mod nodes;
mod rewrite_access;
pub(crate) mod rewrite_holders;
pub(crate) mod rewrite_node;
pub(crate) mod rewrites;
pub(crate) mod shares;
pub(crate) mod tenant_data;
mod trace_node;
pub(crate) mod trace_reader;
pub(crate) mod unacknowledged;
pub(crate) mod views;
