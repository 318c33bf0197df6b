//! Appends messages to the log, and decides when publishers have to wait.
//!
//! * `budget`: the memory for messages that are not in the log yet
//! * `speed`, `gate`, `admission`: limit the messages that a cluster has not routed yet
//! * `brake`: keeps heavy publishers below Kafka's quota
//! * `flow`: pauses and resumes publishers
//! * `limiter`: the rate limits and the quota, for one connection
//! * `ack_window`, `cluster_append`: acknowledge messages once they are stored
//! * `rules`: decides the topic, the time and the properties of a message
//! * `sparkplug`, `delayed`: what births and delayed messages store outside their batch
//! * `delayed_access`: checks the sender of a delayed message when it is due
//! * `refusal`: why a message is refused
//! * `current_read`: what one socket read has to store and to acknowledge
//! * `inbound`: handles the PUBLISH and PUBREL packets of one connection
//! * `server`: publishes Wills, and messages of administrators and integrations

mod ack_window;
mod admission;
mod brake;
pub(crate) mod budget;
mod cluster_append;
mod current_read;
mod delayed;
pub(crate) mod delayed_access;
pub(crate) mod flow;
mod gate;
pub(crate) mod inbound;
pub(crate) mod limiter;
mod polling;
mod refusal;
pub(crate) mod rules;
pub(crate) mod server;
mod sparkplug;
mod speed;
