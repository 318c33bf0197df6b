//! One node's connections to Kafka and Redis.

use std::sync::Arc;

use crate::cache::Cache;
use crate::logs::Logs;
use crate::table_topics::TableTopics;

#[derive(Clone)]
pub struct Services {
    pub logs: Arc<dyn Logs>,
    pub tables: Arc<dyn TableTopics>,
    pub cache: Arc<dyn Cache>,
}
