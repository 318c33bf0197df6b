//! Replays of past messages on a single node.

use std::time::Duration;

use sluice_harness::scenarios::replay::cases;
use sluice_harness::scenarios::replay::million;
use sluice_harness::support::{Connect, Start};

fn setup() -> Start {
    let start = Start::new().allow_log("open access");
    cases::SETTINGS.iter().fold(start, |start, (name, value)| start.env(name, value))
}

#[test]
fn clients_replay_past_messages() {
    cases::run_all(&mut [setup().start()]);
}

#[test]
fn a_replay_never_skips_deleted_messages_silently() {
    let start = setup().env("STORAGE_EMBEDDED_SEGMENT_BYTES", 1 << 20).allow_log(cases::OVERTAKEN);
    let nodes = [start.start()];
    cases::an_overtaken_client_is_told(&nodes, |publisher, admin| {
        publisher.publish("filler", "", 1);
        let search = "/api/messages?oldestFirst=true&limit=1";
        let page = admin.get(search).ok();
        let rest = format!("{search}&cursor={}", page["nextCursor"].as_str().unwrap());
        for _ in 0..4 {
            publisher.publish("filler", vec![0; 900_000], 1);
        }
        nodes[0].eventually("the message is deleted", |_| admin.get(&rest).status == 410);
    });
}

#[test]
fn a_replay_waits_at_the_outgoing_rate_limit() {
    let start = setup().env("MQTT_OUTGOING_RATE_LIMITS_ENABLED", true);
    let nodes = [start.env("MQTT_OUTGOING_RATE_LIMITS_CLIENT_CONFIG", "bytes:100:3600").start()];
    cases::prepare(&nodes);
    let mut client = cases::connect(&nodes[0], Connect::v5("limited"));
    for (topic, qos) in [("p/large", 0), ("p/exempt", 1), ("p/waits", 0), ("p/behind", 1)] {
        client.publish(topic, [0; 200], qos);
    }
    client.subscribe("$s/earliest/p/#", 1);
    assert_eq!([(); 2].map(|()| client.recv_and_ack().topic()), ["p/large", "p/exempt"]);
    client.expect_silence(Duration::from_millis(200));
}

mod long {
    #[test]
    #[ignore = "slow: use `tests/run broker-long`"]
    fn a_million_messages_are_replayed_beside_live_traffic() {
        super::million::run(&[super::setup().start()]);
    }
}
