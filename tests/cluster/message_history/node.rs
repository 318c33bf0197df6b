//! A node without sessions, which deletes old records after a fraction of a second.

use std::assert_matches;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use sluice::config;
use sluice_cluster::{Cluster, Services, Settings};
use sluice_cluster_queues::application::MemoryTopics;
use sluice_cluster_services::memory::Servers;
use sluice_mqtt::{ClientId, QoS};
use sluice_storage::{
    AppendOutcome, BatchBuilder, Cursor, Durability, Epoch, History, HistoryError, HistoryPolicy,
    Incarnation, LocalBucket, MessageKind, MessageView, Publisher, RunId, Selector, Stores,
    TokenBucket, pending_append,
};
use sluice_storage_cluster::Kafka;
use sluice_telemetry::clock::wall_ms;

pub(super) const PUBLISHERS: u32 = 4;
pub(super) const PAYLOAD_BYTES: usize = 2048;

/// Dropping it is a crash.
pub(super) struct Node {
    pub(super) cluster: Cluster,
    pub(super) stores: Stores,
}

impl Node {
    pub(super) async fn start(kafka: &Kafka, run: u64, policy: HistoryPolicy) -> Self {
        let node = Self::join(kafka, run, policy).await;
        node.work().await;
        node
    }

    /// The node deletes nothing before [`Self::work`].
    pub(super) async fn join(kafka: &Kafka, run: u64, policy: HistoryPolicy) -> Self {
        let cache = Servers::with_record_limit(run, 1 << 20).connect().services().cache;
        let services = Services { logs: kafka.logs(), tables: kafka.tables(), cache };
        let mut settings = Settings::new("node", RunId::new(run), kafka.layout());
        settings.control.retention = Duration::from_millis(200);
        settings.idle_check_period = Duration::from_millis(200);
        let config = config::load(None, &config::Env::new()).unwrap().config;
        let unlimited: Arc<dyn TokenBucket> = Arc::new(LocalBucket::new(&[]));
        let routing = sluice::broker::Node::cluster_routing(&config, &unlimited, &unlimited);
        let topics = Arc::new(MemoryTopics::default());
        let cluster = Cluster::open(services, topics, routing, settings).await.unwrap();
        let stores = cluster.stores(Arc::clone(&unlimited), unlimited);
        stores.history.set_policy(policy);
        Self { cluster, stores }
    }

    pub(super) async fn work(&self) {
        self.cluster.for_sessions().2.await.unwrap();
    }

    /// The topic of each message is its number. The publishers take turns.
    pub(super) async fn publish(&self, numbers: Range<u32>) {
        self.publish_below("", numbers).await;
    }

    pub(super) async fn publish_below(&self, prefix: &str, numbers: Range<u32>) {
        let append = |number: u32| {
            let client_id = ClientId::new(&format!("p{}", number % PUBLISHERS));
            let publisher =
                Publisher { client_id, incarnation: Incarnation::NONE, epoch: Epoch::NONE };
            let mut batch = BatchBuilder::new(Arc::new(publisher), wall_ms());
            batch.push(&MessageView {
                kind: MessageKind::Publish,
                qos: QoS::AtMostOnce,
                retain: false,
                packet_id: None,
                expiry_s: None,
                topic: &format!("{prefix}{number}"),
                properties: &[],
                payload: &[0; PAYLOAD_BYTES],
            });
            let (callback, pending) = pending_append();
            self.stores.log.append(batch.finish(), Durability::Durable, callback, 0);
            pending
        };
        for mut pending in Vec::from_iter(numbers.map(append)) {
            assert_matches!(pending.outcome().await, AppendOutcome::Stored(_));
        }
    }

    /// Checks the order of each publisher, and returns the sorted numbers.
    pub(super) async fn read(
        &self,
        from: &Cursor,
        backwards: bool,
    ) -> Result<Vec<u32>, HistoryError> {
        read_below(&*self.stores.history, "", from, backwards).await
    }
}

pub(super) async fn read_below(
    history: &dyn History,
    prefix: &'static str,
    from: &Cursor,
    backwards: bool,
) -> Result<Vec<u32>, HistoryError> {
    let all: Selector = Arc::new(move |_, message| message.topic.starts_with(prefix));
    let (mut numbers, mut next) = (Vec::<u32>::new(), Some(from.clone()));
    while let Some(cursor) = next {
        let step = match backwards {
            true => history.read_back(&cursor, None, &all).await?,
            false => history.read(&cursor, None, &all).await?,
        };
        for past in &step.messages {
            numbers.push(past.message.view().topic[prefix.len()..].parse().unwrap());
        }
        next = (!step.is_last).then_some(step.next);
    }
    for publisher in 0..PUBLISHERS {
        let own = numbers.iter().filter(|number| *number % PUBLISHERS == publisher);
        assert!(own.is_sorted_by(|a, b| (a < b) != backwards), "{numbers:?}");
    }
    numbers.sort_unstable();
    Ok(numbers)
}
