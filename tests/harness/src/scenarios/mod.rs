//! Scenarios that `tests/broker` runs on a single node, and `tests/cluster` on several.

pub mod broker_subscriptions;
pub mod browse;
pub mod client_page;
pub mod database_changes;
pub mod delayed;
pub mod event_order;
pub mod explain;
pub mod healthy_fleet;
pub mod live_move;
pub mod lookup;
pub mod message_rules;
pub mod outages;
pub mod payloads;
pub mod remedies;
pub mod replay;
pub mod revocation;
pub mod rewrite_moves;
pub mod stored_features;
pub mod stored_groups;
pub mod tenant_life;
pub mod tenant_quotas;
pub mod twin_tenants;
