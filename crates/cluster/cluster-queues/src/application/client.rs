//! This node's requests to the owners of APPLICATION queues.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use sluice_mqtt::PacketId;
use sluice_storage::{BoxFuture, Incarnation, MemberId, QueueKey, QueuedMessage, StorageError};
use tokio::time::{Instant, sleep};

use super::protocol::{ApplicationOp, Name, RestoredMessage, Status, TopicId};
use super::topics::{DeliveryStates, ReaderId, TopicState};
use crate::codec::StoredMessage;
use crate::requests::Requests;

const FORWARD_TIMEOUT: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) struct Client {
    requests: Requests,
    next_version: AtomicU64,
}

impl Client {
    pub(super) fn new(requests: Requests) -> Self {
        Self { requests, next_version: AtomicU64::new(1) }
    }

    fn partition(&self, queue: &QueueKey) -> u32 {
        self.requests.partition_of(queue.name())
    }

    pub(super) fn send(&self, queue: &QueueKey, op: &ApplicationOp) {
        self.requests.send(self.partition(queue), op);
    }

    pub(super) async fn inspect(&self, queue: &QueueKey) -> Result<Option<Status>, StorageError> {
        let question = ApplicationOp::Inspect { name: Name::of(queue) };
        Ok(self.requests.ask(self.partition(queue), &question).await?.0)
    }

    /// Waits until this node's earlier changes are applied, and the entries that are then staged
    /// have reached the topic. Returns `None` if the queue has no topic.
    pub(crate) async fn wait_until_forwarded(
        &self,
        queue: &QueueKey,
    ) -> Result<Option<TopicState>, StorageError> {
        let deadline = Instant::now() + FORWARD_TIMEOUT;
        let mut awaited = None;
        while let Some(status) = self.inspect(queue).await? {
            if status
                .staged_range
                .is_none_or(|(oldest, newest)| oldest > *awaited.get_or_insert(newest))
            {
                let id = TopicId::of(queue, status.incarnation);
                return Ok(Some(id.state(status.delivery, status.end)));
            }
            if Instant::now() > deadline {
                let text = format!("the Kafka topic of {queue} is not accepting messages");
                return Err(StorageError::Unavailable(text));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(None)
    }

    /// Adds a message from a backup to a group, without any limit.
    pub(crate) async fn restore(
        &self,
        group: &QueueKey,
        queued: QueuedMessage,
        sent_to: Option<(MemberId, PacketId)>,
    ) -> Result<(), StorageError> {
        let message = RestoredMessage {
            message: StoredMessage(queued.message),
            expires_at_ms: queued.expires_at_ms,
            sent_to: sent_to.map(|(member, packet_id)| (member, packet_id.get())),
            delivery: queued.delivery,
            subscription_id: queued.subscription_ids.first().copied(),
            has_pubrec: queued.has_pubrec,
        };
        let (filter, is_application) = (Arc::from(group.name()), group.is_application());
        let restore = ApplicationOp::Restore { filter, is_application, message };
        self.requests.send_large(self.partition(group), &restore).await
    }
}

impl DeliveryStates for Client {
    fn claim(&self, reader: &ReaderId) -> BoxFuture<'static, Result<TopicState, StorageError>> {
        let id = TopicId::of(&reader.queue, reader.incarnation);
        let claim = ApplicationOp::Claim { topic: id.clone(), epoch: reader.epoch };
        let answer = self.requests.ask::<Option<Status>>(self.partition(&reader.queue), &claim);
        Box::pin(async move {
            let status = answer.await?.0.ok_or(StorageError::Fenced)?;
            Ok(id.state(status.delivery, status.end))
        })
    }

    fn save(
        &self,
        reader: &ReaderId,
        delivery: Vec<u8>,
        end: u64,
    ) -> BoxFuture<'static, Result<(), StorageError>> {
        let topic = TopicId::of(&reader.queue, reader.incarnation);
        let version = self.next_version.fetch_add(1, Ordering::Relaxed);
        let save = ApplicationOp::Save { topic, epoch: reader.epoch, version, delivery, end };
        let answer = self.requests.ask::<bool>(self.partition(&reader.queue), &save);
        Box::pin(async { if answer.await?.0 { Ok(()) } else { Err(StorageError::Fenced) } })
    }

    fn remove(&self, queue: &QueueKey, incarnation: Incarnation) {
        self.send(queue, &ApplicationOp::Remove { topic: TopicId::of(queue, incarnation) });
    }
}
