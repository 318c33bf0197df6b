//! Messages that are lost, or soon will be.

use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use serde_json::json;
use sluice_harness::http_service::HttpService;
use sluice_harness::operator::Operator;
use sluice_harness::problem_watcher::Watcher;
use sluice_harness::support::{Client, Connect};

#[test]
fn a_queue_that_fills_and_overflows_among_topics_without_subscribers() {
    const LOST: &str = "messages-lost:Queue limit exceeded";
    let watcher = Watcher::new();
    let limit = "MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT";
    let broker = watcher.start(|start| start.env(limit, 10));
    let connect = Connect::v5("sleeper").persistent();
    let mut sleeper = Client::connect(&broker, &connect);
    sleeper.subscribe("t", 1);
    sleeper.disconnect();
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    for n in 0..3000 {
        publisher.publish(format!("unheard/{}", n % 60), "m", 0);
    }
    for _ in 0..8 {
        publisher.publish("t", "m", 1);
    }
    let filling = watcher.finds(&broker, "queue-nearly-full", "warning");
    assert_eq!(filling["summary"], "1 queue nearly full, at up to 80 % of the limit");
    assert_eq!(filling["clients"], json!(["sleeper"]));
    assert_eq!(watcher.bodies().len(), 1);

    let lost = watcher.finds_while(&broker, LOST, "critical", || {
        publisher.publish("t", "m", 1);
    });
    assert_eq!(lost["clients"], json!(["sleeper"]));

    let mut sleeper = Client::connect(&broker, &connect);
    (0..10).for_each(|_| drop(sleeper.recv_and_ack()));
    watcher.sees_clear(&broker, "queue-nearly-full");
    watcher.sees_clear(&broker, LOST);
}

#[test]
fn integrations_whose_targets_reject_everything_or_are_unavailable() {
    let watcher = Watcher::new();
    let broker = watcher.start(|start| start.allow_log("integration"));
    let operator = Operator::login(&broker);
    let targets = [400, 503].map(|code| {
        let status = Arc::new(AtomicU16::new(code));
        let answer = Arc::clone(&status);
        let target =
            HttpService::start(move |_| (answer.load(Ordering::Relaxed), "private".into()));
        let client = json!({ "restEndpointUrl": format!("http://127.0.0.1:{}/", target.port()) });
        let configuration = json!({ "topicFilters": ["t"], "clientConfiguration": client });
        let body =
            json!({ "name": code.to_string(), "type": "HTTP", "configuration": configuration });
        operator.post("/api/integration", &body).ok();
        (format!("integration-failing:{code}"), status, target)
    });
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    for (id, status, _) in &targets {
        let problem = watcher.finds_while(&broker, id, "warning", || {
            publisher.publish("t", "m", 1);
        });
        assert!(!problem.to_string().contains("private"), "{problem}");
        status.store(200, Ordering::Relaxed);
    }
    targets.iter().for_each(|(id, ..)| watcher.sees_clear(&broker, id));
}
