//! Tells librdkafka's clients when Kafka has given up a broker.
//!
//! A client prefers to ask the broker that it has used last. If that one is frozen or has lost its
//! peers, the client never hears of the new leaders. So one client, the *scout*, asks each broker in
//! turn for the list of brokers. When the list changes, the other clients ask the same broker.
//! librdkafka then disconnects from the brokers that are not listed, and looks up their partitions.
#![expect(unsafe_code, reason = "rdkafka cannot send a request to a chosen broker")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Once;

use parking_lot::Mutex;
use rdkafka::ClientConfig;
use rdkafka::bindings::{self as sys, rd_kafka_admin_op_t as Api};
use rdkafka::error::{KafkaResult, RDKafkaErrorCode};

use super::owned::Owned;
use super::sockets::repeat;

const ANSWER_TIMEOUT_MS: i32 = 5000;
/// Clients are of one cluster if they agree in the properties that begin like these. A scout with a
/// wrong password would serve nobody.
const ACCESS_PROPERTIES: [&str; 4] = ["bootstrap.", "sasl.", "security.", "ssl."];

type BrokerId = i32;
type Access = BTreeMap<String, String>;

static CLUSTERS: Mutex<BTreeMap<Access, Cluster>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct Cluster {
    /// The first one is the scout.
    clients: Vec<Client>,
    turn: usize,
}

struct Client {
    native: *mut sys::rd_kafka_t,
    /// The last list that this client has received, and its sender.
    brokers: BTreeSet<BrokerId>,
    source: Option<BrokerId>,
    /// The queues for the answers. `None` stands for a broker of librdkafka's choice.
    asked: BTreeMap<Option<BrokerId>, Owned<sys::rd_kafka_queue_t>>,
}

// SAFETY: librdkafka's clients and queues are thread-safe.
unsafe impl Send for Client {}

/// Keeps a client informed until this is dropped.
pub(super) struct Subscription {
    access: Access,
    address: usize,
}

impl Subscription {
    /// # Safety
    ///
    /// `native` must outlive the subscription.
    pub(super) unsafe fn new(native: *mut sys::rd_kafka_t, config: &ClientConfig) -> Self {
        static STARTED: Once = Once::new();
        let inform_all = || CLUSTERS.lock().values_mut().for_each(Cluster::inform);
        STARTED.call_once(|| repeat("kafka brokers", inform_all));
        let access: Access = (config.config_map().into_iter())
            .filter(|(name, _)| ACCESS_PROPERTIES.iter().any(|start| name.starts_with(start)))
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect();
        let (brokers, source, asked) = Default::default();
        let client = Client { native, brokers, source, asked };
        CLUSTERS.lock().entry(access.clone()).or_default().clients.push(client);
        Self { access, address: native.addr() }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        CLUSTERS.lock().retain(|access, cluster| {
            if *access == self.access {
                cluster.clients.retain(|client| client.native.addr() != self.address);
            }
            !cluster.clients.is_empty()
        });
    }
}

impl Cluster {
    fn inform(&mut self) {
        self.clients.iter_mut().for_each(Client::read_answers);
        // A connection answers in order, and an admin request can block it for half a minute.
        if self.clients.first().is_some_and(Client::awaits_all_brokers) {
            self.clients.rotate_left(1);
        }
        let Some((scout, others)) = self.clients.split_first_mut() else { return };
        self.turn = (self.turn + 1) % scout.brokers.len().max(1);
        scout.ask(scout.brokers.iter().nth(self.turn).copied());
        // With one broker, librdkafka needs no advice.
        let is_outdated = |client: &&mut Client| {
            client.brokers != scout.brokers && client.brokers.len().max(scout.brokers.len()) > 1
        };
        if scout.source.is_some() {
            others.iter_mut().filter(is_outdated).for_each(|client| client.ask(scout.source));
        }
    }
}

impl Client {
    fn awaits_all_brokers(&self) -> bool {
        self.brokers.len() > 1 && self.brokers.iter().all(|id| self.asked.contains_key(&Some(*id)))
    }

    /// Does not wait. A slow broker has at most one question of each client.
    fn ask(&mut self, broker: Option<BrokerId>) {
        if !self.asked.contains_key(&broker)
            && let Ok(queue) = self.request(broker)
        {
            self.asked.insert(broker, queue);
        }
    }

    fn request(&self, broker: Option<BrokerId>) -> KafkaResult<Owned<sys::rd_kafka_queue_t>> {
        let mut error = [0];
        // SAFETY: the subscription keeps the client valid, and librdkafka copies the options.
        unsafe {
            let options = sys::rd_kafka_AdminOptions_new(self.native, Api::RD_KAFKA_ADMIN_OP_ANY);
            let options = Owned::new(options, sys::rd_kafka_AdminOptions_destroy)?;
            let error = error.as_mut_ptr();
            // Both calls fail only for values out of range.
            sys::rd_kafka_AdminOptions_set_request_timeout(
                options.get(),
                ANSWER_TIMEOUT_MS,
                error,
                1,
            );
            if let Some(broker) = broker {
                sys::rd_kafka_AdminOptions_set_broker(options.get(), broker, error, 1);
            }
            let queue = sys::rd_kafka_queue_new(self.native);
            let queue = Owned::new(queue, sys::rd_kafka_queue_destroy)?;
            sys::rd_kafka_DescribeCluster(self.native, options.get(), queue.get());
            Ok(queue)
        }
    }

    fn read_answers(&mut self) {
        self.asked.retain(|broker, queue| {
            let Some(listed) = answer(queue) else { return true };
            if !listed.is_empty() {
                (self.brokers, self.source) = (listed, *broker);
            }
            false
        });
    }
}

/// `None` until the request has ended. The list is empty if it has failed.
fn answer(queue: &Owned<sys::rd_kafka_queue_t>) -> Option<BTreeSet<BrokerId>> {
    // SAFETY: the queue receives only the result of DescribeCluster, which owns its nodes.
    unsafe {
        let event = sys::rd_kafka_queue_poll(queue.get(), 0);
        let event = Owned::new(event, sys::rd_kafka_event_destroy).ok()?;
        if RDKafkaErrorCode::from(sys::rd_kafka_event_error(event.get()))
            != RDKafkaErrorCode::NoError
        {
            return Some(BTreeSet::new());
        }
        let mut count = 0;
        let nodes = sys::rd_kafka_DescribeCluster_result_nodes(event.get(), &mut count);
        Some((0..count).map(|index| sys::rd_kafka_Node_id(*nodes.add(index))).collect())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rdkafka::mocking::MockCluster;
    use rdkafka::producer::{BaseProducer, Producer};
    use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};

    use super::*;
    use crate::kafka::KafkaClient;

    /// A client that knows the only broker of its mock cluster.
    fn connected() -> BaseProducer {
        let client = ClientConfig::new().set("test.mock.num.brokers", "1").create().unwrap();
        assert_eq!(listed(&client), [1].into());
        client
    }

    fn listed(client: &BaseProducer) -> BTreeSet<BrokerId> {
        let (brokers, source, asked) = Default::default();
        let queue = Client { native: client.native(), brokers, source, asked }.request(Some(1));
        let queue = queue.unwrap();
        loop {
            match answer(&queue) {
                Some(listed) => return listed,
                None => std::thread::sleep(Duration::from_millis(5)),
            }
        }
    }

    /// A Kafka that was frozen lists no broker, until it has heard from them again.
    #[test]
    fn a_list_without_brokers_fails_only_the_request() {
        let client = connected();
        // SAFETY: the client owns the mock cluster.
        unsafe {
            let mock = sys::rd_kafka_handle_mock_cluster(client.native());
            sys::rd_kafka_mock_broker_remove_from_metadata(mock, 1);
        }
        assert_eq!(listed(&client), [].into());
    }

    #[test]
    fn an_error_instead_of_the_list_fails_only_the_request() {
        for error in [
            RDKafkaRespErr::RD_KAFKA_RESP_ERR_REBOOTSTRAP_REQUIRED,
            RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNKNOWN,
        ] {
            let client = connected();
            let mock = client.client().mock_cluster().unwrap();
            mock.request_errors(RDKafkaApiKey::Metadata, &[error; 100]);
            assert_eq!(listed(&client), [].into(), "{error:?}");
        }
    }

    /// The ID may be null, and version 1 of the answer does not have it.
    #[test]
    fn a_cluster_without_an_id_lists_its_brokers() {
        let mock = MockCluster::new(1).unwrap();
        mock.apiversion(RDKafkaApiKey::Metadata, Some(0), Some(1)).unwrap();
        let client =
            ClientConfig::new().set("bootstrap.servers", mock.bootstrap_servers()).create();
        assert_eq!(listed(&client.unwrap()), [1].into());
    }
}
