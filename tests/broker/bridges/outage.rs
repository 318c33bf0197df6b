//! INT-6: `keepWhileDisconnected` decides which messages a bridge sends late.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::json;
use sluice_harness::support::wire::RETAIN;
use sluice_harness::support::{Connect, free_port};

use super::setup::{Site, mosquitto, proxy};

fn assert_kept(policy: &str, expected: &[&str]) {
    let port = free_port();
    let mosquitto = mosquitto(port);
    let mut remote = mosquitto.connect(&Connect::v5("remote"));
    remote.subscribe("pump/#", 0);
    let budget = Arc::new(AtomicU64::new(u64::MAX));
    let current = Arc::clone(&budget);
    let mut site = Site::start();
    let settings = json!({
        "keepWhileDisconnected": policy, "syncRetained": false, "topics": [{"pattern": "pump/#"}],
    });
    site.bridge(proxy(port, move || current.load(Ordering::SeqCst)), settings);
    site.pause();
    budget.store(0, Ordering::SeqCst);
    site.resume();
    site.await_text("state", "RETRYING");
    let mut local = site.client("local");
    local.publish("pump/run", "start", 0);
    for mode in ["manual", "auto"] {
        local.publish_with("pump/mode", mode, RETAIN, &[]);
    }
    local.publish("pump/hours", "7", 1);
    site.await_count("lagMessages", 4);
    // An attempt that began before these messages must not be the one that succeeds.
    let retries = site.status("retries").as_u64().unwrap();
    site.broker.eventually("the bridge tries again", |_| {
        site.status("retries").as_u64() >= Some(retries + 2)
    });
    budget.store(u64::MAX, Ordering::SeqCst);
    site.await_count("skipped", 4 - expected.len());
    local.publish("pump/run", "stop", 0);
    for payload in expected.iter().chain(&["stop"]) {
        assert_eq!(remote.recv_and_ack().payload(), *payload);
    }
    site.broker.await_dropped("Message expired", 4 - expected.len());
}

#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn old_messages_at_qos_0_can_be_discarded() {
    assert_kept("QOS_1_AND_2", &["auto", "7"]);
}

#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn a_bridge_that_keeps_nothing_still_sends_the_retained_state() {
    assert_kept("NONE", &["auto"]);
}

#[test]
fn a_broker_that_closes_the_connection_at_mqtt_5_is_explained() {
    let old = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = old.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for mut stream in old.incoming().map_while(Result::ok) {
            std::io::Read::read(&mut stream, &mut [0; 1024]).ok();
        }
    });
    let site = Site::start();
    for (version, is_suggested) in [(None, true), (Some(5), true), (Some(4), false)] {
        let topics = json!([{ "pattern": "uplinks/#", "direction": "in" }]);
        let refusal = site.try_bridge(port, json!({ "topics": topics, "mqttVersion": version }));
        assert_eq!(refusal.status, 400);
        assert_eq!(refusal.text.contains("set mqttVersion to 4"), is_suggested, "{}", refusal.text);
    }
}
