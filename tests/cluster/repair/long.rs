//! Damage to a partition, and the repair of a cluster that has got more partitions.

use serde_json::{Value, json};
use sluice_cluster_services::Layout;
use sluice_harness::operator::Operator;
use sluice_harness::problem_watcher::listed;
use sluice_harness::programs::text;

use super::stage::Stage;
use super::{CHECKPOINT, QUEUE, session, subscribe_offline};
use crate::add_partitions::run_printed_commands;
use crate::redis_server::eventually;

const GROWN: Layout = Layout { publish: 12, queue: 24 };
const SETTING: &str = "TB_KAFKA_QUEUE_PARTITIONS";

/// STO-7: the owner's replay of the queue log never gets past the record.
#[test]
#[ignore = "slow: use `tests/run cluster-long`"]
fn a_node_with_a_stalled_partition_is_degraded_but_ready() {
    let stage = Stage::new();
    let node = stage.node("node");
    stage.append_garbage(QUEUE, 1, &[]);
    let operator = Operator::login(&node);
    node.eventually("the problem is listed", |_| listed(&operator, "partition-stalled").is_some());
    let (code, text) = node.get("/actuator/health");
    let health: Value = serde_json::from_str(&text).unwrap();
    assert!(code == 200 && health["components"]["partitions"]["status"] == "DEGRADED", "{text}");
    assert!(text.contains("the partition queue-0 has not resumed"), "{text}");
}

#[test]
#[ignore = "slow: use `tests/run cluster-long`"]
fn both_halves_of_a_split_partition_survive_the_loss_of_their_checkpoint() {
    let devices = [0, 12].map(|partition| {
        let mut ids = (100..999).map(|number| format!("{:-<128}", format!("dev{number}")));
        ids.find(|id| GROWN.queue_log_of_name(id).partition == partition).unwrap()
    });
    let mut stage = Stage::new();
    let mut node = stage.node("before");
    Operator::login(&node).credential("dev", &json!({ "userName": "dev" }));
    devices.iter().for_each(|id| subscribe_offline(&node, id, "t"));
    let mut publisher = session(&node, "dev-publisher");
    publisher.publish("t", "x".repeat(2 << 20) + "<<saved>>", 1);
    stage.segments.first(CHECKPOINT, &devices[1]);
    publisher.publish("t", "<<logged>>", 1);
    node.stop();

    stage.set(SETTING, "24");
    let commands = text(&stage.sluice(&["add-partitions"]));
    stage.settings.remove(SETTING);
    assert_eq!(stage.repair("unfinished", &[]).queue(&devices[1]), ["saved", "logged"]);
    stage.set(SETTING, "24");
    run_printed_commands(&stage.settings["TB_KAFKA_SERVERS"], &commands);
    eventually("the growth", || stage.sluice(&["add-partitions"]).status.success().then_some(()));
    let mut node = stage.node("after");
    session(&node, "dev-publisher").publish("t", "<<later>>", 1);
    node.stop();

    for (own, other) in [(&devices[0], &devices[1]), (&devices[1], &devices[0])] {
        let mut damaged = stage.segments.all(CHECKPOINT, own);
        damaged.retain(|checkpoint| !checkpoint.contains(other));
        // Only the checkpoint from before the split knows this copy then.
        damaged.extend(stage.segments.all(QUEUE, "<<saved>>"));
        let repaired = stage.repair(own, &damaged);
        repaired.expect("has lost its checkpoint");
        for id in &devices {
            assert_eq!(repaired.queue(id), ["saved", "logged", "later"], "{id}");
        }
    }
}
