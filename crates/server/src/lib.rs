//! The MQTT server: accepts connections, serves the session of each client, and records what
//! operators need to know about them.
//!
//! [`listener`] accepts connections, and [`session`] reads the packets of one client and writes its
//! messages to the log. The other modules are:
//!
//! * [`history`] records client events and the audit log, for operators
//! * [`integrations`] sends messages to other systems
//! * [`listing`] searches and sorts long lists, for operators
//! * [`monitoring`] collects the state and load of all nodes, for operators
//! * [`system_topics`] publishes client events and broker state under `$SYS`
//!
//! Tags in comments, such as IN-4, refer to docs/requirements.md.

pub mod history;
pub mod integrations;
pub mod listing;
pub mod monitoring;
pub mod session;
pub mod system_topics;
