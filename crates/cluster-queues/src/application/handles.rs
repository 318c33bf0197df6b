//! The queues of one node. Each call goes to a topic or to a DEVICE queue, depending on its key.

use std::sync::Arc;

use sluice_mqtt::ClientId;
use sluice_storage::{
    AppendCallback, Appended, BoxFuture, Epoch, Incarnation, LogBatch, PacketIdRange, Page,
    QueueAppend, QueueAppender, QueueHandles, QueueInspector, QueueKey, QueueLifecycle,
    QueuePointer, QueueReader, QueueState, QueueSummary, SessionQueues, StorageError,
};

use super::client::Client;
use super::protocol::{ApplicationNotice, ApplicationOp, TopicId};
use super::topics::{ReaderId, Stored, TopicReaders, Topics};
use crate::requests::Requests;

/// One node's access to APPLICATION queues.
#[derive(Clone)]
pub(crate) struct ApplicationQueues {
    client: Arc<Client>,
    topics: Arc<dyn Topics>,
    readers: Arc<dyn TopicReaders>,
}

impl ApplicationQueues {
    pub(crate) fn new(requests: Requests, topics: Arc<dyn Topics>) -> Self {
        let client = Arc::new(Client::new(requests));
        Self { readers: topics.readers(Arc::<Client>::clone(&client)), client, topics }
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) fn topics(&self) -> &Arc<dyn Topics> {
        &self.topics
    }

    /// Returns the session to wake, and the end of its queue. Integrations poll instead.
    pub(crate) fn receive(
        &self,
        notice: ApplicationNotice,
    ) -> Option<(ClientId, Incarnation, u64)> {
        let ApplicationNotice { client_id, incarnation, end } = notice;
        let queue = QueueKey::Application(client_id.clone());
        self.readers.extend_to(&queue, incarnation, end);
        (!queue.is_integration()).then_some((client_id, incarnation, end))
    }

    pub(crate) fn handles<D>(&self, devices: Arc<D>) -> QueueHandles
    where
        D: SessionQueues + QueueAppender + QueueInspector + 'static,
    {
        let all = Arc::new(AllQueues { applications: self.clone(), devices });
        QueueHandles {
            append: Arc::clone(&all) as _,
            session: Arc::clone(&all) as _,
            integration: Arc::clone(&self.readers) as _,
            inspect: all,
        }
    }

    async fn summary(
        &self,
        queue: QueueKey,
        incarnation: Incarnation,
    ) -> Result<QueueSummary, StorageError> {
        let status = self.client.inspect(&queue).await?;
        let status = status
            .filter(|status| status.incarnation == incarnation)
            .ok_or(StorageError::Fenced)?;
        let id = TopicId::of(&queue, incarnation);
        let unsaved = self.readers.delivery(&ReaderId { queue, incarnation, epoch: status.epoch });
        let in_topic =
            self.topics.count(&id.state(unsaved.unwrap_or(status.delivery), status.end)).await?;
        Ok(QueueSummary { messages: status.staged + in_topic, oldest_ms: None })
    }

    /// Writes restored entries straight to the topic, before any message is routed to it.
    async fn fill(&self, append: QueueAppend) -> Result<Appended, StorageError> {
        let QueueAppend { queue, incarnation, entries } = append;
        let topic = self.client.wait_until_forwarded(&queue).await?;
        let Some(mut topic) = topic.filter(|topic| topic.incarnation == incarnation) else {
            return Ok(Appended::NoQueue);
        };
        let mut rest = entries.as_slice();
        while !rest.is_empty() {
            let Stored { entries, are_rejected, end } = self.topics.append(&topic, rest).await?;
            if are_rejected {
                return Err(StorageError::Rejected(format!(
                    "the Kafka topic of {queue} rejects a message"
                )));
            }
            (rest, topic.end) = (&rest[entries..], end);
        }
        let (end, topic) = (topic.end, TopicId::of(&queue, incarnation));
        self.client.send(
            &queue,
            &ApplicationOp::Forwarded { topic, through: None, are_rejected: false, end },
        );
        self.client.inspect(&queue).await?;
        Ok(Appended::Added { first_seq: end, skipped: entries.len() })
    }
}

struct AllQueues<D> {
    applications: ApplicationQueues,
    devices: Arc<D>,
}

impl<D: SessionQueues> AllQueues<D> {
    fn of(&self, queue: &QueueKey) -> &dyn SessionQueues {
        if queue.is_application() { &*self.applications.readers } else { &*self.devices }
    }
}

impl<D: SessionQueues> QueueLifecycle for AllQueues<D> {
    fn open_with_epoch(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        epoch: Epoch,
    ) -> BoxFuture<'_, Result<QueueState, StorageError>> {
        self.of(queue).open_with_epoch(queue, incarnation, epoch)
    }

    fn remove(&self, queue: &QueueKey, incarnation: Incarnation) {
        self.of(queue).remove(queue, incarnation);
    }
}

impl<D: SessionQueues> QueueReader for AllQueues<D> {
    fn read(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        after: u64,
        max_messages: usize,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Page, StorageError>> {
        self.of(queue).read(queue, incarnation, after, max_messages, max_bytes)
    }
}

impl<D: SessionQueues> SessionQueues for AllQueues<D> {
    fn ack(&self, queue: &QueueKey, incarnation: Incarnation, seqs: &[u64], sent_below: u64) {
        self.of(queue).ack(queue, incarnation, seqs, sent_below);
    }

    fn close(&self, queue: &QueueKey, incarnation: Incarnation, sent_below: u64) {
        self.of(queue).close(queue, incarnation, sent_below);
    }

    fn mark_sent(&self, queue: &QueueKey, incarnation: Incarnation, sent_below: u64) {
        self.of(queue).mark_sent(queue, incarnation, sent_below);
    }

    fn message_limit(&self, queue: &QueueKey) -> Option<u64> {
        self.of(queue).message_limit(queue)
    }

    fn max_reserved_ids(&self) -> u16 {
        self.devices.max_reserved_ids()
    }

    fn mark_received(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        seqs: &[u64],
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        self.of(queue).mark_received(queue, incarnation, seqs, callback, append_id);
    }

    fn reserve_ids(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        range: PacketIdRange,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        self.of(queue).reserve_ids(queue, incarnation, range, callback, append_id);
    }
}

impl<D: SessionQueues + QueueAppender> QueueAppender for AllQueues<D> {
    fn append(
        &self,
        appends: Vec<QueueAppend>,
    ) -> BoxFuture<'_, Result<Vec<Appended>, StorageError>> {
        Box::pin(async move {
            let for_devices = appends.iter().filter(|append| !append.queue.is_application());
            let mut results = self.devices.append(for_devices.cloned().collect()).await?;
            for (index, append) in appends.into_iter().enumerate() {
                if append.queue.is_application() {
                    results.insert(index, self.applications.fill(append).await?);
                }
            }
            Ok(results)
        })
    }

    fn try_append_pointers(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        batch: &LogBatch,
        pointers: &[QueuePointer],
    ) -> bool {
        self.devices.try_append_pointers(queue, incarnation, batch, pointers)
    }

    fn remove_entries(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        seqs: &[u64],
    ) -> BoxFuture<'_, Result<(), StorageError>> {
        self.devices.remove_entries(queue, incarnation, seqs)
    }
}

impl<D: QueueInspector> QueueInspector for AllQueues<D> {
    /// A cluster does not list its queues.
    fn list(&self) -> Vec<(QueueKey, Incarnation)> {
        Vec::new()
    }

    fn depth(&self, queue: &QueueKey) -> u64 {
        if queue.is_application() {
            self.applications.readers.depth(queue)
        } else {
            self.devices.depth(queue)
        }
    }

    fn summary(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
    ) -> BoxFuture<'_, Result<QueueSummary, StorageError>> {
        if queue.is_application() {
            Box::pin(self.applications.summary(queue.clone(), incarnation))
        } else {
            self.devices.summary(queue, incarnation)
        }
    }
}
