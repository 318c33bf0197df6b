//! Keeps a slow read of compacted topics from bringing back deleted rows.
//!
//! Kafka removes a deletion `delete.retention.ms` after it has removed the deleted row. A read that
//! takes longer can see the row, and miss the deletion.
//!
//! The state topic of the current format needs no such limit, because it has no deletions. Nor does
//! the payload log: the queues decide which payloads exist, and a missed deletion is only repeated.

use std::sync::Arc;
use std::time::Duration;

use sluice_storage::StorageError;
use tokio::time::Instant;

use super::admin::TopicAdmin;
use super::needs::alter_command;
use super::settings::KafkaSettings;
use super::topic_spec::{DELETE_RETENTION_KEY, Properties, SHORT_DELETE_RETENTION};
use crate::TopicConfig;

/// A raised limit allows for a read that takes this many times as long as the last one.
const HEADROOM: u32 = 4;

/// Returns the result of `read`, unless it may have missed a deletion in one of the topics. In that
/// case, raises their limits for the next attempt, or says in the error how to do so. Blocks.
pub(super) fn with_all_deletions<T>(
    settings: &KafkaSettings,
    topics: &[&TopicConfig],
    read: impl FnOnce() -> Result<T, StorageError>,
) -> Result<T, StorageError> {
    let admin = TopicAdmin::new(settings, Arc::default())?;
    let limit_of = |topic: &&TopicConfig| current_limit(&admin, &settings.topic_name(topic));
    // A deletion keeps the limit under which it was first compacted, so a later raise is no help.
    let before = topics.iter().map(limit_of).collect::<Result<Vec<_>, _>>()?;
    let started = Instant::now();
    let result = read()?;
    let elapsed = started.elapsed();

    let (mut exceeded, mut remedies) = (Vec::new(), Vec::new());
    for (topic, before) in topics.iter().zip(before) {
        let now = limit_of(topic)?;
        let limit = before.into_iter().chain(now).min().or_else(|| configured_limit(topic));
        if elapsed >= limit.unwrap_or(SHORT_DELETE_RETENTION) {
            exceeded.push(settings.topic_name(topic));
            remedies.extend(raise_limit(&admin, settings, topic, now, elapsed));
        }
    }
    if exceeded.is_empty() {
        return Ok(result);
    }
    let next = match remedies.is_empty() {
        true => "the next attempt has more time".to_owned(),
        false => remedies.join("; "),
    };
    let reason = format!(
        "loading took {elapsed:.1?}, longer than the {DELETE_RETENTION_KEY} of {}, and may have \
         missed deletions: {next}",
        exceeded.join(", "),
    );
    // A starting node logs only the first of its failed attempts, which may have had another cause.
    tracing::warn!(reason, "discarding the loaded tables");
    Err(StorageError::Unavailable(reason))
}

/// `None` if Kafka does not show it.
fn current_limit(admin: &TopicAdmin, topic: &str) -> Result<Option<Duration>, StorageError> {
    let found = admin.in_short_attempts(topic, |admin| admin.topic_settings(topic))?;
    Ok(found.get(DELETE_RETENTION_KEY).and_then(|ms| ms.parse().ok()).map(Duration::from_millis))
}

fn configured_limit(topic: &TopicConfig) -> Option<Duration> {
    let (_, ms) = topic.properties.iter().find(|(key, _)| key == DELETE_RETENTION_KEY)?;
    ms.parse().ok().map(Duration::from_millis)
}

/// Never lowers a limit, or overrides the configuration. Returns what is left for the operator.
fn raise_limit(
    admin: &TopicAdmin,
    settings: &KafkaSettings,
    config: &TopicConfig,
    current: Option<Duration>,
    elapsed: Duration,
) -> Option<String> {
    let topic = settings.topic_name(config);
    let Some(current) = current else {
        return Some(format!("grant DescribeConfigs on topic {topic}"));
    };
    if current > elapsed {
        return None;
    }
    let wanted = (elapsed * HEADROOM).max(SHORT_DELETE_RETENTION).as_millis();
    let changes = Properties::from([(DELETE_RETENTION_KEY.to_owned(), wanted.to_string())]);
    if configured_limit(config).is_none() && matches!(admin.alter(&topic, &changes), Ok(None)) {
        tracing::warn!(topic, ?changes, "a topic now keeps deletions longer, for slow starts");
        return None;
    }
    Some(format!("run {}", alter_command(settings, &topic, &changes)))
}
