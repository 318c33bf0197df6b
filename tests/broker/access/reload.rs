//! Reloads by SIGHUP and by `sluice ctl reload`.

use std::net::TcpStream;

use rustix::process::Signal;
use serde_json::{Value, json};
use sluice_harness::certificate_authority::Authority;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Broker, Client, Connect, Level, Start, free_port};
use tempfile::NamedTempFile;

use super::{await_problem, failure, logged_in_ctl};
use crate::authentication::refused;

const QUOTA_EXCEEDED: u8 = 0x97;

/// A broker with a configuration file, which is empty at first.
struct Node {
    broker: Broker,
    operator: Operator,
    file: NamedTempFile,
}

impl Node {
    fn start(start: Start) -> Self {
        let file = NamedTempFile::new().unwrap();
        let broker = start.config_file(file.path()).env("PROBLEMS_WINDOW_S", 1).start();
        Self { operator: Operator::login(&broker), broker, file }
    }

    fn write(&self, settings: &str) {
        std::fs::write(&self.file, settings).unwrap();
    }

    /// Replaces the file, and expects that all changes take effect.
    #[track_caller]
    fn apply(&self, settings: &str) {
        self.write(settings);
        let report = self.operator.post("/api/reload", &json!({})).ok();
        assert_eq!(report["needsRestart"], json!([]));
    }

    fn setting(&self, key: &str) -> Value {
        let all = self.operator.get("/api/settings").ok();
        all["data"].as_array().unwrap().iter().find(|one| one["key"] == key).unwrap()["value"]
            .clone()
    }

    fn client(&self, id: &str) -> Client {
        Client::connect(&self.broker, &Connect::v5(id))
    }
}

#[test]
fn sighup_changes_the_log_and_keeps_clients_connected() {
    let node = Node::start(operator::setup());
    let mut client = node.client("c");
    node.write("logging: { format: json, level: 'info,sluice_session=debug' }");
    node.broker.signal(Signal::HUP);
    node.broker.eventually("the reload is logged as JSON", |broker| {
        broker.log().contains(r#""message":"reload complete""#)
    });
    client.ping();
    assert_eq!(node.operator.get("/api/log-level").ok()["level"], "info,sluice_session=debug");
    node.apply("");
    assert_eq!(node.operator.get("/api/log-level").ok()["level"], "info", "RUST_LOG applies");
    node.broker.eventually("the signal is audited", |_| {
        node.operator.get("/api/audit-log").text.contains("SIGHUP")
    });
}

#[test]
fn new_limits_apply_to_connected_clients() {
    let node = Node::start(operator::setup());
    let mut client = node.client("c");
    for (setting, prefix) in
        [("max-per-client", ""), ("max-plus-filters", "+/"), ("max-shared-filters", "$share/g/")]
    {
        node.apply(&format!("mqtt.subscription.{setting}: 1"));
        let codes = ["a", "b"].map(|name| client.subscribe(format!("{prefix}{name}"), 0));
        assert_eq!(codes, [0, QUOTA_EXCEEDED], "{setting}");
    }
    let rate = "{ enabled: true, client-config: '1:3600' }";
    for limit in
        [&format!("mqtt.rate-limits.incoming-publish: {rate}"), "mqtt.retain-msg.max-count: 1"]
    {
        node.apply(limit);
        assert_eq!(
            ["x", "y"].map(|topic| client.retain(topic, "m") == QUOTA_EXCEEDED),
            [false, true]
        );
    }
    node.apply(&format!("mqtt.rate-limits.outgoing-publish: {rate}"));
    let mut publisher = node.client("p");
    for payload in ["delivered", "dropped"] {
        publisher.publish("x/a", payload, 0);
    }
    node.broker.await_dropped("Rate limits", 2);
    node.apply("");
    publisher.publish("x/a", "unlimited", 0);
    assert_eq!(client.expect_publish().payload(), "delivered");
    assert_eq!(client.expect_publish().payload(), "unlimited");
}

#[test]
fn new_limits_apply_to_new_connections_and_sessions() {
    let node = Node::start(operator::setup().allow_log("limit reached").allow_log("rejecting new"));
    let mut clients = ["a", "b"].map(|id| node.client(id));
    node.apply("listener.max_connections: 1");
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| node.client("waiting"));
        node.broker
            .eventually("a client waits", |broker| broker.log().contains("new clients wait"));
        assert!(!waiting.is_finished());
        node.apply("listener.max_connections: 10");
    });
    node.apply("mqtt.sessions-max-bytes: 1");
    refused(&node.broker, &Connect::v5("new"), QUOTA_EXCEEDED);
    node.apply("mqtt.sessions-limit: 1");
    refused(&node.broker, &Connect::v5("new"), QUOTA_EXCEEDED);
    for limit in [
        "listener.max_connections_per_address: 1",
        "listener.connection-rate: { enabled: true, per-ip-config: '1:3600' }",
    ] {
        node.apply(limit);
        let _allowed = node.client("new");
        let failures = "listenerHandshakeFailures_total";
        let before = node.broker.metric(failures).unwrap();
        let _refused = TcpStream::connect(node.broker.address()).unwrap();
        node.broker.await_metric(failures, before + 1.0);
    }
    let page = node.broker.scrape();
    assert!(page.contains("\"address\"} 1") && page.contains("\"rate\"} 1"), "{page}");
    clients.iter_mut().for_each(Client::ping);
}

#[test]
fn a_bad_file_changes_nothing_and_changes_that_need_a_restart_are_named() {
    const LIMIT: &str = "mqtt.subscription.max-per-client";
    let node = Node::start(
        operator::setup()
            .allow_log("cannot reload")
            .allow_log("SECURITY_ADMIN_PASSWORD has no effect"),
    );
    let ctl = logged_in_ctl(&node.broker);
    node.write(&format!("{LIMIT}: 5\nmqtt.max-in-flight-msgs: 7\nsecurity.admin.password: hidden"));
    let pending =
        "needs a restart: mqtt.max-in-flight-msgs\nneeds a restart: security.admin.password\n";
    assert_eq!(ctl.run(&["reload"]), format!("reloaded\napplied: {LIMIT}\n{pending}"));
    assert_eq!(ctl.run(&["reload"]), format!("reloaded\n{pending}"));
    assert_eq!(node.setting("mqtt.max-in-flight-msgs"), "1000");

    node.write(&format!("{LIMIT}: 6\nlogging.level: loud"));
    assert!(failure(&ctl, &["reload"], 1).contains("logging.level"));
    std::fs::remove_file(&node.file).unwrap();
    failure(&ctl, &["reload"], 1);
    assert_eq!(node.setting(LIMIT), "5");
    let kinds = ["reload-failed", "restart-needed"];
    kinds.iter().for_each(|kind| await_problem(&node.broker, kind, true));
    node.apply("");
    kinds.iter().for_each(|kind| await_problem(&node.broker, kind, false));
}

#[test]
fn credentials_and_certificates_are_reloaded_independently() {
    let (old, new, port) = (Authority::new(), Authority::new(), free_port());
    let install = |authority: &Authority| {
        let server = authority.server();
        (old.write("cert.pem", &server.pem), old.write("key.pem", &server.key.serialize_pem()))
    };
    let users = |names: &[&str]| {
        let entries: Vec<_> =
            names.iter().map(|name| json!({ "userName": name, "password": "p" })).collect();
        old.write("users.yml", &json!({ "credentials": entries }).to_string())
    };
    let (certificate, key) = install(&old);
    let start = operator::setup_basic()
        .env("SECURITY_CREDENTIALS_FILE", users(&["stays", "leaves"]).display())
        .env("LISTENER_SSL_ENABLED", true)
        .env("LISTENER_SSL_BIND_ADDRESS", "127.0.0.1")
        .env("LISTENER_SSL_BIND_PORT", port)
        .env("LISTENER_SSL_PEM_CERT", certificate.display())
        .env("LISTENER_SSL_PEM_KEY", key.display())
        .env("LISTENER_CERTIFICATES_RELOAD_PERIOD_MS", 86_400_000);
    let Node { broker, operator, .. } = &Node::start(start.allow_log("cannot reload"));
    let connect = |name: &str| Connect::v5(name).user(name).password("p");
    let trusting =
        |authority: &Authority| Client::over(authority.connect(port, None).unwrap(), Level::V5);
    let [mut stays, mut leaves] =
        ["stays", "leaves"].map(|name| Client::connect(broker, &connect(name)));

    old.write("cert.pem", "not a certificate");
    users(&["stays", "joins"]);
    operator.post("/api/reload", &json!({})).refused(409);
    trusting(&old).handshake(&connect("joins")).disconnect();
    leaves.expect_disconnect(&[0x87]);

    install(&new);
    old.write("users.yml", "credentials: [");
    operator.post("/api/reload", &json!({})).refused(409);
    trusting(&new).handshake(&connect("joins")).disconnect();
    stays.ping();
}

#[test]
fn the_settings_show_a_provider_that_an_administrator_has_enabled() {
    let node = Node::start(operator::setup());
    node.operator.post("/api/mqtt/auth/provider/MQTT_BASIC/enable", &json!({})).ok();
    assert_eq!(node.setting("security.mqtt.basic.enabled"), "true");
    node.operator.delete("/api/mqtt/auth/providers").ok();
    assert_eq!(node.setting("security.mqtt.basic.enabled"), "false");
}

#[test]
fn an_added_listener_needs_a_restart_and_then_appears_in_the_settings() {
    let mut node = Node::start(operator::setup());
    node.write("listener.lab: { type: tcp, bind_address: 127.0.0.1, bind_port: 0 }");
    let report = logged_in_ctl(&node.broker).run(&["reload"]);
    assert!(report.contains("needs a restart: listener.lab.bind_port"), "{report}");
    node.broker.restart();
    node.operator = Operator::login(&node.broker);
    assert_eq!(node.setting("listener.lab.bind_address"), "127.0.0.1");
}
