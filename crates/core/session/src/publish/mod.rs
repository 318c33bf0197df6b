//! Appends messages to the log, and decides when publishers have to wait.
//!
//! * `budget`: the memory for messages that are not in the log yet
//! * `gate`, `fan_out`: limit the messages that are not routed yet, and let publishers take turns
//! * `flow`: connects the gate to the engine, and pauses and resumes publishers
//! * `limiter`: the rate limits and the quota, for one connection
//! * `ack_window`: acknowledges messages once they are stored
//! * `rules`: decides the topic, the time and the properties of a message
//! * `sparkplug`, `delayed`: what births and delayed messages store outside their batch
//! * `duplicate`: whether a repeated QoS 2 message is retained again
//! * `refusal`: why a message is refused
//! * `service`: asks the topic service about a message
//! * `current_read`: what one socket read has to store and to acknowledge
//! * `inbound`: handles the PUBLISH and PUBREL packets of one connection
//! * `server`: publishes Wills, and messages of administrators and integrations
//! * `delayed_scheduler`, `delayed_access`: publish delayed messages whose senders still have access

mod ack_window;
pub(crate) mod budget;
mod current_read;
mod delayed;
pub(crate) mod delayed_access;
pub(crate) mod delayed_scheduler;
mod duplicate;
mod fan_out;
pub(crate) mod flow;
pub(crate) mod gate;
pub(crate) mod inbound;
pub(crate) mod limiter;
mod polling;
mod refusal;
pub(crate) mod rules;
pub(crate) mod server;
mod service;
mod sparkplug;
