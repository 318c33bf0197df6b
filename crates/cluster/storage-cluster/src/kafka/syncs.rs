//! Makes Kafka sync the existing topics that a power cut would shorten (`docs/decisions/052`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rdkafka::admin::{ConfigSource, ResourceSpecifier};
use sluice_storage::StorageError;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::admin::{TRANSACTION_LOG, TopicAdmin, fewest_replicas};
use super::application::config_of_topic;
use super::hosts::Hosts;
use super::partitions::wanted_layout;
use super::settings::KafkaSettings;
use super::threads::blocking;
use super::topic_spec::{
    FLUSH_EACH_WRITE, FLUSH_KEY, Properties, RequiredTopic, TopicKind, required_topics,
};

/// Kafka's default for [`FLUSH_KEY`].
const FLUSH_NEVER: &str = "9223372036854775807";
const RETRY_DELAY: Duration = Duration::from_secs(15);

/// Adjusts all topics of the cluster once. There can be thousands, so a start does not wait for it.
pub async fn adjust_syncs(settings: Arc<KafkaSettings>) {
    let cancel = CancellationToken::new();
    let _cancel_on_drop = cancel.clone().drop_guard();
    loop {
        let (settings, cancel) = (Arc::clone(&settings), cancel.clone());
        let Err(error) = blocking(move || adjust(&settings, &cancel)).await else { return };
        tracing::info!(%error, "cannot adjust which topics Kafka syncs; will retry");
        sleep(RETRY_DELAY).await;
    }
}

fn adjust(settings: &KafkaSettings, cancel: &CancellationToken) -> Result<(), StorageError> {
    let admin = TopicAdmin::new(settings, Arc::default())?;
    let required = required_topics(settings, wanted_layout(&admin, settings)?);
    let metadata = admin.metadata_of_all_topics()?;
    let hosts = Hosts::of(&metadata);
    let exposed: BTreeSet<&str> = (metadata.topics().iter())
        .filter(|topic| fewest_replicas(topic).is_some_and(|count| hosts.share_power(count)))
        .map(|topic| topic.name())
        .collect();
    let applications = exposed.iter().filter_map(|&name| {
        let (config, kind) = (config_of_topic(settings, name)?, TopicKind::Application);
        Some(RequiredTopic { name: name.to_owned(), config, kind, needs_sync: true })
    });
    let mut refusals = BTreeMap::new();
    for topic in required.into_iter().chain(applications).take_while(|_| !cancel.is_cancelled()) {
        if topic.config.properties.iter().any(|(key, _)| key == FLUSH_KEY) {
            continue;
        }
        if !topic.needs_sync {
            // A refusal costs only time.
            set_syncing(&admin, &topic.name, false)?;
        } else if exposed.contains(topic.name.as_str())
            && let Some(reason) = set_syncing(&admin, &topic.name, true)?
        {
            refusals.insert(topic.name, reason);
        }
    }
    if let Some((topic, reason)) = refusals.first_key_value() {
        warn_refused(topic, reason, refusals.len());
    }
    Ok(())
}

/// Kafka creates this topic for its first transactional producer. If it lost the record of a
/// transaction whose rows survive, nothing would end that transaction. Blocks.
pub(super) fn sync_transaction_log(admin: &TopicAdmin) -> Result<(), StorageError> {
    let metadata = admin.metadata(TRANSACTION_LOG)?;
    let replicas = metadata.topics().first().and_then(fewest_replicas);
    if replicas.is_some_and(|count| Hosts::of(&metadata).share_power(count))
        && let Some(reason) = set_syncing(admin, TRANSACTION_LOG, true)?
    {
        warn_refused(TRANSACTION_LOG, &reason, 1);
    }
    Ok(())
}

/// Overrides the brokers' default, but never a topic's own value. Returns the reason of a refusal.
fn set_syncing(
    admin: &TopicAdmin,
    topic: &str,
    is_synced: bool,
) -> Result<Option<String>, StorageError> {
    let inherited = (admin.describe(ResourceSpecifier::Topic(topic))?.into_iter())
        .find(|entry| entry.name == FLUSH_KEY && entry.source != ConfigSource::DynamicTopic)
        .and_then(|entry| entry.value);
    if inherited.is_none_or(|value| (value == FLUSH_EACH_WRITE) == is_synced) {
        return Ok(None);
    }
    let value = if is_synced { FLUSH_EACH_WRITE } else { FLUSH_NEVER };
    match admin.alter(topic, &Properties::from([(FLUSH_KEY.to_owned(), value.to_owned())]))? {
        None => {
            tracing::info!(topic, is_synced, "changed whether Kafka syncs a topic");
            Ok(None)
        }
        Some(refusal) if refusal.is_permanent() => Ok(Some(refusal.reason)),
        Some(refusal) => Err(StorageError::Unavailable(refusal.reason)),
    }
}

/// A refusal is no unmet need, because on a managed service it can be final.
fn warn_refused(first_topic: &str, reason: &str, topics: usize) {
    tracing::warn!(
        topics,
        first_topic,
        reason,
        remedy = "set log.flush.interval.messages=1 on the Kafka brokers",
        "Kafka refuses to sync topics whose replicas are on one host, so a power cut there can \
         lose acknowledged messages"
    );
}
