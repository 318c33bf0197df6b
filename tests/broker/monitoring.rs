//! Health, metrics, and a broker that is paused or restarted.

use std::collections::BTreeSet;
use std::time::Duration;

use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{Broker, Client, Connect, Will, wire};

/// Names and labels of all metric series.
fn series(broker: &Broker) -> BTreeSet<String> {
    let page = broker.scrape();
    let lines = page.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
    lines.map(|line| line.rsplit_once(' ').expect("a name and a value").0.to_owned()).collect()
}

/// MET-1, TKO-6: the health endpoint reports UP, and gauges count one session for each client ID.
#[test]
fn health_and_gauges_follow_the_sessions() {
    let broker = Broker::start();
    let (status, body) = broker.get("/actuator/health");
    assert_eq!(status, 200, "{body}");
    assert!(body.contains("UP"), "{body}");
    assert_eq!(broker.get("/nothing/here").0, 404);
    let clients: Vec<Client> =
        (0..5).map(|n| Client::connect(&broker, &Connect::v5(format!("c{n}")))).collect();
    let _newer = Client::connect(&broker, &Connect::v5("c0"));
    broker.await_metric("connectedSessions", 5.0);
    drop(clients);
    broker.await_metric("connectedSessions", 1.0);
}

/// MEM-5: the number of metric series does not depend on the traffic.
#[test]
fn traffic_creates_no_new_metric_series() {
    let broker = Broker::start();
    Client::connect(&broker, &Connect::v5("first")).disconnect();
    let before = series(&broker);
    for number in 0..50 {
        let id = format!("client\"{number}\\\u{e9}{{}}");
        let mut client = Client::connect(&broker, &Connect::v311(id));
        client.subscribe(format!("$share/g\"{number}/t{number}/#"), 1);
        client.publish(format!("t{number}/\"\\"), "m", 1);
        client.recv_and_ack();
        client.disconnect();
    }
    let after = series(&broker);
    assert_eq!(before, after);
}

/// After a pause (SIGSTOP), the broker continues: no client is disconnected, and no message is
/// lost.
#[test]
fn a_paused_broker_continues() {
    let broker = Broker::start();
    let mut subscriber = Client::connect(&broker, &Connect::v5("subscriber").keep_alive(60));
    subscriber.subscribe("t", 1);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher").keep_alive(60));
    broker.pause();
    for id in 1..=20 {
        publisher.send(&wire::publish(publisher.level, QOS_1, "t", id, &[], id.to_string()));
    }
    subscriber.expect_silence(Duration::from_millis(200));
    broker.resume();
    for id in 1..=20 {
        assert_eq!(subscriber.recv_and_ack().payload(), id.to_string());
    }
    publisher.ping();
}

/// After a restart, retained messages, queued messages and subscriptions are still there.
#[test]
fn a_clean_restart_keeps_stored_data() {
    let mut broker = Broker::start();
    let persistent = Connect::v5("persistent").persistent();
    let mut client = Client::connect(&broker, &persistent);
    client.subscribe("t/#", 2);
    client.disconnect();
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    publisher.retain("t/retained", "kept");
    publisher.publish("t/queued", "queued", 2);
    broker.restart();
    let mut client = Client::connect(&broker, &persistent);
    assert!(client.session_present);
    assert_eq!(
        [client.recv_and_ack().payload(), client.recv_and_ack().payload()],
        ["kept", "queued"]
    );
    let mut late = Client::connect(&broker, &Connect::v5("late"));
    late.subscribe("t/#", 1);
    let received = late.recv_and_ack();
    assert_eq!((received.payload().as_str(), received.retain), ("kept", true));
}

/// WIL-3, MQTT-3.1.2-8: a delayed Will is published at the latest when the session ends. Here,
/// the session ends with the connection, so the delay of 60 seconds does not apply.
#[test]
fn a_delayed_will_is_published_when_the_session_ends() {
    let broker = Broker::start();
    let mut watcher = Client::connect(&broker, &Connect::v5("watcher"));
    watcher.subscribe("will", 1);
    let connect = Connect::v5("gone").will(Will::new("will", "at once").qos(1).delay(60));
    Client::connect(&broker, &connect).reset();
    assert_eq!(watcher.recv_and_ack().payload(), "at once");
}
