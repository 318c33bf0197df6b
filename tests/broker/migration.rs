//! `sluice import`: migration from a real Mosquitto installation.

use std::ffi::OsStr;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;
use std::process::{Command, Output, Stdio};

use tempfile::TempDir;

use crate::mosquitto::Mosquitto;
use crate::support::{AckKind, Broker, Client, Connect, Level, Packet, Start, prop, wire};
use crate::third_party_clients::{skipped, text};

/// The user and group ID of `nobody`.
const NOBODY: u32 = 65_534;

const ACL: &str = "topic read public/#
user pump
topic deny plant/secret/#
topic readwrite plant/#
user office
topic read plant/#
pattern readwrite own/%u/%c/#
";

/// Creates the users `pump` and `office`. Returns `false` if Mosquitto is not installed.
fn create_users(folder: &Path) -> bool {
    let file = folder.join("passwd");
    std::fs::write(&file, "").unwrap();
    [("sha512", "pump", "s3cret"), ("sha512-pbkdf2", "office", "a b:c")].iter().all(
        |(algorithm, user, password)| {
            let mut command = Command::new("mosquitto_passwd");
            command.args(["-H", algorithm, "-b"]).arg(&file).args([user, password]);
            command.status().is_ok_and(|status| status.success())
        },
    )
}

fn pump(connect: Connect) -> Connect {
    connect.user("pump").password("s3cret")
}

fn office(connect: Connect) -> Connect {
    connect.user("office").password("a b:c")
}

fn import(broker: &Broker, mosquitto: &Mosquitto, options: &[&str]) -> Output {
    run_import(broker, "mosquitto", mosquitto.config_file(), options)
}

/// Runs `sluice import` with the storage of this broker.
pub(crate) fn run_import(
    broker: &Broker,
    source: &str,
    from: impl AsRef<OsStr>,
    options: &[&str],
) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sluice"));
    command
        .env_clear()
        .envs(broker.storage_settings())
        .args(["import", source])
        .arg(from)
        .args(options)
        .stdin(Stdio::null())
        .output()
        .unwrap()
}

/// Every session receives its queued messages, users keep their passwords and rules, and nothing is
/// overwritten.
#[test]
fn everything_is_imported_from_mosquitto() {
    let folder = TempDir::new().unwrap();
    if !create_users(folder.path()) {
        return skipped("mosquitto_passwd");
    }
    std::fs::write(folder.path().join("acl"), ACL).unwrap();
    let path = folder.path().display();
    let settings = format!(
        "allow_anonymous false\npassword_file {path}/passwd\nacl_file {path}/acl\npersistence true\n\
         persistence_location {path}/\nmax_queued_messages 5000\npersistent_client_expiration 2w\n\
         retain_available true"
    );
    let Some(mut mosquitto) = Mosquitto::start(folder, &settings) else {
        return skipped("mosquitto");
    };

    // This client leaves a QoS 2 exchange unfinished, and a QoS 1 message unacknowledged.
    let screen = office(Connect::v311("screen").persistent());
    let mut client = mosquitto.connect(&screen);
    client.subscribe("plant/#", 2);
    let mut publisher = mosquitto.connect(&pump(Connect::v5("publisher").persistent()));
    publisher.publish("plant/a", "acknowledged", 2);
    client.take();
    publisher.publish("plant/a", "received", 2);
    let received = client.expect_publish().id;
    client.send(&wire::ack(5, received));
    assert_eq!(client.acknowledged(AckKind::Pubrel, received), 0);
    publisher.publish("plant/a", "sent", 1);
    let sent = client.expect_publish().id;
    client.reset();

    // Messages for offline clients, with and without properties.
    let v5_connect = office(Connect::v5("five").resume().expiry(3600));
    let mut client = mosquitto.connect(&v5_connect);
    client.subscribe_with(&[(b"plant/+", 1)], &prop::subscription_id(7));
    client.disconnect();
    for number in 0..40 {
        publisher.publish("plant/b", number.to_string(), 1);
    }
    let properties = [prop::user("k", "v"), prop::u32(2, 1000)].concat();
    publisher.publish_with("plant/c", "with properties", 1 << 1, &properties);
    publisher.retain("plant/r", "retained");
    // A QoS 2 exchange that the publisher has not completed.
    let open = wire::publish(Level::V5, 4, "plant/d", 999, &[], "once");
    publisher.send(&open);
    assert_eq!(publisher.acknowledged(AckKind::Pubrec, 999), 0);
    publisher.disconnect();
    mosquitto.stop();

    let start = Start::new()
        .env("SECURITY_MQTT_BASIC_ENABLED", true)
        .env("MQTT_CLIENT_SESSION_EXPIRY_MAX_EXPIRY_INTERVAL", 0);
    let mut broker = start.start();
    broker.stop();
    let is_root = chown(broker.data(), Some(NOBODY), Some(NOBODY)).is_ok();
    let output = import(&broker, &mosquitto, &["--dry-run"]);
    let shown = text(&output);
    assert!(output.status.success() && shown.contains("Would import:\n  users: 2"), "{shown}");
    let output = import(&broker, &mosquitto, &[]);
    let shown = text(&output);
    assert!(output.status.success(), "{shown}");
    for line in ["users: 2", "persistent sessions: 3", "subscriptions: 2", "retained messages: 1"] {
        assert!(shown.contains(line), "{line} is missing in: {shown}");
    }
    check_settings(&shown);
    if let Ok(state) = std::fs::metadata(broker.data().join("state")) {
        assert!(!is_root || state.uid() == NOBODY, "the service could not use the data");
    }
    let output = import(&broker, &mosquitto, &[]);
    let shown = text(&output);
    assert!(!output.status.success() && shown.contains("--overwrite"), "{shown}");
    broker.start_again();

    // The QoS 2 exchange continues.
    let mut publisher = Client::connect(&broker, &pump(Connect::v5("publisher").persistent()));
    assert!(publisher.session_present);
    publisher.send(&wire::ack(6, 999));
    assert_eq!(publisher.acknowledged(AckKind::Pubcomp, 999), 0);

    let mut client = Client::connect(&broker, &screen);
    assert!(client.session_present);
    match client.recv() {
        Packet::Ack { kind: AckKind::Pubrel, id, .. } => assert_eq!(id, received),
        other => panic!("expected PUBREL, but got {other:?}"),
    }
    client.send(&wire::ack(7, received));
    let again = client.take();
    assert_eq!((again.payload(), again.id, again.dup), ("sent".into(), sent, true));
    let expected: Vec<String> = (0..40)
        .map(|number| number.to_string())
        .chain(["with properties", "retained", "once"].map(str::to_owned))
        .collect();
    for payload in &expected {
        let message = client.take();
        assert_eq!((message.payload(), message.dup), (payload.clone(), false));
    }

    let mut client = Client::connect(&broker, &v5_connect);
    assert!(client.session_present);
    for payload in &expected {
        let message = client.take();
        assert_eq!(message.payload(), *payload);
        assert_eq!(message.properties.subscription_ids(), [7], "{payload}");
        let has_properties = payload == "with properties";
        assert_eq!(message.properties.user().len(), usize::from(has_properties));
        assert_eq!(message.properties.number(2).is_some(), has_properties);
    }

    check_access(&broker);
}

fn check_settings(shown: &str) {
    let (settings, notes) = check_printed_settings(shown);
    assert!(settings.contains("\n        limit: 5000\n"), "{settings}");
    assert!(settings.contains("\n    ttl: 1209600\n"), "{settings}");
    assert!(notes.contains("retain_available: no counterpart"), "{notes}");
}

/// Checks that the printed settings are a valid configuration file. Returns them and the notes.
pub(crate) fn check_printed_settings(shown: &str) -> (&str, &str) {
    let (_, rest) = shown.split_once("Sluice's configuration file:\n\n").unwrap();
    let (settings, notes) = rest.split_once("\nDifferent in Sluice").unwrap();
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("sluice.yml");
    std::fs::write(&file, settings).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_sluice"));
    let output = command.env_clear().args(["check-config", "--config"]).arg(file).output().unwrap();
    assert!(output.status.success(), "{}", text(&output));
    (settings, notes)
}

fn check_access(broker: &Broker) {
    let wrong = Connect::v5("x").user("pump").password("secret");
    let mut client = Client::open(broker, Level::V5);
    client.send(&wrong.bytes());
    client.expect_connect_refused(&[0x86]);

    let mut pump_client = Client::connect(broker, &pump(Connect::v5("p")));
    let mut office_client = Client::connect(broker, &office(Connect::v5("o")));
    assert_eq!(pump_client.publish("plant/secret/x", "", 1), 0x87);
    assert_eq!(pump_client.publish("own/office/o/x", "", 1), 0x87);
    assert_eq!(office_client.publish("plant/x", "", 1), 0x87);
    // As in Mosquitto, a client may subscribe to more topics than it may read.
    assert_eq!(pump_client.subscribe("#", 1), 1);
    assert!(office_client.publish("own/office/o/x", "not for pump", 1) < 0x80);
    assert!(pump_client.publish("plant/x", "for pump", 1) < 0x80);
    assert_eq!(pump_client.take().payload(), "retained");
    assert_eq!(pump_client.take().payload(), "for pump");
}

/// Operators have to learn about this before they stop Mosquitto.
#[test]
fn a_dry_run_reports_rules_that_the_import_would_refuse() {
    let folder = TempDir::new().unwrap();
    let write = |name: &str, content: String| {
        let path = folder.path().join(name);
        std::fs::write(&path, content).unwrap();
        path.display().to_string()
    };
    let users = write("passwd", format!("pump:$6$c2FsdA==${}==\n", "A".repeat(86)));
    let rules: Vec<_> = (0..129).map(|number| format!("topic write t/{number}\n")).collect();
    let acl = write("acl", format!("user pump\n{}", rules.concat()));
    let config = write("mosquitto.conf", format!("password_file {users}\nacl_file {acl}\n"));
    let output = run_import(&Start::new().start(), "mosquitto", config, &["--dry-run"]);
    let shown = text(&output);
    assert!(!output.status.success() && shown.contains("user pump: rules has more"), "{shown}");
}
