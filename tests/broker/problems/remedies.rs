//! The advice of problems, and changes to the configuration of a running node.

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::json;
use sluice_harness::http_service::HttpService;
use sluice_harness::operator::{self, Operator};
use sluice_harness::problem_watcher::{ctl, listed};
use sluice_harness::programs::sluice;
use sluice_harness::scenarios::remedies;
use sluice_harness::support::{Broker, Client, Connect};

#[test]
fn a_reload_applies_every_setting_that_a_problem_advises() {
    remedies::run(|start| vec![start.start()]);
}

/// Add a command here only if it sends no message that has already arrived.
#[test]
fn no_advice_names_a_command_that_repeats_messages() {
    let harmless = [
        "ctl access",
        "ctl accounts list",
        "ctl api-keys list",
        "ctl clients empty-queue {id}",
        "ctl clients events",
        "ctl clients remove ID",
        "ctl drops",
        "ctl integrations dead-letters NAME --send",
        "ctl integrations delete NAME",
        "ctl providers test",
        "ctl reload",
        // The advice limits these to data that no client can have received, or that stops a node.
        "import",
        "repair",
    ];
    let quoted = remedies::quoted_in_advice();
    let advised = BTreeSet::from_iter(quoted.iter().filter_map(|it| it.strip_prefix("sluice ")));
    assert_eq!(advised, harmless.into());
}

#[test]
fn the_advice_for_a_rejected_message_sends_only_that() {
    let broker = operator::setup().allow_log("integration").start();
    let is_fixed = Arc::new(AtomicBool::new(false));
    let accepts_all = Arc::clone(&is_fixed);
    let target = HttpService::start(move |request| {
        let is_accepted =
            accepts_all.load(Ordering::Relaxed) || !request.body.contains("valve/odd");
        (if is_accepted { 200 } else { 400 }, String::new())
    });
    let client = json!({ "restEndpointUrl": format!("http://127.0.0.1:{}/", target.port()) });
    let configuration = json!({ "topicFilters": ["valve/+"], "clientConfiguration": client });
    let operator = Operator::login(&broker);
    let body = json!({ "name": "valves", "type": "HTTP", "configuration": configuration });
    operator.post("/api/integration", &body).ok();
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    for topic in ["valve/open", "valve/odd"] {
        publisher.publish(topic, "", 1);
        broker.eventually(topic, |_| target.requests().iter().any(|it| it.body.contains(topic)));
    }
    let find = || listed(&operator, "integration-failing:valves");
    broker.eventually("the problem is listed", |_| find().is_some());
    let problem = find().unwrap();
    let command = problem["advice"].as_str().unwrap().split('`').nth(1).unwrap();
    is_fixed.store(true, Ordering::Relaxed);
    let command = command.replace("NAME", "valves");
    assert_eq!(ctl(&operator, &Vec::from_iter(command.split(' ').skip(2))), "1 sent\n");
    assert_eq!(target.requests().iter().filter(|it| it.body.contains("valve/open")).count(), 1);
}

#[test]
fn the_health_command_ignores_errors_outside_the_http_address() {
    let broker = Broker::start();
    let (file, port) = (broker.folder().join("edited.yml"), broker.http_address().port());
    for (mistake, code) in [
        ("mqtt.sesions-limit: 5", 0),
        ("  api-dialekt: tbmq", 0),
        ("logging.level: ${UNSET}", 0),
        ("mqtt:\n\tsessions-limit: [5", 0),
        ("  ssl.enabled: perhaps", 2),
        ("  ssl.enabled: ${UNSET}", 2),
        ("  ssl: [", 2),
    ] {
        let text = format!("server:\n  address: 127.0.0.1\n  port: {port}\n{mistake}\n");
        std::fs::write(&file, text).unwrap();
        let mut health = Command::new(sluice());
        let output = health.env_clear().args(["health", "--config"]).arg(&file).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{mistake}: {output:?}");
    }
}
