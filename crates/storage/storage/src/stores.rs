//! Everything that an engine provides to a node.

use std::sync::Arc;

use crate::bucket::TokenBucket;
use crate::facts::Facts;
use crate::history::History;
use crate::lease::Leases;
use crate::log::{LocalLog, PublishLog};
use crate::peers::Peers;
use crate::queue::QueueHandles;
use crate::tables::TableStore;

/// The storage of one node.
#[derive(Clone)]
pub struct Stores {
    pub log: Arc<dyn PublishLog>,
    /// The same log, for the dispatcher of a single node. `None` in a cluster.
    pub local_log: Option<Arc<dyn LocalLog>>,
    pub history: Arc<dyn History>,
    pub facts: Arc<dyn Facts>,
    pub tables: Arc<dyn TableStore>,
    pub queues: QueueHandles,
    /// The queues of shared groups. `None` for a single node.
    pub leases: Option<Arc<dyn Leases>>,
    /// For the throughput quota, which limits the messages received and delivered (QUO-1).
    pub quota_bucket: Arc<dyn TokenBucket>,
    /// Limits the rate at which messages are stored in DEVICE queues (DEV-7).
    pub device_bucket: Arc<dyn TokenBucket>,
    /// The other nodes. `None` for a single node.
    pub peers: Option<Arc<Peers>>,
}

impl std::fmt::Debug for Stores {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Stores")
    }
}
