//! The offsets of a source's consumer group. All functions block.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext, Rebalance};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::{ClientConfig, ClientContext, Offset, TopicPartitionList};
use sluice_outbound::kafka::Watched;

use super::client::{ConnectError, OTHER_PROPERTIES, SERVERS};
use super::commits::Commits;
use super::offsets::{Offsets, commit, offsets_of};
use crate::FieldError;

pub(super) const TOPICS: &str = "clientConfiguration.kafkaTopics";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(super) struct GroupSettings {
    pub(super) config: ClientConfig,
    pub(super) topics: Vec<String>,
    /// Whether to skip the existing records of a topic for which the group has no offsets.
    pub(super) starts_at_end: bool,
    /// Describes the last time that Kafka no longer had the next record.
    pub(super) gap: Arc<Mutex<Option<String>>>,
}

#[derive(Default)]
pub(super) struct GroupContext {
    connect_error: ConnectError,
    gap: Arc<Mutex<Option<String>>>,
    pub(super) has_rebalanced: AtomicBool,
    pub(super) commits: Mutex<Commits>,
}

impl ClientContext for GroupContext {
    fn log(&self, level: RDKafkaLogLevel, facility: &str, message: &str) {
        // librdkafka reports a reset in no other way.
        if facility == "OFFSET" && message.contains("offset reset") {
            let text = "Kafka no longer had the next record, so reading went on with its oldest";
            let detail = message.trim_start_matches("[thrd:main]: ");
            tracing::warn!(detail, "{text}");
            *self.gap.lock() = Some(format!("{text}: {detail}"));
        } else {
            tracing::debug!(?level, message, "Kafka client log");
        }
    }

    fn error(&self, error: KafkaError, reason: &str) {
        self.connect_error.record(&error, reason);
    }
}

impl ConsumerContext for GroupContext {
    fn pre_rebalance(&self, consumer: &BaseConsumer<Self>, _: &Rebalance<'_>) {
        self.commits.lock().before_rebalance(consumer);
        self.has_rebalanced.store(true, Ordering::Relaxed);
    }
}

pub(super) struct Group {
    pub(super) consumer: Watched<BaseConsumer<GroupContext>>,
    settings: GroupSettings,
}

impl Group {
    /// Does not join the group.
    pub(super) fn open(settings: GroupSettings) -> Result<Self, FieldError> {
        let context = GroupContext { gap: Arc::clone(&settings.gap), ..GroupContext::default() };
        let consumer = Watched::with_context(&settings.config, context);
        Ok(Self {
            consumer: consumer.map_err(|error| error_in(OTHER_PROPERTIES, error))?,
            settings,
        })
    }

    /// The start of a new topic is committed first. With `auto.offset.reset=latest`, each restart
    /// before a partition's first commit would skip records, and so would a new partition.
    pub(super) fn join(&self) -> Result<(), FieldError> {
        let (_, new) = self.committed_and_new(&self.partitions()?)?;
        self.commit_as_outsider(&new)?;
        let topics = Vec::from_iter(self.settings.topics.iter().map(String::as_str));
        self.consumer.subscribe(&topics).map_err(|error| self.explain(error))
    }

    /// The number of offsets that the group has yet to read.
    pub(super) fn lag(&self) -> Result<u64, FieldError> {
        self.handle_events();
        let partitions = self.partitions()?;
        let (next, ends) = (self.next(&partitions)?, self.find(&partitions, Offset::End)?);
        self.consumer.context().connect_error.clear();
        let lags = ends.iter().filter_map(|(key, end)| u64::try_from(end - next.get(key)?).ok());
        Ok(lags.sum())
    }

    /// Never moves an offset forward.
    pub(super) fn rewind(&self, since_ms: u64) -> Result<(), FieldError> {
        let partitions = self.partitions()?;
        let mut next = self.next(&partitions)?;
        for (key, found) in self.find(&partitions, Offset::Offset(since_ms as i64))? {
            next.entry(key).and_modify(|next| *next = found.min(*next));
        }
        self.commit_as_outsider(&next)
    }

    /// Fails if a topic does not exist.
    pub(super) fn partitions(&self) -> Result<TopicPartitionList, FieldError> {
        let mut partitions = TopicPartitionList::new();
        for name in &self.settings.topics {
            let metadata = self.consumer.fetch_metadata(Some(name), REQUEST_TIMEOUT);
            for topic in metadata.map_err(|error| self.explain(error))?.topics() {
                if let Some(code) = topic.error() {
                    return Err(error_in(
                        TOPICS,
                        format!("{name}: {}", RDKafkaErrorCode::from(code)),
                    ));
                }
                for partition in topic.partitions() {
                    partitions.add_partition(name, partition.id());
                }
            }
        }
        Ok(partitions)
    }

    fn commit_as_outsider(&self, offsets: &Offsets) -> Result<(), FieldError> {
        commit(&*self.consumer, offsets).map_err(|error| match error.rdkafka_error_code() {
            Some(RDKafkaErrorCode::UnknownMemberId) => error_in(
                "clientConfiguration.groupId",
                "cannot set the offsets while the consumer group has other members",
            ),
            Some(_) | None => self.explain(error),
        })
    }

    /// The offsets at which reading continues.
    fn next(&self, partitions: &TopicPartitionList) -> Result<Offsets, FieldError> {
        let mut next = self.find(partitions, Offset::Beginning)?;
        let (committed, new) = self.committed_and_new(partitions)?;
        for (key, offset) in committed.into_iter().chain(new) {
            next.entry(key).and_modify(|oldest| *oldest = offset.max(*oldest));
        }
        Ok(next)
    }

    /// The committed offsets, and the ends of the topics whose existing records are to be skipped.
    fn committed_and_new(
        &self,
        partitions: &TopicPartitionList,
    ) -> Result<(Offsets, Offsets), FieldError> {
        let committed = self.consumer.committed_offsets(partitions.clone(), REQUEST_TIMEOUT);
        let committed = committed.and_then(|list| offsets_of(&list));
        let committed = committed.map_err(|error| self.explain(error))?;
        let is_new = |topic: &String| committed.keys().all(|(known, _)| known != topic);
        let mut new = Offsets::new();
        if self.settings.starts_at_end && self.settings.topics.iter().any(is_new) {
            new = self.find(partitions, Offset::End)?;
            new.retain(|(topic, _), _| is_new(topic));
        }
        Ok((committed, new))
    }

    /// The offsets at a time, or at one end of the partitions.
    fn find(&self, partitions: &TopicPartitionList, time: Offset) -> Result<Offsets, FieldError> {
        let mut list = partitions.clone();
        list.set_all_offsets(time)
            .and_then(|()| offsets_of(&self.consumer.offsets_for_times(list, REQUEST_TIMEOUT)?))
            .map_err(|error| self.explain(error))
    }

    fn explain(&self, error: KafkaError) -> FieldError {
        self.handle_events();
        self.consumer.context().connect_error.get().unwrap_or_else(|| error_in(SERVERS, error))
    }

    /// Passes errors and log lines to the context. After a join, this would discard records.
    fn handle_events(&self) {
        while self.consumer.poll(Duration::from_millis(10)).is_some() {}
    }
}

fn error_in(field: &str, reason: impl ToString) -> FieldError {
    FieldError { field: field.into(), reason: reason.to_string() }
}
