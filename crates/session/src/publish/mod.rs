//! Appends messages to the log, and decides when publishers have to wait.
//!
//! * `budget`: the memory for messages that are not in the log yet
//! * `overload`: chooses the clients to pause while a cluster node is overloaded
//! * `flow`: pauses and resumes publishers
//! * `limiter`: the rate limits and the quota, for one connection
//! * `ack_window`, `ownership_check`: acknowledge messages once they are stored
//! * `inbound`: handles the PUBLISH and PUBREL packets of one connection
//! * `server`: publishes Wills, and messages of administrators and integrations

mod ack_window;
pub(crate) mod budget;
pub(crate) mod flow;
pub(crate) mod inbound;
pub(crate) mod limiter;
mod overload;
mod ownership_check;
pub(crate) mod server;
