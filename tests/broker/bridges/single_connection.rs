//! INT-6: a bridge that sends and receives on one connection, as those of Mosquitto do.

use serde_json::json;
use sluice_harness::support::wire::QOS_2;
use sluice_harness::support::{AckKind, Broker, Client, Connect, Level, free_port, wire};

use super::setup::{Site, mosquitto, mosquitto_with};

fn next(client: &mut Client) -> String {
    let message = client.recv_and_ack();
    format!("{} {} {}", message.topic(), message.payload(), message.qos)
}

#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn messages_cross_once_in_each_direction_with_mqtt_3() {
    for version in [3, 4] {
        let port = free_port();
        let mosquitto = mosquitto(port);
        let mut remote = mosquitto.connect(&Connect::v5("remote"));
        remote.retain("there/ready", "1");
        remote.subscribe("there/t", 2);
        let mut site = Site::start();
        let mut local = site.client("local");
        local.subscribe("here/#", 2);
        let topic = json!({
            "pattern": "#", "direction": "both", "localPrefix": "here/", "remotePrefix": "there/",
        });
        site.bridge(port, json!({"mqttVersion": version, "topics": [topic]}));
        assert_eq!(next(&mut local), "here/ready 1 1");
        for qos in 0..3 {
            local.publish("here/t", "up", qos);
            assert_eq!(next(&mut local), format!("here/t up {qos}"));
            assert_eq!(next(&mut remote), format!("there/t up {qos}"));
            remote.publish("there/t", "down", qos);
            assert_eq!(next(&mut remote), format!("there/t down {qos}"));
            assert_eq!(next(&mut local), format!("here/t down {qos}"));
        }
    }
}

#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn a_bridge_that_only_receives_shows_its_state_and_keeps_its_session() {
    const STATE: &str = "$SYS/broker/connection/site/state";
    let port = free_port();
    let mosquitto = mosquitto_with(port, "use_username_as_clientid true");
    let mut remote = mosquitto.connect(&Connect::v5("remote"));
    remote.retain("up/ready", "1");
    remote.subscribe(STATE, 1);
    let mut site = Site::start();
    let mut local = site.client("local");
    local.subscribe(STATE, 1);
    site.bridge(
        port,
        json!({
            "mqttVersion": 4, "receiveTopicFilters": ["up/#"], "stateTopic": STATE,
            "credentials": {"type": "basic", "username": "site", "password": "p"},
        }),
    );
    assert_eq!(remote.recv_and_ack().payload(), "1");
    site.await_count("received", 1);
    site.pause();
    assert_eq!(remote.recv_and_ack().payload(), "0");
    assert_eq!([(); 3].map(|()| local.recv_and_ack().payload()), ["0", "1", "0"]);

    let mut subscriber = site.client("subscriber");
    subscriber.subscribe("up/meter", 1);
    remote.publish("up/meter", "waited", 1);
    site.test_connection();
    site.resume();
    assert_eq!(next(&mut subscriber), "up/meter waited 1");
}

/// The other broker would discard a new message that has the packet ID of an unfinished one.
#[test]
fn an_unfinished_exchange_in_the_resumed_session_loses_no_message() {
    let other = Broker::start();
    let mut crashed = Client::connect(&other, &Connect::v311("site").persistent());
    for id in [1, 20, 21] {
        crashed.send(&wire::publish(Level::V311, QOS_2, "old", id, &[], "old"));
        crashed.wait_for_ack(AckKind::Pubrec, id);
    }
    drop(crashed);
    let mut remote = Client::connect(&other, &Connect::v5("remote"));
    remote.subscribe("new", 1);
    let mut site = Site::start();
    let topics = json!([{"pattern": "new", "direction": "both"}]);
    site.bridge(other.address().port(), json!({"mqttVersion": 4, "topics": topics}));
    let mut local = site.client("local");
    for number in 0..25 {
        local.publish("new", number.to_string(), 2);
    }
    for number in 0..25 {
        assert_eq!(remote.recv_and_ack().payload(), number.to_string());
    }
}
