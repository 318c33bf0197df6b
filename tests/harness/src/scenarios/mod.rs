//! Scenarios that `tests/broker` runs on a single node, and `tests/cluster` on several.

pub mod broker_subscriptions;
pub mod browse;
pub mod client_page;
pub mod delayed;
pub mod explain;
pub mod message_rules;
pub mod replay;
