//! A fleet with passwords comes back quickly (LOGIN-1 to LOGIN-3). The tests count slow password
//! hashes; `benches/fleet` measures the time.

use std::assert_matches;
use std::fs;
use std::net::TcpListener;
use std::time::Duration;

use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Broker, Client, Connect, Level, Packet, Start};
use tempfile::NamedTempFile;

use crate::authentication::refused;

const WRONG_PASSWORD: u8 = 0x86;

fn hashes(broker: &Broker) -> usize {
    broker.metric("passwordHashes_total").unwrap() as usize
}

fn login(user: &str, password: &str) -> Connect {
    Connect::v5(user).user(user).password(password)
}

#[track_caller]
fn hashes_for_login(broker: &Broker, user: &str, password: &str) -> usize {
    let before = hashes(broker);
    Client::connect(broker, &login(user, password)).disconnect();
    hashes(broker) - before
}

fn value(user: &str, password: &str) -> Value {
    json!({ "userName": user, "password": password })
}

/// Starts a broker with the user `pump`, and also returns the ID of its credential.
fn with_pump(start: Start) -> (Broker, String) {
    let broker = start.start();
    let id = Operator::login(&broker).credential("pump", &value("pump", "one"));
    (broker, id)
}

#[test]
fn a_password_that_was_seen_once_needs_no_hash_after_a_restart() {
    let (mut broker, _) = with_pump(operator::setup_basic());
    // This credential is tried first, and has another password.
    let other = json!({ "userName": "pump", "clientId": "pump", "password": "two" });
    Operator::login(&broker).credential("other", &other);
    broker.restart();
    assert_eq!(hashes_for_login(&broker, "pump", "one"), 0);
    assert_eq!(hashes_for_login(&broker, "pump", "two"), 0);
}

#[test]
fn administrators_wrong_passwords_and_unknown_users_always_cost_a_hash() {
    let (broker, _) = with_pump(operator::setup_basic());
    let before = hashes(&broker);
    Operator::login(&broker);
    refused(&broker, &login("pump", "two"), WRONG_PASSWORD);
    refused(&broker, &login("nobody", "one"), WRONG_PASSWORD);
    assert_eq!(hashes(&broker) - before, 3);
}

#[test]
fn refused_logins_cause_one_warning() {
    let (mut broker, _) = with_pump(operator::setup_basic());
    (0..5).for_each(|_| refused(&broker, &login("pump", "two"), WRONG_PASSWORD));
    broker.stop();
    let is_warning = |line: &&str| line.contains("WARN") && line.contains("wrong password");
    assert_eq!(broker.log().lines().filter(is_warning).count(), 1);
}

/// The import of a password hash leaves the old keyed hash in place, and so does an earlier release.
#[test]
fn an_outdated_keyed_hash_grants_nothing() {
    let (mut broker, id) = with_pump(operator::setup_basic());
    broker.stop();
    let folder = tempfile::TempDir::new().unwrap();
    let config = crate::migration::write_config(folder.path(), &crate::migration::valid_user(), "");
    let output = crate::migration::run_import(&broker, "mosquitto", config, &["--overwrite"]);
    assert!(output.status.success(), "{output:?}");
    broker.start_again();
    refused(&broker, &login("pump", "one"), WRONG_PASSWORD);

    let operator = Operator::login(&broker);
    operator.change_credential(&id, "pump", &value("pump", "two"));
    assert_eq!(hashes_for_login(&broker, "pump", "two"), 0);
    operator.delete(&format!("/api/mqtt/client/credentials/{id}")).ok();
    refused(&broker, &login("pump", "two"), WRONG_PASSWORD);
}

#[test]
fn with_another_key_only_the_first_login_is_slow() {
    let (mut broker, _) = with_pump(operator::setup_basic());
    broker.change_setting("SECURITY_FAST_LOGIN_SECRET", "x".repeat(32));
    for expected in [1, 0] {
        broker.restart();
        assert_eq!(hashes_for_login(&broker, "pump", "one"), expected);
    }
    assert!(!broker.data().join("login.key").exists());
    assert!(!broker.log().contains(&"x".repeat(32)));
}

#[test]
fn turning_fast_logins_off_deletes_the_keyed_hashes() {
    let start = operator::setup_basic().env("SECURITY_FAST_LOGIN_SECRET", "x".repeat(32));
    let (mut broker, _) = with_pump(start);
    for is_enabled in [false, true] {
        broker.change_setting("SECURITY_FAST_LOGIN_ENABLED", is_enabled);
        broker.restart();
        assert_eq!([(); 2].map(|()| hashes_for_login(&broker, "pump", "one")), [1, 0]);
    }
}

#[test]
fn an_unchanged_credentials_file_costs_one_hash() {
    for is_enabled in [true, false] {
        let file = NamedTempFile::new().unwrap();
        let write = |password: &str| {
            let others = (0..20).map(|number| value(&format!("u{number}"), &format!("p{number}")));
            let entries: Vec<Value> = others.chain([value("pump", password)]).collect();
            fs::write(&file, json!({ "credentials": entries }).to_string()).unwrap();
        };
        write("one");
        let mut broker = operator::setup_basic()
            .env("SECURITY_CREDENTIALS_FILE", file.path().display())
            .env("SECURITY_FAST_LOGIN_ENABLED", is_enabled)
            .start();
        broker.restart();
        assert_eq!(hashes(&broker), 2, "the file and the administrator's password");
        assert_eq!(hashes_for_login(&broker, "pump", "one"), 0);

        write("two");
        broker.restart();
        if is_enabled {
            assert_eq!(hashes(&broker), 4, "also the new password and the new file");
        }
        refused(&broker, &login("pump", "one"), WRONG_PASSWORD);

        // The file also replaces a password that an administrator has changed.
        let operator = Operator::login(&broker);
        let found = operator.get("/api/mqtt/client/credentials?pageSize=1&textSearch=pump").ok();
        let id = found["data"][0]["id"].as_str().unwrap();
        operator.change_credential(id, "pump", &value("pump", "three"));
        broker.restart();
        refused(&broker, &login("pump", "three"), WRONG_PASSWORD);
        assert_eq!(hashes_for_login(&broker, "pump", "two"), 0);
    }
}

#[test]
fn an_attempt_that_the_client_has_given_up_does_not_displace_its_next_one() {
    let service = TcpListener::bind("127.0.0.1:0").unwrap();
    let (broker, _) = with_pump(
        operator::setup_basic()
            .env("SECURITY_MQTT_HTTP_ENABLED", true)
            .env("SECURITY_MQTT_HTTP_URL", format!("http://{}/", service.local_addr().unwrap()))
            .env("SECURITY_MQTT_HTTP_READ_TIMEOUT_MS", 60_000)
            .env("SECURITY_MQTT_AUTH_ORDER", "http,basic")
            .allow_log("HTTP authentication service"),
    );
    // Each attempt waits for the service. If the service hangs up, the credential decides.
    let attempt = || {
        let mut client = Client::open(&broker, Level::V5);
        client.send(&login("pump", "one").bytes());
        (client, service.accept().unwrap())
    };
    let (first, first_request) = attempt();
    drop(first);
    let (mut second, _) = attempt();
    assert_matches!(second.recv(), Packet::Connack { code: 0, .. });
    second.expect_silence(Duration::from_millis(1100));
    drop(first_request);
    broker.await_metric("authenticationsBusy_total", 1.0);
    second.ping();
}

mod key_file {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn the_key_is_private_survives_a_crash_and_is_not_in_a_backup() {
        let (mut broker, _) = with_pump(operator::setup_basic());
        broker.kill_and_restart();
        assert_eq!(hashes_for_login(&broker, "pump", "one"), 0);
        let file = broker.data().join("login.key");
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        let backup = Operator::login(&broker).get("/api/backup").text;
        assert!(backup.contains("$argon2id$"), "{backup:.300}");
        assert!(!backup.contains(fs::read_to_string(&file).unwrap().trim()));

        broker.change_setting("SECURITY_FAST_LOGIN_ENABLED", false);
        broker.restart();
        assert!(!file.exists());
    }

    #[test]
    fn a_damaged_key_is_replaced() {
        let (mut broker, _) = with_pump(operator::setup_basic().allow_log("damaged login key"));
        fs::write(broker.data().join("login.key"), [0; 65]).unwrap();
        for expected in [1, 0] {
            broker.restart();
            assert_eq!(hashes_for_login(&broker, "pump", "one"), expected);
        }
        assert!(broker.log().contains("damaged login key"));
    }

    #[test]
    fn an_unusable_key_is_a_configuration_error() {
        for (variable, value, setting) in [
            ("SECURITY_FAST_LOGIN_SECRET", "too short", "fast-login.secret"),
            ("SECURITY_FAST_LOGIN_KEY_FILE", "no-such-folder/key", "fast-login.key-file"),
        ] {
            let (_, log) = Start::new().env(variable, value).try_start().err().unwrap();
            assert!(log.contains(setting) && !log.contains("too short"), "{log}");
        }
    }
}
