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

mod access;
mod cluster;
mod commands;
mod kafka;
mod kafka_tls;
mod load;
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
#[ignore = "needs Docker: use `tests/run containers`"]
fn the_image_and_compose_files_work_as_documented() {
    let is_isolated = std::env::var_os("SLUICE_TESTS_MACHINE").is_some();
    assert!(
        is_isolated,
        "this test deletes all containers and volumes: use `tests/run containers`"
    );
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
