//! The settings of topics that can change while a node runs. Only application logs are created
//! after the start.

use std::collections::BTreeSet;
use std::sync::Arc;

use sluice_storage::StorageError;
use tokio::sync::watch;

use super::names::client_topic_part;
use super::orphans::{KafkaApplicationTopics, ParsedTopic};
use super::registry::Registry;
use crate::kafka::KafkaSettings;
use crate::kafka::needs::alter_command;
use crate::kafka::topic_spec::{RequiredTopic, TopicKind, TopicSpec};

const RETENTION_BYTES_KEY: &str = "retention.bytes";

/// The application logs that share their `topic-properties`.
#[derive(Clone, Copy)]
pub enum LogsOf<'a> {
    /// The integrations with these client IDs have a retention of their own.
    Clients {
        integrations: &'a [String],
    },
    Groups,
}

pub struct LiveTopics(pub(super) Arc<Registry>);

impl LiveTopics {
    pub fn settings(&self) -> watch::Receiver<KafkaSettings> {
        self.0.reloaded.subscribe()
    }

    pub fn set_replication_factor(&self, replicas: Option<usize>) {
        self.0.reloaded.send_modify(|settings| settings.config.replication_factor = replicas);
    }

    /// Affects only new topics.
    pub fn set_properties(
        &self,
        logs: LogsOf<'_>,
        properties: &[(String, String)],
    ) -> Result<(), StorageError> {
        let mut new = self.0.reloaded.borrow().clone();
        let config = match logs {
            LogsOf::Clients { .. } => &mut new.config.topics.application,
            LogsOf::Groups => &mut new.config.topics.application_shared,
        };
        config.properties = properties.to_vec();
        let example = RequiredTopic::new(&self.0.settings, config, TopicKind::Application);
        TopicSpec::new(&self.0.settings, &example, 1)?;
        self.0.reloaded.send_replace(new);
        Ok(())
    }

    /// Raises the limit of each existing topic that has a lower one. Blocks.
    pub fn raise_retention(&self, logs: LogsOf<'_>, bytes: u64) -> Result<(), StorageError> {
        let Registry { admin, settings, .. } = &*self.0;
        // In Kafka, -1 means no limit.
        let value = i64::try_from(bytes).unwrap_or(-1).to_string();
        let changes = [(RETENTION_BYTES_KEY.to_owned(), value)].into();
        for topic in self.existing(logs)? {
            let reason = match admin.topic_settings(&topic)?.get(RETENTION_BYTES_KEY) {
                Some(current) if current.parse().unwrap_or(u64::MAX) >= bytes => None,
                Some(_) => admin.alter(&topic, &changes)?.map(|refusal| refusal.reason),
                None => Some("its settings cannot be read".to_owned()),
            };
            if let Some(reason) = reason
                && admin.topic_exists(&topic)?
            {
                let command = alter_command(settings, &topic, &changes);
                return Err(StorageError::Rejected(format!(
                    "cannot raise the retention of a topic ({reason}): run {command}"
                )));
            }
        }
        Ok(())
    }

    fn existing(&self, logs: LogsOf<'_>) -> Result<Vec<String>, StorageError> {
        let prefixes = KafkaApplicationTopics(Arc::clone(&self.0)).prefixes();
        let mut topics = self.0.consumers.topics()?;
        match logs {
            LogsOf::Clients { integrations } => {
                let others =
                    BTreeSet::from_iter(integrations.iter().map(|it| client_topic_part(it)));
                topics.retain(|topic| {
                    let parsed = prefixes.parse(topic);
                    matches!(parsed, Some(ParsedTopic::Client(id, _)) if !others.contains(id))
                });
            }
            LogsOf::Groups => {
                topics
                    .retain(|topic| matches!(prefixes.parse(topic), Some(ParsedTopic::Group(..))));
            }
        }
        Ok(topics)
    }
}
