//! The data that a long-running broker has accumulated, for the recordings of `stored_data`: a long
//! and partly delivered queue, messages that were moved out of the log, shared groups, a Will, an
//! integration and a message history.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::json;
use sluice_harness::operator::{Operator, PASSWORD};
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{Broker, Client, Connect, Will, prop, wire};

use crate::bursts::publish_numbers;

/// The messages of the long queue whose log segment is removed.
const RELOCATED: usize = 20;
/// Enough messages that the queue's list of chunks needs its own record.
const CHECKPOINTED: usize = 4700;
const ALL: usize = CHECKPOINTED + 10;
const IN_FLIGHT: usize = 5;
const ACKNOWLEDGED: [usize; 2] = [1, 3];
const DAY_S: u32 = 86_400;
const MESSAGE_EXPIRY: u8 = 0x02;
const NOT_AUTHORIZED: u8 = 0x87;

fn session(id: &str) -> Connect {
    Connect::v5(id).resume().expiry(u32::MAX)
}

fn service() -> Connect {
    session("service").user("service").password(PASSWORD)
}

fn set_history(operator: &Operator, is_enabled: bool) {
    let body = json!({ "enabled": is_enabled }).to_string();
    operator.request("PUT", "/api/history", Some(&body)).ok();
}

/// Stores the data, and stops the broker.
pub(crate) fn fill(broker: &mut Broker, data: &Path) {
    let operator = Operator::login(broker);
    // The history would need the segments that are removed below.
    set_history(&operator, false);
    let rules = json!({ "pubAuthRulePatterns": ["allowed"], "subAuthRulePatterns": [".*"] });
    let value = json!({ "userName": "service", "password": PASSWORD, "authRules": rules });
    let body = json!({ "name": "service", "clientType": "APPLICATION", "credentialsValue": value });
    operator.post("/api/mqtt/client/credentials", &body).ok();
    let viewer = json!({ "username": "viewer", "password": PASSWORD, "role": "VIEWER" });
    operator.post("/api/admin", &viewer).ok();
    let share = json!({ "name": "orders", "topicFilter": "orders", "partitions": 3 });
    operator.post("/api/app/shared/subs", &share).ok();

    let mut publisher = Client::connect(broker, &Connect::v5("source"));
    for (connect, filter) in [(session("backlog"), "numbers"), (service(), "$share/all/orders")] {
        let mut client = Client::connect(broker, &connect);
        client.subscribe_with(&[(filter.as_bytes(), 1)], &prop::subscription_id(3));
        client.disconnect();
    }
    // The worker acknowledges neither a retained message nor a message of its group.
    publisher.retain("state", "on");
    let mut worker = Client::connect(broker, &session("worker"));
    worker.subscribe("state", 1);
    worker.expect_publish();
    worker.subscribe("$share/pool/jobs", 1);
    publisher.publish("jobs", "job", 1);
    worker.expect_publish();
    worker.disconnect();
    let will = Will::new("will", "gone").qos(1).delay(DAY_S);
    Client::connect(broker, &session("sensor").will(will)).reset();
    publisher.publish_with("orders", "order", QOS_1, &prop::message_expiry(DAY_S));

    publish_numbers(broker, 0..RELOCATED);
    let mut client = Client::connect(broker, &session("backlog"));
    let ids: Vec<u16> = (0..IN_FLIGHT).map(|_| client.expect_publish().id).collect();
    ACKNOWLEDGED.iter().for_each(|number| client.send(&wire::ack(4, ids[*number])));
    client.ping();
    client.reset();
    let filler = overflow_log(&mut publisher, data);
    publish_numbers(broker, RELOCATED..CHECKPOINTED);
    broker.stop();
    // Keep the recording small. The broker would remove these segments as the log grows.
    filler.iter().filter(|path| path.exists()).for_each(|path| fs::remove_file(path).unwrap());
}

/// Publishes until the log exceeds its size limit of 1 GiB, so that the broker moves the queued
/// messages out of the first segment. Returns the segments that contain nothing of use.
fn overflow_log(publisher: &mut Client, data: &Path) -> Vec<PathBuf> {
    let segments = || {
        let files = fs::read_dir(data.join("log")).unwrap().map(|file| file.unwrap().path());
        files.filter(|path| path.extension().is_some_and(|extension| extension == "wal"))
    };
    let oldest = segments().min().expect("the log has a segment");
    let payload = vec![0; 60_000];
    while oldest.exists() {
        publisher.publish("nobody", &payload, 1);
    }
    let mut filler = Vec::from_iter(segments());
    filler.sort();
    // The last segment may be prepared in advance, with the one before it still in use.
    filler.truncate(filler.len().saturating_sub(2));
    filler
}

/// Adds messages to the long queue, and to a paused integration if the release has integrations.
pub(crate) fn extend(broker: &Broker) {
    let operator = Operator::login(broker);
    set_history(&operator, true);
    // Tells `check_history` what to expect.
    Client::connect(broker, &Connect::v5("source")).retain("history", "on");
    if operator.get("/api/integrations").status == 200 {
        let files =
            json!({ "topicFilters": ["numbers"], "clientConfiguration": { "folder": "n" } });
        let body = json!({ "name": "files", "type": "FILE", "configuration": files });
        let created = operator.post("/api/integration", &body).ok();
        let path = format!("/api/integration/{}", created["id"].as_str().unwrap());
        operator.post(&format!("{path}/pause"), &json!({})).ok();
        broker.eventually("paused", |_| operator.get(&path).ok()["status"]["state"] == "PAUSED");
        // Tells `check_integration` what to expect.
        Client::connect(broker, &Connect::v5("source")).retain("integration", path);
    }
    publish_numbers(broker, CHECKPOINTED..ALL);
}

fn check_history(broker: &Broker) {
    let mut client = Client::connect(broker, &Connect::v5("historian"));
    client.subscribe("history", 0);
    client.subscribe("state", 0);
    if client.expect_publish().topic() == "history" {
        let page = Operator::login(broker).get("/api/messages?oldestFirst=true").ok();
        let topics = [0, 1, 2].map(|index| &page["data"][index]["topic"]);
        assert_eq!(topics, ["history", "integration", "numbers"]);
    }
}

fn check_integration(broker: &Broker) {
    let mut client = Client::connect(broker, &Connect::v5("observer"));
    client.subscribe("integration", 0);
    client.subscribe("state", 0);
    let first = client.expect_publish();
    if first.topic() == "integration" {
        let (operator, path) = (Operator::login(broker), first.payload());
        operator.post(&format!("{path}/resume"), &json!({})).ok();
        broker.eventually("the integration has sent its backlog", |_| {
            operator.get(&path).ok()["status"]["sent"] == ALL - CHECKPOINTED
        });
    }
}

/// Checks that the broker has all the data that [`fill`] and [`extend`] stored.
pub(crate) fn check(broker: &Broker) {
    let viewer = Operator::login_as(broker, "viewer", PASSWORD);
    viewer.get("/api/admin").refused(403);
    assert_eq!(viewer.get("/api/app/shared/subs").ok()["data"][0]["partitions"], 3);
    check_history(broker);
    check_integration(broker);

    publish_numbers(broker, ALL..ALL + 1);
    let mut client = Client::connect(broker, &session("backlog"));
    for number in (0..=ALL).filter(|number| !ACKNOWLEDGED.contains(number)) {
        let message = client.recv_and_ack();
        assert_eq!(message.payload(), number.to_string());
        assert_eq!(message.properties.subscription_ids(), [3]);
        if number < IN_FLIGHT {
            assert_eq!((message.dup, usize::from(message.id)), (true, number + 1));
        }
    }

    let mut service = Client::connect(broker, &service());
    let order = service.recv_and_ack();
    assert_eq!(order.payload(), "order");
    assert!(order.properties.number(MESSAGE_EXPIRY).is_some());
    assert!(service.publish("allowed", "", 1) < 0x80);
    assert_eq!(service.publish("denied", "", 1), NOT_AUTHORIZED);

    let mut worker = Client::connect(broker, &session("worker"));
    let state = worker.expect_publish();
    assert_eq!((state.payload().as_str(), state.retain, state.dup), ("on", true, true));
    assert_eq!(worker.expect_publish().payload(), "job");
    // When a session ends, its Will is published, and its message goes back to the group.
    for (id, filter, payload) in [("worker", "$share/pool/jobs", "job"), ("sensor", "will", "gone")]
    {
        client.subscribe(filter, 1);
        Client::connect(broker, &Connect::v5(id)).disconnect();
        assert_eq!(client.recv_and_ack().payload(), payload);
    }
    client.subscribe("state", 1);
    assert_eq!(client.recv_and_ack().payload(), "on");
    assert_eq!(broker.dropped("Storage damaged"), 0);
}
