//! `sluice ctl`, the command line for the REST API.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;

use rustix::process::Signal;
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{LocalModes, tcgetattr};
use serde_json::{Value, json};
use sluice_harness::http_service::HttpService;
use sluice_harness::operator::{self, Operator, PASSWORD};
use sluice_harness::programs::text;
use sluice_harness::support::{Broker, Client, Connect, TIMEOUT};
use tempfile::TempDir;

/// Runs `sluice ctl` against one broker, with a temporary folder for the stored logins.
pub(crate) struct Ctl {
    pub(crate) folder: TempDir,
    url: String,
}

impl Ctl {
    pub(crate) fn new(broker: &Broker) -> Self {
        Self { folder: TempDir::new().unwrap(), url: format!("http://{}", broker.http_address()) }
    }

    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sluice"));
        command
            .env_clear()
            .env("XDG_CONFIG_HOME", self.folder.path())
            .arg("ctl")
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command
    }

    /// Runs a command with this text on standard input.
    pub(crate) fn run_with(&self, arguments: &[&str], input: &str) -> Output {
        let mut child = self.command(arguments).spawn().unwrap();
        // The command may exit without reading its input.
        let _written = child.stdin.take().expect("stdin is a pipe").write_all(input.as_bytes());
        child.wait_with_output().unwrap()
    }

    /// Expects success, and returns what the command prints.
    #[track_caller]
    pub(crate) fn run(&self, arguments: &[&str]) -> String {
        let output = self.run_with(arguments, "");
        assert!(output.status.success(), "{arguments:?}: {}", text(&output));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Expects one JSON value.
    #[track_caller]
    fn json(&self, arguments: &[&str]) -> Value {
        let printed = self.run(&[&["--json"], arguments].concat());
        serde_json::from_str(&printed).unwrap_or_else(|error| panic!("{error}: {printed}"))
    }

    /// Expects this exit code and a message on standard error.
    #[track_caller]
    pub(crate) fn fails(&self, arguments: &[&str], code: i32, message: &str) {
        let output = self.run_with(arguments, "");
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {}", text(&output));
        assert!(error.contains(message) && output.stdout.is_empty(), "{}", text(&output));
    }

    #[track_caller]
    pub(crate) fn log_in(&self) {
        let output = self.run_with(&["login", "--url", &self.url], &format!("{PASSWORD}\n"));
        assert!(output.status.success(), "{}", text(&output));
    }
}

/// ADM-8: each command prints human-readable output, or JSON with `--json`.
#[test]
fn ctl_shows_and_controls_a_broker() {
    let start = operator::setup_basic().env("SECURITY_ALLOW_ANONYMOUS", "true");
    let broker = start.allow_log("anonymous access").start();
    let ctl = Ctl::new(&broker);
    ctl.log_in();
    let mut client = Client::connect(&broker, &Connect::v5("sensor-17").persistent());
    client.subscribe("plant/+/command", 1);
    client.retain("plant/17/state", "running");
    broker.eventually("the status shows one client and one session", |_| {
        ctl.run(&["status"]).contains("1 clients, 1 sessions")
    });
    assert_eq!(ctl.json(&["status"])["status"], "UP");

    let list = ctl.run(&["clients", "list", "--connected"]);
    let rows: Vec<&str> = list.lines().collect();
    assert!(rows[0].starts_with("CLIENT") && rows[1].starts_with("sensor-17"), "{list}");
    assert_eq!(ctl.json(&["clients", "list", "sensor"])["totalElements"], 1);
    assert!(ctl.run(&["clients", "list", "--all"]).lines().any(|row| row.starts_with("sensor-17")));
    assert_eq!(ctl.json(&["clients", "list", "--all", "sensor"])["clientId"], "sensor-17");
    assert!(ctl.run(&["clients", "show", "sensor-17"]).contains("messages in flight  0 of "));
    assert_eq!(ctl.json(&["topics", "match", "plant/17/command"])["total"], 1);
    assert!(ctl.run(&["topics", "subscriptions"]).contains("sensor-17  plant/+/command  1"));
    client.subscribe("$share/workers/jobs/#", 1);
    assert!(ctl.run(&["topics", "shared"]).contains("workers  jobs/#  1"));
    let published = ctl.run_with(&["publish", "plant/17/command"], "stop\n");
    assert!(text(&published).contains("published"), "{}", text(&published));
    assert_eq!(client.recv_and_ack().payload(), "stop\n");
    assert_eq!(ctl.json(&["publish", "nobody/listens", "m"])["reasonCode"], 16);

    assert_eq!(ctl.run(&["clients", "disconnect", "sensor-17"]), "disconnected\n");
    client.expect_disconnect(&[0x98]);
    broker.eventually("the reason is shown", |_| {
        ctl.run(&["clients", "show", "sensor-17"]).contains("administrative action")
    });
    assert_eq!(ctl.run(&["--json", "clients", "remove", "sensor-17"]), "");
    assert_eq!(ctl.run_with(&["clients", "show", "sensor-17"], "").status.code(), Some(3));
    ctl.fails(&["clients", "show", "sensor-18"], 3, "session");

    assert!(ctl.run(&["retained", "list", "plant/#"]).contains("plant/17/state"));
    assert!(ctl.run(&["retained", "list", "--all"]).contains("plant/17/state"));
    assert_eq!(ctl.run(&["retained", "get", "plant/17/state"]), "running");
    ctl.run(&["retained", "delete", "plant/17/state"]);
    ctl.fails(&["retained", "get", "plant/17/state"], 3, "retained message");

    let create = ["credentials", "create", "pumps", "--username", "pump", "--publish", "plant/#"];
    assert!(ctl.run_with(&create, "s3cret\n").status.success());
    let mut pump = Client::connect(&broker, &Connect::v5("p").user("pump").password("s3cret"));
    assert_eq!(pump.publish("other", "m", 1), 0x87);
    let access = ["access", "p", "publish", "other", "--username", "pump"];
    assert!(ctl.run(&access).starts_with("denied: "));
    assert!(ctl.run(&["access", "p", "publish", "other"]).starts_with("allowed: "), "anonymous");
    assert_eq!(ctl.json(&["credentials", "list"])["totalElements"], 1);
    ctl.run(&["credentials", "delete", "pumps"]);
    pump.expect_disconnect(&[0x87]);

    broker.eventually("the dropped message is listed", |_| {
        ctl.run(&["drops"]).contains("nobody/listens")
    });
    assert!(ctl.run(&["settings", "--changed", "bind_port"]).contains("listener.tcp.bind_port"));
    assert_eq!(ctl.run(&["log-level", "debug"]), "debug\n");

    let mut client = Client::connect(&broker, &Connect::v5("sensor-18"));
    let nodes = ctl.json(&["nodes", "list"]);
    let node = nodes[0]["nodeId"].as_str().unwrap();
    ctl.fails(&["nodes", "drain", "unknown"], 3, "node");
    ctl.fails(&["nodes", "drain", node], 1, "force");
    assert!(ctl.run(&["nodes", "drain", node, "--force"]).ends_with("drained\n"));
    client.expect_disconnect(&[0x9C]);
    assert!(ctl.run(&["nodes", "list"]).contains("DRAINING"));
    assert_eq!(ctl.run(&["nodes", "resume", node]), "resumed\n");
    broker.eventually("the change is in the audit log", |_| {
        ctl.run(&["audit-log"]).contains("log level changed")
    });
}

/// SEC-11: `credentials import` accepts files of any size, checks them first, and can resume from a
/// given line.
#[test]
fn ctl_imports_credentials_from_a_file() {
    let broker = operator::setup_basic().start();
    let ctl = Ctl::new(&broker);
    ctl.log_in();
    let path = ctl.folder.path().join("devices.csv");
    let import = ["credentials", "import", path.to_str().unwrap()];
    let devices: String = (1..=250).map(|n| format!("device-{n};secret-{n}\r\n")).collect();
    std::fs::write(&path, format!("\u{feff}Username;Password\r\n{devices}broken\r\n")).unwrap();
    ctl.fails(&import, 1, "Line 252: expected 2 fields, found 1");
    assert_eq!(ctl.json(&["credentials", "list"])["totalElements"], 0);
    std::fs::write(&path, format!("username;password\n{devices}")).unwrap();
    let with = |more: &[&str]| ctl.run(&[&import, more].concat());
    assert_eq!(with(&["--check"]), "the file has no errors\n");
    assert_eq!(with(&[]), "250 created, 0 updated, 0 unchanged\n");
    assert_eq!(with(&["--from-line", "202"]), "0 created, 0 updated, 50 unchanged\n");
    let connect = Connect::v5("c").user("device-250").password("secret-250");
    Client::connect(&broker, &connect).disconnect();
}

/// SEC-11: some spreadsheet programs end lines with CR only.
#[test]
fn ctl_imports_a_file_whose_lines_end_in_cr() {
    let broker = operator::setup_basic().start();
    let ctl = Ctl::new(&broker);
    ctl.log_in();
    let path = ctl.folder.path().join("devices.csv");
    let import = ["credentials", "import", path.to_str().unwrap()];
    std::fs::write(&path, "username,password\ra,p\rbroken\r").unwrap();
    ctl.fails(&import, 1, "Line 3: expected 2 fields, found 1");
    std::fs::write(&path, "username,password\ra,p\rb,q\r").unwrap();
    assert_eq!(ctl.run(&import), "2 created, 0 updated, 0 unchanged\n");
    Client::connect(&broker, &Connect::v5("c").user("b").password("q")).disconnect();
}

/// A running `sluice ctl subscribe`.
struct Subscriber {
    child: Child,
    events: mpsc::Receiver<Value>,
}

impl Subscriber {
    fn start(ctl: &Ctl, filter: &str, publisher: &str) -> Self {
        let arguments = ["--json", "subscribe", filter, "--client", publisher];
        let mut child = ctl.command(&arguments).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().expect("stdout is a pipe"));
        let (sender, events) = mpsc::sync_channel(100);
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                let event = serde_json::from_str(&line).expect("each line is a JSON value");
                // The test may have ended.
                let _sent = sender.send(event);
            }
        });
        Self { child, events }
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        let _result = self.child.kill();
        let _status = self.child.wait();
    }
}

/// ADM-9: live messages are shown with their publisher. If there are too many, some are skipped and
/// counted. An open stream does not delay the shutdown of the broker.
#[test]
fn live_messages_are_shown_and_skipped_ones_counted() {
    const MESSAGES: u64 = 1000;
    let mut broker = operator::setup().start();
    let ctl = Ctl::new(&broker);
    ctl.log_in();
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    let subscriber = Subscriber::start(&ctl, "t/#", "publisher");
    broker.eventually("the subscription has begun", |_| {
        publisher.publish("t/first", "m", 1);
        subscriber.events.try_recv().is_ok_and(|event| event["clientId"] == "publisher")
    });
    Client::connect(&broker, &Connect::v5("other")).publish("t/other", "not shown", 1);
    publisher.publish("other", "not shown", 1);
    for number in 0..MESSAGES {
        publisher.publish("t/fast", number.to_string(), 0);
    }
    let (mut shown, mut skipped) = (0, 0);
    // `skipped` may also include messages on `t/first`, so the sum can exceed `MESSAGES`.
    while shown + skipped < MESSAGES {
        let event = subscriber.events.recv_timeout(TIMEOUT).expect("the stream continues");
        match event["count"].as_u64() {
            Some(count) => skipped += count,
            None if event["topic"] == "t/fast" => shown += 1,
            None => assert_eq!(event["topic"], "t/first"),
        }
    }
    assert!(shown > 0 && skipped > 0, "{shown} shown, {skipped} skipped");
    broker.stop();
    let next = subscriber.events.recv_timeout(TIMEOUT);
    assert_eq!(next, Err(mpsc::RecvTimeoutError::Disconnected), "the stream has ended");
}

/// ADM-8: blocks, authentication providers and accounts can be managed without a browser.
#[test]
fn ctl_controls_access() {
    let broker = operator::setup().start();
    let ctl = Ctl::new(&broker);
    ctl.log_in();
    let mut client = Client::connect(&broker, &Connect::v5("sensor-17"));
    ctl.run(&["blocks", "add", "sensor-17", "--reason", "stolen"]);
    client.expect_disconnect(&[0x98]);
    assert!(ctl.run(&["blocks", "list"]).contains("stolen"));
    ctl.run(&["blocks", "delete", "sensor-17"]);
    Client::connect(&broker, &Connect::v5("sensor-17")).disconnect();

    assert!(ctl.run(&["providers", "select", "MQTT_BASIC"]).contains("MQTT_BASIC  true"));
    ctl.run(&["providers", "reset"]);
    assert!(ctl.run(&["providers", "list"]).contains("MQTT_BASIC  false"));

    assert!(
        ctl.run_with(&["accounts", "save", "guest", "--role", "viewer"], "p\n").status.success()
    );
    assert!(ctl.run(&["accounts", "list"]).contains("guest  VIEWER"));
    let guest = Operator::login_as(&broker, "guest", "p");
    ctl.run(&["accounts", "delete", "guest"]);
    guest.get("/api/overview").refused(401);
    assert!(ctl.json(&["certificates"])["data"].is_array());
}

/// ADM-8: scripts can distinguish errors by the exit code.
#[test]
fn ctl_reports_errors_with_exit_codes() {
    let broker = operator::setup().start();
    let ctl = Ctl::new(&broker);
    let url = ctl.url.as_str();
    ctl.fails(&["status", "--url", url], 4, "sluice ctl login");
    let wrong = ctl.run_with(&["login", "--url", url], "wrong\n");
    assert_eq!(wrong.status.code(), Some(4), "{}", text(&wrong));
    assert!(text(&wrong).contains("password"), "{}", text(&wrong));
    ctl.fails(&["status", "--url", "http://127.0.0.1:1"], 1, "no response from http://127.0.0.1:1");
    ctl.fails(&["clients", "list", "--connected", "--offline"], 2, "--offline");
    ctl.log_in();
    ctl.fails(&["publish", "a/#", "m"], 1, "topic");
    ctl.fails(&["clients", "disconnect", "unknown"], 3, "connection");
    // The stored token is used only for the URL that was given at login.
    ctl.fails(&["status", "--url", &url.replace("127.0.0.1", "localhost")], 4, "not logged in");
    ctl.run(&["logout"]);
    ctl.fails(&["status", "--url", url], 4, "not logged in");
}

/// The stored logins (`ctl.json`) contain tokens, so they must not end up in the working directory.
/// The test uses `logout`, which writes that file as `login` does, but needs no broker.
#[test]
fn logins_are_never_stored_in_the_working_directory() {
    let ctl = Ctl { folder: TempDir::new().unwrap(), url: String::new() };
    let log_out = |variables: &[(&str, &str)]| {
        let mut command = ctl.command(&["logout"]);
        command.env_clear().envs(variables.iter().copied()).current_dir(ctl.folder.path());
        let output = command.output().unwrap();
        assert_eq!(std::fs::read_dir(ctl.folder.path()).unwrap().count(), 0, "{variables:?}");
        output
    };
    let home = TempDir::new().unwrap();
    for invalid in ["", "relative"] {
        let output =
            log_out(&[("XDG_CONFIG_HOME", invalid), ("HOME", home.path().to_str().unwrap())]);
        assert!(output.status.success(), "{}", text(&output));
        assert!(home.path().join(".config/sluice/ctl.json").exists());
    }
    for output in [log_out(&[]), log_out(&[("HOME", "")])] {
        assert_eq!(output.status.code(), Some(1), "{}", text(&output));
        assert!(text(&output).contains("set HOME or XDG_CONFIG_HOME"), "{}", text(&output));
    }
}

fn log_in_at_terminal(ctl: &Ctl, input: &str) -> (Output, String) {
    run_at_terminal(ctl, &["login"], input)
}

/// Runs a command in a terminal, and types `input` when it asks for the password. Returns the result,
/// and what the terminal has shown.
fn run_at_terminal(ctl: &Ctl, arguments: &[&str], input: &str) -> (Output, String) {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY;
    let master = openpt(flags).unwrap();
    unlockpt(&master).unwrap();
    let terminal = ioctl_tiocgptpeer(&master, flags).unwrap();
    // If a shell starts the tests in the background, SIGINT is ignored, and child processes inherit
    // that. `env` restores the default action.
    let child = Command::new("env")
        .args(["-i", "--default-signal=INT"])
        .arg(format!("XDG_CONFIG_HOME={}", ctl.folder.path().display()))
        .args([env!("CARGO_BIN_EXE_sluice"), "ctl", "--url", &ctl.url])
        .args(arguments)
        .stdout(Stdio::piped())
        .stdin(terminal.try_clone().unwrap())
        .stderr(terminal.try_clone().unwrap())
        // Ctrl-C signals the whole process group, which must not include the test.
        .process_group(0)
        .spawn()
        .unwrap();
    let mut master = File::from(master);
    let mut shown = Vec::new();
    while !shown.ends_with(b": ") {
        let mut byte = [0];
        master.read_exact(&mut byte).unwrap();
        shown.extend(byte);
    }
    master.write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(
        tcgetattr(&terminal).unwrap().local_modes.contains(LocalModes::ECHO | LocalModes::ISIG)
    );
    drop(terminal);
    // Reading from a closed terminal ends with an error.
    let _closed = master.read_to_end(&mut shown);
    (output, String::from_utf8(shown).unwrap())
}

/// ADM-8: the terminal does not echo passwords, and echo is restored afterwards, even after Ctrl-C.
#[test]
fn ctl_asks_for_passwords_without_showing_them() {
    let broker = operator::setup().start();
    let ctl = Ctl::new(&broker);
    let (output, shown) = log_in_at_terminal(&ctl, &format!("{PASSWORD}\n"));
    assert!(output.status.success(), "{shown}");
    assert_eq!(shown, format!("Password for admin at {}: \r\n", ctl.url));
    let (output, shown) = log_in_at_terminal(&ctl, "begun\u{3}");
    assert_eq!(output.status.signal(), Some(Signal::INT.as_raw()), "{shown}");
    assert!(!shown.contains("begun"), "{shown}");
    let (output, shown) = log_in_at_terminal(&ctl, "\u{4}");
    assert!(output.status.code() == Some(1) && shown.contains("no password"), "{shown}");
}

#[test]
fn a_command_in_a_terminal_needs_no_stored_login() {
    let broker = operator::setup().allow_log("login").start();
    let ctl = Ctl::new(&broker);
    let create = ["credentials", "create", "pump", "--username", "pump", "--password", "p"];
    let (output, shown) = run_at_terminal(&ctl, &create, "wrong\n");
    assert_eq!(output.status.code(), Some(4), "{shown}");
    let (output, shown) = run_at_terminal(&ctl, &create, &format!("{PASSWORD}\n"));
    assert!(output.status.success() && shown.starts_with("Password for admin"), "{shown}");
    ctl.fails(&["credentials", "list", "--url", &ctl.url], 4, "not logged in");
    ctl.log_in();
    assert!(ctl.run(&["credentials", "list"]).contains("pump"));
}

#[test]
fn the_stored_login_applies_to_a_url_with_a_trailing_slash() {
    let broker = operator::setup().start();
    let ctl = Ctl::new(&broker);
    ctl.log_in();
    ctl.run(&["clients", "list", "--url", &format!("{}/", ctl.url)]);
}

/// INT-8: `ctl` creates, tests, pauses, resumes, rewinds and deletes an integration, and manages
/// its dead letters.
#[test]
fn integrations_are_managed_on_the_command_line() {
    let service = HttpService::start(|request| match request.body.contains("invalid") {
        true => (400, "no such product".to_owned()),
        false => (200, String::new()),
    });
    let count =
        |text| service.requests().iter().filter(|request| request.body.contains(text)).count();
    let broker = operator::setup().start();
    let ctl = Ctl::new(&broker);
    ctl.log_in();
    let run = |arguments: &[&str]| ctl.run(&[&["integrations"], arguments].concat());
    let show = || ctl.json(&["integrations", "show", "shop"]);
    let url = format!("http://127.0.0.1:{}/", service.port());
    run(&["create", "shop", "--topic", "#", "--target-url", &url]);
    // `test` sends an example message, whose ID is always `0-0-0`.
    assert!(run(&["test", "shop", "--send"]).contains("0-0-0"));
    assert_eq!(count("\"0-0-0\""), 1);
    let preview = run(&["test", "shop", "--topic", "shelf/7", "--payload", "salt & pepper"]);
    assert!(preview.contains("shelf/7") && preview.contains("salt & pepper"), "{preview}");

    run(&["pause", "shop"]);
    broker.eventually("the integration is paused", |_| show()["status"]["state"] == "PAUSED");
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    publisher.publish("t", "apple", 1);
    publisher.publish("t", "invalid", 1);
    broker.eventually("the messages wait", |_| show()["status"]["lagMessages"] == 2);
    let list = run(&["list"]);
    let row: Vec<&str> = list.lines().nth(1).unwrap().split_whitespace().take(6).collect();
    assert_eq!(row, ["shop", "HTTP", "PAUSED", "0", "0", "2"], "{list}");
    for shown in [list, run(&["show", "shop"])] {
        assert!(shown.contains("in 6d23h"), "the time until data loss is missing: {shown}");
    }

    run(&["resume", "shop"]);
    broker.eventually("the invalid message is a dead letter", |_| {
        run(&["dead-letters", "shop"]).contains("no such product")
    });
    ctl.fails(&["integrations", "dead-letters", "shop", "--send"], 1, "0 sent, 1 rejected again");
    assert_eq!(count("invalid"), 2);
    run(&["dead-letters", "shop", "--delete"]);
    assert_eq!(show()["deadLetters"], 0);
    run(&["rewind", "shop", "1h"]);
    broker.eventually("the valid message arrives again", |_| count("apple") == 2);
    run(&["rewind", "shop", "2020-01-01T08:00:00+01:00"]);
    broker.eventually("the valid message arrives a third time", |_| count("apple") >= 3);
    run(&["delete", "shop"]);
    assert_eq!(ctl.json(&["integrations", "list"])["totalElements"], 0);
}

/// INT-3, INT-8
#[test]
fn a_single_dead_letter_can_be_shown_resent_and_deleted() {
    let service = HttpService::start(|request| {
        let is_accepted = request.body.is_empty() || request.line.contains("/repaired");
        (if is_accepted { 200 } else { 400 }, String::new())
    });
    let broker = operator::setup().start();
    let ctl = Ctl::new(&broker);
    ctl.log_in();
    let url = format!("http://127.0.0.1:{}/", service.port());
    ctl.run(&["integrations", "create", "shop", "--topic", "#", "--target-url", &url]);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    for payload in ["apple", "pear", "plum"] {
        publisher.publish("fruit", payload, 1);
    }
    let list = ["integrations", "dead-letters", "shop"];
    let numbers = || -> Vec<String> {
        let page = ctl.json(&list);
        page["data"].as_array().unwrap().iter().map(|letter| letter["number"].to_string()).collect()
    };
    broker.eventually("all messages are rejected", |_| numbers().len() == 3);
    let [apple, pear, plum] = <[String; 3]>::try_from(numbers()).unwrap();
    let show_pear = [&list[..], &[pear.as_str()]].concat();
    let send_pear = [&show_pear[..], &["--send"]].concat();
    let shown = ctl.run(&show_pear);
    assert!(["pear", "fruit", "status 400"].iter().all(|text| shown.contains(text)), "{shown}");

    ctl.fails(&send_pear, 1, "rejected again");
    ctl.run(&["integrations", "edit", "shop", "--target-url", &format!("{url}repaired")]);
    assert_eq!(ctl.run(&send_pear), "1 sent\n");
    assert!(service.requests().pop().unwrap().body.contains("pear"));
    ctl.fails(&show_pear, 3, "not found");
    ctl.run(&[&list[..], &[apple.as_str(), "--delete"]].concat());
    assert_eq!(numbers(), [plum]);
}

/// INT-5, INT-8: `edit` changes only the settings that it is given, and keeps the secrets.
#[test]
fn editing_an_integration_keeps_its_other_settings() {
    let service = HttpService::start(|_| (200, String::new()));
    let broker = operator::setup().start();
    let ctl = Ctl::new(&broker);
    ctl.log_in();
    let run = |arguments: &[&str]| ctl.run(&[&["integrations"], arguments].concat());
    let file = ctl.folder.path().join("settings.json");
    let file = file.to_str().unwrap();
    let write = |settings: Value| std::fs::write(file, settings.to_string()).unwrap();
    let url = format!("http://127.0.0.1:{}/", service.port());
    let client = json!({
        "credentials": { "type": "bearer", "token": "secret" },
        "headers": { "X-Api-Key": "key", "X-Old-Key": "old", "X-Site": "north" },
    });
    write(json!({ "condition": "false", "clientConfiguration": client }));
    run(&["create", "shop", "--topic", "a", "--target-url", &url, "--file", file]);
    run(&["pause", "shop"]);
    ctl.fails(&["integrations", "restart", "shop"], 1, "shop is paused");

    let client = json!({ "headers": { "X-Site": "south", "X-Old-Key": null } });
    write(json!({ "condition": null, "clientConfiguration": client }));
    assert!(run(&["edit", "shop", "--file", file, "--dry-run"]).contains("south"));
    assert!(run(&["show", "shop"]).contains("north"));
    run(&["edit", "shop", "--file", file, "--topic", "b", "--rename", "store"]);
    run(&["edit", "store", "--target-url", &format!("{url}new")]);
    assert_eq!(ctl.json(&["integrations", "show", "store"])["enabled"], false);
    run(&["resume", "store"]);
    Client::connect(&broker, &Connect::v5("publisher")).publish("b", "apple", 1);
    let find = || service.requests().into_iter().find(|request| request.body.contains("apple"));
    broker.eventually("the message has arrived", |_| find().is_some());
    let request = find().unwrap();
    assert_eq!(request.line, "POST /new HTTP/1.1");
    let headers = ["authorization", "x-api-key", "x-site"].map(|name| request.header(name));
    assert_eq!(headers, [Some("Bearer secret"), Some("key"), Some("south")]);
    assert_eq!(request.header("x-old-key").unwrap_or_default(), "");

    let edit = ["integrations", "edit", "store"];
    ctl.fails(&[&edit[..], &["--target-url", &ctl.url]].concat(), 1, "enter this secret again");
    let port = broker.address().port();
    write(json!({ "clientConfiguration": { "host": "127.0.0.1", "port": port, "clientId": "c" } }));
    let bridge = ctl.json(&[&edit[..], &["--type", "mqtt", "--file", file]].concat());
    assert_eq!(bridge["configuration"]["topicFilters"], json!(["b"]));
}

#[test]
fn a_target_cannot_send_control_characters_to_the_terminal() {
    let service = HttpService::start(|request| match request.body.is_empty() {
        true => (200, String::new()),
        false => (503, "busy\x1b[2J".to_owned()),
    });
    let broker = operator::setup().start();
    let ctl = Ctl::new(&broker);
    ctl.log_in();
    let url = format!("http://127.0.0.1:{}/", service.port());
    ctl.run(&["integrations", "create", "shop", "--topic", "#", "--target-url", &url]);
    ctl.fails(&["integrations", "test", "shop", "--send"], 1, r"busy\u{1b}[2J");
}

/// INT-8: an integration obeys `Retry-After`, and `restart` ends the wait.
#[test]
fn restarting_an_integration_ends_the_retry_after_delay() {
    let is_busy = AtomicBool::new(true);
    let service = HttpService::start(move |request| {
        let is_busy = !request.body.is_empty() && is_busy.swap(false, Ordering::SeqCst);
        (if is_busy { 429 } else { 200 }, String::new())
    });
    service.add_header("Retry-After: 3000");
    let broker = operator::setup().start();
    let ctl = Ctl::new(&broker);
    ctl.log_in();
    let url = format!("http://127.0.0.1:{}/", service.port());
    let created =
        ctl.json(&["integrations", "create", "shop", "--topic", "#", "--target-url", &url]);
    let status = || ctl.json(&["integrations", "show", "shop"])["status"].clone();
    Client::connect(&broker, &Connect::v5("publisher")).publish("t", "1", 1);
    broker.eventually("the integration waits", |_| status()["state"] == "RETRYING");
    let earliest = created["createdTime"].as_u64().unwrap() + 3_000_000;
    assert!(status()["nextAttempt"].as_u64() >= Some(earliest), "{}", status());
    ctl.run(&["integrations", "restart", "shop"]);
    broker.eventually("the message is sent", |_| status()["sent"] == 1);
}

/// INT-8: `--topic` is optional with `--file`, and replaces the topic filters in the file.
#[test]
fn an_integration_takes_its_topic_filters_from_the_file() {
    let broker = operator::setup().start();
    let ctl = Ctl::new(&broker);
    ctl.log_in();
    let file = ctl.folder.path().join("bridge.json");
    let create = |name: &str, filters: Value, options: &[&str]| {
        let client = json!({
            "host": "127.0.0.1", "port": broker.address().port(), "clientId": name,
            "receiveTopicFilters": ["commands/#"],
        });
        let configuration = json!({ "topicFilters": filters, "clientConfiguration": client });
        std::fs::write(&file, configuration.to_string()).unwrap();
        let path = file.to_str().unwrap();
        let command = ["integrations", "create", name, "--type", "MQTT", "--file", path];
        ctl.json(&[command.as_slice(), options].concat())["configuration"]["topicFilters"].clone()
    };
    assert_eq!(create("receiver", json!([]), &[]), json!([]));
    assert_eq!(create("kept", json!(["a/#"]), &[]), json!(["a/#"]));
    assert_eq!(create("replaced", json!(["a/#"]), &["--topic", "b/#"]), json!(["b/#"]));
    ctl.fails(&["integrations", "create", "shop", "--target-url", &ctl.url], 2, "--topic");
}

#[test]
fn a_node_reports_its_version_and_commit() {
    let version = env!("CARGO_PKG_VERSION");
    let commit = option_env!("SLUICE_COMMIT").unwrap_or("unknown");
    let broker = operator::setup().start();
    let ctl = Ctl::new(&broker);
    ctl.log_in();
    assert!(ctl.run(&["nodes", "list"]).trim_end().ends_with(commit));
    let info = Operator::anonymous(&broker).get("/actuator/info").ok();
    for build in [&ctl.json(&["nodes", "list"])[0], &info["build"]] {
        assert_eq!([&build["version"], &build["commit"]], [version, commit]);
    }
    let metric = format!("sluice_build_info{{version={version:?},commit={commit:?}}} 1");
    assert!(broker.scrape().contains(&metric), "{metric}");
    assert!(broker.log().contains(&format!("commit={commit:?}")));
}
