//! Changes the subscriptions of sessions. Filters become [global](sluice_mqtt::mount) as they
//! arrive. Rules get them back without the mount.
//!
//! * `pipelined`: collects consecutive packets, so that one write stores them
//! * `replay_store`, `replay_queue`, `retained_replay`: send retained messages to new subscriptions
//! * `streams`: replays past messages
//! * `checks`: whether a client may have a subscription
//! * `transition`: the change of rewrite rules that is in progress
//! * `change`: checks, stores and starts subscriptions, whoever has asked for them
//! * `resolve`: the filters that a client's own filter stands for
//! * `service`: asks the topic service before a change
//! * `handler`: SUBSCRIBE, UNSUBSCRIBE, and the subscriptions of a new connection
//! * `edit`: the changes of administrators
//! * `moves`: moves subscriptions to new rewrite rules

pub(crate) mod change;
mod checks;
mod denial;
pub(crate) mod edit;
pub(crate) mod handler;
pub(crate) mod moves;
pub(crate) mod pipelined;
mod replay_queue;
mod replay_store;
mod resolve;
mod retained_replay;
mod service;
mod streams;
pub(crate) mod transition;
