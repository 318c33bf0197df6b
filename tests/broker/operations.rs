//! Running a broker: the open file limit, the log, and the HTTP listener with slow clients.

use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use serde_json::Value;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Broker, Client, Connect, Level, Start};
use socket2::{Domain, Socket, Type};

/// Shells and services usually have a soft limit of 1024 open files, and a much higher hard limit.
#[test]
fn the_open_file_limit_is_raised_to_the_hard_limit() {
    let hard = getrlimit(Resource::Nofile).maximum.expect("a hard limit");
    let broker = Start::new().ulimit("-S -n 300").start();
    assert_eq!(broker.metric("process_max_fds"), Some(hard as f64));
    assert!(broker.log().contains(&format!("open_files={hard} max_connections=")));
}

/// Connections without CONNECT cannot use up all file descriptors: the broker still has some for
/// storage, for health checks, and for new clients.
#[test]
fn idle_connections_leave_file_descriptors_for_the_broker() {
    let broker = Start::new()
        .ulimit("-n 400")
        .env("MQTT_CONNECT_TIMEOUT_MS", 600_000)
        .allow_log("the open file limit is low")
        .allow_log("connection limit reached")
        .start();
    let idle: Vec<TcpStream> =
        (0..450).map(|_| TcpStream::connect(broker.address()).unwrap()).collect();
    let mut subscriber = Client::connect(&broker, &Connect::v5("subscriber").persistent());
    subscriber.subscribe("t", 1);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    // These messages fill more than one log segment, so the broker must open a new file.
    let payload = "x".repeat(60_000);
    for _ in 0..100 {
        assert_eq!(publisher.publish("t", &payload, 1), 0);
        assert_eq!(subscriber.recv_and_ack().payload().len(), payload.len());
    }
    assert_eq!(broker.get("/actuator/health").0, 200);
    drop(idle);
}

/// HTTP requests that arrive byte by byte block neither health checks nor metrics nor logins.
#[test]
fn slow_http_requests_do_not_block_others() {
    let broker = operator::setup().start();
    let mut slow: Vec<TcpStream> =
        (0..100).map(|_| TcpStream::connect(broker.http_address()).unwrap()).collect();
    let (stop, stopped) = mpsc::sync_channel::<()>(1);
    std::thread::scope(|scope| {
        scope.spawn(move || {
            // The loop runs until `stop` is dropped.
            while stopped.recv_timeout(Duration::from_secs(1)) == Err(RecvTimeoutError::Timeout) {
                for stream in &mut slow {
                    // The broker has already closed some of these connections.
                    let _sent = stream.write_all(b"G");
                }
            }
        });
        let _stop = stop;
        for _ in 0..10 {
            assert_eq!(broker.get("/actuator/health").0, 200);
            assert!(broker.metric("connectedSessions").is_some());
            Operator::login(&broker);
        }
    });
}

/// If an address opens too many HTTP connections, the broker closes connections of that address.
/// Without the limit per address, the broker would close the oldest of all connections.
#[test]
fn an_http_flood_does_not_close_connections_of_other_addresses() {
    let broker = Broker::start();
    let other = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    other.bind(&SocketAddr::from(([127, 0, 0, 2], 0)).into()).unwrap();
    other.connect(&broker.http_address().into()).unwrap();
    let connect = |_| TcpStream::connect(broker.http_address()).unwrap();
    let _flood: Vec<TcpStream> = (0..sluice_limits::ADMIN_CONNECTIONS + 10).map(connect).collect();
    // Connections are accepted in order, so this response comes after the whole flood.
    assert_eq!(broker.get("/actuator/health").0, 200);
    Operator::anonymous(&broker).request_on(other.into(), "GET", "/actuator/health", None).ok();
}

const REFUSED_ID: &str = "the client ID contains a control character";

/// A client ID cannot insert terminal escapes or forge a log line. Without a terminal, the log has
/// no colours.
#[test]
fn the_log_is_plain_text() {
    let broker = Start::new().env("NO_COLOR", "").allow_log(REFUSED_ID).start();
    log_refusal(&broker, "a\u{1b}[2K\nERROR forged");
    let log = broker.log();
    assert!(!log.contains('\u{1b}') && !log.lines().any(|line| line.starts_with("ERROR")), "{log}");
}

/// With `LOGGING_FORMAT=json`, every line is a JSON object.
#[test]
fn the_log_can_be_json() {
    let broker = Start::new().env("LOGGING_FORMAT", "json").start();
    Client::connect(&broker, &Connect::v5("a\"\u{2028}")).disconnect();
    // A client can connect before the broker logs that it is ready.
    let messages = ["client disconnected", "ready to accept connections"];
    broker.eventually("both messages are logged", |broker| {
        let log = broker.log();
        messages.iter().all(|message| log.contains(message))
    });
    let log = broker.log();
    let events: Vec<Value> = log.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let event = events.iter().find(|event| event["message"] == "client disconnected").unwrap();
    assert_eq!((&event["level"], &event["client_id"]), (&"INFO".into(), &"a\"\u{2028}".into()));
    assert!(event["timestamp"].is_string() && event["target"].is_string(), "{event}");
    assert!(events.iter().any(|event| event["message"] == "ready to accept connections"), "{log}");
}

/// Connects with an ID that has control characters, and returns the log line about it.
fn log_refusal(broker: &Broker, client_id: &str) -> String {
    let mut client = Client::open(broker, Level::V5);
    client.send(&Connect::v5(client_id).bytes());
    client.expect_connect_refused(&[0x85]);
    broker.eventually("the refusal is logged", |broker| broker.log().contains(REFUSED_ID));
    broker.log().lines().find(|line| line.contains(REFUSED_ID)).unwrap().to_owned()
}

fn refusal_line(format: &str, client_id: &str) -> String {
    let start = Start::new().env("LOGGING_FORMAT", format).env("MQTT_MAX_CLIENT_ID_BYTES", 65_535);
    log_refusal(&start.allow_log(REFUSED_ID).start(), client_id)
}

/// A client cannot fill the disk with long log lines. The fields after the client ID are kept.
#[test]
fn a_long_client_id_is_truncated_in_the_log() {
    let client_id = "\u{1b}\"\\é".repeat(13_000);
    let text = refusal_line("text", &client_id);
    assert!(text.len() < 2000, "{} bytes", text.len());
    assert!(text.contains("é…\" peer="), "{text}");

    let json = refusal_line("json", &client_id);
    assert!(json.len() < 2000, "{} bytes", json.len());
    let event: Value = serde_json::from_str(&json).unwrap();
    assert_eq!(event["client_id"], format!("{}…", "\u{1b}\"\\é".repeat(64)));
    assert!(event["peer"].is_string(), "{event}");
}

/// Terminals and log viewers interpret these characters: they start an escape sequence, break the
/// line, or reorder the text.
#[test]
fn the_log_escapes_controls_line_separators_and_bidi_overrides() {
    let special = "\u{7f}\u{85}\u{9b}\u{61c}\u{200f}\u{2028}\u{2029}\u{202e}\u{2066}";
    let client_id = format!("é{special}");
    let (text, json) = (refusal_line("text", &client_id), refusal_line("json", &client_id));
    for line in [&text, &json] {
        assert!(line.contains('é') && !line.chars().any(|c| special.contains(c)), "{line:?}");
    }
    assert!(text.contains(r"\u{2028}\u{2029}\u{202e}"), "{text:?}");
    assert_eq!(serde_json::from_str::<Value>(&json).unwrap()["client_id"], client_id);
}

/// The generated admin password is shown only once, so no log filter may hide it.
#[test]
fn the_generated_password_is_printed_as_json_even_if_logging_is_off() {
    let broker = Start::new().env("LOGGING_FORMAT", "json").env("RUST_LOG", "off").start();
    broker.eventually("the password is shown", |broker| broker.log().contains("password"));
    let event: Value = serde_json::from_str(&broker.log()).unwrap();
    assert!(event["timestamp"].is_string() && event["message"].is_string(), "{event}");
    let field = |name: &str| event[name].as_str().unwrap();
    Operator::login_as(&broker, field("username"), field("password"));
}

/// The log shows the version, the data folder, the addresses, the URL of the console, and when
/// startup is complete.
#[test]
fn startup_is_logged() {
    let broker = Broker::start();
    broker.eventually("the broker is ready", |broker| {
        broker.log().contains("ready to accept connections")
    });
    let log = broker.log();
    for part in [
        format!("version=\"{}\"", env!("CARGO_PKG_VERSION")),
        format!("data={}", broker.data().display()),
        format!("address={}", broker.address()),
        format!("address={}", broker.http_address()),
        format!("console=http://{}/", broker.http_address()),
    ] {
        assert!(log.contains(&part), "{part} is not in:\n{log}");
    }
}

#[test]
fn every_disconnect_is_logged_with_its_reason() {
    let mut broker = Broker::start();
    let connect = |id: &str| Client::connect(&broker, &Connect::v5(id));
    connect("disconnects").disconnect();
    connect("resets").reset();
    let _silent = Client::connect(&broker, &Connect::v5("silent").keep_alive(1));
    let _first = connect("twice");
    let _second = connect("twice");
    let mut faulty = connect("faulty");
    faulty.send(&[0, 0]);
    let _connected = connect("stays");
    let logged = |broker: &Broker, id: &str, reason: &str| {
        let log = broker.log();
        let mut lines = log.lines().filter(|line| line.contains("client disconnected"));
        lines.any(|line| line.contains(&format!("client_id={id} ")) && line.contains(reason))
    };
    for (id, reason) in [
        ("disconnects", "client sent DISCONNECT"),
        ("resets", "connection closed without DISCONNECT"),
        ("silent", "keep alive expired"),
        ("twice", "session taken over by another connection"),
        ("faulty", "reason="),
    ] {
        broker.eventually(id, |broker| logged(broker, id, reason));
    }
    broker.stop();
    assert!(logged(&broker, "stays", "server shutting down"), "{}", broker.log());
}

/// `LOGGING_DISCONNECTS_PER_MINUTE` limits how many disconnects are logged.
#[test]
fn logged_disconnects_are_rate_limited() {
    let mut broker = Start::new().env("LOGGING_DISCONNECTS_PER_MINUTE", 1).start();
    for id in ["a", "b", "c"] {
        Client::connect(&broker, &Connect::v5(id)).disconnect();
    }
    broker.await_metric("connectedSessions", 0.0);
    broker.stop();
    assert_eq!(broker.log().matches("client disconnected").count(), 1);
}
