//! Checks whether Kafka provides what Sluice needs, and prepares Sluice's topics for a start.
//!
//! `survey` asks Kafka without changing anything, and `rules` judges the answers without I/O.

mod rules;
mod survey;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use sluice_storage::{StorageError, Table};
use tokio::time::Instant;

pub(super) use self::rules::alter_command;
use self::survey::Survey;
use super::admin::{TopicAdmin, await_broker};
use super::duties::Duties;
use super::partitions::Partitions;
use super::settings::KafkaSettings;
use super::topic_spec::{MAX_MESSAGE_BYTES_KEY, number};
use crate::{KafkaConfig, UnmetNeed};

/// Each validation of a topic uses up some of the quota for new partitions.
const VALIDATION_INTERVAL: Duration = Duration::from_hours(1);

/// The outcome of [`prepare`].
pub struct Prepared {
    /// The settings with which to open the storage. Their size limits fit this Kafka.
    pub settings: KafkaSettings,
    /// Whether no node has opened the storage yet. [`prepare`] does not change this.
    pub is_new_cluster: bool,
    /// An error means that only the check has failed. For a new cluster, [`prepare`] fails instead.
    pub needs: Result<Vec<UnmetNeed>, StorageError>,
}

/// Creates missing topics, and corrects the settings with which existing ones would lose data.
/// Writes no record. Blocks.
pub fn prepare(settings: KafkaSettings) -> Result<Prepared, StorageError> {
    let (admin, settings) = connect(settings)?;
    Partitions::ensure(&admin, &settings)?;
    // The first node writes to the state topic before it stores anything else.
    let (_, end) = admin.watermarks(&settings.topic_name(&settings.config.topics.state))?;
    let is_new_cluster = end == 0;
    let needs = if is_new_cluster {
        let mut needs = correct(&admin, &settings)?;
        needs.extend(survey::application_logs(&admin, &settings)?);
        Ok(needs)
    } else {
        // The first timeout ends the check. The running node reports what it has left out.
        correct(&admin.with_short_timeout(), &settings)
    };
    Ok(Prepared { settings, is_new_cluster, needs })
}

/// Returns the needs that remain.
fn correct(admin: &TopicAdmin, settings: &KafkaSettings) -> Result<Vec<UnmetNeed>, StorageError> {
    let mut survey = Survey::take(admin, settings)?;
    for topic in survey.existing_topics() {
        let changes = topic.corrections();
        if changes.is_empty() {
            continue;
        }
        if let Some(refusal) = admin.alter(&topic.name, &changes)? {
            tracing::info!(topic = topic.name, reason = refusal.reason, "cannot correct a topic");
        } else {
            tracing::warn!(topic = topic.name, ?changes, "corrected a topic that could lose data");
            topic.settings.extend(changes);
        }
    }
    let mut needs = survey.needs(settings);
    needs.extend(survey::transaction_log(admin, settings)?);
    Ok(needs)
}

/// Finds the unmet needs without changing anything, or joining the cluster. Also returns the
/// settings that a node would use. Blocks.
pub fn inspect(settings: KafkaSettings) -> Result<(KafkaSettings, Vec<UnmetNeed>), StorageError> {
    let (admin, settings) = connect(settings)?;
    let mut needs = Survey::take(&admin, &settings)?.needs(&settings);
    needs.extend(survey::application_logs(&admin, &settings)?);
    needs.extend(survey::transaction_log(&admin, &settings)?);
    Ok((settings, needs))
}

/// The unmet needs because of which Kafka would refuse records, or delete them. Changes nothing.
/// Blocks.
pub fn obstacles_to_storing(settings: KafkaSettings) -> Result<Vec<UnmetNeed>, StorageError> {
    let (_, mut needs) = inspect(settings)?;
    needs.retain(|need| need.destroys_data() || rules::FOR_WRITING.contains(&need.id()));
    Ok(needs)
}

fn connect(mut settings: KafkaSettings) -> Result<(TopicAdmin, KafkaSettings), StorageError> {
    let health = Arc::default();
    await_broker(&settings, &health)?;
    let admin = TopicAdmin::new(&settings, health)?;
    let state = settings.topic_name(&settings.config.topics.state);
    let limit = admin.in_short_attempts(&state, |admin| survey::record_limit(admin, &settings))?;
    if let Some(bytes) = limit {
        settings.limit_records(bytes);
    }
    for table in [Table::Retained, Table::Sessions] {
        let topic = settings.topic_name(settings.table_topic(table));
        let found = admin.in_short_attempts(&state, |admin| admin.topic_settings(&topic))?;
        if let Some(bytes) = number(&found, MAX_MESSAGE_BYTES_KEY) {
            settings.limit_rows(bytes);
        }
    }
    Ok((admin, settings))
}

/// Checks Kafka for a running node.
#[derive(Clone)]
pub struct KafkaNeeds {
    settings: Arc<KafkaSettings>,
    duties: Arc<Duties>,
    /// Ends the questions about the transaction log, which Kafka may deny and log each time.
    is_transaction_log_settled: Arc<AtomicBool>,
    /// When Kafka last accepted new application logs, and for which configuration.
    validated: Arc<Mutex<Option<(Instant, KafkaConfig)>>>,
}

impl KafkaNeeds {
    pub(super) fn new(settings: Arc<KafkaSettings>, duties: Arc<Duties>) -> Self {
        let (is_transaction_log_settled, validated) = Default::default();
        Self { settings, duties, is_transaction_log_settled, validated }
    }

    #[must_use]
    pub fn with_settings(&self, settings: KafkaSettings) -> Self {
        Self { settings: Arc::new(settings), ..self.clone() }
    }

    /// The permissions that Kafka denies on the topics that every cluster has. Blocks.
    pub(super) fn missing_permissions(&self) -> Result<Vec<UnmetNeed>, StorageError> {
        let admin = TopicAdmin::new(&self.settings, Arc::default())?;
        let mut needs = Survey::take(&admin, &self.settings)?.needs(&self.settings);
        needs.retain(|need| need.id() == rules::PERMISSIONS);
        Ok(needs)
    }

    /// Changes nothing, and uses a connection of its own. Fails if Kafka is unavailable. Blocks.
    pub fn check(&self) -> Result<Vec<UnmetNeed>, StorageError> {
        let settings = &self.settings;
        let admin = TopicAdmin::new(settings, Arc::default())?;
        let mut needs = Survey::take(&admin, settings)?.needs(settings);
        let is_validated = self.validated.lock().as_ref().is_some_and(|(at, config)| {
            at.elapsed() < VALIDATION_INTERVAL && *config == settings.config
        });
        if !is_validated {
            let unmet = survey::application_logs(&admin, settings)?;
            *self.validated.lock() =
                unmet.is_empty().then(|| (Instant::now(), settings.config.clone()));
            needs.extend(unmet);
        }
        if !self.is_transaction_log_settled.load(Ordering::Relaxed) {
            let need = survey::transaction_log(&admin, settings)?;
            self.is_transaction_log_settled.store(need.is_none(), Ordering::Relaxed);
            needs.extend(need);
        }
        let failing = self.duties.failing();
        needs.extend(failing.iter().map(|(duty, error)| rules::failing(settings, *duty, error)));
        Ok(needs)
    }
}
