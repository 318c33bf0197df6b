//! Two nodes whose publishers offer three times Kafka's produce quota.

use std::assert_matches;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use sluice_harness::services::Services;
use sluice_harness::support::wire::{self, QOS_1};
use sluice_harness::support::{Broker, Client, Connect, Level, Packet, SetOnDrop};

use super::{PLAIN_LOGIN, admin, cluster};

const PUBLISHERS: usize = 10;
/// The messages per second of each publisher.
const RATE: u32 = 30;
/// The limit for the unacknowledged messages of each publisher.
const WINDOW: usize = 100;
/// Large, so that the size of a batch has little effect on the bytes per message.
const PAYLOAD_BYTES: usize = 1000;
/// Kafka averages a client's rate over this time, so it allows a burst at first.
const QUOTA_WINDOW: Duration = Duration::from_secs(11);

#[test]
#[ignore = "slow: use `tests/run cluster-long`"]
fn a_quota_per_client_id_loses_no_message_and_refuses_no_client() {
    exceed_quota(("client-id", "sluice-dispatcher"));
}

/// This quota also applies to the control log.
#[test]
#[ignore = "slow: use `tests/run cluster-long`"]
fn a_quota_per_user_loses_no_message_and_refuses_no_client() {
    exceed_quota(("user", "sluice"));
}

fn exceed_quota(entity: (&str, &str)) {
    let services = Services::start(&["--kafka-sasl=SASL_PLAINTEXT"]).unwrap();
    let login = format!("security.protocol:SASL_PLAINTEXT;{PLAIN_LOGIN}");
    let start = cluster(&services, services.kafka_with_sasl(), &login)
        .default_timeouts()
        .env("TB_KAFKA_PUBLISH_PARTITIONS", 12)
        .env("TB_KAFKA_QUEUE_PARTITIONS", 12)
        .allow_log("WARN");
    let nodes = ["a", "b"].map(|name| start.clone().env("TB_SERVICE_ID", name).start());
    let mut subscriber = Client::connect(&nodes[0], &Connect::v5("subscriber").persistent());
    subscriber.subscribe("t/#", 1);
    let [message_bytes, _] = [PAYLOAD_BYTES, 100].map(|payload| {
        let (before, wait) = (log_bytes(&services), || std::thread::sleep(Duration::from_secs(5)));
        let count = under_load(&nodes, &mut subscriber, payload, wait);
        let bytes = (log_bytes(&services) - before) / count as u64;
        eprintln!("the logs grow by {bytes} bytes for each of {count} payloads of {payload} bytes");
        bytes
    });

    let sum = |name: &str| nodes.iter().filter_map(|node| node.metric(name)).sum::<f64>();
    assert_eq!(sum("kafkaThrottled_seconds_count"), 0.0);
    let quota = message_bytes * PUBLISHERS as u64 * u64::from(RATE) / 3;
    admin::set_quota(services.kafka(), entity, Some(quota));
    let mut connects = Vec::new();
    under_load(&nodes, &mut subscriber, PAYLOAD_BYTES, || {
        connects = connect_during(&nodes, "early", QUOTA_WINDOW);
        let (before, since) = (log_bytes(&services), Instant::now());
        connects.extend(connect_during(&nodes, "late", 3 * QUOTA_WINDOW));
        let rate = (log_bytes(&services) - before) as f64 / since.elapsed().as_secs_f64();
        eprintln!("used {:.0} % of {quota} bytes per second", 100.0 * rate / quota as f64);
        eprintln!("the code and time of each CONNACK: {connects:.1?}");
        assert!(sum("kafkaThrottled_seconds_count") > 0.0);
        nodes[0].eventually("the problem is reported", |_| {
            sum(r#"sluiceProblems{kind="kafka-throttling",severity="warning"}"#) > 0.0
        });
        admin::set_quota(services.kafka(), entity, None);
    });
    assert!(connects.iter().all(|(code, _)| *code == 0), "a CONNECT was refused");
}

/// Connects clean and persistent clients to both nodes. Returns the code and time of each CONNACK.
fn connect_during(nodes: &[Broker], name: &str, time: Duration) -> Vec<(u8, Duration)> {
    let connect = |number: usize| {
        std::thread::sleep(Duration::from_millis(700));
        let connect = Connect::v5(format!("{name}{number}"));
        let connect = if number % 4 < 2 { connect } else { connect.persistent() };
        let (mut client, since) = (Client::open(&nodes[number % 2], Level::V5), Instant::now());
        client.send(&connect.bytes());
        let Packet::Connack { code, .. } = client.recv() else { panic!("no CONNACK") };
        (code, since.elapsed())
    };
    let end = Instant::now() + time;
    (0..).take_while(|_| Instant::now() < end).map(connect).collect()
}

/// Publishes during `action`. All messages must be acknowledged and arrive. Returns their number.
fn under_load(
    nodes: &[Broker],
    subscriber: &mut Client,
    payload_bytes: usize,
    action: impl FnOnce() + Send,
) -> usize {
    let is_done = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        let stop = SetOnDrop(is_done);
        let publishers: [_; PUBLISHERS] = std::array::from_fn(|number| {
            let client = Client::connect(&nodes[number % 2], &Connect::v5(format!("p{number}")));
            scope.spawn(move || publish(client, &format!("t/{number}"), payload_bytes, is_done))
        });
        scope.spawn(move || {
            action();
            drop(stop);
        });
        let mut received = BTreeSet::new();
        while !publishers.iter().all(|publisher| publisher.is_finished()) {
            let message = subscriber.recv_and_ack_within(Duration::from_millis(100));
            received.extend(message.map(|message| (message.topic(), message.payload())));
        }
        let count = publishers.into_iter().map(|publisher| publisher.join().unwrap()).sum();
        while received.len() < count {
            let message = subscriber.recv_and_ack();
            received.insert((message.topic(), message.payload()));
        }
        count
    })
}

/// Returns the number of messages, once all are acknowledged.
fn publish(mut client: Client, topic: &str, bytes: usize, is_done: &AtomicBool) -> usize {
    let (interval, mut due) = (Duration::from_secs(1) / RATE, Instant::now());
    let (mut sent, mut acknowledged) = (0, 0);
    while !is_done.load(Ordering::Relaxed) || acknowledged < sent {
        let packet = if is_done.load(Ordering::Relaxed) || sent - acknowledged == WINDOW {
            (acknowledged < sent).then(|| client.recv())
        } else if let Some(pause) = due.checked_duration_since(Instant::now()) {
            client.recv_or_end(pause).unwrap()
        } else {
            let id = client.fresh_id();
            client.send(&wire::publish(Level::V5, QOS_1, topic, id, &[], format!("{sent:bytes$}")));
            (sent, due) = (sent + 1, due + interval);
            None
        };
        if let Some(packet) = packet {
            assert_matches!(packet, Packet::Ack { code: 0, .. });
            acknowledged += 1;
        }
    }
    client.disconnect();
    sent
}

/// The size of Sluice's topics. The test is too short for Kafka to delete a segment.
fn log_bytes(services: &Services) -> u64 {
    let partitions = std::fs::read_dir(services.folder().join("kafka1")).unwrap().flatten();
    partitions
        .filter(|partition| partition.file_name().to_string_lossy().contains("tbmq."))
        .flat_map(|partition| std::fs::read_dir(partition.path()).unwrap().flatten())
        .filter(|file| file.path().extension().is_some_and(|extension| extension == "log"))
        .map(|file| file.metadata().unwrap().len())
        .sum()
}
