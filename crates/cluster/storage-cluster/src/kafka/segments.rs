//! Applies the [limits for segments](super::segment_limits) to existing topics.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rdkafka::admin::{ConfigSource, ResourceSpecifier};
use sluice_cluster_services::Topic;
use sluice_storage::{History, StorageError};
use tokio::time::sleep;

use super::admin::{TopicAdmin, values};
use super::needs::alter_command;
use super::partitions::wanted_layout;
use super::segment_limits::{HistoryLimits, SEGMENT_BYTES_KEY, is_set_by_sluice, signed, wanted};
use super::settings::KafkaSettings;
use super::threads::blocking;
use super::topic_spec::{
    MAX_MESSAGE_BYTES_KEY, Properties, RequiredTopic, number, required_topics,
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(15);

/// Adjusts the topics now, and whenever the limits of the history change.
pub async fn adjust_segments(settings: Arc<KafkaSettings>, history: Arc<dyn History>) {
    let mut applied = None;
    loop {
        let limits = HistoryLimits::of(&history.policy());
        if applied != Some(limits) {
            let settings = Arc::clone(&settings);
            let outcome = blocking(move || adjust(&settings, limits)).await;
            applied = outcome.is_ok().then_some(limits);
            if let Err(error) = outcome {
                tracing::info!(%error, "cannot adjust the segments of the topics; will retry");
                sleep(RETRY_DELAY).await;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// A refusal is no unmet need, because on a managed service it can be final. Blocks.
fn adjust(settings: &KafkaSettings, limits: HistoryLimits) -> Result<(), StorageError> {
    let admin = TopicAdmin::new(settings, Arc::default())?;
    let broker = admin.broker_settings(&admin.metadata(&settings.log_topic(Topic::Control))?)?;
    let fetch_bytes = number(&broker, "replica.fetch.max.bytes")
        .min(number(&broker, "replica.fetch.response.max.bytes"));
    let (mut commands, mut reasons) = (Vec::new(), BTreeSet::new());
    for required in required_topics(settings, wanted_layout(&admin, settings)?) {
        let topic = &required.name;
        let existing = ExistingTopic::read(&admin, settings, &required, fetch_bytes)?;
        let (mut advice, mut refused) =
            (existing.changes(limits.for_at_least_a_day()), Properties::new());
        // One at a time, because a policy may refuse only some.
        for (setting, value) in existing.changes(limits) {
            match admin.alter(topic, &[(setting.clone(), value.clone())].into())? {
                None => tracing::info!(topic, setting, value, "adjusted the segments of a topic"),
                Some(refusal) if refusal.is_permanent() => {
                    refused.extend(advice.remove_entry(&setting));
                    reasons.insert(refusal.reason);
                }
                Some(refusal) => return Err(StorageError::Unavailable(refusal.reason)),
            }
        }
        commands.extend((!refused.is_empty()).then(|| alter_command(settings, topic, &refused)));
    }
    if !commands.is_empty() {
        tracing::warn!(
            reason = Vec::from_iter(reasons).join("; "),
            remedy = commands.join("; "),
            "Kafka refuses to adjust segments, so it may use more disk space or files than needed"
        );
    }
    Ok(())
}

struct ExistingTopic<'a> {
    required: &'a RequiredTopic<'a>,
    /// The settings that Kafka shows.
    all: Properties,
    /// Those that are not inherited from the broker.
    own: Properties,
    batch_bytes: u64,
    /// Segments do not shrink below the batches of other nodes, or the fetches of followers.
    min_bytes: u64,
}

impl<'a> ExistingTopic<'a> {
    fn read(
        admin: &TopicAdmin,
        settings: &KafkaSettings,
        required: &'a RequiredTopic<'a>,
        fetch_bytes: Option<usize>,
    ) -> Result<Self, StorageError> {
        let mut entries = admin.describe(ResourceSpecifier::Topic(&required.name))?;
        let all = values(&entries);
        entries.retain(|entry| entry.source == ConfigSource::DynamicTopic);
        let largest_append = number(&all, MAX_MESSAGE_BYTES_KEY).max(fetch_bytes).unwrap_or(0);
        let current_bytes = number(&all, SEGMENT_BYTES_KEY).unwrap_or(0);
        Ok(Self {
            required,
            all,
            own: values(&entries),
            batch_bytes: required.kind.max_message_bytes(settings) as u64,
            min_bytes: signed(largest_append as u64).min(current_bytes as u64),
        })
    }

    fn changes(&self, limits: HistoryLimits) -> Properties {
        let Some(keeps) = self.required.kind.keeps() else { return Properties::new() };
        let mut wanted = wanted(keeps, limits, &self.own, self.batch_bytes);
        wanted.entry(SEGMENT_BYTES_KEY).and_modify(|bytes| *bytes = self.min_bytes.max(*bytes));
        wanted
            .into_iter()
            .filter(|(key, _)| !self.is_chosen_by_operator(key))
            .map(|(key, value)| (key.to_owned(), value.to_string()))
            .filter(|(key, value)| self.all.get(key).is_some_and(|current| current != value))
            .collect()
    }

    fn is_chosen_by_operator(&self, key: &str) -> bool {
        self.required.config.properties.iter().any(|(configured, _)| configured == key)
            || self.own.get(key).is_some_and(|value| !is_set_by_sluice(key, value))
    }
}
