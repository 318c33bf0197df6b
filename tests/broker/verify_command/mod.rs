//! `sluice verify` finds each kind of fault, and blames no broker that keeps its promises.

mod proxy;

use std::net::{Ipv4Addr, SocketAddrV4};
use std::process::Command;
use std::sync::Arc;

use parking_lot::Mutex;
use proxy::{Fault, PAYLOAD};
use serde_json::{Value, json};
use sluice_harness::mosquitto::Mosquitto;
use sluice_harness::operator::{Operator, setup_basic};
use sluice_harness::programs;
use sluice_harness::support::{Broker, Connect, Start, Transport, free_port, server_certificate};
use sluice_harness::verify::Verify;
use tempfile::TempDir;

/// Starts a check, and waits until the fault has happened and later messages have been sent.
fn through_proxy(broker: &Broker, fault: Fault, arguments: &str) -> Verify {
    let state = Arc::new(Mutex::new(proxy::State::default()));
    let port = proxy::start(broker.address(), fault, Arc::clone(&state));
    let load = format!("--clients 1 --rate 50 --payload {PAYLOAD} --mqtt-version 5");
    let verify = Verify::start(&format!("--port {port} {load} {arguments}"));
    broker.eventually("the fault has happened", |_| {
        let state = state.lock();
        state.has_struck && state.latest > 8
    });
    verify
}

/// Whether the report has at least this count.
fn has(report: &Value, name: &str, count: u64) -> bool {
    report[name].as_u64().unwrap() >= count
}

#[test]
fn each_fault_of_a_proxy_gets_its_verdict() {
    let cases = [
        (Fault::Duplicate, 0, "failed", "duplicated"),
        (Fault::Duplicate, 1, "passed", "duplicated"),
        (Fault::Duplicate, 2, "failed", "duplicated"),
        (Fault::DuplicateAtEnd, 2, "failed", "duplicated"),
        (Fault::DuplicateAtRelease, 2, "failed", "duplicated"),
        (Fault::Reorder, 1, "failed", "reordered"),
        // After PUBLISH, PUBACK, PUBREC, PUBREL and PUBCOMP.
        (Fault::CutAfter(3), 1, "passed", "connections_lost"),
        (Fault::CutAfter(4), 1, "passed", "connections_lost"),
        (Fault::CutAfter(3), 2, "passed", "connections_lost"),
        (Fault::CutAfter(5), 2, "passed", "connections_lost"),
        (Fault::CutAfter(6), 2, "passed", "connections_lost"),
        (Fault::CutAfter(7), 2, "passed", "connections_lost"),
    ];
    let broker = &Broker::start();
    std::thread::scope(|scope| {
        for (fault, qos, verdict, count) in cases {
            scope.spawn(move || {
                let arguments = format!("--qos {qos} --timeout 60 --drain 60");
                let report = through_proxy(broker, fault, &arguments).finish(verdict);
                assert_eq!([&report[count], &report["ok"]], [&json!(1), &report["sent"]]);
            });
        }
    });
}

/// These checks wait for a message in vain, so their `--drain` is short. On a slow machine, further
/// messages can therefore count as lost.
#[test]
fn a_missing_message_is_lost_only_if_the_broker_is_to_blame() {
    let broker = &Broker::start();
    let start = |fault, deliveries| {
        let mut verify = through_proxy(broker, fault, "--timeout 60 --drain 1");
        while verify.await_line("publishing") < deliveries {}
        verify
    };
    std::thread::scope(|scope| {
        scope.spawn(|| assert!(has(&start(Fault::Answer(0), 6).finish("failed"), "lost", 1)));
        scope.spawn(|| assert_eq!(start(Fault::Corrupt, 6).finish("failed")["unexpected"], 1));
        scope.spawn(|| {
            let report = start(Fault::SwallowFrom(5), 5).finish("failed");
            assert!(has(&report, "lost", 4) && report["ok"] == 5, "{report}");
        });
        scope.spawn(|| {
            let report = start(Fault::SwallowFrom(0), 0).finish("inconclusive");
            assert!(report["reasons"].to_string().contains("received nothing"), "{report}");
        });
        // A second Ctrl-C does not give the broker its time.
        for (fault, count) in [(Fault::SwallowFrom(5), "pending"), (Fault::Answer(0x97), "unknown")]
        {
            scope.spawn(move || {
                let mut verify = through_proxy(broker, fault, "--timeout 60 --drain 60");
                while verify.await_line("publishing") < 5 {}
                verify.interrupt();
                verify.await_line("waiting");
                let report = verify.finish("inconclusive");
                assert!(has(&report, count, 1) && report["lost"] == 0, "{report}");
            });
        }
    });
}

#[test]
fn a_broker_that_still_sends_duplicates_has_not_lost_the_rest() {
    let broker = Broker::start();
    let mut verify = through_proxy(&broker, Fault::RepeatFrom(5), "--timeout 60 --drain 1");
    while verify.await_line("publishing") < 5 {}
    verify.interrupt();
    // There is one line per second.
    (0..3).for_each(|_| _ = verify.await_line("waiting"));
    let report = verify.finish("inconclusive");
    assert!(has(&report, "pending", 4) && report["lost"] == 0, "{report}");
}

#[test]
fn a_forgotten_session_fails_even_without_a_lost_message() {
    let broker = Broker::start();
    let report =
        through_proxy(&broker, Fault::ForgetSession, "--timeout 60 --drain 1").finish("failed");
    assert!(report["reasons"].to_string().contains("1 of the sessions lost"), "{report}");
}

#[test]
fn a_killed_node_passes_with_tls_and_passwords() {
    let port = free_port();
    let settings = Transport::Tls.settings(port).into_iter();
    let mut broker =
        settings.fold(setup_basic(), |start, (name, value)| start.env(&name, value)).start();
    let rules = json!({ "rules": [{ "action": "allow", "filter": "verify/#" }] });
    let value = json!({ "userName": "judge", "password": "right", "authRules": rules });
    Operator::login(&broker).credential("judge", &value);
    let login = format!(
        "--hosts 127.0.0.1:{port} --tls --ca-file {} --clients 2 --rate 200 --timeout 60 \
         --username judge --password",
        server_certificate().file("server.pem")
    );

    let mut command = Command::new(programs::sluice());
    let refused = command.arg("verify").args(login.split(' ')).arg("wrong").output().unwrap();
    let text = programs::text(&refused);
    assert!(text.contains("could not be judged") && text.contains("BadUserName"), "{text}");
    assert_eq!(refused.status.code(), Some(2));

    let mut checks = [1, 2].map(|qos| Verify::start(&format!("{login} right --qos {qos}")));
    checks.iter_mut().for_each(Verify::await_absence);
    broker.kill_and_restart();
    for verify in checks {
        let report = verify.finish("passed");
        assert!(has(&report, "connections_lost", 2) && report["sessions_lost"] == 0, "{report}");
        assert_eq!(report["ok"], report["sent"]);
        assert!(has(&report, "queued_in_outages", 1) && report["caveat"].is_null(), "{report}");
    }
    broker.await_metric("allClientSessions", 0.0);
}

#[test]
fn a_pass_says_if_it_proved_nothing_about_crashes() {
    let broker = &Broker::start();
    let mut command = Command::new(programs::sluice());
    let hosts = broker.address().to_string();
    let output = command.args(["verify", "--secs", "2", "--hosts", &hosts]).output().unwrap();
    let text = programs::text(&output);
    let verdict = "PASSED: no violation of QoS 1, but this run proved nothing about crashes";
    assert!(output.status.success() && text.contains(verdict), "{text}");

    let report = through_proxy(broker, Fault::CutAfter(3), "--timeout 60").finish("passed");
    assert!(report["caveat"].to_string().contains("--clients 1"), "{report}");
}

#[test]
fn offline_subscribers_fit_into_small_queues_at_any_rate() {
    let limit = "MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT";
    let broker = Start::new().env(limit, 1000).start();
    let arguments = "--clients 3 --rate 0 --window 1 --qos 2 --timeout 60";
    let mut verify = Verify::start(&format!("--hosts {} {arguments}", broker.address()));
    while verify.await_line("kept offline") < 1000 {}
    let report = verify.finish("passed");
    assert_eq!([&report["ok"], &report["connections_lost"]], [&report["sent"], &json!(0)]);
}

#[test]
fn a_run_whose_messages_are_mostly_refused_does_not_pass() {
    let broker = setup_basic().start();
    let operator = Operator::login(&broker);
    let id = operator.credential("judge", &json!({ "userName": "judge" }));
    let arguments = "--clients 2 --rate 200 --mqtt-version 5 --drain 5 --username judge";
    let mut verify = Verify::start(&format!("--hosts {} {arguments}", broker.address()));
    verify.await_deliveries();
    let rules =
        json!({ "rules": [{ "action": "allow", "operation": "subscribe", "filter": "#" }] });
    operator.change_credential(&id, "judge", &json!({ "userName": "judge", "authRules": rules }));
    // The messages for an offline subscriber are not received yet.
    while 2 * (verify.await_line("publishing") + 200) > verify.sent() {}
    let report = verify.finish("inconclusive");
    assert!(report["reasons"].to_string().contains("the broker refused"), "{report}");
}

/// The subscribers that are online keep up, and the sessions are saved.
#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn a_mosquitto_that_loses_only_its_queues_fails() {
    let folder = TempDir::new().unwrap();
    let location = format!("persistence_location {}/", folder.path().display());
    let database = folder.path().join("mosquitto.db");
    let settings = format!("allow_anonymous true\npersistence true\n{location}");
    let mut mosquitto = Mosquitto::start(folder, &settings);
    drop(mosquitto.connect(&Connect::v5("waits for the start")));
    let mut verify = Verify::start(&format!("--port {} --timeout 60 --drain 1", mosquitto.port()));
    verify.await_absence();
    mosquitto.save();
    while !database.exists() {
        verify.await_line("publishing");
    }
    verify.await_deliveries();
    mosquitto.kill_and_restart();
    let report = verify.finish("failed");
    assert!(has(&report, "lost", 1) && report["sessions_lost"] == 0, "{report}");
}

/// The subscriber is behind when Mosquitto is killed, so acknowledged messages are only in memory.
#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn a_killed_mosquitto_fails() {
    let mut mosquitto = Mosquitto::start(TempDir::new().unwrap(), "allow_anonymous true");
    let mut witness = mosquitto.connect(&Connect::v5("witness"));
    witness.subscribe("verify/#", 0);
    let address = SocketAddrV4::new(Ipv4Addr::LOCALHOST, mosquitto.port());
    let slow = proxy::start(address, Fault::HangAfter(4), Arc::default());
    let mut verify = Verify::start(&format!(
        "--port {} --subs-port {slow} --clients 1 --mqtt-version 5 --payload {PAYLOAD} \
         --timeout 60 --drain 1",
        mosquitto.port()
    ));
    // Far more than the windows of the publisher and the subscriber.
    (0..100).for_each(|_| _ = witness.expect_publish());
    verify.await_deliveries();
    mosquitto.kill_and_restart();
    let report = verify.finish("failed");
    assert!(has(&report, "lost", 50) && report["sessions_lost"] == 2, "{report}");
}

mod long {
    use super::*;

    #[test]
    #[ignore = "slow: use `tests/run broker-long`"]
    fn a_client_leaves_a_connection_that_hangs() {
        let broker = Broker::start();
        let report = through_proxy(&broker, Fault::HangAfter(3), "").finish("passed");
        assert!(has(&report, "connections_lost", 1), "{report}");
        assert!(report["longest_pause_seconds"].as_f64() > Some(5.0), "{report}");
    }

    #[test]
    #[ignore = "slow: use `tests/run broker-long`"]
    fn a_broker_that_stays_frozen_cannot_be_judged() {
        let broker = Broker::start();
        let mut verify = Verify::start(&format!("--hosts {} --drain 2", broker.address()));
        verify.await_deliveries();
        broker.pause();
        verify.await_line("does not answer");
        assert_eq!(verify.finish("inconclusive")["lost"], 0);
    }
}
