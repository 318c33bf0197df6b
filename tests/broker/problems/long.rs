//! No false alarms, with the default window.

use std::time::{Duration, Instant};

use serde_json::json;
use sluice_harness::operator::Operator;
use sluice_harness::problem_watcher::Watcher;
use sluice_harness::support::{Client, Connect};

const DEVICES: usize = 101;

#[test]
#[ignore = "slow: use `tests/run broker-long`"]
fn ten_minutes_of_a_healthy_fleet_report_no_problem() {
    let watcher = Watcher::new();
    let start = watcher.setup().env("PROBLEMS_WINDOW_S", 300);
    let broker = start.env("SECURITY_MQTT_BASIC_ENABLED", true).start();
    let operator = Operator::login(&broker);
    operator.credential("fleet", &json!({ "userName": "fleet", "password": "p" }));
    let login = |id: &str| Connect::v5(id).user("fleet").password("p");
    let device = |n: usize| {
        let connect = login(&format!("device-{n}"));
        let connect = if n.is_multiple_of(2) { connect.persistent() } else { connect };
        let mut client = Client::connect(&broker, &connect);
        client.subscribe(format!("commands/{n}"), 1);
        client
    };
    let mut backend = Client::connect(&broker, &login("backend").persistent());
    backend.subscribe("readings", 1);
    let mut fleet: Vec<Option<Client>> = (0..DEVICES).map(|n| Some(device(n))).collect();
    let end = Instant::now() + Duration::from_secs(600);
    for step in (0..).take_while(|_| Instant::now() < end) {
        // One device leaves, with a command on its way, and returns two seconds later.
        let n = step % DEVICES;
        let leaving = fleet[n].take().unwrap();
        backend.publish(format!("commands/{n}"), "report", 1);
        match step % 3 {
            0 => leaving.disconnect(),
            1 => leaving.reset(),
            // It changes its network, and takes over its own session.
            _ => fleet[n] = Some(device(n)),
        }
        let back = (step + DEVICES - 10) % DEVICES;
        let returned = fleet[back].get_or_insert_with(|| device(back));
        returned.drain(Duration::from_millis(200));
        returned.publish("nobody/listens", "1", 1);
        // A sensor wakes up with a new ID, and switches off without DISCONNECT.
        Client::connect(&broker, &login(&format!("sensor-{step}"))).publish("readings", "1", 1);
        backend.recv_and_ack();
    }
    assert_eq!(operator.get("/api/problems/history").ok()["data"], json!([]));
    assert!(watcher.bodies().is_empty() && !broker.log().contains("problem found"));
    assert!(broker.metric("problemChecks_seconds_count") > Some(100.0));
}
