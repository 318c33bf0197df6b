//! An operator follows the advice of problems, and sets a webhook, without a restart.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::{Value, json};
use tempfile::NamedTempFile;

use super::rewrite_moves::await_filters;
use crate::operator::{self, Operator};
use crate::problem_watcher::Watcher;
use crate::programs::repository;
use crate::support::{Broker, Client, Connect, Level, Packet, Start};

const QUEUE_LIMIT: &str = "mqtt.persistent-session.device.persisted-messages.limit";
const QUOTA_EXCEEDED: u8 = 0x97;

struct Nodes {
    all: Vec<Broker>,
    operators: Vec<Operator>,
    file: NamedTempFile,
}

pub fn run(start: impl FnOnce(Start) -> Vec<Broker>) {
    let file = NamedTempFile::new().unwrap();
    let setup = operator::setup()
        .config_file(file.path())
        .env("MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT", 5)
        .env("PROBLEMS_MEMORY_BYTES", 1)
        .env("PROBLEMS_WINDOW_S", 2);
    let allowed = ["has no effect", "limit", "quota exceeded", "max_payload_size"];
    let all = start(allowed.into_iter().fold(setup, Start::allow_log));
    let nodes = Nodes { operators: all.iter().map(Operator::login).collect(), all, file };
    nodes.raise_the_session_limit_on_one_node_first();
    nodes.change_the_limits_of_a_listener();
    nodes.change_the_quotas();
    let watcher = Watcher::new();
    nodes.store_a_webhook(&watcher);
    nodes.raise_and_lower_the_queue_limit();
    nodes.change_every_advised_setting(&watcher);
}

impl Nodes {
    fn reload(&self, node: usize, settings: &str) -> Value {
        std::fs::write(&self.file, settings).unwrap();
        self.operators[node].post("/api/reload", &json!({})).ok()
    }

    #[track_caller]
    fn apply(&self, settings: &str) {
        for node in 0..self.all.len() {
            assert_eq!(self.reload(node, settings)["needsRestart"], json!([]));
        }
    }

    fn last(&self) -> &Broker {
        self.all.last().unwrap()
    }

    fn offline_subscriber(&self, name: &str) -> Connect {
        let connect = Connect::v5(name).persistent();
        let mut client = Client::connect(&self.all[0], &connect);
        client.subscribe(name, 1);
        client.disconnect();
        connect
    }

    fn raise_the_session_limit_on_one_node_first(&self) {
        let is_refused = |node: &Broker| {
            let mut client = Client::open(node, Level::V5);
            client.send(&Connect::v5("one too many").bytes());
            let packet = client.recv();
            if matches!(packet, Packet::Connack { code: 0, .. }) {
                client.disconnect();
                // Lets the session end, which the next attempt would otherwise take over.
                std::thread::sleep(std::time::Duration::from_millis(200));
            }
            matches!(packet, Packet::Connack { code: QUOTA_EXCEEDED, .. })
        };
        self.apply("mqtt.sessions-limit: 1");
        self.offline_subscriber("first");
        assert!(is_refused(&self.all[0]));
        self.reload(0, "mqtt.sessions-limit: 2");
        let second = self.offline_subscriber("second");
        await_filters(self.last(), self.operators.last().unwrap(), "second", &["second"]);
        // The last node has not counted this session, and is at its limit.
        let resumed = Client::connect(self.last(), &second);
        assert!(resumed.session_present);
        resumed.disconnect();
        self.reload(0, "mqtt.sessions-limit: 3");
        self.offline_subscriber("third");
        self.apply("mqtt.sessions-limit: 3");
        self.last().eventually("every node counts all sessions", is_refused);
    }

    fn change_the_limits_of_a_listener(&self) {
        let (node, payload) = (self.last(), [0; 300]);
        self.apply("listener.tcp: { max_connections: 1, netty.max_payload_size: 200 }");
        let mut client = Client::connect(node, &Connect::v5("large"));
        node.eventually("the listener is full", |node| node.log().contains("new clients wait"));
        self.apply("");
        Client::connect(node, &Connect::v5("later")).publish("t", payload, 1);
        client.publish("t", payload, 0);
        client.expect_disconnect(&[0x95]);
    }

    fn change_the_quotas(&self) {
        let node = self.last();
        let mut client = Client::connect(node, &Connect::v5("busy"));
        let limit = |name: &str, rate: &str| {
            self.apply(&format!("mqtt.rate-limits.{name}: {{ enabled: true, config: '{rate}' }}"));
        };
        limit("device-persisted-messages", "1:3600");
        node.eventually("a copy is dropped", |_| {
            assert_eq!(client.publish("first", "m", 1), 0);
            self.all.iter().any(|node| node.dropped("Rate limits") > 0)
        });
        for (rate, refuses) in [("1:3600", true), ("1000:1", false), ("1:3600", true)] {
            limit("total", rate);
            node.eventually(rate, |_| {
                (0..3).all(|_| (client.publish("t", "m", 1) == QUOTA_EXCEEDED) == refuses)
            });
        }
        self.apply("");
        assert_ne!(client.publish("t", "m", 1), QUOTA_EXCEEDED);
    }

    fn store_a_webhook(&self, watcher: &Watcher) {
        let body = json!({ "url": watcher.url() }).to_string();
        self.operators.last().unwrap().request("PUT", "/api/problems/webhook", Some(&body)).ok();
        self.last().eventually("a problem is sent", |_| !watcher.told("memory:node").is_empty());
        self.last().eventually("every node has the webhook", |_| {
            self.operators.iter().all(|node| node.get("/api/problems").ok()["hasWebhook"] == true)
        });
    }

    fn raise_and_lower_the_queue_limit(&self) {
        let connect = self.offline_subscriber("queued");
        let mut publisher = Client::connect(self.last(), &Connect::v5("publisher"));
        publisher.subscribe("queued", 1);
        let mut publish = |number: u32| {
            publisher.publish("queued", number.to_string(), 1);
            publisher.recv_and_ack();
        };
        (0..4).for_each(&mut publish);
        self.apply(&format!("{QUEUE_LIMIT}: 20"));
        (4..14).for_each(&mut publish);
        for node in 0..self.all.len() {
            let report = self.reload(node, &format!("{QUEUE_LIMIT}: 2"));
            assert_eq!(report["needsRestart"], json!([QUEUE_LIMIT]));
        }
        (14..16).for_each(&mut publish);
        let mut subscriber = Client::connect(self.last(), &connect);
        (0..16).for_each(|n| assert_eq!(subscriber.recv_and_ack().payload(), n.to_string()));
    }

    fn change_every_advised_setting(&self, watcher: &Watcher) {
        // These are named at run time.
        let mut names = BTreeSet::from(["max_connections", "burst-bytes"].map(str::to_owned));
        names.extend(quoted_in_advice().into_iter().filter(|text| text.contains(['.', '_', '-'])));
        assert!(names.contains(QUEUE_LIMIT), "the advice was not found: {names:?}");
        let mut changes = serde_json::Map::new();
        for setting in self.operators[0].get("/api/settings").ok()["data"].as_array().unwrap() {
            let [key, value] = ["key", "value"].map(|field| setting[field].as_str().unwrap());
            let contains = |name: &str| format!(".{key}.").contains(&format!(".{name}."));
            let disabled = ["listener.ssl", "listener.ws", "listener.wss", "listener.unix"];
            if names.iter().any(|name| contains(name)) && !disabled.into_iter().any(contains) {
                changes.insert(key.to_owned(), other_value(key, value, watcher).into());
            }
        }
        let report = self.reload(0, &json!(changes).to_string());
        assert_eq!(
            report["needsRestart"],
            json!([]),
            "make these reloadable, or change the advice"
        );
        assert_eq!(report["applied"].as_array().unwrap().len(), changes.len(), "{report}");
    }
}

/// What stands between backticks, outside comments, in each file that deals with findings.
pub fn quoted_in_advice() -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for folder in ["crates", "src"] {
        collect_names(&repository().join(folder), &mut names);
    }
    names
}

fn collect_names(path: &Path, names: &mut BTreeSet<String>) {
    if let Ok(entries) = std::fs::read_dir(path) {
        entries.for_each(|entry| collect_names(&entry.unwrap().path(), names));
    } else if path.extension().is_some_and(|extension| extension == "rs")
        && let source = std::fs::read_to_string(path).unwrap()
        && (source.contains("Finding::new") || path.iter().any(|part| part == "problems"))
    {
        let code = source.lines().filter(|line| !line.trim_start().starts_with("//"));
        let quoted = code.flat_map(|line| line.split('`').skip(1));
        names.extend(quoted.map(str::to_owned));
    }
}

fn other_value(key: &str, value: &str, watcher: &Watcher) -> String {
    match (key.rsplit('.').next().unwrap(), value) {
        ("url", _) => watcher.url(),
        ("ca-file", _) => "unused-without-tls.pem".into(),
        ("format", _) => "slack".into(),
        ("min-severity", _) => "critical".into(),
        // A cluster has sized its Kafka topics for the value at startup.
        ("max_payload_size", _) => "100000".into(),
        (name, _) if name.ends_with("config") => "123456:1".into(),
        (_, "auto") => "4000000000".into(),
        (_, "true" | "false") => (value == "false").to_string(),
        _ => (value.parse::<u64>().expect(key) + 100).to_string(),
    }
}
