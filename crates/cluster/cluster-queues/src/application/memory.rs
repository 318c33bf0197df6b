//! Topics in memory, for tests and the simulation. They have no retention.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sluice_mqtt::PacketId;
use sluice_storage::{
    AppendCallback, AppendOutcome, BoxFuture, Epoch, Incarnation, IntegrationProgress,
    IntegrationQueues, PacketIdRange, Page, Position, QueueEntry, QueueKey, QueueLifecycle,
    QueueReader, QueueState, QueuedMessage, RetentionLimits, SessionQueues, StorageError,
};
use sluice_telemetry::task;

use super::topics::{
    Delivered, DeliveryStates, ReaderId, Stored, TopicPage, TopicReaders, TopicState, Topics,
};
use crate::codec;

type Key = (QueueKey, Incarnation);
type Saved = BoxFuture<'static, Result<(), StorageError>>;

/// The topics of a whole cluster. Clones share them.
#[derive(Clone, Default)]
pub struct MemoryTopics {
    topics: Arc<Mutex<BTreeMap<Key, Vec<QueueEntry>>>>,
    delays: Arc<Mutex<BTreeMap<QueueKey, Duration>>>,
    read_delay: Arc<Mutex<Duration>>,
    losses: Arc<Mutex<BTreeSet<QueueKey>>>,
}

#[derive(Default, Serialize, Deserialize)]
struct Delivery {
    /// The records up to and including this one are delivered.
    delivered: u64,
    acked: BTreeSet<u64>,
    pubrecs: BTreeSet<u64>,
    /// The first packet ID and the length of each range, by its first sequence number.
    id_ranges: BTreeMap<u64, (u16, u16)>,
    /// The send position with which the last connection has ended.
    closed_at: Option<u64>,
}

impl Delivery {
    fn of(topic: &TopicState) -> Self {
        match topic.delivery.as_slice() {
            [] => Self::default(),
            saved => codec::decode(saved).expect("this module has encoded the state").0,
        }
    }

    fn undelivered(&self, end: u64) -> impl Iterator<Item = u64> {
        (self.delivered + 1..end).filter(|seq| !self.acked.contains(seq))
    }

    fn queue_state(&self, incarnation: Incarnation, next_seq: u64) -> QueueState {
        let first = self.undelivered(next_seq).next().unwrap_or(next_seq);
        let end = |range: &PacketIdRange| range.first_seq + u64::from(range.count);
        let ranges = self.id_ranges.iter().filter_map(|(&first_seq, &(id, count))| {
            Some(PacketIdRange { first_seq, first_id: PacketId::new(id)?, count })
        });
        let id_ranges: Vec<_> = ranges.filter(|range| end(range) > first).collect();
        let sent_below =
            self.closed_at.unwrap_or(id_ranges.last().map_or(first, end).min(next_seq));
        QueueState { incarnation, next_seq, sent_below, id_ranges }
    }
}

fn key_of(topic: &TopicState) -> Key {
    (topic.queue.clone(), topic.incarnation)
}

impl MemoryTopics {
    /// Makes each later append to a queue's topic take this long.
    pub fn set_delay(&self, queue: &QueueKey, delay: Duration) {
        self.delays.lock().insert(queue.clone(), delay);
    }

    /// Makes each later [`Topics::read`] take this long.
    pub fn set_read_delay(&self, delay: Duration) {
        *self.read_delay.lock() = delay;
    }

    /// Makes the next append to a queue's topic report a lost tail.
    pub fn report_loss(&self, queue: &QueueKey) {
        self.losses.lock().insert(queue.clone());
    }

    /// The existing topics.
    pub fn list(&self) -> Vec<(QueueKey, Incarnation)> {
        self.topics.lock().keys().cloned().collect()
    }

    fn page(
        &self,
        key: &Key,
        delivery: &Delivery,
        seqs: impl Iterator<Item = u64>,
        max_bytes: usize,
    ) -> Vec<QueuedMessage> {
        let topics = self.topics.lock();
        let mut bytes = 0;
        let read = |seq: u64| {
            let entry = topics.get(key)?.get(seq as usize - 1).filter(|_| bytes <= max_bytes)?;
            bytes += entry.message.batch().body().len();
            Some(QueuedMessage {
                seq,
                message: entry.message.clone(),
                delivery: entry.delivery,
                subscription_ids: Arc::clone(&entry.subscription_ids),
                expires_at_ms: entry.expires_at_ms,
                group: entry.group,
                has_pubrec: delivery.pubrecs.contains(&seq),
            })
        };
        seqs.map_while(read).collect()
    }
}

impl Topics for MemoryTopics {
    fn readers(&self, states: Arc<dyn DeliveryStates>) -> Arc<dyn TopicReaders> {
        Arc::new(Readers {
            topics: self.clone(),
            states,
            open: Mutex::default(),
            ends: Mutex::default(),
        })
    }

    fn append<'a>(
        &'a self,
        topic: &'a TopicState,
        entries: &'a [QueueEntry],
    ) -> BoxFuture<'a, Result<Stored, StorageError>> {
        let delay = self.delays.lock().get(&topic.queue).copied();
        Box::pin(async move {
            tokio::time::sleep(delay.unwrap_or(Duration::from_millis(1))).await;
            let mut topics = self.topics.lock();
            let records = topics.entry(key_of(topic)).or_default();
            for entry in entries {
                if records.last().is_none_or(|last| last.source < entry.source) {
                    records.push(entry.clone());
                }
            }
            Ok(Stored {
                entries: entries.len(),
                are_rejected: false,
                follows_loss: self.losses.lock().remove(&topic.queue),
                end: records.len() as u64 + 1,
            })
        })
    }

    fn read<'a>(
        &'a self,
        topic: &'a TopicState,
        max_bytes: usize,
    ) -> BoxFuture<'a, Result<TopicPage, StorageError>> {
        let mut delivery = Delivery::of(topic);
        let sent = delivery.queue_state(topic.incarnation, topic.end);
        let page = self.page(&key_of(topic), &delivery, delivery.undelivered(topic.end), max_bytes);
        let next = page.last().map_or(topic.end, |last| last.seq + 1);
        let source = |seq: u64| self.topics.lock()[&key_of(topic)][seq as usize - 1].source;
        let last_source = page.last().map(|last| source(last.seq));
        delivery.delivered = next - 1;
        let messages = page.iter().map(|read| (read.clone(), sent.sent_id(read.seq))).collect();
        let (delivery, delay) = (codec::encode(&delivery), *self.read_delay.lock());
        Box::pin(async move {
            tokio::time::sleep(delay).await;
            Ok(TopicPage { messages, delivery, next, last_source, removed: 0 })
        })
    }

    fn count<'a>(&'a self, topic: &'a TopicState) -> BoxFuture<'a, Result<u64, StorageError>> {
        Box::pin(ready(Ok(Delivery::of(topic).undelivered(topic.end).count() as u64)))
    }

    fn delivered(&self, topic: &TopicState) -> Result<Delivered, StorageError> {
        let (delivery, topics) = (Delivery::of(topic), self.topics.lock());
        let next_record = delivery.undelivered(u64::MAX).next().unwrap_or(u64::MAX);
        let last =
            topics.get(&key_of(topic)).and_then(|all| all.get(..next_record as usize - 1)?.last());
        let has_later = delivery.acked.last() > Some(&next_record);
        Ok(Delivered { next_record, last_source: last.map(|entry| entry.source), has_later })
    }

    fn first_record<'a>(
        &'a self,
        queue: &'a QueueKey,
        incarnation: Incarnation,
    ) -> BoxFuture<'a, Result<Option<u64>, StorageError>> {
        let exists = self.topics.lock().contains_key(&(queue.clone(), incarnation));
        Box::pin(ready(Ok(exists.then_some(1))))
    }

    fn delete<'a>(&'a self, topic: &'a TopicState) -> BoxFuture<'a, Result<(), StorageError>> {
        self.topics.lock().remove(&key_of(topic));
        Box::pin(ready(Ok(())))
    }
}

struct Readers {
    topics: MemoryTopics,
    states: Arc<dyn DeliveryStates>,
    open: Mutex<BTreeMap<QueueKey, (ReaderId, Delivery)>>,
    /// As the owners have reported them, so that a missing notice shows.
    ends: Mutex<BTreeMap<Key, u64>>,
}

impl Readers {
    /// Gives `access` the reader, its state and the end of its topic.
    fn with<T>(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        access: impl FnOnce(&ReaderId, &mut Delivery, u64) -> T,
    ) -> Result<T, StorageError> {
        let end = self.ends.lock().get(&(queue.clone(), incarnation)).copied().unwrap_or(1);
        match self.open.lock().get_mut(queue) {
            Some((reader, delivery)) if reader.incarnation == incarnation => {
                Ok(access(reader, delivery, end))
            }
            Some(_) | None => Err(StorageError::Fenced),
        }
    }

    fn change(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        change: impl FnOnce(&mut Delivery),
    ) -> Saved {
        let saved = self.with(queue, incarnation, |reader, delivery, end| {
            change(delivery);
            self.states.save(reader, codec::encode(delivery), end)
        });
        Box::pin(async { saved?.await })
    }
}

fn report(saved: Saved, callback: Arc<dyn AppendCallback>, append_id: u64) {
    task::spawn("application log", async move {
        let outcome = match saved.await {
            Ok(()) => AppendOutcome::Stored(Position::default()),
            Err(StorageError::Fenced) => AppendOutcome::NotStored,
            Err(_) => AppendOutcome::InDoubt,
        };
        callback.on_complete(append_id, outcome);
    });
}

impl QueueLifecycle for Readers {
    fn open_with_epoch(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        epoch: Epoch,
    ) -> BoxFuture<'_, Result<QueueState, StorageError>> {
        let reader = ReaderId { queue: queue.clone(), incarnation, epoch };
        let claimed = self.states.claim(&reader);
        Box::pin(async move {
            let topic = claimed.await?;
            let queue = &topic.queue;
            self.extend_to(queue, incarnation, topic.end);
            self.open.lock().insert(queue.clone(), (reader, Delivery::of(&topic)));
            let state =
                self.with(queue, incarnation, |_, saved, end| saved.queue_state(incarnation, end));
            self.change(queue, incarnation, |delivery| delivery.closed_at = None).await?;
            state
        })
    }

    fn remove(&self, queue: &QueueKey, incarnation: Incarnation) {
        self.open
            .lock()
            .retain(|key, (reader, _)| (key, reader.incarnation) != (queue, incarnation));
        self.states.remove(queue, incarnation);
    }
}

impl QueueReader for Readers {
    fn read(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        after: u64,
        max_messages: usize,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Page, StorageError>> {
        Box::pin(ready(self.with(queue, incarnation, |_, delivery, next_seq| {
            let seqs =
                delivery.undelivered(next_seq).filter(|seq| *seq > after).take(max_messages.max(1));
            let messages =
                self.topics.page(&(queue.clone(), incarnation), delivery, seqs, max_bytes);
            Page { messages, next_seq }
        })))
    }
}

impl SessionQueues for Readers {
    fn ack(&self, queue: &QueueKey, incarnation: Incarnation, seqs: &[u64], _sent_below: u64) {
        drop(self.change(queue, incarnation, |delivery| delivery.acked.extend(seqs)));
    }

    fn close(&self, queue: &QueueKey, incarnation: Incarnation, sent_below: u64) {
        drop(self.change(queue, incarnation, |delivery| delivery.closed_at = Some(sent_below)));
    }

    fn mark_sent(&self, _queue: &QueueKey, _incarnation: Incarnation, _sent_below: u64) {}

    fn message_limit(&self, _queue: &QueueKey) -> Option<u64> {
        None
    }

    fn mark_received(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        seqs: &[u64],
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let saved = self.change(queue, incarnation, |delivery| delivery.pubrecs.extend(seqs));
        report(saved, callback, append_id);
    }

    fn reserve_ids(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        range: PacketIdRange,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let saved = self.change(queue, incarnation, |delivery| {
            delivery
                .id_ranges
                .entry(range.first_seq)
                .or_insert((range.first_id.get(), range.count));
            delivery.closed_at = None;
        });
        report(saved, callback, append_id);
    }
}

impl IntegrationQueues for Readers {
    fn apply_retention(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        _limits: RetentionLimits,
    ) -> BoxFuture<'_, Result<IntegrationProgress, StorageError>> {
        Box::pin(ready(self.with(queue, incarnation, |_, delivery, next_seq| {
            let position = delivery.delivered + 1;
            IntegrationProgress { first_seq: 1, position, next_seq, ..Default::default() }
        })))
    }

    fn count_from(
        &self,
        _queue: &QueueKey,
        _incarnation: Incarnation,
        _position: u64,
    ) -> Option<u64> {
        None
    }

    fn set_position(&self, queue: &QueueKey, incarnation: Incarnation, position: u64) {
        drop(self.change(queue, incarnation, |delivery| delivery.delivered = position - 1));
    }

    fn flush_position(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
    ) -> BoxFuture<'_, Result<(), StorageError>> {
        self.change(queue, incarnation, |_| {})
    }

    fn find_by_time(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        received_ms: u64,
    ) -> BoxFuture<'_, Result<u64, StorageError>> {
        let topics = self.topics.topics.lock();
        let entries = topics.get(&(queue.clone(), incarnation)).into_iter().flatten();
        let older =
            entries.take_while(|entry| entry.message.batch().received_at_ms() < received_ms);
        Box::pin(ready(Ok(older.count() as u64 + 1)))
    }
}

impl TopicReaders for Readers {
    fn extend_to(&self, queue: &QueueKey, incarnation: Incarnation, end: u64) {
        let mut ends = self.ends.lock();
        let known = ends.entry((queue.clone(), incarnation)).or_default();
        *known = end.max(*known);
    }

    fn depth(&self, queue: &QueueKey) -> u64 {
        let incarnation = self.open.lock().get(queue).map(|(reader, _)| reader.incarnation);
        self.with(queue, incarnation.unwrap_or_default(), |_, delivery, end| {
            delivery.undelivered(end).count() as u64
        })
        .unwrap_or(0)
    }

    /// Every change is saved at once.
    fn delivery(&self, _reader: &ReaderId) -> Option<Vec<u8>> {
        None
    }
}
