//! The services that a node runs beside its MQTT sessions:
//!
//! * [`integrations`] sends messages to other systems
//! * [`listing`] searches and sorts long lists, for operators
//! * [`monitoring`] collects the state and load of all nodes, for operators
//! * [`problems`] finds what an operator must attend to, with the help of the others
//!
//! Tags in comments, such as INT-2, refer to docs/requirements.md.

pub mod integrations;
pub mod listing;
pub mod monitoring;
pub mod problems;
