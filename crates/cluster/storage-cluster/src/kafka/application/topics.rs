//! Application logs as queue owners and backups use them: without a connection.

use std::sync::Arc;

use sluice_cluster_queues::application::{
    Delivered, DeliveryStates, Stored, TopicPage, TopicReaders, TopicState, Topics,
};
use sluice_storage::{BoxFuture, Incarnation, QueueEntry, QueueKey, StorageError};

use super::append::Appender;
use super::consumer_pool::{ConsumerPool, LogBounds};
use super::delivery_state::DeliveryState;
use super::log::ApplicationLog;
use super::numbering::Numbering;
use super::readers::Readers;
use super::registry::Registry;
use crate::kafka::threads::blocking;

pub(super) struct KafkaTopics {
    registry: Arc<Registry>,
    appender: Arc<Appender>,
}

impl KafkaTopics {
    pub(super) fn new(registry: Arc<Registry>, appender: Arc<Appender>) -> Self {
        Self { registry, appender }
    }
}

impl Topics for KafkaTopics {
    fn readers(&self, states: Arc<dyn DeliveryStates>) -> Arc<dyn TopicReaders> {
        Arc::new(Readers::new(Arc::clone(&self.registry), states))
    }

    fn append<'a>(
        &'a self,
        topic: &'a TopicState,
        entries: &'a [QueueEntry],
    ) -> BoxFuture<'a, Result<Stored, StorageError>> {
        Box::pin(self.appender.append(topic, entries))
    }

    fn read<'a>(
        &'a self,
        topic: &'a TopicState,
        max_bytes: usize,
    ) -> BoxFuture<'a, Result<TopicPage, StorageError>> {
        Box::pin(async move {
            let log = self.registry.detached(topic)?;
            let deleted = LogBounds { low: topic.end, end: topic.end };
            let bounds = self.registry.bounds(&log.topic).await?.unwrap_or(deleted);
            let consumers = Arc::clone(&self.registry.consumers);
            blocking(move || read_page(&log, &consumers, bounds, max_bytes)).await
        })
    }

    fn count<'a>(&'a self, topic: &'a TopicState) -> BoxFuture<'a, Result<u64, StorageError>> {
        Box::pin(async move {
            let log = self.registry.detached(topic)?;
            if topic.queue.is_integration() && self.registry.bounds(&log.topic).await?.is_some() {
                log.load_mark(&self.registry.consumers, topic.end).await?;
            }
            Ok(log.depth())
        })
    }

    fn delivered(&self, topic: &TopicState) -> Result<Delivered, StorageError> {
        let state = DeliveryState::decode(&topic.delivery)?;
        Ok(Delivered {
            next_record: Numbering::of(&topic.queue).record_of(state.acked_below()),
            last_source: state.last_source(),
            has_later: state.has_later_acks(),
        })
    }

    fn first_record<'a>(
        &'a self,
        queue: &'a QueueKey,
        incarnation: Incarnation,
    ) -> BoxFuture<'a, Result<Option<u64>, StorageError>> {
        let name = self.registry.topic_name(queue, incarnation);
        Box::pin(async move { Ok(self.registry.bounds(&name).await?.map(|bounds| bounds.low)) })
    }

    fn delete<'a>(&'a self, topic: &'a TopicState) -> BoxFuture<'a, Result<(), StorageError>> {
        self.registry.forget(&topic.queue, topic.incarnation);
        let name = self.registry.topic_name(&topic.queue, topic.incarnation);
        Box::pin(self.registry.delete_topic(name))
    }
}

/// Reads the first undelivered messages of a [detached](Registry::detached) log. Blocks.
fn read_page(
    log: &ApplicationLog,
    consumers: &ConsumerPool,
    bounds: LogBounds,
    max_bytes: usize,
) -> Result<TopicPage, StorageError> {
    let mut state = log.state.lock();
    let removed = log.discard_below(&mut state, bounds.low);
    let sent = state.queue_state(log.incarnation, log.end());
    let mut position = state.acked_below();
    let end = bounds.end.min(log.end_record());
    let (mut messages, mut bytes, mut last_source) = (Vec::new(), 0, None);
    let unread = log.numbering.record_of(position)..end;
    let scanned = consumers.scan(&log.topic, unread, |record| {
        bytes += record.summary().bytes;
        for (source, mut message) in record.read_from(log.numbering, &mut position) {
            if let Some(has_pubrec) = state.register_record(message.seq, source) {
                message.has_pubrec = has_pubrec;
                let packet_id = sent.sent_id(message.seq);
                messages.push((message, packet_id));
                last_source = Some(source);
            }
        }
        bytes < max_bytes
    });
    // The messages before a damaged record can still be delivered.
    if messages.is_empty() {
        scanned?;
    }
    state.discard_below(position);
    let next = log.numbering.record_of(position);
    // If the topic has lost its tail, the missing record numbers will never have messages.
    let next = if next < end { next } else { log.end_record() };
    Ok(TopicPage { messages, delivery: state.encode(), last_source, next, removed })
}
