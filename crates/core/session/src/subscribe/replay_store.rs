//! How the retained messages of a replay reach a queue: on a single node, or in a cluster.

use std::future::ready;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use sluice_mqtt::Delivery;
use sluice_routing::{ClusterRouting, LocalRouting, RetainedReplay, RetainedTable, Router};
use sluice_storage::{
    AddressedCopy, AddressedRecord, AppendOutcome, Batch, BatchBuilder, BoxFuture, CopyOrigin,
    Incarnation, MessageRef, QueueInspector, QueueKey, pending_append,
};
use sluice_telemetry::clock;

use crate::dependencies::Dependencies;

pub(super) const MAX_POLL_INTERVAL: Duration = Duration::from_millis(160);
/// In a cluster, each check is a record in the queue log, so the interval grows further.
const MAX_CLUSTER_POLL_INTERVAL: Duration = Duration::from_secs(2);

pub(super) trait ReplayStore: Send + Sync {
    fn can_share_record(&self, first: &MessageRef, other: &MessageRef) -> bool;

    /// Starts the append at once. The future tells whether the record is stored.
    fn append(&self, record: &Arc<RetainedReplay>) -> BoxFuture<'static, bool>;

    /// Waits until [`Self::depth`] includes the copies of all stored records.
    fn wait_until_queued(&self) -> BoxFuture<'_, ()>;

    /// The number of messages in a queue, or `None` if it is unavailable.
    fn depth<'a>(&'a self, queue: &'a QueueKey, session: Incarnation)
    -> BoxFuture<'a, Option<u64>>;

    /// The longest pause between two checks of a full queue.
    fn max_poll_interval(&self) -> Duration;
}

pub(super) fn replay_store(dependencies: &Dependencies) -> Box<dyn ReplayStore> {
    let queues = Arc::clone(&dependencies.queues.inspect);
    match dependencies.router.clone() {
        Router::Local(routing) => {
            Box::new(SingleNode { routing, queues, retained: Arc::clone(&dependencies.retained) })
        }
        Router::Cluster(routing) => Box::new(Cluster { routing, queues }),
    }
}

struct SingleNode {
    routing: LocalRouting,
    queues: Arc<dyn QueueInspector>,
    retained: Arc<RetainedTable>,
}

impl ReplayStore for SingleNode {
    /// A record is a batch, which has one publisher and one time of receipt.
    fn can_share_record(&self, first: &MessageRef, other: &MessageRef) -> bool {
        other.batch().publisher() == first.batch().publisher()
            && original_time(other) == original_time(first)
    }

    fn append(&self, record: &Arc<RetainedReplay>) -> BoxFuture<'static, bool> {
        let addressed = |(_, delivery): &(MessageRef, Delivery)| AddressedCopy {
            delivery: *delivery,
            subscription_ids: Arc::clone(&record.subscription_ids),
            origin: CopyOrigin::RetainedOrImported,
        };
        let (batch, copies) = (batch_of(&record.copies), record.copies.iter().map(addressed));
        let addressed =
            AddressedRecord::new(record.queue.clone(), record.incarnation, batch, copies.collect());
        let (callback, mut pending) = pending_append();
        // When the dispatcher reaches the copy in the log, it checks that the original is still the
        // topic's retained message. The copy must therefore not be written between a newer retained
        // PUBLISH and the table row that stores it.
        self.retained.with_exclusive_order_lock(|| {
            self.routing.log.append_addressed(addressed, callback, 0);
        });
        Box::pin(async move { matches!(pending.outcome().await, AppendOutcome::Stored(_)) })
    }

    fn wait_until_queued(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.routing.progress.wait_stored(self.routing.log.end(0).offset))
    }

    fn depth<'a>(&'a self, queue: &'a QueueKey, _: Incarnation) -> BoxFuture<'a, Option<u64>> {
        Box::pin(ready(Some(self.queues.depth(queue))))
    }

    fn max_poll_interval(&self) -> Duration {
        MAX_POLL_INTERVAL
    }
}

struct Cluster {
    routing: Arc<dyn ClusterRouting>,
    queues: Arc<dyn QueueInspector>,
}

impl ReplayStore for Cluster {
    fn can_share_record(&self, _: &MessageRef, _: &MessageRef) -> bool {
        true
    }

    fn append(&self, record: &Arc<RetainedReplay>) -> BoxFuture<'static, bool> {
        let (routing, record) = (Arc::clone(&self.routing), Arc::clone(record));
        let mut replay = Box::pin(async move { routing.replay(&record).await.is_ok() });
        // Start it now, so that the records share their round trips to Kafka.
        match replay.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(is_stored) => Box::pin(ready(is_stored)),
            Poll::Pending => replay,
        }
    }

    /// A request for the depth follows the stored copies in the queue log.
    fn wait_until_queued(&self) -> BoxFuture<'_, ()> {
        Box::pin(ready(()))
    }

    fn depth<'a>(
        &'a self,
        queue: &'a QueueKey,
        session: Incarnation,
    ) -> BoxFuture<'a, Option<u64>> {
        Box::pin(async move { Some(self.queues.summary(queue, session).await.ok()?.messages) })
    }

    fn max_poll_interval(&self) -> Duration {
        MAX_CLUSTER_POLL_INTERVAL
    }
}

/// If the message has a Message Expiry Interval, returns the time from which it counts. Other
/// copies get the current time: the retained message may be older than the queue's time to live,
/// and a copy with the original time would then expire at once.
fn original_time(message: &MessageRef) -> Option<u64> {
    message.expires_at_ms().map(|_| message.batch().received_at_ms())
}

/// Builds a batch with the publisher of the first copy.
fn batch_of(copies: &[(MessageRef, Delivery)]) -> Arc<Batch> {
    let (first, _) = &copies[0];
    let received_at_ms = original_time(first).unwrap_or_else(clock::wall_ms);
    let publisher = Arc::clone(first.batch().publisher());
    let mut builder = BatchBuilder::new(publisher, received_at_ms);
    for (message, _) in copies {
        builder.push(&message.view());
    }
    builder.finish()
}
