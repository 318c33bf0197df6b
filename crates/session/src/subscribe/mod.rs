//! Changes the subscriptions of connected clients.
//!
//! * `pipelined`: collects consecutive packets, so that one write stores them
//! * `retained_replay`: sends retained messages to new subscriptions
//! * `handler`: checks, stores and answers SUBSCRIBE and UNSUBSCRIBE

pub(crate) mod handler;
pub(crate) mod pipelined;
mod retained_replay;
