//! The wall clock is wrong at a start, or is changed while the broker runs.

use std::time::Duration;

use serde_json::json;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Broker, Client, Connect, Start, WallClock, prop, wire};

const DAY: u32 = 24 * 3600;

/// A broker with default lifetimes, and an offline queue of each kind for the topic `t`.
struct Queues {
    broker: Broker,
    clock: WallClock,
    integration: String,
}

impl Queues {
    fn subscribers() -> [(Connect, &'static str); 4] {
        let forever = |id: &str, user: &str| Connect::v5(id).user(user).resume().expiry(u32::MAX);
        [
            (Connect::v311("v3").user("dev").persistent(), "t"),
            (forever("v5", "dev"), "t"),
            (forever("backend", "app"), "t"),
            (forever("worker", "dev"), "$share/g/t"),
        ]
    }

    fn start(start: Start, offset_days: i64) -> Self {
        let clock = WallClock::new();
        clock.set(offset_days * i64::from(DAY));
        let broker = clock.add_to(start).start();
        let operator = Operator::login(&broker);
        operator.application_user();
        let device = json!({ "name": "dev", "clientType": "DEVICE", "hasPassword": false,
            "credentialsValue": { "userName": "dev" } });
        operator.post("/api/mqtt/client/credentials", &device).ok();
        let target = json!({ "restEndpointUrl": format!("http://{}/", broker.http_address()) });
        let paused = json!({ "name": "archive", "type": "HTTP", "enabled": false,
            "configuration": { "topicFilters": ["t"], "clientConfiguration": target } });
        let saved = operator.post("/api/integration?check=false", &paused).ok();
        let integration = format!("/api/integration/{}", saved["id"].as_str().unwrap());
        let is_paused = |_: &Broker| operator.get(&integration).ok()["status"]["state"] == "PAUSED";
        broker.eventually("the integration has its queue", is_paused);
        for (connect, filter) in Self::subscribers() {
            let mut client = Client::connect(&broker, &connect);
            client.subscribe_with(&[(filter.as_bytes(), 1), (b"perishable", 1)], &[]);
            client.disconnect();
        }
        broker.await_metric("connectedSessions", 0.0);
        Self { broker, clock, integration }
    }

    fn publisher(&self) -> Client {
        Client::connect(&self.broker, &Connect::v5("publisher").user("dev"))
    }

    fn restart_at(&mut self, offset_days: i64) {
        self.broker.kill();
        self.clock.set(offset_days * i64::from(DAY));
        self.broker.start_again();
    }

    fn expect(&self, payloads: &[&str]) {
        let operator = Operator::login(&self.broker);
        self.broker.eventually("the integration has all messages", |_| {
            operator.get(&self.integration).ok()["status"]["lagMessages"] == payloads.len()
        });
        let status = operator.get(&self.integration).ok()["status"].take();
        assert!(status["lagMs"].as_u64().unwrap() < u64::from(DAY) * 1000, "{status}");
        for (connect, _) in Self::subscribers() {
            let mut client = Client::connect(&self.broker, &connect);
            assert!(client.session_present, "{}", connect.client_id());
            for payload in payloads {
                assert_eq!(client.recv_and_ack().payload(), *payload, "{}", connect.client_id());
            }
        }
    }
}

/// SES-5, INV-2: a stop of a month ends only the lifetimes that clients have chosen.
#[test]
fn a_long_stop_empties_no_queue() {
    let mut queues = Queues::start(operator::setup_basic(), -30);
    let for_a_day = Connect::v5("for a day").user("dev").resume().expiry(DAY);
    Client::connect(&queues.broker, &for_a_day).disconnect();
    queues.broker.await_metric("connectedSessions", 0.0);
    let mut publisher = queues.publisher();
    publisher.publish_with("perishable", "stale", wire::QOS_1, &prop::message_expiry(DAY));
    publisher.publish("t", "before", 1);
    publisher.disconnect();

    queues.restart_at(0);
    queues.broker.eventually("a session ends", |it| it.metric("sessionsExpired_total") > Some(0.0));
    assert!(!Client::connect(&queues.broker, &for_a_day).session_present);
    queues.expect(&["before"]);
}

/// SES-5, INV-2: neither the wrong time nor its correction costs a message, whether it was queued
/// before that start or after it.
#[test]
fn a_wrong_clock_at_a_start_empties_no_queue() {
    for (offset_days, restarts_again) in [(730, true), (-730, false), (-730, true)] {
        // Kafka refuses the records of a node whose clock is far ahead of its own.
        let mut queues = Queues::start(operator::setup_basic().env("STORAGE_TYPE", "embedded"), 0);
        queues.publisher().publish("t", "before", 1);
        queues.restart_at(offset_days);
        queues.publisher().publish("t", "during", 1);
        queues.clock.set(0);
        queues.broker.eventually("the change is noticed", |it| it.log().contains("has jumped"));
        if restarts_again {
            queues.restart_at(0);
        }
        queues.expect(&["before", "during"]);
    }
}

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
