//! Measures Kafka's data folder after the traffic has ended.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};
use std::{fs, thread};

use serde_json::json;
use sluice_harness::operator::Operator;
use sluice_harness::scenarios::replay::cases::set_history;
use sluice_harness::services::Services;
use sluice_harness::support::{Broker, Client, Connect};

use super::{HISTORY_LOGS, cluster};

const PUBLISHERS: usize = 48;
const TRAFFIC_BYTES: usize = 400_000_000;
const PAYLOAD_BYTES: usize = 100_000;
const SESSION_SECONDS: u32 = 3600;
const MIB: u64 = 1 << 20;
/// The history with its margin, and a segment of each publish and queue partition.
const MAX_HISTORY_BYTES: u64 = (36 + 24 * 11) * MIB;
const NEARLY_EMPTY: u64 = 4 * MIB;
const PATIENCE: Duration = Duration::from_mins(15);

/// The allocated bytes of each topic. Kafka's index files are sparse.
fn disk_use(services: &Services) -> BTreeMap<String, u64> {
    let mut topics = BTreeMap::new();
    for partition in fs::read_dir(services.folder().join("kafka1")).unwrap().flatten() {
        let name = partition.file_name().into_string().unwrap();
        let Ok(files) = fs::read_dir(partition.path()) else { continue };
        let files = files.flatten().filter_map(|file| file.metadata().ok());
        *topics.entry(name.rsplit_once('-').unwrap().0.to_owned()).or_default() +=
            files.map(|file| file.blocks() * 512).sum::<u64>();
    }
    topics
}

/// Waits until only the logs of the history are large, and have at most `bytes` together.
fn await_disk_use(services: &Services, bytes: u64) {
    let is_history = |topic: &str| {
        topic.strip_prefix("tbmq.msg.all.").is_some_and(|log| HISTORY_LOGS.contains(&log))
    };
    let started = Instant::now();
    loop {
        let mut topics = disk_use(services);
        let total_mib = topics.values().sum::<u64>() / MIB;
        topics.retain(|_, used| *used > NEARLY_EMPTY);
        eprintln!("after {:.0?}: {total_mib} MiB, {topics:?}", started.elapsed());
        if topics.keys().all(|topic| is_history(topic)) && topics.values().sum::<u64>() <= bytes {
            return;
        }
        assert!(started.elapsed() < PATIENCE, "Kafka keeps too much");
        thread::sleep(Duration::from_secs(30));
    }
}

fn subscriber(node: &Broker, topic: &str) -> Client {
    let mut client = Client::connect(node, &Connect::v5(topic).resume().expiry(SESSION_SECONDS));
    client.subscribe(topic, 1);
    client
}

/// Fills a queue beyond one segment, and the retained messages, and then empties both.
fn store_and_delete(node: &Broker) {
    subscriber(node, "offline").disconnect();
    let (mut publisher, payload) = (Client::connect(node, &Connect::v5("p")), vec![1; 1 << 20]);
    (0..55).for_each(|_| assert_eq!(publisher.publish("offline", &payload, 1), 0));
    (0..10).for_each(|number| _ = publisher.retain(format!("retained/{number}"), &payload));
    // Kafka compacts the full segment while its payloads are still queued.
    thread::sleep(Duration::from_secs(20));
    (1..10).for_each(|number| _ = publisher.retain(format!("retained/{number}"), ""));
    let mut client =
        Client::connect(node, &Connect::v5("offline").resume().expiry(SESSION_SECONDS));
    (0..55).for_each(|_| drop(client.recv_and_ack()));
    client.disconnect();
    publisher.publish("offline", "stays", 1);
}

#[test]
#[ignore = "takes a quarter of an hour: use `tests/run cluster-long`"]
fn kafka_frees_its_disk_after_the_traffic_has_ended() {
    let options = ["--kafka-property=log.retention.check.interval.ms=10000"];
    let services = Services::start(&options).unwrap();
    let start = cluster(&services, "").allow_log("WARN");
    let mut nodes = ["a", "b", "c"].map(|name| start.clone().env("TB_SERVICE_ID", name).start());
    set_history(&Operator::login(&nodes[0]), &json!({ "maxBytes": 32 * MIB }));
    store_and_delete(&nodes[0]);
    thread::scope(|scope| {
        for number in 0..PUBLISHERS {
            let topic = format!("t{number}");
            let mut subscriber = subscriber(&nodes[(number + 1) % 3], &topic);
            let mut publisher =
                Client::connect(&nodes[number % 3], &Connect::v5(format!("p{number}")));
            scope.spawn(move || {
                for _ in 0..TRAFFIC_BYTES.div_ceil(PUBLISHERS * PAYLOAD_BYTES) {
                    assert_eq!(publisher.publish(&topic, vec![1; PAYLOAD_BYTES], 1), 0);
                    subscriber.recv_and_ack();
                }
            });
        }
    });
    assert!(disk_use(&services).values().sum::<u64>() > 32 * MIB);
    await_disk_use(&services, MAX_HISTORY_BYTES);
    set_history(&Operator::login(&nodes[0]), &json!({ "enabled": false }));
    await_disk_use(&services, 0);

    // With an empty cache, all that a node delivers comes from Kafka.
    nodes.iter_mut().for_each(Broker::stop);
    let node = start.env("CACHE_PREFIX", "empty.").start();
    let mut client =
        Client::connect(&node, &Connect::v5("offline").resume().expiry(SESSION_SECONDS));
    assert_eq!(client.recv_and_ack().payload(), "stays");
    client.subscribe("retained/#", 1);
    assert_eq!(client.drain_at_least(1, Duration::from_secs(1)).len(), 1);
}
