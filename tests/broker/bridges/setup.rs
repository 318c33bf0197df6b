//! The two ends of a bridge.

use std::io::{self, Read};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread;

use serde_json::{Value, json};
use sluice_harness::mosquitto::Mosquitto;
use sluice_harness::operator::{self, Operator, Response};
use sluice_harness::support::{Broker, Client, Connect};
use tempfile::TempDir;

/// Starts a Mosquitto that also listens on `port`.
pub(super) fn mosquitto(port: u16) -> Mosquitto {
    mosquitto_with(port, "")
}

pub(super) fn mosquitto_with(port: u16, more: &str) -> Mosquitto {
    let settings =
        format!("allow_anonymous true\nset_tcp_nodelay true\nlistener {port} 127.0.0.1\n{more}");
    Mosquitto::start(TempDir::new().unwrap(), &settings)
}

/// Returns the port of a proxy for the broker at `port`. For each connection, `budget` says after
/// how many bytes from the client the proxy closes it.
pub(super) fn proxy(port: u16, mut budget: impl FnMut() -> u64 + Send + 'static) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let own_port = listener.local_addr().unwrap().port();
    let forward = |from: &TcpStream, to: &TcpStream, bytes| {
        let (from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
        thread::spawn(move || {
            to.set_nodelay(true).ok();
            io::copy(&mut from.take(bytes), &mut to).ok();
            to.shutdown(Shutdown::Write)
        });
    };
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let Ok(broker) = TcpStream::connect(("127.0.0.1", port)) else { continue };
            forward(&client, &broker, budget());
            forward(&broker, &client, u64::MAX);
        }
    });
    own_port
}

/// A Sluice with at most one bridge.
pub(super) struct Site {
    pub(super) broker: Broker,
    pub(super) operator: Operator,
    pub(super) path: String,
}

impl Site {
    pub(super) fn start() -> Self {
        let broker = operator::setup().start();
        Self { operator: Operator::login(&broker), broker, path: String::new() }
    }

    pub(super) fn client(&self, id: &str) -> Client {
        Client::connect(&self.broker, &Connect::v5(id))
    }

    /// The bridge's client ID is `site`.
    pub(super) fn try_bridge(&self, port: u16, mut client: Value) -> Response {
        client["host"] = "127.0.0.1".into();
        client["port"] = port.into();
        client["clientId"] = "site".into();
        let configuration = json!({ "topicFilters": [], "clientConfiguration": client });
        let integration =
            json!({ "name": "bridge", "type": "MQTT", "configuration": configuration });
        self.operator.post("/api/integration", &integration)
    }

    pub(super) fn bridge(&mut self, port: u16, client: Value) {
        let saved = self.try_bridge(port, client).ok();
        self.path = format!("/api/integration/{}", saved["id"].as_str().unwrap());
    }

    pub(super) fn test_connection(&self) {
        self.operator.post("/api/integration/check", &self.operator.get(&self.path).ok()).ok();
    }

    pub(super) fn status(&self, field: &str) -> Value {
        self.operator.get(&self.path).ok()["status"][field].clone()
    }

    pub(super) fn await_count(&self, field: &str, count: usize) {
        self.broker.eventually(&format!("{field} is {count}"), |_| self.status(field) == count);
    }

    pub(super) fn await_text(&self, field: &str, text: &str) {
        let contains = |_: &Broker| self.status(field).to_string().contains(text);
        self.broker.eventually(&format!("{field} contains {text}"), contains);
    }

    /// The settings with which Mosquitto logs subscriptions for [`Self::await_subscribed`].
    pub(super) fn log_settings(&self) -> String {
        format!("log_type subscribe\nlog_dest file {}/remote.log", self.broker.folder().display())
    }

    /// Waits until an MQTT 5 bridge has subscribed to `filter` this often.
    pub(super) fn await_subscribed(&self, filter: &str, times: usize) {
        let file = self.broker.folder().join("remote.log");
        let is_match = |line: &&str| line.contains(" site-receiver ") && line.ends_with(filter);
        self.broker.eventually(&format!("the bridge has subscribed to {filter}"), |_| {
            let log = std::fs::read_to_string(&file).unwrap_or_default();
            log.lines().filter(is_match).count() >= times
        });
    }

    pub(super) fn pause(&self) {
        self.operator.post(&format!("{}/pause", self.path), &json!({})).ok();
        self.await_text("state", "PAUSED");
    }

    pub(super) fn resume(&self) {
        self.operator.post(&format!("{}/resume", self.path), &json!({})).ok();
    }
}
