//! Every queued message counts once, and none is discarded unannounced.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use serde_json::json;
use sluice_harness::http_service::HttpService;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Client, Connect};

use super::{create, draft, status, url_of};
use crate::ctl_command::Ctl;

/// A service that is unavailable until the returned flag is set.
fn unavailable() -> (HttpService, Arc<AtomicBool>) {
    let is_up = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_up);
    let code = move || if flag.load(Ordering::SeqCst) { 200 } else { 503 };
    (HttpService::start(move |_| (code(), String::new())), is_up)
}

fn counts(operator: &Operator, path: &str) -> [Option<u64>; 4] {
    let status = status(operator, path);
    ["sent", "skipped", "lost", "lagMessages"].map(|name| status[name].as_u64())
}

/// INT-4: the messages reach the maximum age while the request with the first is in progress.
#[test]
fn no_message_counts_as_both_lost_and_sent() {
    let turn = Arc::new(Mutex::new(()));
    let stall = turn.lock();
    let service = HttpService::start({
        let turn = Arc::clone(&turn);
        move |_| {
            drop(turn.lock());
            (200, String::new())
        }
    });
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let settings = json!({
        "retention": { "maxAgeMs": 2000 },
        "clientConfiguration": { "readTimeoutMs": 60_000 },
    });
    let path = create(&operator, &draft("t", &url_of(&service), settings));
    let mut client = Client::connect(&broker, &Connect::v5("publisher"));
    for _ in 0..30 {
        client.publish("t", "old", 1);
    }
    broker.eventually("they are lost", |_| counts(&operator, &path) == [0, 0, 30, 0].map(Some));
    drop(stall);
    broker.eventually("the first request has succeeded, and the figures add up", |_| {
        let [sent, _, lost, waiting] = counts(&operator, &path).map(Option::unwrap_or_default);
        sent > 0 && (sent + lost, waiting) == (30, 0)
    });
}

/// INT-2, INT-4: the position stays at the first message, although later ones are completed.
#[test]
fn a_restart_or_a_pause_counts_no_message_again() {
    let (service, is_up) = unavailable();
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let mut paused = draft("t", &url_of(&service), json!({ "condition": "payload == 'keep'" }));
    paused["enabled"] = json!(false);
    let path = create(&operator, &paused);
    let mut client = Client::connect(&broker, &Connect::v5("publisher"));
    for payload in ["keep", "skip", "skip", "keep", "skip"] {
        client.publish("t", payload, 1);
    }
    for (action, state) in [("resume", "RETRYING"), ("pause", "PAUSED"), ("resume", "RETRYING")] {
        operator.post(&format!("{path}/{action}"), &json!({})).ok();
        broker.eventually(action, |_| {
            status(&operator, &path)["state"] == state
                && counts(&operator, &path) == [0, 3, 0, 2].map(Some)
        });
    }
    is_up.store(true, Ordering::SeqCst);
    operator.post(&path, &json!({})).ok();
    broker.eventually("the rest is sent", |_| counts(&operator, &path) == [2, 3, 0, 0].map(Some));
}

/// INT-4: neither a sent message counts, nor one that the old condition excludes anyway.
#[test]
fn a_new_condition_discards_waiting_messages_only_after_a_confirmation() {
    let (service, is_up) = unavailable();
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let settings = json!({ "condition": "payload != 'noise'" });
    let path = create(&operator, &draft("t", &url_of(&service), settings));
    let mut client = Client::connect(&broker, &Connect::v5("publisher"));
    is_up.store(true, Ordering::SeqCst);
    client.publish("t", "reading", 1);
    broker.eventually("one is sent", |_| counts(&operator, &path) == [1, 0, 0, 0].map(Some));
    is_up.store(false, Ordering::SeqCst);
    for payload in ["reading", "alarm", "noise", "reading"] {
        client.publish("t", payload, 1);
    }
    broker.eventually("three wait", |_| counts(&operator, &path) == [1, 1, 0, 3].map(Some));

    let mut changed = operator.get(&path).ok();
    changed["configuration"]["condition"] = json!("payload == 'alarm'");
    let response = operator.post("/api/integration?check=false", &changed);
    assert!(response.text.contains("discard up to 2 of the waiting"), "{}", response.text);
    response.refused(409);
    assert_eq!(operator.get(&path).ok()["configuration"]["condition"], "payload != 'noise'");

    let ctl = Ctl::new(&broker);
    ctl.log_in();
    let file = ctl.folder.path().join("change.json");
    std::fs::write(&file, json!({ "condition": "payload == 'alarm'" }).to_string()).unwrap();
    let edit = ["integrations", "edit", "t", "--no-check", "--file", file.to_str().unwrap()];
    ctl.fails(&edit, 1, "discard up to 2 of the waiting");
    ctl.run(&[&edit[..], &["--discard"]].concat());
    broker.eventually("two are skipped", |_| counts(&operator, &path) == [1, 3, 0, 1].map(Some));

    changed["configuration"]["condition"] = json!("payload != 'reading'");
    operator.post("/api/integration?check=false", &changed).ok();
    is_up.store(true, Ordering::SeqCst);
    broker.eventually("the alarm is sent", |_| counts(&operator, &path) == [2, 3, 0, 0].map(Some));
}
