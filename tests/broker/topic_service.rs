//! An HTTP service decides about the topics that no rule matches (docs/security-credentials.md).

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use sluice_harness::http_service::HttpService;
use sluice_harness::operator::{self, Operator};
use sluice_harness::problem_watcher::ctl_command;
use sluice_harness::problem_watcher::listed;
use sluice_harness::programs::text;
use sluice_harness::scenarios::message_rules::{rewrite, set};
use sluice_harness::scenarios::replay::cases;
use sluice_harness::scenarios::rewrite_moves::{await_filters, change, rename};
use sluice_harness::support::{AckKind, Broker, Client, Connect, Level, Packet, Start, Will, wire};
use sluice_harness::tokens::answer;

const LOGINS: &str = r#"authentications_total{provider="HTTP",result="success"}"#;
const PREFIX: &str = "SECURITY_MQTT_TOPIC_SERVICE_";

/// Denies the topics that contain `no`, and ignores those that contain `maybe`.
struct Service {
    http: HttpService,
    dialect: &'static str,
    state: Arc<State>,
}

#[derive(Default)]
struct State {
    /// The status of a proxy that answers for the service.
    away_with: Mutex<Option<u16>>,
    /// Answers about topics that contain `slow` wait while this is set.
    is_holding: AtomicBool,
    also_denied: Mutex<Vec<&'static str>>,
}

impl Service {
    fn start() -> Self {
        Self::start_as("emqx")
    }

    fn start_as(dialect: &'static str) -> Self {
        let state = Arc::new(State::default());
        let shared = Arc::clone(&state);
        let http = HttpService::start(move |request| {
            let body: Value = request.body.parse().unwrap();
            let topic = body["topic"].as_str().unwrap();
            while topic.contains("slow") && shared.is_holding.load(Ordering::SeqCst) {
                std::thread::sleep(Duration::from_millis(5));
            }
            if let Some(status) = *shared.away_with.lock() {
                return (status, "<h1>Maintenance</h1>".into());
            }
            let result = match topic {
                _ if topic.contains("no") || shared.also_denied.lock().contains(&topic) => "deny",
                _ if topic.contains("maybe") => "ignore",
                _ => "allow",
            };
            let is_allowed = result == "allow";
            match dialect {
                "go-auth-status" => (if is_allowed { 200 } else { 404 }, String::new()),
                "go-auth-text" => (200, if is_allowed { "ok" } else { "no" }.into()),
                "go-auth-json" => (200, json!({ "ok": is_allowed }).to_string()),
                _ => (200, json!({ "result": result }).to_string()),
            }
        });
        Self { http, dialect, state }
    }

    /// A broker without a cache, which accepts anonymous clients.
    fn broker(&self) -> Start {
        operator::setup_basic()
            .env("SECURITY_ALLOW_ANONYMOUS", true)
            .env(&format!("{PREFIX}URL"), format!("http://127.0.0.1:{}/acl", self.http.port()))
            .env(&format!("{PREFIX}DIALECT"), self.dialect)
            .env(&format!("{PREFIX}CACHE_TTL_MS"), 0)
            .env(&format!("{PREFIX}READ_TIMEOUT_MS"), 60_000)
            .allow_log("anonymous")
            .allow_log("the Will topic")
            .allow_log("topic service failed")
            .allow_log("problem found")
    }

    fn questions(&self, topic: &str) -> Vec<Value> {
        let bodies = self.http.requests().into_iter().map(|it| it.body.parse::<Value>().unwrap());
        bodies.filter(|body| body["topic"] == topic).collect()
    }
}

fn user(admin: &Operator, name: &str, rules: &Value) -> Connect {
    admin.credential(name, &json!({ "userName": name, "authRules": { "rules": rules } }));
    Connect::v5(name).user(name)
}

/// go-auth needs a user name.
fn named(id: &str) -> Connect {
    Connect::v5(id).user("user")
}

/// A client about which the service is never asked.
fn root(broker: &Broker, admin: &Operator) -> Client {
    Client::connect(broker, &user(admin, "root", &json!([{ "action": "allow", "filter": "#" }])))
}

#[track_caller]
fn expect_refused(broker: &Broker, connect: &Connect, code: u8) {
    let mut client = Client::open(broker, connect.level);
    client.send(&connect.bytes());
    client.expect_connect_refused(&[code]);
}

#[test]
fn the_service_decides_about_every_use_of_a_topic() {
    let service = Service::start();
    let later = json!([{ "permission": "allow", "action": "all", "topic": "maybe/a" }]);
    let nodes = [service.broker().env(&format!("{PREFIX}RULES_AFTER"), later).start()];
    let (broker, admin) = (&nodes[0], cases::prepare(&nodes));
    let mut root = root(broker, &admin);
    assert_eq!(root.subscribe("p/#", 1), 1);
    let rules = json!([{ "action": "allow", "filter": "no/own" }, { "action": "deny", "filter": "p/secret" }]);
    let logins = [user(&admin, "ruled", &rules), Connect::v5("u").user("user"), Connect::v5("a")];
    for login in &logins {
        let mut client = Client::connect(broker, login);
        for (topic, is_allowed) in
            [("yes", true), ("no", false), ("maybe/a", true), ("maybe/b", false)]
        {
            let code = |success| if is_allowed { success } else { 0x87 };
            for qos in 1..3 {
                assert_eq!(client.publish(topic, "m", qos), code(0), "{topic}");
            }
            assert_eq!(
                client.publish(format!("$delayed/3600/{topic}"), "m", 1),
                code(0),
                "{topic}"
            );
            for filter in [format!("$share/g/{topic}"), format!("$queue/{topic}"), topic.into()] {
                assert_eq!(client.subscribe(&filter, 1), code(1), "{filter}");
                client.unsubscribe(&[filter.as_bytes()]);
            }
        }
        assert_eq!(client.subscribe("$SYS/brokers/+/clients/#", 1), 0x87);
        client.disconnect();
        expect_refused(broker, &login.clone().will(Will::new("p/no", "")), 0x87);
        Client::connect(broker, &login.clone().will(Will::new("p/will", "").qos(1))).reset();
        assert_eq!(root.recv_and_ack().topic(), "p/will");
    }

    let mut client = Client::connect(broker, &logins[0]);
    assert_eq!(["no/own", "p/secret"].map(|topic| client.publish(topic, "m", 1)), [0, 0x87]);
    assert!(service.questions("no/own").is_empty() && service.questions("p/secret").is_empty());
    client.retain("$delayed/1/p/late", "m");
    assert_eq!(root.recv_and_ack().topic(), "p/late");
    let question = json!({ "clientId": "ruled", "username": "ruled", "commonName": "", "tenant": "",
        "ipAddress": "127.0.0.1", "action": "publish", "topic": "p/late", "qos": 1, "retain": true });
    assert_eq!(service.questions("p/late"), [question]);
    assert_eq!(client.subscribe("$s/earliest/p/no", 1), 0x87);
    assert_eq!(client.subscribe("$s/earliest/p/late", 1), 1);
    assert_eq!(client.recv_and_ack().topic(), "p/late");

    for (filter, is_added) in [("no/#", false), ("+/secret", true)] {
        let list = json!([{ "topicFilter": filter, "qos": "AT_LEAST_ONCE" }]);
        let body = json!({ "clientId": "ruled", "subscriptions": list });
        assert_eq!(admin.post("/api/subscription", &body).status == 200, is_added, "{filter}");
    }
    for topic in ["p/secret", "q/secret"] {
        root.publish(topic, "m", 1);
    }
    assert_eq!(client.recv_and_ack().topic(), "q/secret");
}

#[test]
fn a_waiting_client_keeps_its_order_and_delays_nobody() {
    let service = Service::start();
    let broker = service
        .broker()
        .env(&format!("{PREFIX}BODY"), r#"{"topic":"$${topic}"}"#)
        .env(&format!("{PREFIX}CACHE_TTL_MS"), 600_000)
        .start();
    let mut watcher = Client::connect(&broker, &Connect::v5("watcher"));
    watcher.subscribe("t/#", 1);
    service.state.is_holding.store(true, Ordering::SeqCst);
    let connect = |id: &str| Client::connect(&broker, &Connect::v311(id).keep_alive(1));
    let topics = ["t/first", "t/slow", "t/first", "t/last"];
    let packets = topics
        .iter()
        .zip(1..)
        .map(|(it, id)| wire::publish(Level::V311, wire::QOS_1, it, id, &[], ""));
    let mut publisher = connect("publisher");
    publisher.send(&packets.collect::<Vec<_>>().concat());
    publisher.expect_acks(AckKind::Puback, [1]);
    assert_eq!(watcher.recv_and_ack().topic(), "t/first");
    let mut subscribers = ["s1", "s2", "s3"].map(|id| {
        let mut client = connect(id);
        client.send(&wire::subscribe(Level::V311, 1, &[], &[(b"slow/#", 1)]));
        client
    });
    broker.eventually("the question", |_| !service.questions("slow/#").is_empty());
    // This client has the same keep alive, but is not waiting.
    connect("silent").expect_close();
    watcher.publish("t/other", "m", 1);
    assert_eq!(watcher.recv_and_ack().topic(), "t/other");
    assert_eq!(service.questions("slow/#").len(), 1);

    service.state.is_holding.store(false, Ordering::SeqCst);
    publisher.expect_acks(AckKind::Puback, 2..=4);
    assert_eq!([(); 3].map(|()| watcher.recv_and_ack().topic()), topics[1..]);
    for client in &mut subscribers {
        assert_matches!(client.recv(), Packet::Suback { codes, .. } if codes == [1]);
    }
    assert_eq!(service.questions("t/first").len(), 1);
}

#[test]
fn a_service_that_is_away_allows_nothing_and_loses_nothing() {
    let service = Service::start();
    let broker = service
        .broker()
        .env("SECURITY_MQTT_IGNORE_DENIED_PUBLISH", true)
        .env("SECURITY_MQTT_IGNORE_DENIED_WILL", true)
        .env(&format!("{PREFIX}NO_MATCH"), "allow")
        .start();
    let mut root = root(&broker, &Operator::login(&broker));
    let session = Connect::v5("session").persistent();
    let mut client = Client::connect(&broker, &session);
    client.subscribe("t/#", 1);
    client.disconnect();
    root.publish("t/queued", "m", 1);

    *service.state.away_with.lock() = Some(503);
    let mut client = Client::connect(&broker, &Connect::v5("five"));
    assert_eq!([1, 2].map(|qos| client.publish("t/refused", "m", qos)), [0x80; 2]);
    assert_eq!(client.subscribe("t/#", 1), 0x80);
    client.publish("t/refused", "m", 0);
    broker.await_dropped("Delivery failed", 3);
    for packet in [
        wire::publish(Level::V311, wire::QOS_1, "t/refused", 1, &[], "m"),
        wire::publish(Level::V311, wire::QOS_2, "t/refused", 1, &[], "m"),
        wire::subscribe(Level::V311, 1, &[], &[(b"t/#", 1)]),
    ] {
        let mut client = Client::connect(&broker, &Connect::v311("three"));
        client.send(&packet);
        assert!(client.expect_close().packets.is_empty());
    }
    expect_refused(&broker, &Connect::v5("will").will(Will::new("t/will", "")), 0x88);
    for status in [200, 202, 302, 400, 401, 404, 405, 429, 500, 502] {
        *service.state.away_with.lock() = Some(status);
        expect_refused(&broker, &session, 0x88);
    }
    let admin = Operator::login(&broker);
    let is_reported = || listed(&admin, "topic-service-failing").is_some();
    broker.eventually("the problem", |_| client.subscribe("t/#", 1) == 0x80 && is_reported());

    *service.state.away_with.lock() = None;
    assert_eq!(client.publish("t/retried", "m", 1), 0);
    let mut resumed = Client::connect(&broker, &session);
    assert_eq!([(); 2].map(|()| resumed.recv_and_ack().topic()), ["t/queued", "t/retried"]);
    broker.eventually("the end of the problem", |_| !is_reported());
    drop(service);
    assert_eq!(client.publish("t/refused", "m", 1), 0x80);
}

#[test]
fn a_confused_proxy_deletes_no_queue() {
    for dialect in ["emqx", "go-auth-status", "go-auth-text", "go-auth-json"] {
        let service = Service::start_as(dialect);
        let broker = service.broker().start();
        let admin = Operator::login(&broker);
        let mut root = root(&broker, &admin);
        let session = user(&admin, "session", &json!([])).persistent();
        let mut client = Client::connect(&broker, &session);
        assert_eq!(client.subscribe("t/#", 1), 1);
        for status in [404, 403, 401, 302, 200] {
            client.disconnect();
            let topics = [1, 2, 3].map(|number| format!("t/{status}/{number}"));
            topics.iter().for_each(|topic| assert_eq!(root.publish(topic, "m", 1), 0));
            *service.state.away_with.lock() = Some(status);
            let failures = |broker: &Broker| {
                broker.metric(r#"topicServiceQuestions_total{result="failed"}"#).unwrap_or_default()
            };
            let earlier = failures(&broker);
            client = Client::open(&broker, Level::V5);
            client.send(&session.bytes());
            let Packet::Connack { code, .. } = client.recv() else { panic!("no CONNACK") };
            let is_denial = status == 403 || (status > 400 && dialect != "emqx");
            assert_eq!(code, if is_denial { 0 } else { 0x88 }, "{dialect} {status}");
            broker.eventually("a decision about the queue", |broker| {
                failures(broker) > earlier || broker.dropped("Not authorized") > 0
            });
            assert_eq!(broker.dropped("Not authorized"), 0, "{dialect} {status}");
            *service.state.away_with.lock() = None;
            if !is_denial {
                client = Client::connect(&broker, &session);
            }
            assert_eq!([(); 3].map(|()| client.recv_and_ack().topic()), topics);
            client.ping();
        }
    }
}

#[test]
fn go_auth_delivers_no_denied_topic_through_a_wildcard() {
    // More topics than Sluice asks about at once.
    let allowed = Vec::from_iter((10..22).map(|number| format!("p/{number}")));
    let published = Vec::from_iter(allowed.iter().flat_map(|it| [format!("{it}/no"), it.clone()]));
    let expect_allowed = |client: &mut Client, source: &str| {
        let received = Vec::from_iter(allowed.iter().map(|_| client.recv_and_ack().topic()));
        assert_eq!(received, allowed, "{source}");
    };
    for (dialect, cache_ttl_ms) in [("go-auth-status", 0), ("go-auth-json", 600_000)] {
        let service = Service::start_as(dialect);
        let nodes = [service.broker().env(&format!("{PREFIX}CACHE_TTL_MS"), cache_ttl_ms).start()];
        let (broker, admin) = (&nodes[0], cases::prepare(&nodes));
        let mut root = root(broker, &admin);
        let subscribe = |connect: &Connect, filter: &str, qos| {
            let mut client = Client::connect(broker, connect);
            assert_eq!(client.subscribe(filter, qos), qos, "{filter}");
            client
        };
        let offline = named("offline").persistent();
        subscribe(&offline, "p/#", 1).disconnect();
        let mut live = Vec::new();
        for (qos, is_persistent, is_shared) in
            (0..12).map(|case| (case % 3, case % 2 == 0, case >= 6))
        {
            let id = format!("qos{qos}-{is_persistent}-{is_shared}");
            let connect = if is_persistent { named(&id).persistent() } else { named(&id) };
            let filter = if is_shared { format!("$share/{id}/p/#") } else { "p/#".into() };
            live.push((subscribe(&connect, &filter, qos), id));
        }
        published.iter().for_each(|topic| assert_eq!(root.retain(topic, "m"), 0));

        live.iter_mut().for_each(|(client, id)| expect_allowed(client, id));
        expect_allowed(&mut Client::connect(broker, &offline), "queued");
        expect_allowed(&mut subscribe(&named("replay"), "$s/earliest/p/#", 1), "replayed");
        for connect in [named("late"), named("late-and-persistent").persistent()] {
            // The last topic is denied, so only a later message proves that it is left out.
            let mut client = subscribe(&connect, "p/#", 1);
            expect_allowed(&mut client, "retained");
            client.publish("p/end", "m", 1);
            assert_eq!(client.recv_and_ack().topic(), "p/end");
        }
    }
}

#[test]
fn a_message_that_waits_for_go_auth_keeps_its_place_and_delays_nobody() {
    let service = Service::start_as("go-auth-text");
    let broker = service.broker().env(&format!("{PREFIX}CACHE_TTL_MS"), 600_000).start();
    let admin = Operator::login(&broker);
    let mut root = root(&broker, &admin);
    user(&admin, "user", &json!([]));
    let mut waiting = [(named("qos0"), 0), (named("clean"), 1), (named("queue").persistent(), 1)]
        .map(|(connect, qos)| {
            let mut client = Client::connect(&broker, &connect);
            assert_eq!(client.subscribe("t/#", qos), qos);
            client
        });
    let mut other = Client::connect(&broker, &named("other"));
    other.subscribe("t/fast/#", 1);
    service.state.is_holding.store(true, Ordering::SeqCst);
    let topics = ["t/fast/1", "t/slow", "t/fast/1", "t/fast/2"];
    root.publish(topics[0], "m", 1);
    waiting.iter_mut().for_each(|client| assert_eq!(client.recv_and_ack().topic(), topics[0]));
    topics[1..].iter().for_each(|topic| assert_eq!(root.publish(topic, "m", 1), 0));
    assert_eq!([(); 3].map(|()| other.recv_and_ack().topic()), [0, 2, 3].map(|at| topics[at]));
    waiting.iter_mut().for_each(Client::ping);

    service.state.is_holding.store(false, Ordering::SeqCst);
    for client in &mut waiting {
        assert_eq!([(); 3].map(|()| client.recv_and_ack().topic()), topics[1..]);
    }
    assert_eq!(service.questions("t/fast/1").len(), 4, "once for each client");
}

#[test]
fn go_auth_follows_a_redirect_only_within_its_origin() {
    let elsewhere = HttpService::start(|_| (200, String::new()));
    let other_origin = format!("http://127.0.0.1:{}/moved", elsewhere.port());
    for (location, code) in [("/moved", 0), ("/page", 0x88), (&*other_origin, 0x88)] {
        let http = HttpService::start(|request| match request.line.split(' ').nth(1) {
            Some("/moved") if request.body.contains("wrong") => (403, String::new()),
            Some("/moved") => (200, String::new()),
            Some("/page") => (200, "<!DOCTYPE html><title>Sign in</title>".into()),
            _ => (307, String::new()),
        });
        http.add_header(&format!("Location: {location}"));
        let url = format!("http://127.0.0.1:{}/login", http.port());
        let service = Service { http, dialect: "go-auth-status", state: Arc::default() };
        let broker = service
            .broker()
            .env("SECURITY_MQTT_HTTP_ENABLED", true)
            .env("SECURITY_MQTT_HTTP_URL", url)
            .env("SECURITY_MQTT_HTTP_DIALECT", service.dialect)
            .allow_log("HTTP authentication service failed")
            .start();
        assert_eq!(answer(&broker, &named("c").password("pw")), code, "{location}");
        assert_eq!(broker.metric(LOGINS) == Some(1.0), code == 0, "{location}");
        let mut client =
            Client::connect(&broker, &user(&Operator::login(&broker), "u", &json!([])));
        let codes = ["right", "wrong"].map(|topic| client.publish(topic, "m", 1));
        assert_eq!(codes, if code == 0 { [0, 0x87] } else { [0x80; 2] }, "{location}");
    }
    assert!(elsewhere.requests().is_empty());
}

#[test]
fn a_take_over_or_the_timeout_ends_the_wait() {
    let service = Service::start();
    service.state.is_holding.store(true, Ordering::SeqCst);
    let mut broker = service.broker().start();
    let mut old = Client::connect(&broker, &Connect::v5("c"));
    old.send(&wire::publish(Level::V5, wire::QOS_1, "slow", 1, &[], "m"));
    broker.eventually("the question", |_| !service.questions("slow").is_empty());
    assert_eq!(Client::connect(&broker, &Connect::v5("c")).publish("yes", "m", 1), 0);
    old.expect_disconnect(&[0x8E]);
    broker.change_setting(&format!("{PREFIX}READ_TIMEOUT_MS"), 50);
    broker.restart();
    assert_eq!(Client::connect(&broker, &Connect::v5("c")).publish("slow", "m", 1), 0x80);
    service.state.is_holding.store(false, Ordering::SeqCst);
}

#[test]
fn a_subscription_delivers_only_what_the_service_or_a_rule_allows() {
    let service = Service::start();
    let mut broker = service.broker().start();
    let admin = Operator::login(&broker);
    let session = Connect::v5("session").persistent();
    let mut client = Client::connect(&broker, &session);
    assert_eq!(["a/#", "b/#"].map(|filter| client.subscribe(filter, 1)), [1, 1]);
    client.disconnect();
    let rule = json!({ "action": "allow", "operation": "subscribeLiteral", "filter": "c/#" });
    let literal = user(&admin, "literal", &json!([rule]));
    let mut root = root(&broker, &admin);
    root.publish("a/1", "m", 1);
    root.publish("b/1", "m", 1);
    service.state.also_denied.lock().push("a/#");
    broker.restart();

    let mut client = Client::connect(&broker, &session);
    assert_eq!(client.recv_and_ack().topic(), "b/1");
    // Old approvals are removed, but not those in use.
    for filter in (0..100).map(|number| format!("old/{number}")) {
        client.subscribe(&filter, 1);
        client.unsubscribe(&[filter.as_bytes()]);
    }
    let mut other = Client::connect(&broker, &literal);
    assert_eq!(["c/#", "b/#"].map(|filter| other.subscribe(filter, 1)), [1, 1]);
    let mut root = Client::connect(&broker, &Connect::v5("root").user("root"));
    for topic in ["a/2", "c/2", "b/2"] {
        root.publish(topic, "m", 1);
    }
    assert_eq!([&mut client, &mut other].map(|it| it.recv_and_ack().topic()), ["b/2"; 2]);
}

#[test]
fn the_service_sees_the_names_of_a_tenant_and_both_sides_of_a_rewrite() {
    let service = Service::start();
    let broker = service.broker().start();
    let admin = Operator::login(&broker);
    admin.tenant("acme");
    admin.tenant_credential("acme", "edge", &json!({ "userName": "edge" }));
    let rules = [("x", "no"), ("no", "y"), ("in", "out")];
    let rules =
        rules.map(|(old, new)| rewrite(&format!("{old}/+"), "^.*/(.+)$", &format!("{new}/$1")));
    set(&broker, &broker, "rewrite", &json!(rules));
    let mut edge = Client::connect(&broker, &Connect::v5("e").user("edge"));
    for topic in ["x/1", "no/1"] {
        assert_eq!([edge.publish(topic, "m", 1), edge.subscribe(topic, 1)], [0x87; 2], "{topic}");
    }
    assert_eq!([edge.subscribe("in/1", 1), edge.publish("in/1", "m", 1)], [1, 0]);
    assert_eq!(edge.recv_and_ack().topic(), "in/1");
    let question = &service.questions("out/1")[1];
    assert_eq!([&question["tenant"], &question["clientId"]], ["acme", "e"]);

    let mut client = Client::connect(&broker, &Connect::v5("moved"));
    assert_eq!(["a/#", "b/#"].map(|filter| client.subscribe(filter, 1)), [1, 1]);
    change(&admin, &json!({ "add": rename("a", "yes") }));
    change(&admin, &json!({ "add": rename("b", "not") }));
    await_filters(&broker, &admin, "moved", &["b/#", "yes/#"]);
    set(
        &broker,
        &broker,
        "auto-subscribe",
        &json!([{ "topic": "no", "qos": 1 }, { "topic": "auto", "qos": 1 }]),
    );
    let _client = Client::connect(&broker, &Connect::v5("new"));
    await_filters(&broker, &admin, "new", &["auto"]);
}

#[test]
fn ctl_access_shows_the_answer_of_the_service() {
    let service = Service::start();
    let broker = service.broker().env(&format!("{PREFIX}CACHE_TTL_MS"), 600_000).start();
    let admin = Operator::login(&broker);
    user(&admin, "ann", &json!([{ "action": "deny", "filter": "own" }]));
    let expect = |arguments: &str, start: &str, part: &str| {
        let arguments: Vec<_> = ["access", "c"].into_iter().chain(arguments.split(' ')).collect();
        let output = text(&ctl_command(&admin, &arguments).output().unwrap());
        assert!(output.starts_with(start) && output.contains(part), "{output}");
    };
    expect("publish yes --username ann", "allowed", "service answers: allow");
    expect("subscribe $share/g/no --username ann", "denied", "service answers: deny");
    expect("publish own --username ann", "denied", "deny own");
    expect("publish maybe", "denied", "service answers: ignore");
    expect("publish yes --username unknown", "denied", "No stored credential");
    *service.state.away_with.lock() = Some(503);
    expect(
        "publish yes --username ann",
        "denied",
        "no answer: the service responded with status 503",
    );
}

#[test]
fn a_mistake_in_the_settings_stops_the_start() {
    let service = Service::start();
    for (name, value, part) in [
        ("LISTENERS", "tpc", "names of listeners"),
        ("BODY", "$${password}", "unknown placeholder"),
        ("SUPERUSER_PATH", "/root", "go-auth dialect"),
        ("CONTENT_TYPE", "text/plain", "body is required"),
        ("URL", "127.0.0.1", "topic-service"),
    ] {
        let start = service.broker().env(&format!("{PREFIX}{name}"), value);
        let (_, log) = start.try_start().err().expect(name);
        assert!(log.contains(part), "{log}");
    }
}
