//! The parts of the broker from which the components of this crate are assembled.

use std::sync::Arc;
use std::time::Duration;

use sluice_delivery::{DeliveryConfig, SessionHandles};
use sluice_events::history::History;
use sluice_events::system_topics::SystemTopics;
use sluice_routing::{
    DelayedMessages, GroupQuota, LiveMessages, RateLimits, RetainedTable, Router, Subscriptions,
};
use sluice_rules::RuleStore;
use sluice_security::Security;
use sluice_storage::facts::Journal;
use sluice_storage::{Erasures, Leases, NodeId, Peers, PublishLog, QueueHandles, TableStore};

use crate::config::Config;

/// The components of the broker that sessions use. Each component of this crate takes the ones that
/// it needs when it is created.
#[derive(Clone)]
pub struct Dependencies {
    pub config: Config,
    pub delivery: Arc<DeliveryConfig>,
    pub node: NodeId,
    pub log: Arc<dyn PublishLog>,
    pub tables: Arc<dyn TableStore>,
    pub queues: QueueHandles,
    pub session_handles: Arc<SessionHandles>,
    pub subscriptions: Arc<Subscriptions>,
    pub retained: Arc<RetainedTable>,
    pub router: Router,
    pub security: Arc<Security>,
    pub rules: Arc<RuleStore>,
    pub limits: Arc<RateLimits>,
    /// The live message feed for administrators.
    pub live_messages: Arc<LiveMessages>,
    pub history: Arc<History>,
    pub message_history: Arc<dyn sluice_storage::History>,
    pub erasures: Erasures,
    pub journal: Journal,
    pub delayed: Arc<DelayedMessages>,
    pub system_topics: Arc<SystemTopics>,
    /// How often expired retained messages are deleted.
    pub retained_expiry_period: Duration,
    /// The other nodes of a cluster, or `None` on a single node.
    pub peers: Option<Arc<Peers>>,
    /// The shared groups of a cluster, or `None` on a single node.
    pub leases: Option<Arc<dyn Leases>>,
    pub group_quota: Arc<GroupQuota>,
    /// A retained replay fills the session's durable queue only up to this many messages.
    pub refill_limit: u64,
}
