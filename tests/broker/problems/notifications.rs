//! Silences, and a webhook that fails.

use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use serde_json::json;
use sluice_harness::http_service::HttpService;
use sluice_harness::operator::{Operator, PASSWORD};
use sluice_harness::problem_watcher::{Watcher, ctl, listed};

const SILENCES: &str = "/api/problems/silences";
const MEMORY: &str = "memory:node";

#[test]
fn a_silence_survives_a_restart_and_holds_until_it_expires() {
    let watcher = Watcher::new();
    let mut broker = watcher.setup().start();
    ctl(&Operator::login(&broker), &["problems", "silence", "memory", "--reason", "ordered"]);
    broker.change_setting("PROBLEMS_MEMORY_BYTES", 1);
    ctl(&Operator::login(&broker), &["problems", "silence", "node-crashed"]);
    broker.kill_and_restart();
    // This ends the report of the crash, which would count as a second silenced problem.
    broker.restart();
    let operator = Operator::login(&broker);
    broker.eventually("a notification would have been due", |broker| {
        broker.metric("problemChecks_seconds_count") >= Some(4.0)
    });
    assert_eq!(
        ["sluiceProblems", "problemsSilenced"].map(|m| broker.metric(m)),
        [Some(0.0), Some(1.0)]
    );
    assert!(ctl(&operator, &["problems"]).starts_with("WARNING (silenced): the node is short"));
    assert!(ctl(&operator, &["problems", "silences"]).contains("admin  ordered"));
    assert!(ctl(&operator, &["status"]).starts_with("status: UP\nsilenced problems: 1 "));
    assert!(watcher.bodies().is_empty());

    ctl(&operator, &["problems", "silence", "memory", "--for", "1s"]);
    assert_eq!(watcher.finds(&broker, MEMORY, "warning")["silenced"], false);
    ctl(&operator, &["problems", "silence", MEMORY, "--forever"]);
    assert_eq!(listed(&operator, MEMORY).unwrap()["silenced"], true);
    ctl(&operator, &["problems", "unsilence", MEMORY]);
    assert_eq!(listed(&operator, MEMORY).unwrap()["silenced"], false);
    assert!(ctl(&operator, &["problems", "history"]).contains(MEMORY));
}

#[test]
fn invalid_silences_and_those_of_viewers_are_refused() {
    let broker = sluice_harness::operator::setup().start();
    let operator = Operator::login(&broker);
    for invalid in [
        json!({ "id": "memroy" }),
        json!({ "id": MEMORY, "durationSeconds": 0 }),
        json!({ "id": MEMORY, "durationSeconds": u64::MAX }),
        json!({ "id": MEMORY, "reason": "x".repeat(501) }),
    ] {
        operator.post(SILENCES, &invalid).refused(400);
    }
    operator.post(SILENCES, &json!({ "id": MEMORY, "duration": 60 })).refused(422);
    operator.delete(&format!("{SILENCES}?id=memory")).refused(404);
    operator.post("/api/problems/webhook/test", &json!({})).refused(409);
    let account = json!({ "username": "viewer", "password": PASSWORD, "role": "VIEWER" });
    operator.post("/api/admin", &account).ok();
    let viewer = Operator::login_as(&broker, "viewer", PASSWORD);
    viewer.post(SILENCES, &json!({ "id": MEMORY })).refused(403);
    assert_eq!(viewer.get(SILENCES).ok()["data"], json!([]));
}

#[test]
fn a_failing_webhook_is_a_problem_and_is_tried_again() {
    let status = Arc::new(AtomicU16::new(500));
    let answer = Arc::clone(&status);
    let watcher =
        Watcher::with(HttpService::start(move |_| (answer.load(Ordering::Relaxed), String::new())));
    let broker = watcher.setup().env("PROBLEMS_MEMORY_BYTES", 1).start();
    let operator = Operator::login(&broker);
    broker.eventually("the failure is listed", |_| listed(&operator, "webhook-failing").is_some());
    operator.post("/api/problems/webhook/test", &json!({})).refused(409);
    let shown = ctl(&operator, &["status"]) + &ctl(&operator, &["settings"]) + &broker.log();
    assert!(shown.contains("status 500") && !shown.contains("key=hidden"), "{shown}");

    let failures = watcher.told(MEMORY).len();
    status.store(200, Ordering::Relaxed);
    broker.eventually("the failure clears", |_| listed(&operator, "webhook-failing").is_none());
    assert!(watcher.told(MEMORY).len() >= failures.max(2));
    ctl(&operator, &["problems", "test-webhook"]);
    assert_eq!(watcher.bodies().last().unwrap()["event"], "test");
}
