//! The queues of one node. Each call goes to a topic or to a DEVICE queue, depending on its key.

use std::sync::Arc;

use sluice_mqtt::ClientId;
use sluice_storage::{
    AppendCallback, Appended, BoxFuture, Epoch, Incarnation, LogBatch, OwnLimits, PacketIdRange,
    Page, QueueAppend, QueueAppender, QueueHandles, QueueInspector, QueueKey, QueueLifecycle,
    QueuePointer, QueueReader, QueueState, QueueSummary, SessionQueues, StorageError,
    TenantStorage,
};

use super::client::Client;
use super::protocol::{ApplicationNotice, ApplicationOp, TopicId};
use super::topics::{ReaderId, Stored, TopicReaders, TopicState, Topics};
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
        let (topic, staged) = self.inspect(queue, incarnation).await?;
        Ok(QueueSummary { messages: staged + self.topics.count(&topic).await?, oldest_ms: None })
    }

    /// Reads from the first undelivered message on, because only that shows which are duplicates.
    async fn peek(
        &self,
        queue: QueueKey,
        incarnation: Incarnation,
        after: u64,
        max_messages: usize,
        max_bytes: usize,
    ) -> Result<Page, StorageError> {
        let (mut topic, _) = self.inspect(queue, incarnation).await?;
        loop {
            let page = self.topics.read(&topic, max_bytes).await?;
            let messages = page.messages.into_iter().map(|(queued, _)| queued);
            let messages: Vec<_> =
                messages.filter(|queued| queued.seq > after).take(max_messages).collect();
            if !messages.is_empty() || page.next >= topic.end {
                return Ok(Page { messages, next_seq: topic.end });
            }
            topic.delivery = page.delivery;
        }
    }

    /// Returns the queue's topic, and the number of entries that have not reached it yet.
    async fn inspect(
        &self,
        queue: QueueKey,
        incarnation: Incarnation,
    ) -> Result<(TopicState, u64), StorageError> {
        let status = self.client.inspect(&queue).await?;
        let status = status
            .filter(|status| status.incarnation == incarnation)
            .ok_or(StorageError::Fenced)?;
        let id = TopicId::of(&queue, incarnation);
        let unsaved = self.readers.delivery(&ReaderId { queue, incarnation, epoch: status.epoch });
        Ok((id.state(unsaved.unwrap_or(status.delivery), status.end), status.staged))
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
            let Stored { entries, are_rejected, end, .. } =
                self.topics.append(&topic, rest).await?;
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

    fn sync_acks<'a>(
        &'a self,
        queue: &'a QueueKey,
        incarnation: Incarnation,
    ) -> BoxFuture<'a, Result<(), StorageError>> {
        self.of(queue).sync_acks(queue, incarnation)
    }

    fn close(&self, queue: &QueueKey, incarnation: Incarnation, sent_below: u64) {
        self.of(queue).close(queue, incarnation, sent_below);
    }

    fn mark_sent(&self, queue: &QueueKey, incarnation: Incarnation, sent_below: u64) {
        self.of(queue).mark_sent(queue, incarnation, sent_below);
    }

    fn tenant_storage(&self) -> Option<&Arc<TenantStorage>> {
        self.devices.tenant_storage()
    }

    fn own_limits(&self) -> Option<&OwnLimits> {
        self.devices.own_limits()
    }

    fn message_limit(&self, queue: &QueueKey) -> Option<u64> {
        self.of(queue).message_limit(queue)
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

    fn backlogs(&self) -> BoxFuture<'_, Result<Vec<(QueueKey, u64)>, StorageError>> {
        self.devices.backlogs()
    }

    fn peek<'a>(
        &'a self,
        queue: &'a QueueKey,
        incarnation: Incarnation,
        after: u64,
        max_messages: usize,
        max_bytes: usize,
    ) -> BoxFuture<'a, Result<Page, StorageError>> {
        if queue.is_application() {
            let queue = queue.clone();
            Box::pin(self.applications.peek(queue, incarnation, after, max_messages, max_bytes))
        } else {
            self.devices.peek(queue, incarnation, after, max_messages, max_bytes)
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
