//! Tests with other clients: mosquitto_pub and mosquitto_sub (Debian), paho-mqtt (PyPI) and mqtt
//! (npm). `tests/run` installs them.

use std::io::{BufRead, BufReader, Read};
use std::path::PathBuf;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{SystemTime, UNIX_EPOCH};

use sluice_harness::certificate_authority::Authority;
use sluice_harness::operator::{self, Operator};
use sluice_harness::programs::{packages_folder, require, script, text};
use sluice_harness::support::{
    Broker, Client, Connect, Start, Transport, WallClock, free_port, server_certificate,
};

/// Starts a broker, and runs one scenario of a script with it.
fn run_scenario(program: PathBuf, file: &str, name: &str, transport: Transport) {
    let port = free_port();
    let settings = transport.settings(port).into_iter();
    let start = settings.fold(Start::new(), |start, (name, value)| start.env(&name, value));
    let broker = start.start();
    let (protocol, port) = match transport {
        Transport::Tcp => ("tcp", broker.address().port()),
        Transport::Tls => ("tls", port),
        Transport::Ws => ("ws", port),
        Transport::Wss => ("wss", port),
    };
    let output = Command::new(program)
        .args([script(file), port.to_string().into(), name.into(), protocol.into()])
        .arg(server_certificate().file("server.pem"))
        .env("NODE_PATH", packages_folder().join("node_modules"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{file} {name}: {}", text(&output));
}

fn paho(name: &str) {
    paho_over(name, Transport::Tcp);
}

fn paho_over(name: &str, transport: Transport) {
    let python = packages_folder().join("venv/bin/python");
    require(&python, &["-c", "import paho.mqtt"]);
    run_scenario(python, "paho_client.py", name, transport);
}

fn mqttjs(name: &str) {
    mqttjs_over(name, Transport::Tcp);
}

fn mqttjs_over(name: &str, transport: Transport) {
    let node = PathBuf::from("node");
    require(&node, &["-e", "require('mqtt')"]);
    run_scenario(node, "mqttjs_client.js", name, transport);
}

macro_rules! scenarios {
    ($client:ident: $($(#[$doc:meta])* $name:ident,)*) => {
        mod $client {
            $(
                $(#[$doc])*
                #[test]
                #[ignore = "needs this client library: use `tests/run`"]
                fn $name() { super::$client(stringify!($name)); }
            )*
        }
    };
}

scenarios! { paho:
    /// QoS 0, 1 and 2, in order, in every protocol version.
    publish_and_subscribe,
    /// WIL-5, WIL-1: a lost connection publishes the Will, and DISCONNECT does not.
    wills,
    /// RET-1, RET-2, RET-3.
    retained,
    /// SES-6: missed messages are delivered in order, with their QoS.
    resume,
    /// Every property of a PUBLISH is delivered.
    properties,
}

scenarios! { mqttjs:
    /// QoS 0, 1 and 2, in order, in every protocol version.
    publish_and_subscribe,
    /// WIL-5, WIL-1: a lost connection publishes the Will, and DISCONNECT does not.
    wills,
    /// RET-1, RET-2, RET-3.
    retained,
    /// SES-6: missed messages are delivered in order, with their QoS.
    resume,
    /// Every property of a PUBLISH is delivered.
    properties,
}

/// WSS-2, KAL-3: publishing, Wills and resumed sessions over TLS, WebSocket and both.
#[test]
#[ignore = "needs Python packages: use `tests/run`"]
fn paho_works_over_tls_and_websocket() {
    for transport in [Transport::Tls, Transport::Ws, Transport::Wss] {
        for name in ["publish_and_subscribe", "wills", "resume"] {
            paho_over(name, transport);
        }
    }
}

/// WSS-2: publishing, Wills and resumed sessions over TLS, WebSocket and both.
#[test]
#[ignore = "needs Node.js: use `tests/run`"]
fn mqttjs_works_over_tls_and_websocket() {
    for transport in [Transport::Tls, Transport::Ws, Transport::Wss] {
        for name in ["publish_and_subscribe", "wills", "resume"] {
            mqttjs_over(name, transport);
        }
    }
}

const VERSIONS: [&str; 3] = ["mqttv31", "mqttv311", "mqttv5"];

/// Runs mosquitto_pub and mosquitto_sub against a Sluice broker.
struct MosquittoClients {
    broker: Broker,
}

fn require_mosquitto_clients() {
    let output = Command::new("mosquitto_pub").arg("--help").output();
    output.expect("mosquitto-clients is missing: use `tests/run install`");
}

impl MosquittoClients {
    fn new() -> MosquittoClients {
        require_mosquitto_clients();
        MosquittoClients { broker: Broker::start() }
    }

    fn command(&self, program: &str, version: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(program);
        let port = self.broker.address().port().to_string();
        command.args(["-h", "127.0.0.1", "-p", &port, "-V", version]).args(arguments);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::inherit());
        command
    }

    #[track_caller]
    fn publish(&self, version: &str, arguments: &[&str]) {
        let output = self.command("mosquitto_pub", version, arguments).output().unwrap();
        assert!(output.status.success(), "mosquitto_pub {arguments:?}: {}", text(&output));
    }

    fn spawn(&self, version: &str, arguments: &[&str]) -> MosquittoSub {
        let mut child = self.command("mosquitto_sub", version, arguments).spawn().unwrap();
        let out = BufReader::new(child.stdout.take().expect("stdout is a pipe"));
        MosquittoSub { child, out }
    }

    /// Starts mosquitto_sub, and waits until it prints a retained message, which proves that it has
    /// subscribed.
    fn subscribe(&self, version: &str, arguments: &[&str]) -> MosquittoSub {
        Client::connect(&self.broker, &Connect::v311("marker")).retain("marker", "subscribed");
        let extra_args = ["-W", "15", "-t", "marker"];
        let mut running = self.spawn(version, &[arguments, &extra_args[..]].concat());
        let mut line = String::new();
        running.out.read_line(&mut line).unwrap();
        assert!(line.contains("subscribed"), "mosquitto_sub's first line is {line:?}");
        running
    }
}

/// A mosquitto_sub process and its output.
struct MosquittoSub {
    child: Child,
    out: BufReader<ChildStdout>,
}

impl MosquittoSub {
    /// Waits until the process exits with success, and returns its remaining output.
    #[track_caller]
    fn lines(mut self) -> Vec<String> {
        let lines: Vec<String> = self.out.by_ref().lines().map(Result::unwrap).collect();
        let status = self.child.wait().unwrap();
        assert!(status.success(), "mosquitto_sub: {status}: {lines:?}");
        lines
    }
}

impl Drop for MosquittoSub {
    fn drop(&mut self) {
        let _result = self.child.kill();
        let _status = self.child.wait();
    }
}

/// QoS 0, 1 and 2 with mosquitto_pub and mosquitto_sub.
#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn mosquitto_clients_publish_and_subscribe() {
    let mosquitto = MosquittoClients::new();
    for version in VERSIONS {
        for qos in ["0", "1", "2"] {
            let arguments = ["-t", "m/#", "-q", qos, "-C", "4", "-F", "%t %q %p"];
            let subscriber = mosquitto.subscribe(version, &arguments);
            for number in ["1", "2", "3"] {
                mosquitto.publish(version, &["-t", "m/a", "-q", qos, "-m", number]);
            }
            let expected = ["1", "2", "3"].map(|number| format!("m/a {qos} {number}"));
            assert_eq!(subscriber.lines(), expected, "{version}, QoS {qos}");
        }
    }
}

/// Retained messages are received and can be deleted.
#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn mosquitto_clients_receive_retained_messages() {
    let mosquitto = MosquittoClients::new();
    for version in VERSIONS {
        mosquitto.publish(version, &["-t", "r", "-q", "1", "-r", "-m", "kept"]);
        let arguments = ["-W", "15", "-t", "r", "-C", "1", "-F", "%r %p"];
        assert_eq!(mosquitto.spawn(version, &arguments).lines(), ["1 kept"]);
        mosquitto.publish(version, &["-t", "r", "-q", "1", "-r", "-n"]);
        let mut subscriber = Client::connect(&mosquitto.broker, &Connect::v311("subscriber"));
        subscriber.subscribe("r", 1);
        subscriber.expect_no_more(&mosquitto.broker);
    }
}

/// SYS-1: mosquitto_sub can read the `$SYS` topics.
#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn mosquitto_sub_receives_the_state_of_the_broker() {
    let mosquitto = MosquittoClients::new();
    for version in VERSIONS {
        let arguments = ["-W", "15", "-t", "$SYS/broker/version", "-C", "1"];
        let lines = mosquitto.spawn(version, &arguments).lines();
        assert_eq!(lines, [format!("sluice version {}", env!("CARGO_PKG_VERSION"))]);
    }
}

/// Release 0.3.0 has written the data. It has the persistent session `screen` with a subscription to
/// `meters/#`, a stream for these topics, and one message of each kind with a control character.
#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn control_characters_in_old_data_do_not_cut_off_mosquitto_sub() {
    /// Two minutes after the data was written. The Will and the delayed message are due.
    const UNIX_TIME_S: i64 = 1_799_561_494;
    let (data, clock) = (tempfile::tempdir().unwrap(), WallClock::new());
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/control-characters.tar.xz");
    let unpacked = Command::new("tar").arg("-xf").arg(archive).arg("-C").arg(data.path()).status();
    assert!(unpacked.unwrap().success());
    clock.set(UNIX_TIME_S - SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() as i64);
    let start = clock.add_to(operator::setup()).env("STORAGE_TYPE", "embedded");
    let start = start.env("STORAGE_EMBEDDED_PATH", data.path().display());
    let mosquitto = MosquittoClients { broker: start.allow_log("percent-encoding").start() };
    let receive = |version, count: usize, arguments: &[&str]| {
        let options = ["-W", "15", "-q", "1", "-F", "%t %P", "-C", &count.to_string()];
        let mut lines = mosquitto.spawn(version, &[arguments, &options].concat()).lines();
        lines.sort();
        Vec::from_iter(lines.iter().map(|line| line.trim_end().to_owned()))
    };
    let all = [
        "meters/delayed%0D",
        "meters/plain",
        "meters/property note:two%0Alines",
        "meters/retained%0D",
        "meters/will%EF%BF%BF",
    ];
    assert_eq!(receive("mqttv5", 5, &["-c", "-i", "screen", "-t", "none"]), all);
    assert_eq!(receive("mqttv311", 1, &["-t", "meters/#"]), ["meters/retained%0D"]);
    let replayed = receive("mqttv311", 5, &["-t", "$s/earliest/meters/#"]);
    assert_eq!(replayed, all.map(|line| line.split(' ').next().unwrap()));
    let operator = Operator::login(&mosquitto.broker);
    operator.delete("/api/retained-msg?topicName=meters/retained%0D").ok();
    assert_eq!(operator.get("/api/retained-msg?pageSize=1").ok()["data"], serde_json::json!([]));
}

/// WIL-1: Wills in every protocol version.
#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn the_will_of_a_killed_mosquitto_sub_is_published() {
    let mosquitto = MosquittoClients::new();
    let mut subscriber = Client::connect(&mosquitto.broker, &Connect::v311("subscriber"));
    subscriber.subscribe("will", 1);
    for version in VERSIONS {
        let will = ["--will-topic", "will", "--will-payload", version, "--will-qos", "1"];
        drop(mosquitto.subscribe(version, &will));
        assert_eq!(subscriber.recv_and_ack().payload(), version);
    }
}

/// SES-6: a persistent mosquitto_sub receives the messages that it missed, even after a crash of
/// the broker.
#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn mosquitto_sub_resumes_its_session() {
    let mut mosquitto = MosquittoClients::new();
    for version in VERSIONS {
        let v5: &[&str] = if version == "mqttv5" { &["-x", "300"] } else { &[] };
        let session = [&["-c", "-i", version, "-q", "2", "-t", "s"], v5].concat();
        let mut first = mosquitto.command("mosquitto_sub", version, &session);
        let first = first.arg("-E").output().unwrap();
        assert!(first.status.success(), "{}", text(&first));
        for qos in ["1", "2"] {
            mosquitto.publish(version, &["-t", "s", "-q", qos, "-m", qos]);
        }
        mosquitto.broker.kill_and_restart();
        let extra_args = ["-C", "2", "-W", "15", "-F", "%q %p"];
        let reconnected = mosquitto.spawn(version, &[&session[..], &extra_args[..]].concat());
        assert_eq!(reconnected.lines(), ["1 1", "2 2"], "{version}");
    }
}

/// Content type, response topic, correlation data and user properties.
#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn mosquitto_clients_exchange_properties() {
    let mosquitto = MosquittoClients::new();
    let publish = [
        "-t",
        "p",
        "-q",
        "1",
        "-r",
        "-m",
        "with",
        "-D",
        "publish",
        "content-type",
        "text/plain",
        "-D",
        "publish",
        "response-topic",
        "answers",
        "-D",
        "publish",
        "correlation-data",
        "c-1",
        "-D",
        "publish",
        "user-property",
        "k",
        "v",
        "-D",
        "publish",
        "user-property",
        "k",
        "w",
    ];
    mosquitto.publish("mqttv5", &publish);
    let arguments = ["-W", "15", "-t", "p", "-C", "1", "-F", "%p|%C|%R|%D|%P"];
    assert_eq!(
        mosquitto.spawn("mqttv5", &arguments).lines(),
        ["with|text/plain|answers|c-1|k:v k:w"]
    );
}

/// The broker accepts a certificate from its trusted authority. It rejects clients without a
/// certificate, with one from another authority, and with a revoked one.
#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn mosquitto_clients_authenticate_with_certificates() {
    require_mosquitto_clients();
    let authority = Authority::new();
    let valid = authority.device("valid", 1);
    let revoked = authority.device("revoked", 2);
    let other = Authority::new().device("other", 1);
    for (name, certificate) in [("valid", &valid), ("revoked", &revoked), ("other", &other)] {
        authority.write(&format!("{name}.pem"), &certificate.pem);
        authority.write(&format!("{name}_key.pem"), &certificate.key.serialize_pem());
    }
    let revocations = authority.write("crl.pem", &authority.revocations(&[&revoked]));
    let port = free_port();
    let broker = Start::new()
        .env("LISTENER_SSL_ENABLED", true)
        .env("LISTENER_SSL_BIND_ADDRESS", "127.0.0.1")
        .env("LISTENER_SSL_BIND_PORT", port)
        .env("LISTENER_SSL_PEM_CERT", server_certificate().file("server.pem"))
        .env("LISTENER_SSL_PEM_KEY", server_certificate().file("server_key.pem"))
        .env("LISTENER_SSL_CLIENT_AUTH", "required")
        .env("LISTENER_SSL_PEM_CA", authority.path("ca.pem").display())
        .env("LISTENER_SSL_PEM_CRL", revocations.display())
        .start();
    let publish = |version: &str, tls: &str, certificate: Option<&str>| {
        let mut command = Command::new("mosquitto_pub");
        command.args(["-h", "localhost", "-p", &port.to_string(), "-V", version]);
        command.args(["--cafile", &server_certificate().file("server.pem"), "--tls-version", tls]);
        command.args(["-t", "t", "-q", "1", "-r", "-m", version]);
        if let Some(name) = certificate {
            command.arg("--cert").arg(authority.path(&format!("{name}.pem")));
            command.arg("--key").arg(authority.path(&format!("{name}_key.pem")));
        }
        command.output().unwrap()
    };
    for version in VERSIONS {
        for tls in ["tlsv1.2", "tlsv1.3"] {
            let output = publish(version, tls, Some("valid"));
            assert!(output.status.success(), "{version} {tls}: {}", text(&output));
        }
    }
    let mut subscriber = Client::connect(&broker, &Connect::v311("subscriber"));
    subscriber.subscribe("t", 1);
    assert_eq!(subscriber.recv_and_ack().payload(), "mqttv5");
    for tls in ["tlsv1.2", "tlsv1.3"] {
        for certificate in [None, Some("other"), Some("revoked")] {
            let output = publish("mqttv311", tls, certificate);
            assert!(!output.status.success(), "{certificate:?} {tls}: {}", text(&output));
        }
    }
    broker.eventually("six rejected connections are counted", |broker| {
        let line = "listenerHandshakeFailures_total{listener=\"ssl\",cause=\"certificate\"} 6\n";
        broker.scrape().contains(line)
    });
}
