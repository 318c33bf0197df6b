//! `sluice import`: migration from a real Mosquitto installation.

use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use sluice_harness::mosquitto::Mosquitto;
use sluice_harness::programs::{self, text};
use sluice_harness::support::wire::QOS_2;
use sluice_harness::support::{AckKind, Broker, Client, Connect, Level, Packet, Start, prop, wire};
use tempfile::TempDir;

/// The user and group ID of `nobody`.
pub(crate) const NOBODY: u32 = 65_534;

pub(crate) const ACL: &str = "topic read public/#
user pump
topic deny plant/secret/#
topic readwrite plant/#
user office
topic read plant/#
pattern readwrite own/%u/%c/#
";

/// Creates the users `pump` and `office`.
pub(crate) fn create_users(folder: &Path) {
    let file = folder.join("passwd");
    fs::write(&file, "").unwrap();
    for (algorithm, user, password) in
        [("sha512", "pump", "s3cret"), ("sha512-pbkdf2", "office", "a b:c")]
    {
        let mut command = Command::new("mosquitto_passwd");
        command.args(["-H", algorithm, "-b"]).arg(&file).args([user, password]);
        assert!(command.status().expect("mosquitto_passwd is installed").success());
    }
}

/// Starts a Mosquitto that stores its sessions and accepts all clients.
fn start_persistent(settings: &str) -> Mosquitto {
    let folder = TempDir::new().unwrap();
    let path = folder.path().display();
    let settings =
        format!("allow_anonymous true\npersistence true\npersistence_location {path}/\n{settings}");
    Mosquitto::start(folder, &settings)
}

/// Writes a configuration with this password file and ACL file, and returns its path.
pub(crate) fn write_config(folder: &Path, passwords: &str, acl: &str) -> PathBuf {
    let path = folder.display();
    let config = format!("password_file {path}/passwd\nacl_file {path}/acl\n");
    for (name, text) in [("passwd", passwords), ("acl", acl), ("mosquitto.conf", &config)] {
        fs::write(folder.join(name), text).unwrap();
    }
    folder.join("mosquitto.conf")
}

pub(crate) fn valid_user() -> String {
    format!("pump:$6$c2FsdA==${}==\n", "A".repeat(86))
}

pub(crate) fn pump(connect: Connect) -> Connect {
    connect.user("pump").password("s3cret")
}

pub(crate) fn office(connect: Connect) -> Connect {
    connect.user("office").password("a b:c")
}

fn import(broker: &Broker, mosquitto: &Mosquitto, options: &[&str]) -> Output {
    run_import(broker, "mosquitto", mosquitto.config_file(), options)
}

/// Runs `sluice import` on the storage of this broker. The broker does not read the `sluice.yml`
/// that the import writes.
pub(crate) fn run_import(
    broker: &Broker,
    source: &str,
    from: impl AsRef<OsStr>,
    options: &[&str],
) -> Output {
    let mut command = Command::new(programs::sluice());
    command
        .env_clear()
        .envs(broker.storage_settings())
        .current_dir(broker.folder())
        .args(["import", source])
        .arg(from)
        .args(options)
        .stdin(Stdio::null())
        .output()
        .unwrap()
}

/// Every session receives its queued messages, and users keep their passwords and rules. A second
/// import without `--overwrite` is refused.
#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn everything_is_imported_from_mosquitto() {
    let folder = TempDir::new().unwrap();
    create_users(folder.path());
    fs::write(folder.path().join("acl"), ACL).unwrap();
    let path = folder.path().display();
    let settings = format!(
        "allow_anonymous false\npassword_file {path}/passwd\nacl_file {path}/acl\npersistence true\n\
         persistence_location {path}/\nmax_queued_messages 5000\npersistent_client_expiration 2w\n\
         max_queued_bytes 100000000"
    );
    let mut mosquitto = Mosquitto::start(folder, &settings);

    // This client leaves a QoS 2 exchange unfinished, and a QoS 1 message unacknowledged.
    let screen = office(Connect::v311("screen").persistent());
    let mut client = mosquitto.connect(&screen);
    client.subscribe("plant/#", 2);
    let mut publisher = mosquitto.connect(&pump(Connect::v5("publisher").persistent()));
    publisher.publish("plant/a", "acknowledged", 2);
    client.recv_and_ack();
    publisher.publish("plant/a", "received", 2);
    let received = client.expect_publish().id;
    client.send(&wire::ack(5, received));
    assert_eq!(client.wait_for_ack(AckKind::Pubrel, received), 0);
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
    let properties = [prop::user("k", "v"), prop::message_expiry(1000)].concat();
    publisher.publish_with("plant/c", "with properties", 1 << 1, &properties);
    publisher.retain("plant/r", "retained");
    // A QoS 2 exchange that the publisher has not completed.
    let open = wire::publish(Level::V5, QOS_2, "plant/d", 999, &[], "once");
    publisher.send(&open);
    assert_eq!(publisher.wait_for_ack(AckKind::Pubrec, 999), 0);
    publisher.disconnect();
    mosquitto.stop();

    let start = Start::new()
        .env("SECURITY_MQTT_BASIC_ENABLED", true)
        .env("MQTT_CLIENT_SESSION_EXPIRY_MAX_EXPIRY_INTERVAL", 0);
    let mut broker = start.start();
    broker.stop();
    let is_root = chown(broker.data(), Some(NOBODY), Some(NOBODY)).is_ok();
    let output = import(&broker, &mosquitto, &["--dry-run"]);
    let report = text(&output);
    assert!(output.status.success() && report.contains("Would import:\n  users: 2"), "{report}");
    let output = import(&broker, &mosquitto, &[]);
    let report = text(&output);
    assert!(output.status.success(), "{report}");
    for line in ["users: 2", "persistent sessions: 3", "subscriptions: 2", "retained messages: 1"] {
        assert!(report.contains(line), "{line} is missing in: {report}");
    }
    check_settings(&report);
    if let Ok(state) = fs::metadata(broker.data().join("state")) {
        assert!(!is_root || state.uid() == NOBODY, "the owner of the data has changed");
    }
    let output = import(&broker, &mosquitto, &[]);
    let report = text(&output);
    assert!(!output.status.success() && report.contains("--overwrite"), "{report}");
    broker.start_again();

    // The QoS 2 exchange continues.
    let mut publisher = Client::connect(&broker, &pump(Connect::v5("publisher").persistent()));
    assert!(publisher.session_present);
    publisher.send(&wire::ack(6, 999));
    assert_eq!(publisher.wait_for_ack(AckKind::Pubcomp, 999), 0);

    let mut client = Client::connect(&broker, &screen);
    assert!(client.session_present);
    match client.recv() {
        Packet::Ack { kind: AckKind::Pubrel, id, .. } => assert_eq!(id, received),
        other => panic!("expected PUBREL, but got {other:?}"),
    }
    client.send(&wire::ack(7, received));
    let resent = client.recv_and_ack();
    assert_eq!((resent.payload(), resent.id, resent.dup), ("sent".into(), sent, true));
    let expected: Vec<String> = (0..40)
        .map(|number| number.to_string())
        .chain(["with properties", "retained", "once"].map(str::to_owned))
        .collect();
    for payload in &expected {
        let message = client.recv_and_ack();
        assert_eq!((message.payload(), message.dup), (payload.clone(), false));
    }

    let mut client = Client::connect(&broker, &v5_connect);
    assert!(client.session_present);
    for payload in &expected {
        let message = client.recv_and_ack();
        assert_eq!(message.payload(), *payload);
        assert_eq!(message.properties.subscription_ids(), [7], "{payload}");
        let has_properties = payload == "with properties";
        assert_eq!(message.properties.user().len(), usize::from(has_properties));
        assert_eq!(message.properties.number(2).is_some(), has_properties);
    }

    check_access(&broker);
}

fn check_settings(report: &str) {
    let (settings, notes) = settings_and_notes(report);
    // The queue limit is `max_queued_messages` plus Mosquitto's default of 20 in-flight messages.
    assert!(settings.contains(".limit: 5020\n"), "{settings}");
    assert!(settings.contains(".ttl: 1209600\n"), "{settings}");
    assert!(notes.contains("max_queued_bytes: the number of messages"), "{notes}");
}

/// Splits an import report into the part with the settings, and the notes about differences.
pub(crate) fn settings_and_notes(report: &str) -> (&str, &str) {
    report.split_once("\nDifferent in Sluice").unwrap()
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
    assert_eq!(pump_client.recv_and_ack().payload(), "retained");
    assert!(office_client.publish("own/office/o/x", "not for pump", 1) < 0x80);
    assert!(pump_client.publish("plant/x", "for pump", 1) < 0x80);
    assert_eq!(pump_client.recv_and_ack().payload(), "for pump");
}

/// Operators have to learn about invalid users before they stop Mosquitto. Sluice must still be
/// able to start after the import.
#[test]
fn a_dry_run_reports_users_that_will_stop() {
    let mut broker = Broker::start();
    broker.stop();
    let rules: Vec<_> = (0..8000).map(|number| format!("topic write t/{number}\n")).collect();
    for (passwords, acl, expected) in [
        (valid_user(), format!("user pump\n{}topic a", rules.concat()), "of its 8001 rules"),
        ("a:$9$zz$yy\n".into(), String::new(), "user \"a\" cannot log in"),
    ] {
        let config = write_config(broker.folder(), &passwords, &acl);
        for options in [&["--dry-run"], &["--overwrite"]] {
            let output = run_import(&broker, "mosquitto", &config, options);
            let report = text(&output);
            assert!(output.status.success() && report.contains(expected), "{options:?}: {report}");
        }
    }
    broker.start_again();
}

/// Mosquitto stores no expiry time for a connected client. Such a client's queue can hold more
/// messages than `max_queued_messages`, because those in flight do not count.
#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn the_session_of_a_connected_client_is_imported() {
    let mut mosquitto = start_persistent("max_queued_messages 10");
    let connect = Connect::v5("connected").resume().expiry(86_400);
    let mut client = mosquitto.connect(&connect);
    client.subscribe("t", 1);
    let mut without_expiry = mosquitto.connect(&Connect::v5("without-expiry").resume());
    without_expiry.subscribe("other", 1);
    let mut publisher = mosquitto.connect(&Connect::v5("publisher"));
    for number in 0..30 {
        publisher.publish("t", number.to_string(), 1);
    }
    mosquitto.stop();

    let mut broker = Broker::start();
    broker.stop();
    let report = text(&import(&broker, &mosquitto, &[]));
    for line in ["persistent sessions: 1\n", "queued messages: 30\n", ".limit: 30\n"] {
        assert!(report.contains(line), "{line} is missing in: {report}");
    }
    // The imported queue limit fits the longest queue, even if Mosquitto's own limit is lower.
    let config = fs::read_to_string(mosquitto.config_file()).unwrap();
    fs::write(mosquitto.config_file(), config + "max_queued_messages 1\n").unwrap();
    let report = text(&import(&broker, &mosquitto, &["--dry-run", "--config", "new.yml"]));
    assert!(report.contains(".limit: 30\n"), "{report}");
    broker.start_again();
    let mut client = Client::connect(&broker, &connect);
    assert!(client.session_present);
    for number in 0..30 {
        assert_eq!(client.recv_and_ack().payload(), number.to_string());
    }
}

/// If the session were imported, its client could never connect to receive its messages.
#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn a_session_whose_client_id_is_above_the_limit_stops_the_import() {
    let mut mosquitto = start_persistent("");
    let mut client = mosquitto.connect(&Connect::v311("i".repeat(1025)).persistent());
    client.subscribe("t", 1);
    client.disconnect();
    mosquitto.stop();

    let mut broker = Broker::start();
    broker.stop();
    let output = import(&broker, &mosquitto, &[]);
    assert!(!output.status.success(), "{}", text(&output));
    assert!(text(&output).contains("mqtt.max-client-id-bytes"), "{}", text(&output));
}

/// No client may find its session without its messages.
#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn an_interrupted_import_leaves_a_broker_that_starts() {
    let mut mosquitto = start_persistent("");
    let connect = Connect::v311("device").persistent();
    let mut client = mosquitto.connect(&connect);
    client.subscribe("t", 1);
    client.disconnect();
    let payload = "x".repeat(3 << 20);
    mosquitto.connect(&Connect::v5("publisher")).publish("t", &payload, 1);
    mosquitto.stop();

    let mut broker = Start::new()
        .env("STORAGE_EMBEDDED_SEGMENT_BYTES", 1 << 20)
        .allow_log("an import is incomplete")
        .start();
    broker.stop();
    // `ulimit -f` limits files to 2 MiB, so the kernel kills the import as it stores the message.
    let mut command = Command::new("sh");
    command.args(["-c", "ulimit -c 0 && ulimit -f 4096 && exec \"$0\" import mosquitto \"$1\""]);
    command.arg(programs::sluice()).arg(mosquitto.config_file()).env_clear();
    command.current_dir(broker.folder());
    command.envs(broker.storage_settings()).env("STORAGE_EMBEDDED_SEGMENT_BYTES", "1048576");
    let output = command.output().unwrap();
    assert!(!output.status.success(), "{}", text(&output));

    broker.start_again();
    assert!(!Client::connect(&broker, &connect).session_present);
    broker.stop();
    assert!(broker.log().contains("an import is incomplete"), "{}", broker.log());
    // The client now has a session of its own.
    assert!(text(&import(&broker, &mosquitto, &[])).contains("add --overwrite"));
    let output = import(&broker, &mosquitto, &["--overwrite"]);
    assert!(output.status.success(), "{}", text(&output));
    broker.start_again();
    assert!(Client::connect(&broker, &connect).recv_and_ack().payload() == payload);
}

#[test]
fn a_large_import_is_stored_in_parts_and_shows_its_progress() {
    let folder = TempDir::new().unwrap();
    let users: String = (0..2500).map(|number| format!("{number}{}", valid_user())).collect();
    let mut broker = Broker::start();
    broker.stop();
    let config = write_config(folder.path(), &users, "");
    fs::write(&config, fs::read_to_string(&config).unwrap() + "allow_anonymous false").unwrap();
    let output = run_import(&broker, "mosquitto", config, &[]);
    assert!(text(&output).contains("storing users: 1000 of 2500"), "{}", text(&output));
    broker.start_again();
    broker.await_metric("mqttClientCredentials", 2500.0);
}

/// Checks that the folder and everything in it belongs to `nobody`.
pub(crate) fn assert_owned_by_nobody(path: &Path) {
    let metadata = fs::metadata(path).unwrap();
    assert_eq!((metadata.uid(), metadata.gid()), (NOBODY, NOBODY), "{}", path.display());
    for entry in fs::read_dir(path).into_iter().flatten() {
        assert_owned_by_nobody(&entry.unwrap().path());
    }
}

mod as_root {
    use super::*;

    /// Operators who follow docs/migration.md run the import with `sudo`, and the broker without it.
    #[test]
    #[ignore = "needs root: use `tests/run`"]
    fn new_files_belong_to_the_user_who_ran_sudo() {
        // With mode 0o700, the user who ran `sudo` cannot enter the parent of the data folder.
        for mode in [0o755, 0o700] {
            let folder = TempDir::new().unwrap();
            fs::set_permissions(&folder, Permissions::from_mode(mode)).unwrap();
            let data = folder.path().join("data");
            let mut command = Command::new(programs::sluice());
            command.args(["import", "mosquitto"]).arg(write_config(
                folder.path(),
                &valid_user(),
                "",
            ));
            command
                .env_clear()
                .envs(["SUDO_UID", "SUDO_GID"].map(|name| (name, NOBODY.to_string())));
            command
                .current_dir(folder.path())
                .env("STORAGE_EMBEDDED_PATH", &data)
                .env("STORAGE_EMBEDDED_SEGMENT_BYTES", "1048576");
            let output = command.output().unwrap();
            assert!(output.status.success(), "{}", text(&output));
            assert_owned_by_nobody(&data);
            assert_owned_by_nobody(&folder.path().join("sluice.yml"));
        }
    }
}
