//! One handle to the queues for each kind of caller.

use std::sync::Arc;

use super::append::QueueAppender;
use super::inspect::QueueInspector;
use super::integration::IntegrationQueues;
use super::session::SessionQueues;

/// The queues of one node. Each caller keeps only the handle that it needs.
#[derive(Clone)]
pub struct QueueHandles {
    pub append: Arc<dyn QueueAppender>,
    pub session: Arc<dyn SessionQueues>,
    pub integration: Arc<dyn IntegrationQueues>,
    pub inspect: Arc<dyn QueueInspector>,
}

impl QueueHandles {
    pub fn new<Q>(queues: Arc<Q>) -> Self
    where
        Q: QueueAppender + SessionQueues + IntegrationQueues + QueueInspector + 'static,
    {
        Self {
            append: Arc::<Q>::clone(&queues),
            session: Arc::<Q>::clone(&queues),
            integration: Arc::<Q>::clone(&queues),
            inspect: queues,
        }
    }
}
