//! Services that refuse one message, or all of them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use serde_json::json;
use sluice_harness::http_service::HttpService;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Client, Connect};

use super::{create, draft, status, url_of};
use crate::authentication::refused;

/// A service that answers everything with the returned status.
fn answering(status: u16) -> (HttpService, Arc<AtomicU16>) {
    let status = Arc::new(AtomicU16::new(status));
    let current = Arc::clone(&status);
    (HttpService::start(move |_| (current.load(Ordering::SeqCst), String::new())), status)
}

/// INT-3
#[test]
fn a_message_that_causes_a_server_error_delays_no_other_client() {
    let service = HttpService::start(|request| {
        (if request.body.contains("crash") { 500 } else { 200 }, String::new())
    });
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    for format in ["SINGLE", "JSON_ARRAY"] {
        let settings =
            json!({ "parallelRequests": 1, "clientConfiguration": { "requestFormat": format } });
        let mut paused = draft(format, &url_of(&service), settings);
        paused["enabled"] = json!(false);
        let path = create(&operator, &paused);
        for (client, payload) in [("a", "1"), ("b", "crash"), ("c", "2"), ("b", "3"), ("d", "4")] {
            Client::connect(&broker, &Connect::v5(client)).publish(format, payload, 1);
        }
        operator.post(&format!("{path}/resume"), &json!({})).ok();
        broker.eventually("only the messages of one client wait", |_| {
            let status = status(&operator, &path);
            status["sent"] == 3 && status["lagMessages"] == 2 && status["state"] == "RETRYING"
        });
    }
}

/// INT-3
#[test]
fn a_target_that_rejects_everything_is_failing_and_its_messages_survive_a_crash() {
    let (service, answer) = answering(400);
    let mut broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let one_by_one = json!({ "batch": { "maxMessages": 1 } });
    let path = create(&operator, &draft("t", &url_of(&service), one_by_one));
    let mut client = Client::connect(&broker, &Connect::v5("publisher"));
    for number in 0..40 {
        client.publish("t", number.to_string(), 1);
    }
    broker.eventually("the messages are held", |_| {
        let status = status(&operator, &path);
        status["rejecting"] == true && status["success"] == false && status["lagMessages"] == 30
    });
    broker.kill();
    answer.store(200, Ordering::SeqCst);
    broker.start_again();
    let operator = Operator::login(&broker);
    broker.eventually("the held messages are sent", |_| {
        let status = status(&operator, &path);
        // The crash may have undone the progress past the dead letters.
        status["sent"].as_u64() >= Some(30)
            && status["lagMessages"] == 0
            && status["success"] == true
    });
    assert_eq!(operator.get(&path).ok()["deadLetters"], 10);
}

#[test]
fn the_connection_test_names_an_unexpected_status() {
    let (service, answer) = answering(200);
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    for (code, warns) in [(200, false), (501, false), (404, true), (500, true)] {
        answer.store(code, Ordering::SeqCst);
        let draft = draft(&code.to_string(), &url_of(&service), json!({}));
        for path in ["/api/integration/check", "/api/integration"] {
            let warning = operator.post(path, &draft).ok()["warning"].to_string();
            assert_eq!(warning.contains(&format!("status {code}")), warns, "{warning}");
        }
    }
}

#[test]
fn an_outage_of_the_authentication_service_is_not_a_wrong_password() {
    let (service, answer) = answering(200);
    let broker = operator::setup()
        .env("SECURITY_MQTT_HTTP_ENABLED", true)
        .env("SECURITY_MQTT_HTTP_URL", url_of(&service))
        .allow_log("HTTP authentication service failed")
        .start();
    for (status, code) in [(500, 0x88), (503, 0x88), (429, 0x88), (401, 0x86)] {
        answer.store(status, Ordering::SeqCst);
        refused(&broker, &Connect::v5("device").user("u").password("p"), code);
    }
}

#[test]
fn an_idle_bridge_that_cannot_connect_is_retrying() {
    let (remote, broker) = (operator::setup_basic().start(), operator::setup().start());
    let operator = Operator::login(&broker);
    let configuration = json!({ "topicFilters": ["t"], "clientConfiguration": {
        "host": "127.0.0.1", "port": remote.address().port(), "clientId": "edge",
        "credentials": { "type": "basic", "username": "edge", "password": "p" },
    }});
    let path =
        create(&operator, &json!({ "name": "b", "type": "MQTT", "configuration": configuration }));
    broker.eventually("the login fails", |_| status(&operator, &path)["state"] == "RETRYING");
    Operator::login(&remote).credential("edge", &json!({ "userName": "edge", "password": "p" }));
    broker.eventually("the bridge connects", |_| status(&operator, &path)["state"] == "RUNNING");
}
