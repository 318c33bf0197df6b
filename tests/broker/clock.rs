//! The wall clock is changed while the broker runs.

use std::time::Duration;

use sluice_harness::support::{Client, Connect, WallClock, prop, wire};

const DAY: u32 = 24 * 3600;

/// SES-5, INV-2: setting the wall clock forward ends no session, and drops no message that waits in
/// a queue or in memory. This also holds after a restart.
#[test]
fn a_clock_that_is_set_forward_ends_no_session() {
    let clock = WallClock::new();
    let start = clock.start().env("MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_TTL", DAY);
    let mut broker = start.start();
    let offline = ["queue", "restart"].map(|id| Connect::v5(id).expiry(DAY).resume());
    for connect in &offline {
        let mut client = Client::connect(&broker, connect);
        client.subscribe(connect.id(), 1);
        client.disconnect();
    }
    let slow = Connect::v5("slow").with(prop::receive_maximum(1));
    let mut slow = Client::connect(&broker, &slow);
    slow.subscribe("slow", 1);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    for topic in ["queue", "slow", "slow"] {
        publisher.publish(topic, "m", 1);
    }
    let first = slow.expect_publish();

    clock.set(3 * i64::from(DAY));
    // Timers that follow the wall clock would expire now.
    std::thread::sleep(Duration::from_millis(1500));
    slow.send(&wire::ack(4, first.id));
    assert_eq!(slow.recv_and_ack().payload(), "m");
    let mut client = Client::connect(&broker, &offline[0]);
    assert!(client.session_present);
    assert_eq!(client.recv_and_ack().payload(), "m");

    // Three days are about 259 000 seconds.
    broker.eventually("the change is noticed", |broker| broker.log().contains("forward_s=259"));
    // Once this message is acknowledged, the corrected expiry times have been stored, too.
    publisher.publish("t", "m", 1);
    broker.kill_and_restart();
    assert!(Client::connect(&broker, &offline[1]).session_present);
}

/// SES-5, DEV-6: a machine without a real-time clock starts years in the past, until NTP sets its
/// clock. Sessions and queued messages of the previous run do not expire at once, but neither do
/// they stay for years.
#[test]
fn sessions_and_messages_expire_after_a_start_in_the_past() {
    const TTL_S: u32 = 4;
    let clock = WallClock::new();
    let retention = format!("retention.ms:{}", TTL_S * 1000);
    let start = clock
        .start()
        .env("MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_TTL", TTL_S)
        .env("TB_KAFKA_APP_PERSISTED_MSG_TOPIC_PROPERTIES", &retention)
        .env("TB_KAFKA_APP_PERSISTED_MSG_SHARED_TOPIC_PROPERTIES", &retention);
    let mut broker = start.start();
    let [short, long] = [("short", TTL_S), ("long", DAY)]
        .map(|(id, expiry_s)| Connect::v5(id).expiry(expiry_s).resume());
    for connect in [&short, &long] {
        let mut client = Client::connect(&broker, connect);
        client.subscribe("t", 1);
        client.disconnect();
    }
    Client::connect(&broker, &Connect::v5("publisher")).publish("t", "before", 1);

    clock.set(-730 * i64::from(DAY));
    broker.kill_and_restart();
    clock.set(0);
    broker.eventually("the change is noticed", |broker| broker.log().contains("has jumped"));
    assert_eq!(broker.metric("sessionsExpired_total"), Some(0.0));
    broker.await_metric("sessionsExpired_total", 1.0);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    broker.eventually("the message expires", |broker| {
        publisher.publish("t", "after", 1);
        let mut client = Client::connect(broker, &long);
        assert!(client.session_present);
        // Without an acknowledgement, the message stays in the queue.
        let first = client.expect_publish();
        client.reset();
        first.payload() == "after"
    });
}
