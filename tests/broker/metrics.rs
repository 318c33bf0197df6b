//! Message metrics, periodically logged statistics, and the session limit.

use std::time::{Duration, Instant};

use sluice_harness::support::{Broker, Client, Connect, Level, Packet, Start, prop, wire};

/// MET-1: gauges count the messages in flight and those that Receive Maximum holds back. Both
/// fall to 0 when the connection ends.
#[test]
fn flow_control_gauges_follow_the_connection() {
    let broker = Broker::start();
    let mut slow = Client::connect(&broker, &Connect::v5("slow").with(prop::receive_maximum(2)));
    slow.subscribe("t", 1);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    for number in 0..5 {
        publisher.publish("t", number.to_string(), 1);
    }
    broker.await_metric("flowControl_inflightCount", 2.0);
    broker.await_metric("flowControl_delayedQueueSize", 3.0);
    slow.recv_and_ack();
    broker.await_metric("flowControl_delayedQueueSize", 2.0);
    slow.reset();
    broker.await_metric("flowControl_inflightCount", 0.0);
    broker.await_metric("flowControl_delayedQueueSize", 0.0);
    broker.await_metric("connectedSessions", 1.0);
}

/// MET-1: deliveries are counted by the QoS with which they are sent, and every counter and timer
/// on the path of a message changes.
#[test]
fn every_metric_on_the_path_of_a_message_changes() {
    let broker = Broker::start();
    let mut offline = Client::connect(&broker, &Connect::v5("offline").persistent());
    offline.subscribe("t", 2);
    offline.disconnect();
    let mut live = Client::connect(&broker, &Connect::v5("live"));
    live.subscribe("t", 2);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    for qos in 0..=2 {
        publisher.publish("t", "payload", qos);
        live.recv_and_ack();
    }
    let queued = "deviceProcessor_total{consumerId=\"0\",statsName=\"successfulMsgs\"}";
    broker.await_metric(queued, 2.0);
    publisher.retain("kept", "value");
    live.subscribe("kept", 0);
    live.recv_and_ack();
    let mut resumed = Client::connect(&broker, &Connect::v5("offline").persistent().resume());
    resumed.recv_and_ack();
    resumed.recv_and_ack();
    let page = broker.scrape();
    let value_of = |series: &str| {
        let line = page.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        line.unwrap_or_else(|| panic!("no {series}")).parse::<f64>().unwrap()
    };
    // At QoS 0, the two deliveries are the live message and the retained one.
    let delivered = |qos: u8| value_of(&format!("deliveredMsgs_total{{qos=\"{qos}\"}}"));
    assert_eq!([delivered(0), delivered(1), delivered(2)], [2.0, 2.0, 2.0]);
    let changed = [
        "sentBytes_total",
        "receivedBytes_total",
        "publishLogAppendedBytes_total",
        "publishLogSync_seconds_count",
        "delivery_seconds_count",
        "notPersistentMessagesProcessing_seconds_count",
        "persistentMessagesProcessing_seconds_count",
        "subscriptionLookup_seconds_count",
        "retainedMsgLookup_seconds_count",
        "deviceProcessor_pack_processing_time_seconds_count{consumerId=\"0\"}",
    ];
    for series in changed {
        assert!(value_of(series) > 0.0, "{series} did not change:\n{page}");
    }
}

/// MET-1: the publish log stores a PUBREL like a message, but the metrics do not count it as one.
#[test]
fn a_qos2_message_is_counted_once() {
    let broker = Broker::start();
    let mut subscriber = Client::connect(&broker, &Connect::v5("subscriber"));
    subscriber.subscribe("t", 1);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    // When the second message arrives, the dispatcher has read the PUBREL of the first.
    for qos in [2, 1] {
        publisher.publish("t", "payload", qos);
        subscriber.recv_and_ack();
    }
    for series in [
        "incomingPublishMsg_published_total{statsName=\"totalMsgs\"}",
        "incomingPublishMsg_published_total{statsName=\"successfulMsgs\"}",
        "incomingPublishMsg_consumed_total{consumerId=\"0\",statsName=\"totalMsgs\"}",
    ] {
        broker.await_metric(series, 2.0);
    }
}

/// RM-5, MET-1: an acknowledgement with an unknown packet ID is counted.
#[test]
fn an_unknown_acknowledgement_is_counted() {
    let broker = Broker::start();
    let mut client = Client::connect(&broker, &Connect::v5("client"));
    client.send(&wire::ack(4, 77));
    client.ping();
    let page = broker.scrape();
    assert!(page.contains("flowControl_total{statsName=\"unknownAcks\"} 1"), "{page}");
}

/// The broker logs totals at a configured interval.
#[test]
fn totals_are_logged_periodically() {
    let broker = Start::new().env("STATS_PRINT_INTERVAL_MS", 1000).start();
    let mut client = Client::connect(&broker, &Connect::v5("client"));
    client.subscribe("t", 1);
    client.publish("t", "m", 1);
    client.recv_and_ack();
    let deadline = Instant::now() + Duration::from_secs(10);
    let has_totals = |log: &str| log.contains("published=1") && log.contains("delivered=1");
    while !has_totals(&broker.log()) {
        assert!(Instant::now() < deadline, "no line with totals:\n{}", broker.log());
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// `mqtt.sessions-limit`: a new session above the limit is refused with 0x97 (MQTT 3.x: return
/// code 3). Existing sessions can be resumed, and ending one makes space for a new one.
#[test]
fn sessions_above_the_limit_are_refused() {
    let broker = Start::new().env("MQTT_SESSIONS_LIMIT", 2).start();
    let first = Client::connect(&broker, &Connect::v5("first"));
    let kept = Connect::v311("kept").persistent();
    Client::connect(&broker, &kept).disconnect();
    for (connect, code) in [(Connect::v5("third"), 0x97), (Connect::v311("third"), 3)] {
        let mut refused = Client::open(&broker, connect.level);
        refused.send(&connect.bytes());
        match refused.recv() {
            Packet::Connack { code: answered, .. } => assert_eq!(answered, code),
            other => panic!("CONNECT was answered with {other:?}"),
        }
        refused.expect_close();
    }
    Client::connect(&broker, &kept.resume()).disconnect();
    first.disconnect();
    broker.await_metric("connectedSessions", 0.0);
    // In a cluster, the end of the session must first pass through the publish log.
    broker.eventually("a new session is accepted", |broker| {
        let mut third = Client::open(broker, Level::V5);
        third.send(&Connect::v5("third").bytes());
        matches!(third.recv(), Packet::Connack { code: 0, .. })
    });
}
