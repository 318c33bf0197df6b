//! Deletes the records that have reached the age limit of their application log. Kafka's own
//! `retention.ms` would also count the time in which Sluice does not run (docs/decisions/057).

use std::sync::Arc;
use std::time::Duration;

use sluice_storage::StorageError;
use sluice_telemetry::running_time;

use super::consumer_pool::LogBounds;
use super::pack::Record;
use super::registry::Registry;
use crate::kafka::threads::blocking;

const RETENTION_KEY: &str = "retention.ms";
/// The age limit is divided into this many steps, and a topic is trimmed at most once in each.
const STEPS: u64 = 1000;

/// Applies the age limit to the topic of a client or a group.
pub(super) async fn expire(
    registry: &Arc<Registry>,
    topic: &str,
    max_age: Option<Duration>,
) -> Result<(), StorageError> {
    let (this, name) = (Arc::clone(registry), topic.to_owned());
    let is_ours = blocking(move || take_over(&this, &name, max_age)).await?;
    let Some(max_age) = max_age.filter(|_| is_ours) else { return Ok(()) };
    let Some(bounds) = registry.bounds(topic).await? else { return Ok(()) };
    remove_older_than(registry, topic, bounds, max_age).await
}

/// Ends Kafka's own age limit, which earlier releases have set. Returns `false` if Kafka remains in
/// charge, for example because an operator has given this topic a higher limit.
fn take_over(
    registry: &Registry,
    topic: &str,
    max_age: Option<Duration>,
) -> Result<bool, StorageError> {
    let settings = registry.admin.topic_settings(topic)?;
    let Some(value) = settings.get(RETENTION_KEY) else { return Ok(true) };
    // In Kafka, -1 means no limit.
    let Ok(retention) = value.parse().map(Duration::from_millis) else { return Ok(true) };
    if max_age.is_some_and(|max_age| retention > max_age) {
        return Ok(false);
    }
    let changes = [(RETENTION_KEY.to_owned(), "-1".to_owned())].into();
    match registry.admin.alter(topic, &changes)? {
        None => Ok(true),
        Some(refusal) => Err(StorageError::Rejected(format!(
            "cannot set {RETENTION_KEY}=-1 for topic {topic}: {}",
            refusal.reason
        ))),
    }
}

/// Deletes the oldest records within `bounds`, up to the first one that is young enough.
pub(super) async fn remove_older_than(
    registry: &Arc<Registry>,
    topic: &str,
    LogBounds { low, end }: LogBounds,
    max_age: Duration,
) -> Result<(), StorageError> {
    let max_age_ms = u64::try_from(max_age.as_millis()).unwrap_or(u64::MAX);
    let since_ms = running_time::expiry_ms(max_age_ms).saturating_sub(max_age_ms);
    let since_ms = since_ms - since_ms % (max_age_ms / STEPS).max(1);
    if since_ms == 0 || low >= end {
        return Ok(());
    }
    let (registry, topic) = (Arc::clone(registry), topic.to_owned());
    blocking(move || {
        let first_kept = match registry.consumers.first_since(&topic, since_ms)? {
            Some(record) => record,
            // Kafka also finds nothing if its search begins in a segment whose records are deleted.
            None => {
                let is_old = |last: Record| last.first_since(since_ms).is_none();
                let found = registry.consumers.look_up(&topic, end - 1..end, is_old)?;
                if found == [true] { end } else { low }
            }
        };
        if first_kept > low {
            registry.admin.trim_partition(&topic, 0, first_kept - 1)?;
        }
        Ok(())
    })
    .await
}
