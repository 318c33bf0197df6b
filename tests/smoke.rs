//! Runs the real program with its default settings, and kills it.

#![allow(clippy::unwrap_used, reason = "in a test, unwrap is an assertion")]

use serde_json::json;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Client, Connect};

#[test]
fn a_device_and_a_backend_lose_nothing_in_a_kill() {
    let mut broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    for (user, operation) in [("pump", "publish"), ("backend", "subscribe")] {
        let rule = json!({ "action": "allow", "operation": operation, "filter": "plant/#" });
        let value = json!({ "userName": user, "password": "pw", "authRules": { "rules": [rule] } });
        operator.credential(user, &value);
    }
    let as_backend = Connect::v5("backend").user("backend").password("pw").persistent();
    let mut backend = Client::connect(&broker, &as_backend);
    assert_eq!(backend.subscribe("plant/rpm", 2), 2);
    backend.disconnect();

    let mut pump = Client::connect(&broker, &Connect::v311("pump").user("pump").password("pw"));
    pump.retain("plant/state", "running");
    let readings = || (0..200).map(|number| number.to_string());
    for (reading, qos) in readings().zip([1, 2].into_iter().cycle()) {
        assert_eq!(pump.publish("plant/rpm", reading, qos), 0);
    }
    broker.kill_and_restart();

    let mut backend = Client::connect(&broker, &as_backend);
    assert!(backend.session_present);
    for reading in readings() {
        assert_eq!(backend.recv_and_ack().payload(), reading);
    }
    assert_eq!(backend.subscribe("plant/state", 1), 1);
    assert_eq!(backend.recv_and_ack().payload(), "running");
    assert_eq!(backend.publish("plant/rpm", "forged", 1), 0x87);
}
