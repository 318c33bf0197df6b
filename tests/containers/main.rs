//! The containers, as an operator uses them: the Docker image, the compose files, and the commands
//! in the documentation, with a real Docker Engine.
//!
//! `tests/run containers` runs this test on an isolated machine (`tests/containers/machine`).
//! That machine cannot reach an image registry, so `tests/containers/images` builds stand-ins for
//! the images of Kafka, Redis, HAProxy and Prometheus. The `Dockerfile` and the compose files are
//! used unchanged.

#![allow(clippy::unwrap_used, reason = "in a test, unwrap is an assertion")]
#![allow(clippy::print_stderr, reason = "the progress of a long test")]
#![allow(clippy::disallowed_types, reason = "this test runs in real time")]

#[allow(dead_code, reason = "the load tests use the rest of it")]
#[path = "../load/clients.rs"]
mod clients;
mod cluster;
mod commands;
#[path = "../load/connection.rs"]
mod connection;
mod kafka;
mod kafka_tls;
#[allow(dead_code, reason = "the load tests use the rest of it")]
#[path = "../load/latency.rs"]
mod latency;
mod load;
#[allow(dead_code, reason = "the load tests use the rest of it")]
#[path = "../load/oracle.rs"]
mod oracle;
#[allow(dead_code, reason = "the black-box tests use the rest of it")]
#[path = "../broker/support/packets.rs"]
mod packets;
#[allow(dead_code, reason = "the black-box tests use the rest of it")]
#[path = "../broker/support/random.rs"]
mod random;
#[allow(dead_code, reason = "the load tests use the rest of it")]
#[path = "../load/shared.rs"]
mod shared;
mod single_node;
mod small_cluster;

use std::time::Instant;

/// The steps, in order. `SLUICE_CONTAINERS` selects some of them by name, separated by commas.
const STEPS: [(&str, fn()); 9] = [
    ("image", single_node::image),
    ("user", single_node::any_user_can_write_to_the_volume),
    ("readme", single_node::readme_commands),
    ("single", single_node::compose_file),
    ("small", small_cluster::compose_file),
    ("tls", kafka_tls::the_system_bundle_is_trusted),
    ("cluster", cluster::compose_file),
    ("faults", cluster::faults_under_load),
    ("kafka", cluster::kafka_brokers_die),
];

#[test]
fn the_image_and_compose_files_work_as_documented() {
    if std::env::var_os("SLUICE_TESTS_MACHINE").is_none() {
        eprintln!("SKIPPED: `tests/run containers` starts a Docker Engine for this test");
        return;
    }
    let selected = std::env::var("SLUICE_CONTAINERS").unwrap_or_default();
    // A run that has failed leaves its containers, so that their logs can be read.
    commands::run("docker ps -aq | xargs -r docker rm --force; docker volume prune --all --force");
    commands::run("tests/containers/images");
    for (name, step) in STEPS {
        if selected.is_empty() || selected.split(',').any(|selected| selected == name) {
            let start = Instant::now();
            eprintln!("== {name}");
            step();
            eprintln!("== {name}: passed in {} s", start.elapsed().as_secs());
        }
    }
}
