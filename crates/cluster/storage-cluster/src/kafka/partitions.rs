//! Chooses the numbers of partitions, and creates the topics.

use std::collections::BTreeMap;

use sluice_cluster_services::{Layout, Topic};
use sluice_storage::StorageError;

use super::admin::TopicAdmin;
use super::settings::KafkaSettings;
use super::topic_spec::required_topics;
use crate::need::shell_quote;

const DEFAULT_PARTITIONS: u32 = 12;

/// Takes each number from its setting, or else from the existing topic, or else the default.
pub(super) fn wanted_layout(
    admin: &TopicAdmin,
    settings: &KafkaSettings,
) -> Result<Layout, StorageError> {
    let existing = |topic| admin.partition_count(&settings.log_topic(topic));
    let state = settings.topic_name(&settings.config.topics.state);
    let publish = match settings.config.publish_partitions.or(existing(Topic::Publish)?) {
        Some(partitions) => partitions,
        // A cluster of data format 1 keeps one order among all its publishers.
        None if admin.partition_count(&state)?.is_some() && admin.watermarks(&state)?.1 > 0 => 1,
        None => DEFAULT_PARTITIONS,
    };
    let queue = settings.config.queue_partitions.or(existing(Topic::Queue)?);
    Ok(Layout { publish, queue: queue.unwrap_or(DEFAULT_PARTITIONS) })
}

/// The number of partitions of each topic that every cluster has.
#[derive(Clone)]
pub(super) struct Partitions(BTreeMap<String, u32>);

impl Partitions {
    /// Creates the missing topics.
    pub(super) fn ensure(
        admin: &TopicAdmin,
        settings: &KafkaSettings,
    ) -> Result<Self, StorageError> {
        let required = required_topics(settings, wanted_layout(admin, settings)?);
        admin.ensure_topics(settings, &required).map(Self)
    }

    pub(super) fn of(&self, topic: &str) -> u32 {
        self.0.get(topic).copied().unwrap_or(0)
    }

    /// Like [`wanted_layout`], now that the topics exist.
    pub(super) fn layout(&self, settings: &KafkaSettings) -> Layout {
        let existing = |topic| self.of(&settings.log_topic(topic));
        Layout {
            publish: settings.config.publish_partitions.unwrap_or(existing(Topic::Publish)),
            queue: settings.config.queue_partitions.unwrap_or(existing(Topic::Queue)),
        }
    }

    /// Fails if a topic has too few partitions for this layout.
    pub(super) fn check(
        &self,
        settings: &KafkaSettings,
        layout: Layout,
    ) -> Result<(), StorageError> {
        let command = |topic| {
            let (name, needed) = (settings.log_topic(topic), layout.partitions(topic));
            let servers = shell_quote(&settings.config.servers);
            (self.of(&name) < needed).then(|| {
                format!(
                    "kafka-topics.sh --bootstrap-server {servers} --alter --topic {name} \
                     --partitions {needed}"
                )
            })
        };
        let commands: Vec<String> = Topic::ALL.into_iter().filter_map(command).collect();
        if commands.is_empty() {
            return Ok(());
        }
        Err(StorageError::Rejected(format!(
            "the topics have too few partitions for TB_KAFKA_PUBLISH_PARTITIONS={} and \
             TB_KAFKA_QUEUE_PARTITIONS={}: lower these settings, or extend the topics and try again: {}",
            layout.publish,
            layout.queue,
            commands.join("; "),
        )))
    }
}
