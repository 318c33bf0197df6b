//! A node dies (CLU-1).

use std::time::Duration;

use sluice_harness::operator::Operator;
use sluice_harness::services::services;
use sluice_harness::support::{Client, Connect, Will};

use super::setup::{
    await_spread, cluster, expect_payloads, name, numbered, partitions, persistent, publish_all,
    start_nodes,
};

/// Partitions move before sessions do, so all groups are served again before the dead node's Wills
/// are due. There are enough groups and publishers to use every partition.
#[test]
fn groups_go_on_before_a_dead_node_is_declared_failed() {
    let services = services();
    let mut nodes = start_nodes(&cluster(services, 3), 0..3);
    await_spread(&nodes);
    let mut watcher = Client::connect(&nodes[0], &Connect::v5("watcher"));
    watcher.subscribe("will", 1);
    let _doomed = Client::connect(&nodes[2], &Connect::v5("x").will(Will::new("will", "x").qos(1)));
    let group = |number: usize| {
        let mut member = persistent(&nodes[0], &format!("member{number}"));
        member.subscribe(format!("$share/g/t{number}"), 1);
        (format!("t{number}"), persistent(&nodes[1], &format!("publisher{number}")), member)
    };
    let mut groups: Vec<_> = (0..12).map(group).collect();

    nodes[2].kill();
    let payloads = numbered(0..5, 8);
    groups.iter_mut().for_each(|(topic, publisher, _)| publish_all(publisher, topic, &payloads));
    for (_, _, member) in &mut groups {
        assert_eq!(member.recv_and_ack().payload(), payloads[0]);
    }
    watcher.expect_silence(Duration::from_millis(1));
    groups.iter_mut().for_each(|(_, _, member)| expect_payloads(member, &payloads[1..]));
    assert_eq!(watcher.recv_and_ack().payload(), "x");

    let partitions = partitions(&Operator::login(&nodes[1]));
    assert_eq!(partitions.len(), 7);
    assert!(partitions.iter().all(|it| it["nodeId"] == name(0) || it["nodeId"] == name(1)));
}
