//! Administrators test the login database, and its changes and outages reach clients.

use std::net::TcpListener;
use std::time::Instant;

use serde_json::json;
use sluice_harness::databases::{self, DatabaseServer, Kind};
use sluice_harness::operator::{Operator, PASSWORD};
use sluice_harness::programs::text;
use sluice_harness::scenarios::browse::ctl;
use sluice_harness::scenarios::database_changes::{
    self as cases, DEVICE_PASSWORD, add_user, configuration, enable, rechecks,
};
use sluice_harness::support::{Broker, Client, Start, Will};
use sluice_harness::tokens::{PROVIDER, answer};

use super::{failure, logged_in_ctl, with_token};
use crate::backup::{back_up, restart_from, succeeds};

const TEST: &str = "/api/mqtt/auth/provider/database/test";

fn start() -> Broker {
    let start =
        cases::SETTINGS.iter().fold(Start::new(), |all, (name, value)| all.env(name, value));
    cases::EXPECTED_LOG.into_iter().fold(start, Start::allow_log).start()
}

#[test]
fn changed_rows_apply() {
    let (broker, database) = (start(), DatabaseServer::start(Kind::Redis));
    cases::changed_rows_apply(&broker, &broker, &database);
}

#[test]
fn an_outage_only_postpones_logins() {
    let (broker, mut database) = (start(), DatabaseServer::start(Kind::Redis));
    cases::an_outage_only_postpones_logins(&broker, &broker, &mut database);
}

#[test]
fn checks_have_a_rate_and_cover_offline_sessions_only_until_their_will() {
    let (broker, database) = (start(), DatabaseServer::start(Kind::Redis));
    let mut slow = configuration(&database);
    slow["recheckRate"] = 1.into();
    let started = Instant::now();
    enable(&broker, &broker, &slow);
    let mut office = Client::connect(&broker, &add_user(&database, "office"));
    office.subscribe("quay/wills", 1);
    for (name, delay_s) in [("asleep", 0), ("overdue", 3000)] {
        let will = Will::new("quay/wills", name).qos(1).delay(delay_s);
        Client::connect(&broker, &add_user(&database, name).persistent().will(will)).reset();
    }
    assert_eq!(office.recv_and_ack().payload(), "asleep");
    let before = rechecks(&broker, "valid");
    broker.eventually("a running check ends", |_| rechecks(&broker, "valid") > before);

    // The rules of `office` get a type that makes its query fail.
    database.run("DEL user:asleep user:overdue\nSET acl:office text");
    broker.eventually("a whole turn", |_| rechecks(&broker, "failed") >= 2.0);
    assert_eq!(rechecks(&broker, "revoked"), 1.0);
    assert_eq!(["crane/1", "bank"].map(|filter| office.subscribe(filter, 1)), [1, 0x87]);
    let checks = broker.metric("loginDatabaseRechecks_total").unwrap();
    assert!(checks <= started.elapsed().as_secs_f64() + 1.0, "{checks} checks");
    Operator::login(&broker).delete("/api/client-session/remove?clientId=overdue").ok();
    broker.await_dropped("Not authorized", 1);
}

#[test]
fn a_test_shows_the_rows_that_decide_and_no_secret() {
    let (broker, mut database) = (start(), DatabaseServer::start(Kind::Redis));
    let (admin, terminal) = (Operator::login(&broker), logged_in_ctl(&broker));
    add_user(&database, "pilot");
    admin.post(TEST, &json!({})).refused(400);
    let unsaved = json!({ "configuration": configuration(&database) });
    assert_eq!(admin.post(TEST, &unsaved).ok()["result"], "AVAILABLE");
    let disabled = json!({ "type": "DATABASE", "configuration": configuration(&database) });
    let mut shown = admin.post(PROVIDER, &disabled).ok()["configuration"].take();
    assert!(shown["password"].is_null());

    let test = |username: &str, password: &str, topic: &str| {
        let client =
            json!({ "clientId": "c", "username": username, "password": password, "topic": topic });
        let reply = admin.post(TEST, &json!({ "configuration": shown, "client": client }));
        assert!(!reply.text.contains(DEVICE_PASSWORD), "{}", reply.text);
        reply
    };
    let accepted = test("pilot", DEVICE_PASSWORD, "crane/2").ok();
    assert_eq!(accepted["loginRow"]["password_hash"], "(hidden)");
    assert_eq!(accepted["access"]["row"]["topic"], "crane/#", "{accepted}");
    assert_eq!(test("pilot", DEVICE_PASSWORD, "bank").ok()["access"]["allowed"], false);
    assert_eq!(test("pilot", "guess", "crane/2").ok()["result"], "REFUSED");
    assert_eq!(test("stowaway", "guess", "crane/2").ok()["result"], "UNKNOWN");
    test("pilot", DEVICE_PASSWORD, "crane/#").refused(400);
    let arguments = "providers test c subscribe $share/g/quay/+ --username pilot --check-password";
    let printed = text(&terminal.run_with(&Vec::from_iter(arguments.split(' ')), DEVICE_PASSWORD));
    assert!(printed.contains("is right") && printed.contains("\"quay/#\""), "{printed}");

    let other_server = TcpListener::bind("127.0.0.1:0").unwrap();
    shown["url"] = format!("redis://{}/0", other_server.local_addr().unwrap()).into();
    let moved = admin.post(TEST, &json!({ "configuration": shown }));
    assert!(moved.text.contains("password must be given again"), "{}", moved.text);
    let viewer = with_token(&broker, Some(ctl(&admin, "api-keys create viewer").trim()));
    viewer.post(TEST, &json!({})).refused(403);
    broker.eventually("the audit", |_| admin.get("/api/audit-log").text.contains("stowaway"));
    database.stop();
    assert!(failure(&terminal, &["providers", "test"], 1).contains("database fails"));
    let written = broker.log() + &admin.get("/api/audit-log").text;
    assert!(!written.contains(DEVICE_PASSWORD) && !written.contains(databases::PASSWORD));
}

#[test]
fn the_access_check_asks_the_database_in_its_turn_and_a_backup_keeps_it() {
    let (mut broker, database) = (start(), DatabaseServer::start(Kind::Redis));
    let (admin, pilot) = (Operator::login(&broker), add_user(&database, "pilot"));
    database.run("HSET user:master password_hash x is_superuser 1");
    let mut fixed = configuration(&database);
    fixed["rulesBefore"] = json!([
        { "permission": "deny", "action": "publish", "topic": "quay/#", "retain": true },
        { "permission": "deny", "action": "all", "topic": "crane/${clientid}" },
    ]);
    enable(&broker, &broker, &fixed);
    for user in ["pilot", "cook"] {
        admin.credential(user, &json!({ "userName": user, "password": PASSWORD }));
    }
    let expect = |user: &str, topic: &str, result: &str, part: &str| {
        let printed = ctl(&admin, &format!("access c publish {topic} --username {user}"));
        assert!(printed.starts_with(result) && printed.contains(part), "{topic}: {printed}");
    };
    ctl(&admin, "providers select MQTT_BASIC DATABASE");
    expect("pilot", "bank", "allowed", "The credential");
    ctl(&admin, "providers select DATABASE MQTT_BASIC");
    expect("pilot", "bank", "denied", "No row");
    expect("pilot", "$delayed/5/crane/d", "allowed", "\"crane/#\"");
    expect("pilot", "crane/c", "denied", "\"crane/${clientid}\"");
    expect("pilot", "quay/1", "allowed", "retain flag");
    expect("master", "bank", "allowed", "superuser");
    expect("cook", "bank", "allowed", "The credential");
    expect("stowaway", "bank", "denied", "does not know");

    let backup = broker.folder().join("backup");
    succeeds(&back_up(&broker, &backup));
    ctl(&admin, "providers select MQTT_BASIC");
    assert_ne!(answer(&broker, &pilot), 0);
    restart_from(&backup, &mut broker);
    assert_eq!(answer(&broker, &pilot), 0);
}

mod long {
    use sluice_harness::programs::Console;

    use super::*;

    #[test]
    #[ignore = "slow: use `tests/run broker-long`"]
    fn the_console_configures_and_tests_the_database() {
        let (broker, database) = (start(), DatabaseServer::start(Kind::Redis));
        let pilot = add_user(&database, "pilot");
        enable(&broker, &broker, &configuration(&database));
        Console::find().run(&broker, "database", "pilot");
        assert_eq!(answer(&broker, &pilot), 0, "the form keeps the password and the queries");
    }
}
