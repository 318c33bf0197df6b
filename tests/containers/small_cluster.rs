//! The cluster of `docker-compose.small.yml`, which has a single Kafka broker.

use std::time::Duration;

use crate::access;
use crate::cluster::{self, TIMEOUT};
use crate::commands::{documented_commands, run, run_until_it_succeeds};
use crate::load::Load;

pub(crate) const COMPOSE: &str = "docker compose -f docker-compose.small.yml";
const IDLE_CLIENTS: usize = 500;
/// With the start of Kafka, this is longer than the time limit of an append.
const DOWNTIME: Duration = Duration::from_secs(30);

pub(crate) fn compose_file() {
    let start = format!("{COMPOSE} up --build");
    assert!(documented_commands("README.md", "**With Docker Compose.**").contains(&start));
    assert!(documented_commands("docs/cluster.md", "### On a small machine").contains(&start));
    run(&format!("SECURITY_ADMIN_PASSWORD=small-password {start} --detach --wait"));
    cluster::containers_have_resource_limits(COMPOSE);
    both_logs_have_four_partitions(&cluster::log_in("small-password"));
    let query = "curl -s 'localhost:9090/api/v1/query?query=sum(up)'";
    run_until_it_succeeds(&format!("{query} | grep '\"3\"'"), TIMEOUT);
    access::create_credential(COMPOSE, "small-password");
    access::anonymous_clients_are_refused();
    access::web_pages_need_a_password();
    access::wrong_passwords_lock_out_nobody_else(COMPOSE, "small-password");
    access::only_the_balancer_is_trusted(COMPOSE, &cluster::address(COMPOSE, "sluice").to_string());
    cluster::messages_survive_down_and_up(COMPOSE);
    let load = Load::start(cluster::balancer(COMPOSE), IDLE_CLIENTS);
    cluster::kill(&load, "the only Kafka broker", &cluster::container(COMPOSE, "kafka"), DOWNTIME);
    drop(load);
    run(&format!("{COMPOSE} down --volumes"));
    the_volumes_of_three_brokers_are_left_alone();
}

fn both_logs_have_four_partitions(token: &str) {
    let list = format!("curl -s localhost:8083/api/partitions -H 'Authorization: Bearer {token}'");
    for log in ["publish", "queue"] {
        run_until_it_succeeds(&format!("test $({list} | grep -o {log} | wc --lines) = 4"), TIMEOUT);
    }
}

/// Even under the same project name, the small cluster neither mounts nor deletes them.
fn the_volumes_of_three_brokers_are_left_alone() {
    let list = "docker volume ls -q --filter label=com.docker.compose.project=same | sort";
    run("docker compose -p same create");
    let volumes = run(list);
    assert!(volumes.contains("same_kafka-1"), "{volumes}");
    // The project already has a network.
    run(&format!("SUBNET_PREFIX=10.188.3 {COMPOSE} -p same create --remove-orphans"));
    for volume in volumes.lines() {
        assert_eq!(run(&format!("docker ps -aq --filter volume={volume}")), "", "{volume}");
    }
    run(&format!("{COMPOSE} -p same down --volumes"));
    assert_eq!(run(list), volumes);
    run("docker compose -p same down --volumes");
}
