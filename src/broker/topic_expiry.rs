//! In a cluster, one node applies the age limits to the topics of APPLICATION clients and groups.
//! Each integration does that for its own topic.

use std::sync::Arc;
use std::time::Duration;

use sluice_server::integrations::Integrations;
use sluice_storage::{ApplicationTopics, INTEGRATION_PREFIX, Peers};

use crate::config::StorageConfig;

/// A pass asks Kafka about every topic. Kafka checks its own retention at the same interval.
const MAX_INTERVAL: Duration = Duration::from_mins(5);
const MIN_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn run(
    config: &StorageConfig,
    topics: Arc<dyn ApplicationTopics>,
    peers: Arc<Peers>,
    integrations: Arc<Integrations>,
) -> impl Future<Output = ()> + Send + use<> {
    let (clients, groups) = (config.application.ttl, config.application_shared.ttl);
    let tenths = clients.into_iter().chain(groups).map(|max_age| max_age / 10);
    let interval = tenths.fold(MAX_INTERVAL, Duration::min).max(MIN_INTERVAL);
    async move {
        loop {
            tokio::time::sleep(interval).await;
            if peers.members().table_writer() != Some(&**peers.node()) {
                continue;
            }
            let all = integrations.all();
            let ids = Vec::from_iter(all.iter().map(|it| format!("{INTEGRATION_PREFIX}{}", it.id)));
            if let Err(error) = topics.expire(clients, groups, &ids).await {
                tracing::info!(%error, "cannot delete expired messages from Kafka; will retry");
            }
        }
    }
}
