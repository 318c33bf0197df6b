//! The messages of a deleted tenant never come back.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use serde_json::{Value, json};
use sluice_harness::http_service::HttpService;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{
    AckKind, Broker, Client, Connect, Packet, WallClock, Will, prop, wire,
};

use crate::backup::{back_up, restart_from, succeeds};

/// In all topics of the tenant that is deleted.
const OLD_TOPIC: &str = "old-meter";
/// In all of its payloads and properties.
const OLD_PAYLOAD: &str = "735700173570";

fn delete_east(broker: &Broker) {
    let operator = Operator::login(broker);
    assert_eq!(operator.delete("/api/tenants/east").status, 202);
    broker.eventually("east is gone", |_| operator.get("/api/tenants/east").status == 404);
}

fn create(operator: &Operator, tenant: &str) {
    operator.tenant(tenant);
    let rules = json!({ "rules": [
        { "action": "deny", "filter": "denied/#" }, { "action": "allow", "filter": "#" },
    ] });
    operator.tenant_credential(tenant, tenant, &json!({ "userName": tenant, "authRules": rules }));
}

fn backend(id: &str) -> Connect {
    Connect::v5(id).user("backend")
}

/// A broker with the tenants `east` and `west`, and a backend for both.
fn start() -> Broker {
    let broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    operator.credential("backend", &json!({ "userName": "backend" }));
    ["east", "west"].into_iter().for_each(|tenant| create(&operator, tenant));
    broker
}

/// An integration, and the HTTP service that is its target.
struct Sink {
    path: String,
    /// The bodies of the requests while it was up.
    received: Arc<Mutex<String>>,
    is_up: Arc<AtomicBool>,
    service: HttpService,
}

impl Sink {
    /// The service rejects the topics that end in `bad`.
    fn new(operator: &Operator, name: &str, is_up: bool) -> Self {
        let (received, is_up) = (Arc::<Mutex<String>>::default(), Arc::new(AtomicBool::new(is_up)));
        let (bodies, works) = (Arc::clone(&received), Arc::clone(&is_up));
        let service = HttpService::start(move |request| {
            if !works.load(Ordering::SeqCst) {
                return (503, String::new());
            }
            bodies.lock().push_str(&request.body);
            (if request.body.contains("/bad\"") { 400 } else { 200 }, String::new())
        });
        let url = format!("http://127.0.0.1:{}/", service.port());
        let client = json!({ "restEndpointUrl": url, "requestFormat": "JSON_LINES" });
        let configuration = json!({ "topicFilters": ["#"], "clientConfiguration": client });
        let body = json!({ "name": name, "type": "HTTP", "configuration": configuration });
        let id = operator.post("/api/integration", &body).ok()["id"].take();
        Self {
            path: format!("/api/integration/{}", id.as_str().unwrap()),
            received,
            is_up,
            service,
        }
    }

    fn post(&self, broker: &Broker, action: &str, body: &Value) {
        Operator::login(broker).post(&format!("{}/{action}", self.path), body).ok();
    }

    /// Waits until `text` has arrived this often, and nothing else waits.
    fn wait_for(&self, broker: &Broker, text: &str, times: usize) {
        let operator = Operator::login(broker);
        broker.eventually(&format!("the target has {text} {times} times"), |_| {
            self.received.lock().matches(text).count() >= times
                && operator.get(&self.path).ok()["status"]["lagMessages"] == 0
        });
    }
}

/// Everything that can return past messages.
struct Readers {
    /// Has sent all messages, and has dead letters.
    working: Sink,
    paused: Sink,
    /// Has the messages in memory, between two attempts.
    failing: Sink,
}

impl Readers {
    const SESSIONS: [(&str, &str); 2] = [("archive", "#"), ("worker", "$share/crew/#")];

    fn new(broker: &Broker) -> Self {
        let operator = Operator::login(broker);
        operator.post("/api/rules/streams", &json!({ "name": "all", "topic_filter": "#" })).ok();
        for (id, filter) in Self::SESSIONS {
            let mut client = Client::connect(broker, &backend(id).persistent());
            assert_eq!(client.subscribe(filter, 1), 1);
            client.disconnect();
        }
        let readers = Self {
            working: Sink::new(&operator, "working", true),
            paused: Sink::new(&operator, "paused", true),
            failing: Sink::new(&operator, "failing", false),
        };
        readers.paused.post(broker, "pause", &json!({}));
        readers
    }

    /// The routes that show the deleted tenant's messages.
    fn revealing_routes(&self, broker: &Broker, message_id: &str) -> Vec<String> {
        let (operator, topic) = (Operator::login(broker), format!("east/{OLD_TOPIC}"));
        let routes = [
            ("/api/messages".to_owned(), OLD_TOPIC),
            (format!("/api/messages?text={OLD_PAYLOAD}"), OLD_TOPIC),
            ("/api/messages/export".to_owned(), OLD_TOPIC),
            (format!("/api/messages/series?topic={topic}"), OLD_PAYLOAD),
            ("/api/topics/tree?scanSeconds=15&parent=east".to_owned(), OLD_TOPIC),
            ("/api/messages/explain?topic=east/%2B".to_owned(), OLD_TOPIC),
            (format!("/api/messages/explain?message={message_id}"), OLD_TOPIC),
            ("/api/messages/explain?topic=east/denied/%2B".to_owned(), OLD_TOPIC),
            ("/api/dropped-messages".to_owned(), OLD_TOPIC),
            ("/api/client-session/queue?clientId=archive".to_owned(), OLD_TOPIC),
            (format!("{}/dead-letters", self.working.path), OLD_TOPIC),
        ];
        let reveals = |(route, mark): &(String, &str)| operator.get(route).text.contains(mark);
        routes.into_iter().filter(reveals).map(|(route, _)| route).collect()
    }

    /// Everything that each client and target gets until `west` has published `last`.
    fn deliveries(&self, broker: &Broker, last: &str) -> Vec<String> {
        let sinks = [&self.paused, &self.failing, &self.working];
        self.working.post(broker, "dead-letters/send", &json!({}));
        self.paused.post(broker, "resume", &json!({}));
        self.failing.is_up.store(true, Ordering::SeqCst);
        broker.settle();
        Client::connect(broker, &Connect::v5("meter").user("west")).publish("last", last, 1);
        for sink in sinks {
            sink.wait_for(broker, last, 1);
            sink.post(broker, "rewind", &json!({ "since": 1 }));
            sink.wait_for(broker, last, 2);
        }
        let mut replay = Client::connect(broker, &backend("replay"));
        assert_eq!(replay.subscribe("$s/earliest/#", 1), 1);
        let receive = |mut client: Client| {
            let mut text = String::new();
            while !text.contains(last) {
                let message = client.recv_and_ack();
                text += &format!("{} {}\n", message.topic(), message.payload());
            }
            client.ping();
            client.disconnect();
            text
        };
        let queued = Self::SESSIONS
            .map(|(id, _)| receive(Client::connect(broker, &backend(id).persistent())));
        let sent = sinks.map(|sink| std::mem::take(&mut *sink.received.lock()));
        queued.into_iter().chain(sent).chain([receive(replay)]).collect()
    }

    /// Also checks that the queues of clients, and the paused integration, deliver `kept`.
    #[track_caller]
    fn assert_erased(&self, broker: &Broker, message_id: &str, last: &str, kept: &str) {
        assert_eq!(self.revealing_routes(broker, message_id), [] as [String; 0]);
        let [archive, worker, paused, others @ ..] = &self.deliveries(broker, last)[..] else {
            panic!("a reader is missing");
        };
        for text in [archive, worker, paused].into_iter().chain(others) {
            assert!(!text.contains(OLD_TOPIC) && !text.contains(OLD_PAYLOAD), "{text}");
        }
        assert!([archive, worker, paused].iter().all(|text| text.contains(kept)));
    }
}

/// Publishes in every way that stores a message.
fn publish_old_messages(broker: &Broker) {
    let will = Will::new(format!("{OLD_TOPIC}/will"), OLD_PAYLOAD).qos(1).retain();
    let mut meter = Client::connect(broker, &Connect::v5("meter").user("east").will(will));
    assert_eq!(meter.publish(format!("{OLD_TOPIC}/bad"), OLD_PAYLOAD, 1), 0);
    assert_eq!(meter.publish(format!("$delayed/900/{OLD_TOPIC}"), OLD_PAYLOAD, 1), 0);
    assert_eq!(meter.publish(format!("denied/{OLD_TOPIC}"), OLD_PAYLOAD, 1), 0x87);
    assert_eq!(meter.retain(format!("{OLD_TOPIC}/state"), OLD_PAYLOAD), 0);
    let property = prop::user("serial", OLD_PAYLOAD);
    assert_eq!(meter.publish_with(OLD_TOPIC, OLD_PAYLOAD, wire::QOS_1, &property), 0);
    meter.reset();
    let mut outside = Client::connect(broker, &backend("commands"));
    assert_eq!(outside.publish(format!("east/{OLD_TOPIC}/command"), OLD_PAYLOAD, 1), 0);
}

#[test]
fn no_reader_returns_them_after_a_restart_a_new_tenant_or_a_restore() {
    let mut broker = start();
    let (readers, operator) = (Readers::new(&broker), Operator::login(&broker));
    publish_old_messages(&broker);
    Client::connect(&broker, &Connect::v5("meter").user("west")).publish("meter", "kept", 1);
    for text in ["kept", "/will", "/command"] {
        readers.working.wait_for(&broker, text, 1);
    }
    let found = operator.get(&format!("/api/messages?topicFilter=east/{OLD_TOPIC}")).ok();
    let id = found["data"][0]["id"].as_str().unwrap();
    broker.eventually("every route shows the messages", |broker| {
        readers.revealing_routes(broker, id).len() == 11
            && !readers.failing.service.requests().is_empty()
    });

    readers.working.received.lock().clear();
    delete_east(&broker);
    let backup = broker.folder().join("backup");
    succeeds(&back_up(&broker, &backup));
    readers.assert_erased(&broker, id, "first-check", "kept");
    let bytes = String::from_utf8_lossy(&std::fs::read(&backup).unwrap()).into_owned();
    assert!(bytes.contains("kept") && !bytes.contains(OLD_PAYLOAD));

    broker.restart();
    create(&Operator::login(&broker), "east");
    Client::connect(&broker, &Connect::v5("meter").user("east")).publish("meter", "renewed", 1);
    readers.assert_erased(&broker, id, "second-check", "renewed");

    readers.failing.is_up.store(false, Ordering::SeqCst);
    restart_from(&backup, &mut broker);
    readers.assert_erased(&broker, id, "third-check", "kept");
    assert_eq!(broker.dropped("Storage damaged"), 0);
}

/// The client would take the next message with the same packet ID for a duplicate.
#[test]
fn an_open_qos_2_exchange_ends_without_its_message() {
    let mut broker = start();
    let mut ids = Vec::new();
    for (client_id, filter) in Readers::SESSIONS {
        let mut client = Client::connect(&broker, &backend(client_id).persistent());
        client.subscribe(filter.replace('#', &format!("+/{client_id}")), 2);
        Client::connect(&broker, &Connect::v5("meter").user("east")).publish(client_id, "m", 2);
        ids.push(client.expect_publish().id);
        client.disconnect();
    }
    delete_east(&broker);
    let backup = broker.folder().join("backup");
    succeeds(&back_up(&broker, &backup));
    for is_restored in [false, true] {
        if is_restored {
            restart_from(&backup, &mut broker);
        }
        for ((client_id, _), open) in Readers::SESSIONS.into_iter().zip(&ids) {
            let packet = Client::connect(&broker, &backend(client_id).persistent()).recv();
            let is_release =
                matches!(packet, Packet::Ack { kind: AckKind::Pubrel, id, .. } if id == *open);
            assert!(is_release, "{client_id}: {packet:?}");
        }
    }
}

/// An earlier release has left the messages of its deleted tenants behind.
#[test]
fn a_deletion_also_erases_what_the_topics_had_before_the_tenant() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    Client::connect(&broker, &Connect::v5("earlier")).publish("east/meter", "m", 1);
    operator.adopting_tenant("east");
    broker.eventually("it is kept", |_| operator.get("/api/messages").text.contains("east/meter"));
    delete_east(&broker);
    assert_eq!(operator.get("/api/messages").ok()["data"], json!([]));
}

#[test]
fn a_name_stays_taken_while_the_clock_is_before_its_deletion() {
    let clock = WallClock::new();
    let broker = clock.add_to(operator::setup()).start();
    let operator = Operator::login(&broker);
    operator.tenant("east");
    delete_east(&broker);
    clock.set(-600);
    operator.post("/api/tenants", &json!({ "name": "east" })).refused(409);
    clock.set(0);
    operator.tenant("east");
}

mod embedded {
    use super::*;

    /// The history copies the messages of a quiet tenant out of the log.
    #[test]
    fn a_backup_lacks_the_messages_that_the_history_has_spared() {
        let broker = start();
        let operator = Operator::login(&broker);
        operator.request("PUT", "/api/history", Some(r#"{"maxBytes":1048576}"#)).ok();
        Client::connect(&broker, &Connect::v5("meter").user("east")).publish("m", OLD_PAYLOAD, 1);
        let mut noisy = Client::connect(&broker, &Connect::v5("meter").user("west"));
        let has = |route: &str| operator.get(route).text.contains("east/m");
        broker.eventually("only the tenant's share has the message", |_| {
            (0..10).for_each(|_| assert_eq!(noisy.publish("m", [b'x'; 30_000], 1), 0));
            !has("/api/messages?topicFilter=%2B/m&oldestFirst=true")
        });
        assert!(has("/api/messages?topicFilter=east/%23"));
        delete_east(&broker);
        let backup = broker.folder().join("backup");
        succeeds(&back_up(&broker, &backup));
        assert!(!String::from_utf8_lossy(&std::fs::read(&backup).unwrap()).contains(OLD_PAYLOAD));
    }
}
