//! Changes to the configuration of a running node.

use std::process::Command;

use sluice_harness::programs::sluice;
use sluice_harness::scenarios::remedies;
use sluice_harness::support::Broker;

#[test]
fn a_reload_applies_every_setting_that_a_problem_advises() {
    remedies::run(|start| vec![start.start()]);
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
