//! Integrations forward messages to another system, their *target*. Most tests use an HTTP service
//! as the target, and check that messages reach it despite crashes, pauses and rejections.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use serde_json::{Value, json};
use sluice_harness::certificate_authority::Authority;
use sluice_harness::http_service::{HttpRequest, HttpService};
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{AckKind, Client, Connect, Level, prop, wire};
use tempfile::TempDir;

use crate::authentication::refused;
use crate::backup::{back_up, restore, succeeds};

/// The messages that an HTTP service has accepted.
#[derive(Clone, Default)]
struct Received(Arc<Mutex<Vec<Value>>>);

impl Received {
    fn add(&self, request: &HttpRequest) {
        let messages =
            request.body.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        self.0.lock().extend(messages);
    }

    fn payloads(&self) -> Vec<String> {
        let text = |message: &Value| match &message["payload"] {
            Value::String(text) => text.clone(),
            other => other.to_string(),
        };
        self.0.lock().iter().map(text).collect()
    }

    fn ids(&self) -> Vec<String> {
        self.0.lock().iter().map(|message| message["id"].as_str().unwrap().to_owned()).collect()
    }
}

/// A service that accepts everything.
fn accepting(received: &Received) -> HttpService {
    let received = received.clone();
    HttpService::start(move |request| {
        received.add(request);
        (200, String::new())
    })
}

fn integration(service: &HttpService, filter: &str) -> Value {
    let url = format!("http://127.0.0.1:{}/events", service.port());
    json!({
        "name": "warehouse",
        "type": "HTTP",
        "configuration": {
            "topicFilters": [filter],
            "clientConfiguration": { "restEndpointUrl": url, "requestFormat": "JSON_LINES" },
        },
    })
}

fn file_integration() -> Value {
    json!({
        "name": "archive",
        "type": "FILE",
        "configuration": { "topicFilters": ["#"], "clientConfiguration": { "folder": "archive" } },
    })
}

/// Creates the integration, and returns its path in the REST API.
fn create(operator: &Operator, integration: &Value) -> String {
    let saved = operator.post("/api/integration", integration).ok();
    format!("/api/integration/{}", saved["id"].as_str().expect("an id"))
}

fn status(operator: &Operator, path: &str, field: &str) -> Value {
    operator.get(path).ok()["status"][field].clone()
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

/// INT-1: every message arrives even though the service fails every third request and is down for
/// some time, and the broker crashes twice. Messages of one publisher and topic arrive in order.
#[test]
fn integrations_lose_nothing_in_crashes() {
    const ROUNDS: usize = 8;
    const MESSAGES: usize = 1000;
    let received = Received::default();
    let unreliable = |received: &Received| {
        let (received, requests) = (received.clone(), AtomicUsize::new(0));
        move |request: &HttpRequest| {
            if requests.fetch_add(1, Ordering::SeqCst) % 3 == 2 {
                return (503, String::new());
            }
            received.add(request);
            (200, String::new())
        }
    };
    let mut service = Some(HttpService::start(unreliable(&received)));
    let port = service.as_ref().unwrap().port();
    let mut broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let path = create(&operator, &integration(service.as_ref().unwrap(), "plant/+"));
    for round in 0..ROUNDS {
        match round {
            2 => service = None,
            3 | 6 => broker.kill_and_restart(),
            5 => service = Some(HttpService::start_at(port, unreliable(&received))),
            _ => {}
        }
        let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
        let (mut packets, mut ids) = (Vec::new(), Vec::new());
        for number in round * MESSAGES..(round + 1) * MESSAGES {
            let (id, topic) = (publisher.fresh_id(), format!("plant/{}", number % 5));
            packets.extend(wire::publish(Level::V5, QOS_1, topic, id, &[], number.to_string()));
            ids.push(id);
        }
        publisher.send(&packets);
        publisher.expect_acks(AckKind::Puback, ids);
    }
    assert!(service.is_some());
    let expected: BTreeSet<usize> = (0..ROUNDS * MESSAGES).collect();
    broker.eventually("all messages have arrived", |_| {
        let numbers = received.payloads().into_iter().map(|text| text.parse().unwrap());
        numbers.collect::<BTreeSet<usize>>() == expected
    });
    let mut last: BTreeMap<usize, usize> = BTreeMap::new();
    let mut seen = BTreeSet::new();
    for payload in received.payloads() {
        let number: usize = payload.parse().unwrap();
        if seen.insert(number) {
            let before = last.insert(number % 5, number);
            assert!(before < Some(number), "{number} arrived after {before:?}");
        }
    }
    let operator = Operator::login(&broker);
    broker.eventually("the backlog is empty", |_| status(&operator, &path, "lagMessages") == 0);
}

/// INT-2: a paused integration keeps its messages, of all QoS levels. After a rewind, it sends them
/// again, with the same IDs. Without a failure, there are no duplicates.
#[test]
fn integrations_can_be_paused_and_rewound() {
    let received = Received::default();
    let service = accepting(&received);
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let path = create(&operator, &integration(&service, "a/#"));
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    for qos in 0..3 {
        publisher.publish("a/b", format!("qos {qos}"), qos);
    }
    publisher.publish("other", "not selected", 1);
    let first = ["qos 0", "qos 1", "qos 2"];
    broker.eventually("the messages have arrived", |_| received.payloads() == first);
    assert_eq!(received.0.lock()[1]["clientId"], "publisher");
    assert_eq!(received.0.lock()[1]["topicName"], "a/b");

    operator.post(&format!("{path}/pause"), &json!({})).ok();
    broker.eventually("the state is PAUSED", |_| status(&operator, &path, "state") == "PAUSED");
    publisher.publish("a/b", "while paused", 0);
    publisher.ping();
    broker.eventually("one message waits", |_| status(&operator, &path, "lagMessages") == 1);
    assert_eq!(received.payloads(), first);
    operator.post(&format!("{path}/resume"), &json!({})).ok();
    let all = [&first[..], &["while paused"]].concat();
    broker.eventually("the message has arrived", |_| received.payloads() == all);
    let ids = received.ids();
    assert_eq!(ids.iter().collect::<BTreeSet<_>>().len(), all.len());

    operator.post(&format!("{path}/rewind"), &json!({ "since": 1 })).ok();
    let twice = [&all[..], &all].concat();
    broker.eventually("all messages have arrived again", |_| received.payloads() == twice);
    assert_eq!(received.ids(), [&ids[..], &ids].concat());
}

/// INT-1: a broker that is restored from a backup reuses sequence numbers. If it also reused
/// message IDs, a target that ignores duplicates would discard the new messages.
#[test]
fn message_ids_are_not_reused_after_a_restore() {
    let received = Received::default();
    let service = accepting(&received);
    let mut original = operator::setup().start();
    create(&Operator::login(&original), &integration(&service, "#"));
    let folder = TempDir::new().unwrap();
    let (file, data) = (folder.path().join("backup"), folder.path().join("data"));
    succeeds(&back_up(&original, &file));
    Client::connect(&original, &Connect::v5("publisher")).publish("t", "old", 1);
    original.eventually("the message has arrived", |_| received.payloads() == ["old"]);
    original.stop();

    succeeds(&restore(&file, &data, &[]));
    let restored = operator::setup().env("STORAGE_EMBEDDED_PATH", data.display()).start();
    Client::connect(&restored, &Connect::v5("publisher")).publish("t", "new", 1);
    restored.eventually("the message has arrived", |_| received.payloads() == ["old", "new"]);
    let ids = received.ids();
    assert_ne!(ids[0], ids[1]);
}

/// INT-2
#[test]
fn a_rewind_survives_a_crash() {
    let service = accepting(&Received::default());
    let start = operator::setup().env("STORAGE_EMBEDDED_CHECKPOINT_INTERVAL_MS", 60_000);
    let mut broker = start.start();
    let operator = Operator::login(&broker);
    let path = create(&operator, &integration(&service, "#"));
    Client::connect(&broker, &Connect::v5("publisher")).publish("t", "1", 1);
    broker.eventually("the message is sent", |_| status(&operator, &path, "sent") == 1);
    operator.post(&format!("{path}/pause"), &json!({})).ok();
    // Restart cleanly, so that the old position is on disk when the rewind begins.
    broker.stop();
    broker.start_again();
    let operator = Operator::login(&broker);
    operator.post(&format!("{path}/rewind"), &json!({ "since": 1 })).ok();
    broker.eventually("the message waits again", |_| status(&operator, &path, "lagMessages") == 1);
    broker.kill_and_restart();
    let operator = Operator::login(&broker);
    broker.eventually("the integration is up", |_| status(&operator, &path, "state") == "PAUSED");
    assert_eq!(status(&operator, &path, "lagMessages"), 1);
}

/// INT-2: a rewind only moves back. It never skips messages that are still waiting.
#[test]
fn a_rewind_skips_no_waiting_messages() {
    let received = Received::default();
    let service = accepting(&received);
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let mut draft = integration(&service, "#");
    draft["enabled"] = json!(false);
    let path = create(&operator, &draft);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    publisher.publish("t", "waiting", 1);
    // The caller's clock may be up to a minute ahead.
    operator.post(&format!("{path}/rewind"), &json!({ "since": now_ms() + 30_000 })).ok();
    operator.post(&format!("{path}/resume"), &json!({})).ok();
    publisher.publish("t", "new", 1);
    broker.eventually("the new message has arrived", |_| {
        received.payloads().last().is_some_and(|last| last == "new")
    });
    assert_eq!(received.payloads(), ["waiting", "new"]);
}

/// INT-2
#[test]
fn a_rewind_to_the_future_is_refused() {
    let service = accepting(&Received::default());
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let path = create(&operator, &integration(&service, "#"));
    let response =
        operator.post(&format!("{path}/rewind"), &json!({ "since": now_ms() + 600_000 }));
    assert_eq!(response.body["message"], "since: cannot rewind to a time in the future");
    response.refused(400);
}

/// INT-3
#[test]
fn a_dead_letter_that_is_rejected_again_shows_the_new_reason() {
    let reason = Arc::new(Mutex::new("no such product"));
    let service = HttpService::start({
        let reason = Arc::clone(&reason);
        move |request| {
            let status = if request.body.contains("invalid") { 400 } else { 200 };
            (status, reason.lock().to_string())
        }
    });
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let path = create(&operator, &integration(&service, "#"));
    Client::connect(&broker, &Connect::v5("publisher")).publish("t", "invalid", 1);
    broker.eventually("the message is rejected", |_| operator.get(&path).ok()["deadLetters"] == 1);
    *reason.lock() = "out of stock";
    let letters = format!("{path}/dead-letters");
    assert_eq!(operator.post(&format!("{letters}/send"), &json!({})).ok()["count"], 0);
    let list = operator.get(&letters).ok();
    assert_eq!(list["totalElements"], 1);
    assert!(list["data"][0]["reason"].as_str().unwrap().contains("out of stock"), "{list}");
}

/// INT-3: messages that the service rejects do not block the others. They are kept as *dead
/// letters*, which survive a crash and can be sent again.
#[test]
fn rejected_messages_are_kept() {
    let received = Received::default();
    let accepts_all = Arc::new(AtomicBool::new(false));
    let service = HttpService::start({
        let (received, accepts_all) = (received.clone(), Arc::clone(&accepts_all));
        move |request| {
            if request.body.contains("invalid") && !accepts_all.load(Ordering::SeqCst) {
                return (400, "no such product".to_owned());
            }
            received.add(request);
            (200, String::new())
        }
    });
    let mut broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let path = create(&operator, &integration(&service, "#"));
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    for payload in ["1", "invalid 2", "3", "invalid 4", "5"] {
        publisher.publish("t", payload, 1);
    }
    broker.eventually("the others have arrived", |_| received.payloads() == ["1", "3", "5"]);
    let letters = format!("{path}/dead-letters");
    broker
        .eventually("two messages are rejected", |_| operator.get(&path).ok()["deadLetters"] == 2);
    broker.kill_and_restart();
    let operator = Operator::login(&broker);
    // The last messages may be sent again, and rejected again.
    broker.eventually("the backlog is empty", |_| {
        let status = operator.get(&path).ok()["status"].clone();
        status["state"] == "RUNNING" && status["lagMessages"] == 0
    });
    let list = operator.get(&letters).ok();
    assert_eq!((&list["totalElements"], &list["data"][0]["topic"]), (&json!(2), &json!("t")));
    let reason = list["data"][0]["reason"].as_str().unwrap();
    assert!(reason.contains("400") && reason.contains("no such product"), "{reason}");
    let number = list["data"][0]["number"].as_u64().unwrap();
    let deleted = operator.delete(&format!("{letters}?number={number}")).ok();
    assert_eq!(deleted["count"], 1);
    accepts_all.store(true, Ordering::SeqCst);
    assert_eq!(operator.post(&format!("{letters}/send"), &json!({})).ok()["count"], 1);
    assert_eq!(operator.get(&letters).ok()["totalElements"], 0);
    let last = received.payloads().pop().expect("there are messages");
    assert!(last.starts_with("invalid"), "{last}");
}

/// INT-3: a FILE integration can resend rejected messages while it is running. It must use its
/// existing writer for them, because a folder can have only one writer.
#[test]
fn rejected_messages_are_written_to_the_same_folder() {
    let files = TempDir::new().unwrap();
    let broker = operator::setup().env("INTEGRATIONS_FILES_PATH", files.path().display()).start();
    let operator = Operator::login(&broker);
    let mut draft = file_integration();
    // `*` selects all fields of a JSON object, so a payload of plain text is rejected.
    draft["configuration"]["fields"] = json!({ "*": "payload" });
    let path = create(&operator, &draft);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    publisher.publish("t", "text", 1);
    broker.eventually("the message is rejected", |_| operator.get(&path).ok()["deadLetters"] == 1);
    draft["id"] = path.replace("/api/integration/", "").into();
    draft["configuration"]["fields"] = Value::Null;
    operator.post("/api/integration", &draft).ok();
    publisher.publish("t", "another text", 1);
    broker.eventually("the folder is in use", |_| status(&operator, &path, "sent") == 1);
    let sent = operator.post(&format!("{path}/dead-letters/send"), &json!({})).ok();
    assert_eq!(sent["count"], 1);
}

#[test]
fn a_file_left_by_a_crash_is_completed_without_a_new_message() {
    let files = TempDir::new().unwrap();
    let folder = files.path().join("archive");
    std::fs::create_dir(&folder).unwrap();
    std::fs::write(folder.join("2020.jsonl.part"), "1\n{\"unfin").unwrap();
    let broker = operator::setup().env("INTEGRATIONS_FILES_PATH", files.path().display()).start();
    create(&Operator::login(&broker), &file_integration());
    let complete = folder.join("2020.jsonl");
    broker.eventually("the file is complete", |_| complete.exists());
    assert_eq!(std::fs::read_to_string(complete).unwrap(), "1\n");
}

/// INT-4: messages beyond the retention limit are dropped and counted, oldest first. All others
/// arrive.
#[test]
fn the_retention_limit_drops_the_oldest_messages() {
    const MESSAGES: usize = 40;
    let received = Received::default();
    let service = accepting(&received);
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let mut draft = integration(&service, "t");
    draft["enabled"] = json!(false);
    draft["configuration"]["retention"] = json!({ "maxBytes": 1 << 20 });
    let path = create(&operator, &draft);
    broker.eventually("the state is PAUSED", |_| status(&operator, &path, "state") == "PAUSED");
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    for number in 0..MESSAGES {
        publisher.publish("t", format!("{number:050000}"), 1);
    }
    broker.settle();
    let dropped = broker.dropped("Queue limit exceeded");
    assert!((MESSAGES / 4..MESSAGES * 3 / 4).contains(&dropped), "{dropped}");
    operator.post(&format!("{path}/resume"), &json!({})).ok();
    broker.eventually("the others arrive", |_| received.payloads().len() == MESSAGES - dropped);
    let first = received.payloads()[0].trim_start_matches('0').parse::<usize>();
    assert_eq!(first, Ok(dropped));
}

/// INT-4: the retention limit also applies to an integration that cannot run.
#[test]
fn a_failed_integration_does_not_fill_the_disk() {
    let files = TempDir::new().unwrap();
    let mut first_broker =
        operator::setup().env("INTEGRATIONS_FILES_PATH", files.path().display()).start();
    let mut draft = file_integration();
    draft["configuration"]["retention"] = json!({ "maxBytes": 1 << 20 });
    let path = create(&Operator::login(&first_broker), &draft);
    first_broker.stop();
    let start = operator::setup().env("STORAGE_EMBEDDED_PATH", first_broker.data().display());
    let broker = start.allow_log("files are disabled").start();
    let operator = Operator::login(&broker);
    broker.eventually("the state is FAILED", |_| status(&operator, &path, "state") == "FAILED");
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    for number in 0..40 {
        publisher.publish("t", format!("{number:050000}"), 1);
    }
    broker.eventually("the oldest are dropped", |_| broker.dropped("Queue limit exceeded") > 0);
    broker.eventually("lost messages are counted", |_| status(&operator, &path, "lost") != 0);
    broker.eventually("the overview reports both problems", |_| {
        let problems = operator.get("/api/overview").ok()["problems"].to_string();
        problems.contains("archive has used") && problems.contains("has failed")
    });
    assert_eq!(operator.get("/api/overview").ok()["status"], "DEGRADED");
    assert_eq!(operator.get("/actuator/health").ok()["status"], "UP");
}

/// INT-4: when a backlog that was recovered after a crash exceeds the limit, only the excess
/// messages are dropped.
#[test]
fn the_limit_drops_only_excess_messages_after_a_crash() {
    let service = accepting(&Received::default());
    let mut broker = operator::setup().start();
    let mut draft = integration(&service, "#");
    draft["configuration"]["retention"] = json!({ "maxBytes": 2_000_000 });
    let path = create(&Operator::login(&broker), &draft);
    drop(service);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    for number in 0..180 {
        publisher.publish("t", format!("{number:010000}"), 1);
    }
    broker.kill_and_restart();
    let operator = Operator::login(&broker);
    broker.eventually("the integration is up", |_| status(&operator, &path, "state") == "RETRYING");
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    for number in 180..210 {
        publisher.publish("t", format!("{number:010000}"), 1);
    }
    broker.eventually("the oldest are dropped", |_| broker.dropped("Queue limit exceeded") >= 10);
    let dropped = broker.dropped("Queue limit exceeded");
    assert!(dropped <= 20, "{dropped}");
}

/// INT-5: accounts with the VIEWER role can neither read nor search the responses of a target,
/// because responses may echo secrets.
#[test]
fn viewers_do_not_see_the_responses_of_a_target() {
    let service = HttpService::start(|request| {
        (if request.body.contains("invalid") { 400 } else { 503 }, "key: secret-pw".to_owned())
    });
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let path = create(&operator, &integration(&service, "#"));
    let viewer = json!({ "username": "viewer", "password": "p", "role": "VIEWER" });
    operator.post("/api/admin", &viewer).ok();
    let viewer = Operator::login_as(&broker, "viewer", "p");
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    publisher.publish("t", "invalid", 1);
    broker.eventually("the message is rejected", |_| operator.get(&path).ok()["deadLetters"] == 1);
    publisher.publish("t", "waits", 1);
    let letters = format!("{path}/dead-letters");
    for shown in [path.as_str(), letters.as_str(), "/api/integrations", "/api/overview"] {
        broker.eventually("the status code is shown", |_| {
            let text = viewer.get(shown).text;
            assert!(!text.contains("secret-pw"), "{text}");
            text.contains("responded with status")
        });
    }
    assert!(operator.get(&path).text.contains("secret-pw"));
    let search = format!("{letters}?textSearch=secret-pw");
    assert_eq!(operator.get(&search).ok()["totalElements"], 1);
    assert_eq!(viewer.get(&search).ok()["totalElements"], 0);
}

/// INT-5: invalid settings are reported by name. Passwords are never shown, and are kept when
/// other settings change. Viewers cannot change anything. An integration's session is not listed as
/// a client session, and no client can take it over.
#[test]
fn integrations_are_managed_safely() {
    let received = Received::default();
    let service = accepting(&received);
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let mut draft = integration(&service, "a/#");
    draft["configuration"]["clientConfiguration"]["credentials"] =
        json!({ "type": "basic", "username": "u", "password": "secret-pw" });
    draft["configuration"]["clientConfiguration"]["headers"] =
        json!({ "X-Api-Key": "secret-pw", "X-Site": "north" });
    let path = create(&operator, &draft);
    let shown = operator.get(&path);
    assert!(!shown.text.contains("secret-pw"), "{}", shown.text);
    assert!(shown.text.contains("\"u\"") && shown.text.contains("north"), "{}", shown.text);
    let mut changed = shown.ok();
    changed["configuration"]["topicFilters"] = json!(["b/#"]);
    operator.post("/api/integration", &changed).ok();
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    publisher.publish("a/1", "old filter", 1);
    publisher.publish("b/1", "new filter", 1);
    broker.eventually("the message has arrived", |_| received.payloads() == ["new filter"]);
    let request = service.requests().pop().expect("there was a request");
    assert_eq!(request.header("authorization"), Some("Basic dTpzZWNyZXQtcHc="));
    assert_eq!(request.header("x-api-key"), Some("secret-pw"));
    let example = operator.post("/api/integration/check", &changed).ok();
    assert!(
        !example["example"].is_null() && !example.to_string().contains("secret-pw"),
        "{example}"
    );

    let moved = HttpService::start(|_| (301, String::new()));
    let moved_url = format!("http://127.0.0.1:{}/", moved.port());
    for (pointer, value) in [
        ("/name", json!("")),
        ("/type", json!("UNKNOWN")),
        ("/configuration/topicFilters", json!(["a/#/b"])),
        ("/configuration/clientConfiguration/restEndpointUrl", json!(moved_url)),
    ] {
        let mut invalid = integration(&service, "a/#");
        invalid["name"] = json!("another");
        *invalid.pointer_mut(pointer).expect("the field exists") = value;
        let response = operator.post("/api/integration", &invalid);
        let field = pointer.trim_start_matches('/').replace('/', ".");
        let field = field.trim_start_matches("configuration.");
        let message = response.body["message"].as_str().unwrap_or_default().to_owned();
        assert!(message.starts_with(&format!("{field}: ")), "{message}");
        response.refused(400);
    }
    operator.post("/api/integration", &integration(&service, "a/#")).refused(400);

    let viewer = json!({ "username": "viewer", "password": "p", "role": "VIEWER" });
    operator.post("/api/admin", &viewer).ok();
    let viewer = Operator::login_as(&broker, "viewer", "p");
    assert_eq!(viewer.get("/api/integrations").ok()["totalElements"], 1);
    for shown in [viewer.get("/api/integrations"), viewer.get(&path)] {
        let text = shown.text;
        assert!(text.contains("X-Site") && !text.contains("north"), "{text}");
    }
    viewer.post(&format!("{path}/pause"), &json!({})).refused(403);
    viewer.delete(&path).refused(403);

    let client_id = path.replace("/api/integration/", "$integration/");
    refused(&broker, &Connect::v5(&client_id), 0x85);
    let sessions = operator.get("/api/client-session").ok();
    assert_eq!(sessions["totalElements"], 1, "{sessions}");
    operator.delete(&path).ok();
    operator.get(&path).refused(404);
    publisher.publish("b/1", "after the deletion", 1);
    broker.eventually("the deletion is in the audit log", |_| {
        let log = operator.get("/api/audit-log").ok().to_string();
        assert!(!log.contains("secret-pw"), "{log}");
        log.contains("integration deleted")
    });
}

/// The request has the defaults of TBMQ's form for an HTTP integration.
#[test]
fn the_api_has_the_paths_and_fields_of_tbmq() {
    let service = HttpService::start(|request| {
        (if request.body.is_empty() { 200 } else { 503 }, String::new())
    });
    let mut broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let client = json!({
        "restEndpointUrl": format!("http://127.0.0.1:{}/", service.port()),
        "sendOnlyMsgPayload": false, "requestMethod": "POST",
        "headers": { "Content-Type": "application/json" }, "credentials": { "type": "anonymous" },
        "readTimeoutMs": 0, "maxParallelRequestsCount": 0, "maxInMemoryBufferSizeInKb": 256,
        "payloadContentType": "BINARY", "sendBinaryOnParseFailure": true,
    });
    let draft = json!({
        "name": "warehouse", "type": "HTTP", "enabled": true, "disconnectedTime": 0, "status": null,
        "configuration": { "topicFilters": ["a/#"], "metadata": {}, "clientConfiguration": client },
    });
    let path = create(&operator, &draft);
    let filters = path.replace("/api/integration/", "/api/subscription/integration?integrationId=");
    assert_eq!(operator.get(&filters).ok(), json!(["a/#"]));
    broker.eventually("the integration works", |_| status(&operator, &path, "success") == true);
    Client::connect(&broker, &Connect::v5("publisher")).publish("a/1", "1", 1);
    broker.eventually("the integration fails", |_| status(&operator, &path, "success") == false);
    let node_id = operator.get("/actuator/info").ok()["node"]["id"].clone();
    assert_eq!(status(&operator, &path, "serviceId"), node_id);

    let mut changed = operator.get(&path).ok();
    assert_eq!(changed["disconnectedTime"], 0);
    changed["enabled"] = json!(false);
    let paused_ms = operator.post("/api/integration", &changed).ok()["disconnectedTime"].clone();
    assert!(paused_ms.as_u64() >= changed["createdTime"].as_u64(), "{paused_ms}");
    broker.kill_and_restart();
    let operator = Operator::login(&broker);
    assert_eq!(operator.post("/api/integration", &changed).ok()["disconnectedTime"], paused_ms);
    operator.post(&format!("{path}/resume"), &json!({})).ok();
    assert_eq!(operator.get(&path).ok()["disconnectedTime"], 0);
}

/// INT-5: an administrator cannot read a stored secret by sending it to another server.
#[test]
fn secrets_are_not_sent_to_a_new_address() {
    let [service, other] = [(); 2].map(|()| accepting(&Received::default()));
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let mut draft = integration(&service, "#");
    draft["configuration"]["clientConfiguration"]["credentials"] =
        json!({ "type": "bearer", "token": "secret" });
    let mut changed = operator.get(&create(&operator, &draft)).ok();
    changed["configuration"]["clientConfiguration"]["restEndpointUrl"] =
        format!("http://127.0.0.1:{}/", other.port()).into();
    for path in ["/api/integration/check", "/api/integration"] {
        let response = operator.post(path, &changed);
        assert!(response.text.contains("credentials.token: the address"), "{}", response.text);
        response.refused(400);
    }
    assert_eq!(other.connections(), 0);
    changed["configuration"]["clientConfiguration"]["credentials"]["token"] = json!("new");
    operator.post("/api/integration", &changed).ok();
    broker.eventually("the check and the failed save are in the audit log", |_| {
        operator.get("/api/audit-log").text.matches("integration checked").count() == 2
    });
}

/// INT-5
#[test]
fn a_wrong_password_and_an_invalid_template_are_reported_when_saving() {
    let service = HttpService::start(|_| (401, String::new()));
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let credentials = json!({ "type": "basic", "username": "u", "password": "wrong" });
    for (name, value, reason) in
        [("credentials", credentials, "401"), ("body", json!("${unknown}"), "unknown")]
    {
        let mut draft = integration(&service, "#");
        draft["configuration"]["clientConfiguration"]["requestFormat"] = json!("SINGLE");
        draft["configuration"]["clientConfiguration"][name] = value;
        let response = operator.post("/api/integration", &draft);
        let message = response.body["message"].as_str().unwrap_or_default();
        assert!(message.starts_with(&format!("clientConfiguration.{name}")), "{message}");
        assert!(message.contains(reason), "{message}");
        response.refused(400);
    }
}

#[test]
fn unknown_batch_and_retention_settings_are_reported_when_saving() {
    let service = accepting(&Received::default());
    let broker = operator::setup().start();
    let mut draft = integration(&service, "#");
    draft["configuration"]["batch"] = json!({ "maxbytes": 1000, "maxMessages": 1 });
    draft["configuration"]["retention"] = json!({ "maxAge": 1000 });
    let response = Operator::login(&broker).post("/api/integration?check=false", &draft);
    assert_eq!(
        response.body["message"],
        "batch.maxbytes: unknown setting, expected one of: maxMessages, maxBytes, maxWaitMs; \
         retention.maxAge: unknown setting, expected one of: maxBytes, maxAgeMs"
    );
    response.refused(400);
}

#[test]
fn an_operator_can_forbid_requests_to_internal_addresses() {
    let service = accepting(&Received::default());
    let broker = operator::setup().env("INTEGRATIONS_ALLOW_LOCAL_NETWORK_HOSTS", false).start();
    let operator = Operator::login(&broker);
    let draft = integration(&service, "#");
    operator.post("/api/integration", &draft).refused(400);
    // Skipping the connection test does not bypass the restriction.
    operator.post("/api/integration?check=false", &draft).ok();
    Client::connect(&broker, &Connect::v5("publisher")).publish("t", "1", 1);
    broker.eventually("sending fails", |_| {
        operator.get("/api/integrations").ok()["data"][0]["status"]["state"] == "RETRYING"
    });
    assert_eq!(service.connections(), 0);
}

#[test]
fn messages_are_filtered_and_transformed() {
    let received = Received::default();
    let service = accepting(&received);
    let broker = operator::setup().start();
    let mut draft = integration(&service, "#");
    draft["configuration"]["condition"] = json!("payload.t > 20.0");
    draft["configuration"]["fields"] =
        json!({ "celsius": "payload.t", "oven": "levels[1]", "from": "clientId", "at": "ts" });
    create(&Operator::login(&broker), &draft);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    publisher.publish("plant/17", r#"{"t": 19.5}"#, 1);
    publisher.publish("plant/17", r#"{"t": 21.5, "other": 1}"#, 1);
    broker.eventually("a message has arrived", |_| !received.0.lock().is_empty());
    let first = received.0.lock()[0].clone();
    assert!(first["at"].is_number(), "{first}");
    let expected = json!({ "celsius": 21.5, "oven": "17", "from": "publisher", "at": first["at"] });
    assert_eq!(first, expected);
}

/// INT-5: the `test` endpoint sends one message, and reports the target's response.
#[test]
fn an_integration_can_be_tested_with_one_message() {
    let received = Received::default();
    let accepted = received.clone();
    let service = HttpService::start(move |request| {
        if !accepted.ids().is_empty() {
            return (409, "known ID".to_owned());
        }
        accepted.add(request);
        (200, String::new())
    });
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let path = create(&operator, &integration(&service, "a/#"));
    operator.post(&format!("{path}/test"), &json!({})).ok();
    assert_eq!(received.ids(), ["0-0-0"]);
    let second = operator.post(&format!("{path}/test"), &json!({}));
    assert!(second.text.contains("known ID"), "{}", second.text);
    second.refused(400);
    assert_eq!(operator.get(&path).ok()["deadLetters"], 0);
    broker.eventually("both attempts are in the audit log", |_| {
        operator.get("/api/audit-log").text.matches("integration tested").count() == 2
    });
}

/// INT-7: the integration verifies the certificate of the service, and presents its own.
#[test]
fn messages_are_sent_over_tls() {
    let authority = Authority::new();
    let received = Received::default();
    let accepted = received.clone();
    let service = HttpService::start_tls(&authority, move |request| {
        accepted.add(request);
        (200, String::new())
    });
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let device = authority.device("the broker", 5);
    let mut secured = integration(&service, "#");
    let client = &mut secured["configuration"]["clientConfiguration"];
    client["restEndpointUrl"] = format!("https://localhost:{}/", service.port()).into();
    client["credentials"] = json!({
        "type": "cert.PEM", "cert": device.pem, "privateKey": device.key.serialize_pem(),
        "caCert": Authority::new().pem(),
    });
    let refusal = operator.post("/api/integration", &secured);
    let message = refusal.body["message"].as_str().unwrap_or_default();
    assert!(message.starts_with("clientConfiguration.credentials.caCert: "), "{message}");
    secured["configuration"]["clientConfiguration"]["credentials"]["caCert"] =
        authority.pem().into();
    create(&operator, &secured);
    Client::connect(&broker, &Connect::v5("publisher")).publish("t", "secret", 1);
    broker.eventually("the message has arrived", |_| received.payloads() == ["secret"]);
}

/// INT-6: MQTT integrations (*bridges*) that connect to their own broker do not create a message
/// loop, whether they send or receive.
#[test]
fn bridges_to_their_own_broker_do_not_loop() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let bridge = |name: &str, sent: Value, received: Value| {
        let client = json!({
            "host": "127.0.0.1", "port": broker.address().port(), "clientId": name,
            "receiveTopicFilters": received,
        });
        let configuration = json!({ "topicFilters": sent, "clientConfiguration": client });
        create(&operator, &json!({ "name": name, "type": "MQTT", "configuration": configuration }))
    };
    let senders = ["first", "second"].map(|name| bridge(name, json!(["sent"]), Value::Null));
    let mut client = Client::connect(&broker, &Connect::v5("client"));
    client.subscribe("#", 1);
    client.publish("sent", "1", 1);
    // Each bridge sends the original and the other bridge's copy of it, which makes five messages
    // in total. It skips the three copies that have already passed through it.
    broker.eventually("the copies are skipped", |_| {
        senders.iter().all(|path| {
            let status = operator.get(path).ok()["status"].clone();
            (&status["sent"], &status["skipped"]) == (&json!(2), &json!(3))
        })
    });
    for _ in 0..5 {
        assert_eq!(client.recv_and_ack().topic(), "sent");
    }

    let receiver = bridge("receiver", json!([]), json!(["end"]));
    // This integration has no topic filters for sending, so it cannot send a test message.
    let example = operator.post(&format!("{receiver}/test"), &json!({}));
    assert!(example.text.contains("topicFilters: "), "{}", example.text);
    example.refused(400);
    broker.eventually("the bridge has subscribed", |_| {
        operator.get("/api/subscription?clientId=receiver-receiver").text.contains(r#""end""#)
    });
    client.publish("end", "1", 1);
    for _ in 0..2 {
        assert_eq!(client.recv_and_ack().topic(), "end");
    }
    client.publish("no copies follow", "1", 1);
    assert_eq!(client.recv_and_ack().topic(), "no copies follow");
}

/// INT-1: a backlog that is too long to stay in memory survives a crash, and arrives in order.
#[test]
fn a_long_backlog_arrives_after_a_crash() {
    let received = Received::default();
    let service = accepting(&received);
    let mut broker = operator::setup().start();
    let mut draft = integration(&service, "a");
    draft["enabled"] = json!(false);
    let path = create(&Operator::login(&broker), &draft);
    let mut expected = Vec::new();
    for round in 0..30 {
        if round == 27 {
            broker.kill_and_restart();
        }
        let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
        let (mut packets, mut ids) = (Vec::new(), Vec::new());
        for number in round * 1000..(round + 1) * 1000 {
            let (id, topic) = (publisher.fresh_id(), if number % 10 == 0 { "b" } else { "a" });
            packets.extend(wire::publish(Level::V5, QOS_1, topic, id, &[], number.to_string()));
            ids.push(id);
            expected.extend((topic == "a").then(|| number.to_string()));
        }
        publisher.send(&packets);
        publisher.expect_acks(AckKind::Puback, ids);
    }
    Operator::login(&broker).post(&format!("{path}/resume"), &json!({})).ok();
    broker.eventually("all messages have arrived", |_| received.0.lock().len() >= expected.len());
    assert_eq!(received.payloads(), expected);
}

/// INT-4
#[test]
fn messages_above_the_maximum_age_are_dropped() {
    let service = accepting(&Received::default());
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let mut draft = integration(&service, "#");
    draft["enabled"] = json!(false);
    draft["configuration"]["retention"] = json!({ "maxAgeMs": 1000 });
    let path = create(&operator, &draft);
    Client::connect(&broker, &Connect::v5("publisher")).publish("t", "old", 1);
    broker.eventually("the message is lost", |_| status(&operator, &path, "lost") == 1);
    broker.eventually("the backlog is empty", |_| status(&operator, &path, "lagMessages") == 0);
}

/// INT-4: the oldest message of a paused or retrying integration is lost when it reaches the
/// maximum age.
#[test]
fn the_status_says_when_the_age_limit_will_be_reached() {
    const MAX_AGE_MS: u64 = 3_600_000;
    let service = HttpService::start(|_| (503, String::new()));
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let mut draft = integration(&service, "#");
    draft["enabled"] = json!(false);
    draft["configuration"]["retention"] = json!({ "maxAgeMs": MAX_AGE_MS });
    let saved = operator.post("/api/integration?check=false", &draft).ok();
    let path = format!("/api/integration/{}", saved["id"].as_str().expect("an id"));
    broker.eventually("the state is PAUSED", |_| status(&operator, &path, "state") == "PAUSED");
    assert_eq!(status(&operator, &path, "timeUntilLossMs"), Value::Null);
    Client::connect(&broker, &Connect::v5("publisher")).publish("t", "1", 1);
    for (action, state) in [("pause", "PAUSED"), ("resume", "RETRYING")] {
        operator.post(&format!("{path}/{action}"), &json!({})).ok();
        broker.eventually("the rest of the maximum age is shown", |_| {
            let status = operator.get(&path).ok()["status"].clone();
            let lag_ms = status["lagMs"].as_u64().unwrap_or_default();
            status["state"] == state && status["timeUntilLossMs"] == MAX_AGE_MS - lag_ms
        });
    }
}

/// INT-4: the estimate of the backlog's growth rate survives a restart of the integration. Changing
/// the topic filters resets the estimate.
#[test]
fn the_time_until_loss_survives_a_restart_of_the_integration() {
    const DAY_MS: u64 = 86_400_000;
    let service = HttpService::start(|_| (503, String::new()));
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let mut draft = integration(&service, "#");
    draft["configuration"]["retention"] = json!({ "maxBytes": 100 << 20 });
    draft["id"] = operator.post("/api/integration?check=false", &draft).ok()["id"].clone();
    let path = format!("/api/integration/{}", draft["id"].as_str().expect("an id"));
    let expects_loss =
        || status(&operator, &path, "timeUntilLossMs").as_u64().is_some_and(|ms| ms < DAY_MS);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    broker.eventually("a loss is expected within a day", |_| {
        publisher.publish("t", "x".repeat(10_000), 1);
        expects_loss()
    });
    // A pause restarts the integration, and the new state shows when that has happened.
    operator.post(&format!("{path}/pause"), &json!({})).ok();
    broker.eventually("the state is PAUSED", |_| status(&operator, &path, "state") == "PAUSED");
    assert!(expects_loss());

    draft["enabled"] = json!(false);
    draft["configuration"]["topicFilters"] = json!(["other"]);
    operator.post("/api/integration?check=false", &draft).ok();
    broker.eventually("no loss is expected within a day", |_| !expects_loss());
}

/// INT-4: a target that works, but too slowly, lets the backlog grow towards the size limit. The
/// estimate disappears when the target has caught up.
#[test]
fn the_status_says_when_a_growing_backlog_will_be_full() {
    const DAY_MS: u64 = 86_400_000;
    let is_slow = Arc::new(AtomicBool::new(true));
    let service = HttpService::start({
        let is_slow = Arc::clone(&is_slow);
        move |_| {
            if is_slow.load(Ordering::SeqCst) {
                std::thread::sleep(Duration::from_secs(1));
            }
            (200, String::new())
        }
    });
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let mut draft = integration(&service, "#");
    draft["configuration"]["batch"] = json!({ "maxMessages": 1 });
    draft["configuration"]["retention"] = json!({ "maxBytes": 100 << 20 });
    let path = create(&operator, &draft);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    // The age limit is seven days away, so only the size limit can cause an earlier loss.
    broker.eventually("a loss is expected within a day", |_| {
        publisher.publish("t", "x".repeat(10_000), 1);
        let status = operator.get(&path).ok()["status"].clone();
        let until_loss_ms = status["timeUntilLossMs"].as_u64();
        status["state"] == "RUNNING" && until_loss_ms.is_some_and(|ms| (1..DAY_MS).contains(&ms))
    });
    is_slow.store(false, Ordering::SeqCst);
    broker.eventually("no loss is expected", |_| {
        status(&operator, &path, "timeUntilLossMs").is_null()
    });
    assert_eq!(status(&operator, &path, "lost"), 0);
}

#[test]
fn a_batch_is_sent_when_it_is_full_or_its_wait_time_has_passed() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    for (name, wait_ms, messages, expected) in
        [("full", 60_000, 6, &[3, 3][..]), ("late", 50, 1, &[1])]
    {
        let received = Received::default();
        let service = accepting(&received);
        let mut draft = integration(&service, name);
        draft["name"] = json!(name);
        draft["configuration"]["batch"] = json!({ "maxMessages": 3, "maxWaitMs": wait_ms });
        let path = create(&operator, &draft);
        for _ in 0..messages {
            publisher.publish(name, "1", 1);
        }
        broker.eventually("messages are sent", |_| status(&operator, &path, "sent") == messages);
        let sizes = service.requests().into_iter().map(|request| request.body.lines().count());
        assert_eq!(sizes.filter(|size| *size > 0).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn properties_count_towards_the_size_of_a_batch() {
    let received = Received::default();
    let service = accepting(&received);
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let mut draft = integration(&service, "#");
    draft["enabled"] = json!(false);
    draft["configuration"]["batch"] = json!({ "maxBytes": 1000 });
    let path = create(&operator, &draft);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    for _ in 0..3 {
        publisher.publish_with("t", "1", QOS_1, &prop::user("name", "x".repeat(600)));
    }
    operator.post(&format!("{path}/resume"), &json!({})).ok();
    broker.eventually("the messages have arrived", |_| received.payloads().len() == 3);
    assert!(service.requests().iter().all(|request| request.body.lines().count() <= 1));
}

/// INT-8
#[test]
fn metrics_show_the_results_and_the_lag() {
    let is_available = Arc::new(AtomicBool::new(true));
    let service = HttpService::start({
        let is_available = Arc::clone(&is_available);
        move |request| match is_available.load(Ordering::SeqCst) {
            true if request.body.contains("invalid") => (400, String::new()),
            true => (200, String::new()),
            false => (503, String::new()),
        }
    });
    let broker = operator::setup().start();
    create(&Operator::login(&broker), &integration(&service, "#"));
    is_available.store(false, Ordering::SeqCst);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    for payload in ["1", "invalid", "3"] {
        publisher.publish("t", payload, 1);
    }
    let operator = Operator::login(&broker);
    let metric = |name, labels| {
        let series = format!(r#"{name}{{integration="warehouse"{labels}}} "#);
        let page = operator.get("/actuator/prometheus").text;
        page.lines().find_map(|line| line.strip_prefix(&series)?.parse::<f64>().ok())
    };
    broker.eventually("the messages wait", |_| {
        metric("integrationLagMsgs", "") == Some(3.0)
            && metric("integrationLagSeconds", "") > Some(0.0)
            && metric("integrationRetries_total", "") > Some(0.0)
    });
    is_available.store(true, Ordering::SeqCst);
    broker.eventually("all messages are sent or rejected", |_| {
        metric("integrationMsgs_total", r#",result="sent""#) == Some(2.0)
            && metric("integrationMsgs_total", r#",result="rejected""#) == Some(1.0)
            && metric("integrationLagMsgs", "") == Some(0.0)
    });
}

/// Tries to save a draft without the connection test, and returns why it was refused.
fn refusal(operator: &Operator, draft: &Value) -> String {
    let response = operator.post("/api/integration?check=false", draft);
    let message = response.body["message"].as_str().unwrap_or_default().to_owned();
    response.refused(400);
    message
}

fn receiving_bridge(port: u16, filters: &[&str]) -> Value {
    let client = json!({
        "host": "127.0.0.1", "port": port, "clientId": "bridge", "receiveTopicFilters": filters,
    });
    let configuration = json!({ "topicFilters": [], "clientConfiguration": client });
    json!({ "name": "cloud", "type": "MQTT", "configuration": configuration })
}

#[test]
fn bridge_settings_that_cannot_work_are_reported_when_saving() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    for (name, value, field) in [
        ("topicName", json!("cloud/#"), "topicName"),
        ("receiveTopicName", json!("cloud/+/${topic}"), "receiveTopicName"),
        ("receiveTopicName", json!("$SYS/${topic}"), "receiveTopicName"),
        ("receiveTopicFilters", json!(["$SYS/#"]), "receiveTopicName"),
        ("receiveTopicName", json!("${clientId}"), "receiveTopicName"),
        ("receiveTopicName", json!("${'x' + id}"), "receiveTopicName"),
        ("credentials", json!({ "username": "u", "password": "p" }), "credentials.type"),
        ("credentials", json!({ "caCert": "unused without TLS" }), "ssl"),
    ] {
        let mut draft = receiving_bridge(1, &["#"]);
        draft["configuration"]["clientConfiguration"][name] = value;
        let message = refusal(&operator, &draft);
        assert!(message.starts_with(&format!("clientConfiguration.{field}: ")), "{message}");
    }
}

/// Two bridges with one client ID would share a session, and discard each other's messages.
#[test]
fn two_integrations_cannot_have_the_same_client_id_or_folder() {
    let files = TempDir::new().unwrap();
    let broker = operator::setup().env("INTEGRATIONS_FILES_PATH", files.path().display()).start();
    let operator = Operator::login(&broker);
    for (mut draft, field) in
        [(receiving_bridge(1, &["#"]), "clientId"), (file_integration(), "folder")]
    {
        draft["enabled"] = json!(false);
        let save = |draft: &Value| operator.post("/api/integration?check=false", draft).ok();
        let first = save(&draft);
        // An integration does not conflict with itself.
        save(&first);
        draft["name"] = json!(format!("same {field}"));
        let message = refusal(&operator, &draft);
        assert!(message.starts_with(&format!("clientConfiguration.{field}: ")), "{message}");
        assert!(message.contains(first["name"].as_str().unwrap()), "{message}");
        draft["configuration"]["clientConfiguration"][field] = json!("other");
        save(&draft);
    }
}

/// A bridge receives on a separate connection, its *receiver*, which appends `-receiver` to the
/// client ID. That ID must be unique even among bridges to different addresses, because Sluice
/// cannot tell whether two addresses belong to the same broker.
#[test]
fn no_other_bridge_can_use_the_client_id_of_a_receiver() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let save = |draft: &Value| operator.post("/api/integration?check=false", draft).ok();
    let bridge = |port: u16, client_id: &str, filters: &[&str]| {
        let mut draft = receiving_bridge(port, filters);
        draft["name"] = json!(format!("port {port}"));
        draft["enabled"] = json!(false);
        draft["configuration"]["topicFilters"] = json!(["out"]);
        draft["configuration"]["clientConfiguration"]["clientId"] = json!(client_id);
        draft
    };
    save(&bridge(1, "plant", &["a"]));
    for draft in [bridge(2, "plant", &["b"]), bridge(2, "plant-receiver", &[])] {
        let message = refusal(&operator, &draft);
        assert!(message.starts_with("clientConfiguration.clientId: "), "{message}");
    }
    // A bridge that only sends has no session that could lose messages.
    save(&bridge(2, "plant", &[]));
}

#[test]
fn an_interrupted_resend_says_how_many_dead_letters_were_sent() {
    let posts = AtomicUsize::new(0);
    let service = HttpService::start(move |request| {
        let is_post = request.line.starts_with("POST");
        let status = match is_post.then(|| posts.fetch_add(1, Ordering::SeqCst)) {
            Some(0..3) => 400,
            Some(3..5) | None => 200,
            Some(5..) => 503,
        };
        (status, String::new())
    });
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let mut draft = integration(&service, "#");
    draft["configuration"]["batch"] = json!({ "maxMessages": 1 });
    let path = create(&operator, &draft);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    for _ in 0..3 {
        publisher.publish("t", "1", 1);
    }
    broker.eventually("all are rejected", |_| operator.get(&path).ok()["deadLetters"] == 3);
    let response = operator.post(&format!("{path}/dead-letters/send"), &json!({}));
    assert!(response.text.contains("stopped after 2 of 3 dead letters"), "{}", response.text);
    assert_eq!(operator.get(&path).ok()["deadLetters"], 1);
    broker.eventually("the attempt is in the audit log", |_| {
        operator.get("/api/audit-log").text.contains("resend of rejected messages requested")
    });
}

/// The other broker would otherwise keep the old subscriptions in the bridge's persistent session.
#[test]
fn a_bridge_unsubscribes_from_filters_that_were_removed() {
    let remote = operator::setup().start();
    let remote_operator = Operator::login(&remote);
    let expect_subscriptions = |expected: &[&str]| {
        remote.eventually("the bridge has the expected subscriptions", |_| {
            let list = remote_operator.get("/api/subscription?clientId=bridge-receiver").text;
            let mut filters = ["in/#", "in/a", "in/b"].into_iter();
            filters.all(|filter| list.contains(filter) == expected.contains(&filter))
        });
    };
    let mut broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let port = remote.address().port();
    let path = create(&operator, &receiving_bridge(port, &["in/#", "in/a"]));
    expect_subscriptions(&["in/#"]);
    for filters in [&["in/b"][..], &["in/a", "in/b"]] {
        let mut draft = receiving_bridge(port, filters);
        draft["id"] = operator.get(&path).ok()["id"].clone();
        draft["enabled"] = json!(false);
        create(&operator, &draft);
    }
    broker.kill_and_restart();
    let operator = Operator::login(&broker);
    operator.post(&format!("{path}/resume"), &json!({})).ok();
    expect_subscriptions(&["in/a", "in/b"]);

    let mut only_sending = receiving_bridge(port, &[]);
    only_sending["id"] = operator.get(&path).ok()["id"].clone();
    only_sending["configuration"]["topicFilters"] = json!(["out"]);
    create(&operator, &only_sending);
    expect_subscriptions(&[]);
}

#[test]
fn a_url_that_has_moved_is_reported_when_saving() {
    let service = HttpService::start(|_| (301, String::new()));
    let broker = operator::setup().start();
    let response = Operator::login(&broker).post("/api/integration", &integration(&service, "#"));
    assert!(response.text.contains("restEndpointUrl: "), "{}", response.text);
    response.refused(400);
}

#[test]
fn the_example_message_can_be_chosen() {
    let received = Received::default();
    let service = accepting(&received);
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let mut draft = integration(&service, "plant/#");
    draft["configuration"]["condition"] = json!("levels[1] == 'oven' && payload == 'hot'");
    let check = |query: &str| operator.post(&format!("/api/integration/check{query}"), &draft);
    assert_eq!(check("").ok()["example"]["skipped"], true);
    let query = "?topic=plant/oven&payload=hot";
    assert!(check(query).ok()["example"].to_string().contains("plant/oven"));
    check("?topic=office/oven").refused(400);
    check("?topic=plant/%23").refused(400);
    let path = create(&operator, &draft);
    operator.post(&format!("{path}/test{query}"), &json!({})).ok();
    assert_eq!(received.payloads(), ["hot"]);
}

#[test]
fn dead_letters_are_resent_in_batches_of_the_configured_size() {
    let service = HttpService::start(|request| {
        (if request.line.starts_with("POST /events") { 400 } else { 200 }, String::new())
    });
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let mut draft = integration(&service, "#");
    draft["configuration"]["batch"] = json!({ "maxMessages": 2 });
    let path = create(&operator, &draft);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    for _ in 0..5 {
        publisher.publish("t", "1", 1);
    }
    broker.eventually("all are rejected", |_| operator.get(&path).ok()["deadLetters"] == 5);
    operator.post(&format!("{path}/dead-letters/send"), &json!({})).ok();
    let sizes = service.requests().into_iter().map(|request| request.body.lines().count());
    assert_eq!(sizes.max(), Some(2));
}
