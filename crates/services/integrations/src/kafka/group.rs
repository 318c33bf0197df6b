//! The offsets of a source's consumer group. All functions block.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext, Rebalance};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::{ClientConfig, ClientContext, Offset, TopicPartitionList};
use sluice_outbound::kafka::Watched;
use sluice_telemetry::clock;

use super::client::{ConnectError, OTHER_PROPERTIES, SERVERS};
use super::commits::Commits;
use super::ledger::{Ledger, Survey, is_missing};
use super::offsets::{Offsets, commit, offsets_of};
use crate::{FieldError, Lag, Positions, Start, Starts};

pub(super) const TOPICS: &str = "clientConfiguration.kafkaTopics";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(super) struct GroupSettings {
    pub(super) config: ClientConfig,
    pub(super) topics: Vec<String>,
    pub(super) ledger: Arc<Mutex<Ledger>>,
    /// Held from a survey until it is used, so that the ledger never gets an outdated one.
    pub(super) surveying: Arc<Mutex<()>>,
}

#[derive(Default)]
pub(super) struct GroupContext {
    connect_error: ConnectError,
    pub(super) has_rebalanced: AtomicBool,
    pub(super) commits: Mutex<Commits>,
}

impl ClientContext for GroupContext {
    fn log(&self, level: RDKafkaLogLevel, _: &str, message: &str) {
        tracing::debug!(?level, message, "Kafka client log");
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
    pub(super) settings: GroupSettings,
}

impl Group {
    /// Does not join the group.
    pub(super) fn open(settings: GroupSettings) -> Result<Self, FieldError> {
        let consumer = Watched::with_context(&settings.config, GroupContext::default());
        Ok(Self {
            consumer: consumer.map_err(|error| error_in(OTHER_PROPERTIES, error))?,
            settings,
        })
    }

    /// A client for which a partition does not end at an open transaction.
    pub(super) fn open_uncommitted(mut settings: GroupSettings) -> Result<Self, FieldError> {
        settings.config.set("isolation.level", "read_uncommitted");
        Self::open(settings)
    }

    /// Commits where each partition continues first, because the reader never resets an offset.
    pub(super) fn join(&self) -> Result<(), FieldError> {
        let _surveying = self.settings.surveying.lock();
        let lag = self.survey(&Self::open_uncommitted(self.settings.clone())?)?;
        let new = self.settings.ledger.lock().continuation();
        self.commit_as_outsider(&new)?;
        let mut ledger = self.settings.ledger.lock();
        ledger.pass_deleted();
        let topics = ledger.subscribe();
        if topics.is_empty() {
            return Err(error_in(TOPICS, lag.error.unwrap_or_else(|| lag.notices.join("; "))));
        }
        let names = Vec::from_iter(topics.iter().map(String::as_str));
        self.consumer.subscribe(&names).map_err(|error| error_in(SERVERS, error))
    }

    pub(super) fn lag(&self, uncommitted: &Self) -> Result<Lag, FieldError> {
        let _surveying = self.settings.surveying.lock();
        self.handle_events();
        uncommitted.handle_events();
        let lag = self.survey(uncommitted)?;
        self.consumer.context().connect_error.clear();
        Ok(Lag { lost: self.settings.ledger.lock().take_lost(), ..lag })
    }

    /// Never moves an offset forward. The next reader counts the records that Kafka has deleted.
    pub(super) fn rewind(&self, since_ms: u64) -> Result<(), FieldError> {
        self.survey(&Self::open_uncommitted(self.settings.clone())?)?;
        let mut next = self.settings.ledger.lock().next();
        for (key, found) in self.find(&self.partitions()?.0, Offset::Offset(since_ms as i64))? {
            next.entry(key).and_modify(|next| *next = found.min(*next));
        }
        self.commit_as_outsider(&next)
    }

    /// Like [`Self::rewind`]. A topic without positions returns to its start.
    pub(super) fn rewind_to(&self, positions: &Positions) -> Result<(), FieldError> {
        let uncommitted = Self::open_uncommitted(self.settings.clone())?;
        self.survey(&uncommitted)?;
        let mut next = self.settings.ledger.lock().next();
        let mut committed = Offsets::new();
        for (topic, partitions) in positions {
            committed.extend(partitions.iter().map(|(id, offset)| ((topic.clone(), *id), *offset)));
        }
        self.survey_as_if(Some(committed), &uncommitted)?;
        let earlier = self.settings.ledger.lock().next();
        for (key, offset) in earlier {
            next.entry(key).and_modify(|next| *next = offset.min(*next));
        }
        self.commit_as_outsider(&next)
    }

    /// Where the topics end now.
    pub(super) fn starts(&self) -> Result<Starts, FieldError> {
        let (partitions, failed) = self.partitions()?;
        let ends = self.find(&partitions, Offset::End)?;
        let now_ms = clock::wall_ms() + 1;
        let dated_later = self.find(&partitions, Offset::Offset(now_ms as i64))?;
        let is_readable = |topic: &&String| failed.get(*topic).is_none_or(|code| is_missing(*code));
        let starts = self.settings.topics.iter().filter(is_readable).map(|topic| {
            let own = || ends.iter().filter(|((of, _), _)| of == topic);
            let is_misdated =
                own().any(|(key, end)| dated_later.get(key).is_some_and(|at| at < end));
            let offsets = own().map(|((_, partition), end)| (*partition, *end)).collect();
            (
                topic.clone(),
                Start { offsets: Some(offsets), since_ms: (!is_misdated).then_some(now_ms) },
            )
        });
        Ok(starts.collect())
    }

    /// Fails if a topic cannot be read.
    pub(super) fn check(&self) -> Result<(), FieldError> {
        let first = self.partitions()?.1.pop_first();
        first.map_or(Ok(()), |(name, code)| Err(error_in(TOPICS, format!("{name}: {code}"))))
    }

    fn survey(&self, uncommitted: &Self) -> Result<Lag, FieldError> {
        self.survey_as_if(None, uncommitted)
    }

    /// Updates the ledger, with `committed` in place of the group's offsets if it is given. The ends
    /// are read last, so that no other offset exceeds them.
    fn survey_as_if(
        &self,
        committed: Option<Offsets>,
        uncommitted: &Self,
    ) -> Result<Lag, FieldError> {
        let (partitions, failed) = self.partitions()?;
        let mut survey = Survey { failed, ..Survey::default() };
        if let Some(committed) = committed {
            survey.committed = committed;
        } else if partitions.count() > 0 {
            let committed = self.consumer.committed_offsets(partitions.clone(), REQUEST_TIMEOUT);
            let committed = committed.and_then(|list| offsets_of(&list));
            survey.committed = committed.map_err(|error| self.explain(error))?;
        }
        survey.oldest = self.find(&partitions, Offset::Beginning)?;
        survey.stable = self.find(&partitions, Offset::End)?;
        let starts = self.settings.ledger.lock().starts.clone();
        for (topic, start) in starts {
            if let Some(since_ms) = start.since_ms.filter(|_| !survey.has_committed(&topic)) {
                let mut own = TopicPartitionList::new();
                for partition in partitions.elements_for_topic(&topic) {
                    own.add_partition(&topic, partition.partition());
                }
                survey.first_new.extend(self.find(&own, Offset::Offset(since_ms as i64))?);
            }
        }
        // That client learns of new partitions only when it asks for them.
        let ends = || uncommitted.find(&partitions, Offset::End);
        survey.ends = ends().or_else(|_| uncommitted.partitions().and_then(|_| ends()))?;
        Ok(self.settings.ledger.lock().update(survey))
    }

    /// The partitions of the topics that can be read, and the errors of the others.
    fn partitions(
        &self,
    ) -> Result<(TopicPartitionList, BTreeMap<String, RDKafkaErrorCode>), FieldError> {
        let (mut partitions, mut failed) = (TopicPartitionList::new(), BTreeMap::new());
        for name in &self.settings.topics {
            let metadata = self.consumer.fetch_metadata(Some(name), REQUEST_TIMEOUT);
            for topic in metadata.map_err(|error| self.explain(error))?.topics() {
                if let Some(code) = topic.error() {
                    failed.insert(name.clone(), code.into());
                    continue;
                }
                for partition in topic.partitions() {
                    partitions.add_partition(name, partition.id());
                }
            }
        }
        Ok((partitions, failed))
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

    /// The offsets at a time, or at one end of the partitions.
    fn find(&self, partitions: &TopicPartitionList, time: Offset) -> Result<Offsets, FieldError> {
        if partitions.count() == 0 {
            return Ok(Offsets::new());
        }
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
