//! Deletes Kafka topics of APPLICATION clients and shared groups that no longer exist. A topic is
//! left behind if its session ends while Kafka is unavailable, or just as the node stops.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use sluice_routing::{SharedSubscription, Subscriptions};
use sluice_storage::{
    ApplicationTopics, Leases, QueueKey, StorageError, TopicOwner, is_integration,
};
use tokio::time::Instant;

use crate::dependencies::Dependencies;
use crate::directory::Directory;
use crate::row::format::SessionRow;
use crate::state::tables::TableWriter;

/// How often one node of the cluster searches for such topics.
const SEARCH_INTERVAL: Duration = Duration::from_mins(1);
/// A topic is deleted only after it has had no owner for this long, because a node may still be
/// using it.
const GRACE_PERIOD: Duration = Duration::from_mins(10);

/// Topics without an owner, and when they were first found. The map needs no limit of its own,
/// because it holds only topics that the latest search has found.
#[derive(Debug, Default)]
struct Candidates(HashMap<String, Instant>);

impl Candidates {
    /// Records the orphans that the latest search has `found`, and forgets all others. Returns the
    /// topics that have been without an owner for the whole grace period.
    fn expired(&mut self, found: Vec<String>, now: Instant) -> Vec<String> {
        let since = |topic: &String| *self.0.get(topic).unwrap_or(&now);
        self.0 = found.into_iter().map(|topic| (topic.clone(), since(&topic))).collect();
        let expired = |(topic, since): (&String, &Instant)| {
            (now.duration_since(*since) >= GRACE_PERIOD).then(|| topic.clone())
        };
        self.0.iter().filter_map(expired).collect()
    }
}

/// Finds and deletes the topics without an owner. Only a cluster has topics.
pub struct OrphanTopics {
    directory: Arc<Directory>,
    subscriptions: Arc<Subscriptions>,
    leases: Option<Arc<dyn Leases>>,
    tables: TableWriter,
}

impl OrphanTopics {
    pub(crate) fn new(dependencies: &Dependencies, directory: &Arc<Directory>) -> Arc<Self> {
        Arc::new(Self {
            directory: Arc::clone(directory),
            subscriptions: Arc::clone(&dependencies.subscriptions),
            leases: dependencies.leases.clone(),
            tables: TableWriter::new(dependencies),
        })
    }

    /// Returns the topics that belong to no session and no group. A session's claim is stored in
    /// the log before its topic is created. This function therefore lists the topics first, and
    /// then catches up with the log. If no session owns a listed topic at that point, none ever
    /// will.
    async fn find(&self, topics: &dyn ApplicationTopics) -> Result<Vec<String>, StorageError> {
        let unavailable = || StorageError::Unavailable("the log is not responding".into());
        let directory = &self.directory;
        let listed = topics.list().await?;
        if listed.is_empty() {
            return Ok(Vec::new());
        }
        // To catch up with the log, store a row that has no effect. When this node has read it
        // back, it has also read all earlier rows. No shared subscription has the ID "none".
        let no_op = SharedSubscription::tombstone("none");
        self.tables.put_durably(no_op).await.ok_or_else(unavailable)?;
        let mut owned: Vec<TopicOwner> = Vec::new();
        for client_id in directory.clients() {
            tokio::task::coop::consume_budget().await;
            let has_topic =
                |row: &SessionRow| row.is_application() || is_integration(client_id.as_str());
            if let Some(row) = directory.get(&client_id).filter(has_topic) {
                owned.push((QueueKey::Application(client_id), Some(row.incarnation)));
            }
        }
        for (filter, _) in self.subscriptions.groups() {
            let parts = self.leases.iter().flat_map(|leases| leases.parts(filter.as_str()));
            let names = parts.chain([filter.to_arc_str()]);
            owned.extend(names.map(|name| (QueueKey::ApplicationGroup(name), None)));
        }
        Ok(topics.orphans(listed, &owned))
    }

    /// Deletes all topics that have no owner, without waiting for the grace period, and returns
    /// their names.
    pub async fn remove_now(
        &self,
        topics: &dyn ApplicationTopics,
    ) -> Result<Vec<String>, StorageError> {
        let orphans = self.find(topics).await?;
        remove(topics, &orphans).await?;
        Ok(orphans)
    }

    /// Deletes topics without an owner periodically, on one node of the cluster, until the task is
    /// aborted.
    pub async fn remove_periodically(self: Arc<Self>, topics: Arc<dyn ApplicationTopics>) {
        let mut orphans = Candidates::default();
        loop {
            tokio::time::sleep(SEARCH_INTERVAL).await;
            let peers = self.directory.peers();
            let is_responsible = peers.members().table_writer() == Some(&**peers.node());
            if !is_responsible {
                orphans = Candidates::default();
                continue;
            }
            let result = match self.find(&*topics).await {
                Ok(found) => remove(&*topics, &orphans.expired(found, Instant::now())).await,
                Err(error) => Err(error),
            };
            if let Err(error) = result {
                tracing::info!(%error, "cannot delete Kafka topics without an owner; will retry");
            }
        }
    }
}

async fn remove(topics: &dyn ApplicationTopics, orphans: &[String]) -> Result<(), StorageError> {
    for topic in orphans {
        topics.remove(topic.clone()).await?;
        tracing::info!(topic, "deleted a Kafka topic without an owner");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// APP-1: a topic is deleted only if it has had no owner for the whole grace period.
    #[test]
    fn a_topic_without_an_owner_is_deleted_after_the_grace_period() {
        let mut orphans = Candidates::default();
        let started = Instant::now();
        let mut expired = |topics: &[&str], after: Duration| {
            let topics = topics.iter().map(|topic| (*topic).to_owned()).collect();
            let mut expired = orphans.expired(topics, started + after);
            expired.sort_unstable();
            expired
        };
        assert!(expired(&["a", "b"], Duration::ZERO).is_empty());
        assert!(expired(&["a", "c"], GRACE_PERIOD / 2).is_empty());
        assert_eq!(expired(&["a", "b", "c"], GRACE_PERIOD), ["a"]);
        assert_eq!(expired(&["b", "c"], GRACE_PERIOD + GRACE_PERIOD / 2), ["c"]);
        assert_eq!(expired(&["b"], GRACE_PERIOD * 2), ["b"]);
    }
}
