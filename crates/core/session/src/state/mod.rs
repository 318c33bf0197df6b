//! The sessions of this node, and access to what other crates keep for them.
//!
//! * `counter`: counts sessions and their memory
//! * `crash`, `will_in_progress`, `session`: the state of one session
//! * `waiting_wills`: the Wills that wait after a restart, by topic
//! * `deadlines`: how long a CONNECT may wait
//! * `registry`: all sessions and connections of this node, and their locks
//! * `data`: the subscriptions, queue and QoS 2 exchanges of a session
//! * `tables`: writes table rows
//! * `reporter`: reports client events to integrations
//! * `events`: records client events for administrators
//! * `quotas`: the quotas and the usage of tenants

pub(crate) mod counter;
pub(crate) mod crash;
pub(crate) mod data;
pub(crate) mod deadlines;
pub(crate) mod events;
pub(crate) mod quotas;
pub(crate) mod registry;
pub(crate) mod reporter;
pub(crate) mod session;
pub(crate) mod tables;
pub(crate) mod waiting_wills;
pub(crate) mod will_in_progress;
