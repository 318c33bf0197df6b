//! Applies reloaded settings to the Kafka topics of a cluster.

use sluice_storage::StorageError;
use sluice_storage_cluster::kafka::{LiveTopics, LogsOf};

use super::engine::ReloadTopics;
use crate::config::{Retention, StorageConfig};

pub(super) fn reloader(topics: LiveTopics, config: &StorageConfig) -> ReloadTopics {
    let (mut clients, mut groups) = (config.application, config.application_shared);
    Box::new(move |key, new, integrations| match key {
        "queue.kafka.replication-factor" => {
            topics.set_replication_factor(new.kafka.replication_factor);
            Ok(true)
        }
        "queue.kafka.app-persisted-msg.topic-properties" => {
            let properties = &new.kafka.topics.application.properties;
            apply(
                &topics,
                LogsOf::Clients { integrations },
                properties,
                &mut clients,
                new.application,
            )
        }
        "queue.kafka.app-persisted-msg-shared.topic-properties" => {
            let properties = &new.kafka.topics.application_shared.properties;
            apply(&topics, LogsOf::Groups, properties, &mut groups, new.application_shared)
        }
        _ => Ok(false),
    })
}

/// As on a single node, a lower size or another age needs a restart.
fn apply(
    topics: &LiveTopics,
    logs: LogsOf<'_>,
    properties: &[(String, String)],
    in_force: &mut Retention,
    new: Retention,
) -> Result<bool, StorageError> {
    let [old_bytes, new_bytes] = [in_force.bytes, new.bytes].map(|it| it.unwrap_or(u64::MAX));
    if new.ttl != in_force.ttl || new_bytes < old_bytes {
        return Ok(false);
    }
    topics.set_properties(logs, properties)?;
    if new_bytes > old_bytes {
        topics.raise_retention(logs, new_bytes)?;
    }
    *in_force = new;
    Ok(true)
}
