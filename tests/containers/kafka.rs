//! Finds and moves the roles (controller, partition leader) of the Kafka brokers in
//! `docker-compose.yml`. Brokers are identified by their node IDs.

use std::time::Duration;

use serde_json::{Value, json};

use crate::commands::{run, run_until_it_succeeds};

const LOG_TOPIC: &str = "tbmq.msg.all";
const EXEC: &str = "docker compose exec -T kafka-1";
const TIMEOUT: Duration = Duration::from_mins(2);

pub(crate) fn next_broker(broker: u64) -> u64 {
    broker % 3 + 1
}

pub(crate) fn active_controller() -> u64 {
    let state = run(&format!("{EXEC} cat /var/lib/kafka/data/__cluster_metadata-0/quorum-state"));
    serde_json::from_str::<Value>(&state).unwrap()["leaderId"].as_u64().expect(&state)
}

/// A restarted broker opens its port before it has caught up. The test must not kill another broker
/// until the replicas are in sync.
pub(crate) fn wait_until_replicas_are_in_sync() {
    wait_for_log_partition("isrs: .,.,.");
}

/// Makes a broker the leader of the control log, which all nodes need. Every broker also leads
/// some partitions of the other logs.
pub(crate) fn move_log_to(broker: u64) {
    let replicas = [broker, next_broker(broker), next_broker(next_broker(broker))];
    let plan =
        json!({ "partitions": [{ "topic": LOG_TOPIC, "partition": 0, "replicas": replicas }] });
    run(&format!("{EXEC} tee /dev/shm/plan <<<'{plan}'"));
    run_tool(
        EXEC,
        "reassign.ReassignPartitionsCommand --execute --reassignment-json-file /dev/shm/plan",
    );
    run_tool(
        EXEC,
        &format!(
            "LeaderElectionCommand --election-type preferred --topic {LOG_TOPIC} --partition 0"
        ),
    );
    wait_for_log_partition(&format!("leader {broker},.*isrs: .,.,."));
}

fn wait_for_log_partition(pattern: &str) {
    let describe = format!("{EXEC} kcat -L -b localhost -t {LOG_TOPIC}");
    run_until_it_succeeds(&format!("{describe} | grep '{pattern}'"), TIMEOUT);
}

/// `exec` is the command that runs a program in the container of a broker.
pub(crate) fn run_tool(exec: &str, command: &str) {
    run(&format!(
        "{exec} java -XX:TieredStopAtLevel=1 -cp '/opt/kafka/libs/*' \
         org.apache.kafka.tools.{command} --bootstrap-server localhost:9092"
    ));
}
