//! Reads retained messages for administrators, and deletes them on request or when they expire.

use std::sync::Arc;
use std::time::Duration;

use sluice_mqtt::check_topic_name;
use sluice_routing::{RetainedCursor, RetainedTable, Router};
use sluice_storage::{Durability, MessageRef, Row, Table};

use crate::dependencies::Dependencies;
use crate::state::tables::TableWriter;

/// The retained messages of all nodes.
pub struct RetainedMessages {
    retained: Arc<RetainedTable>,
    tables: TableWriter,
    router: Router,
    append_timeout: Duration,
    expiry_period: Duration,
}

impl RetainedMessages {
    pub(crate) fn new(dependencies: &Dependencies) -> Arc<Self> {
        Arc::new(Self {
            retained: Arc::clone(&dependencies.retained),
            tables: TableWriter::new(dependencies),
            router: dependencies.router.clone(),
            append_timeout: dependencies.config.append_timeout,
            expiry_period: dependencies.retained_expiry_period,
        })
    }

    /// Waits until all retained messages that were acknowledged before this call are visible. They
    /// become visible when they are routed. Gives up if routing is far behind.
    pub async fn wait_until_visible(&self) {
        const TIMEOUT: Duration = Duration::from_secs(2);
        let routed = async {
            match &self.router {
                Router::Local(local) => local.progress.wait_routed(local.log.end(0).offset).await,
                Router::Cluster(cluster) => drop(cluster.sync_retained().await),
            }
        };
        drop(tokio::time::timeout(TIMEOUT, routed).await);
    }

    pub fn get(&self, topic: &str) -> Option<MessageRef> {
        self.retained.get(topic)
    }

    /// Returns one page of the retained messages that match a filter, and the cursor for the next
    /// page. Without a filter, all messages match.
    pub fn page(
        &self,
        filter: Option<&str>,
        from: Option<&RetainedCursor>,
    ) -> (Vec<MessageRef>, Option<RetainedCursor>) {
        self.retained.page(filter, from)
    }

    /// Deletes the retained message of a topic. Returns `false` if the topic is invalid, or if the
    /// deletion was not stored and applied in time.
    pub async fn delete(&self, topic: &str) -> bool {
        if check_topic_name(topic).is_err() {
            return false;
        }
        let local = match &self.router {
            Router::Local(local) => local,
            Router::Cluster(cluster) => {
                let deleted = cluster.delete_retained(topic);
                let deleted = tokio::time::timeout(self.append_timeout, deleted).await;
                return matches!(deleted, Ok(Ok(())));
            }
        };
        let key = bytes::Bytes::copy_from_slice(topic.as_bytes());
        let row = Row { table: Table::Retained, key, value: None };
        let stored = self.tables.put_ordered(vec![row], Durability::Durable).await;
        let Some(position) = stored else { return false };
        // The deletion takes effect for all clients when the dispatcher has reached it.
        let routed = local.progress.wait_routed(position.offset + 1);
        tokio::time::timeout(self.append_timeout, routed).await.is_ok()
    }

    /// Deletes expired retained messages (MQTT-3.3.2-5). In a cluster, routing does this.
    pub(crate) async fn run_expiry(self: Arc<Self>) {
        loop {
            tokio::time::sleep(self.expiry_period).await;
            // Delete one page at a time, so that the locks are held only briefly.
            while self.retained.expire_page(|rows| {
                self.tables.put_in_parts(rows, "the expiry of retained messages");
            }) {
                tokio::task::yield_now().await;
            }
        }
    }
}
