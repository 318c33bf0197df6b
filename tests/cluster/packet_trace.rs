//! ADM-26: a packet trace follows its client to any node.

use sluice_harness::operator::{Operator, PASSWORD};
use sluice_harness::packet_trace::{Trace, assert_lines, line};
use sluice_harness::support::{Client, Connect};

use crate::nodes::nodes_with;

#[test]
fn a_trace_follows_its_client_from_node_to_node() {
    let mut nodes = nodes_with(2, &[("SECURITY_ADMIN_PASSWORD", PASSWORD)], &[]);
    let mut first = Client::connect(&nodes[1], &Connect::v5("pump"));
    let mut trace = Trace::start(&Operator::login(&nodes[0]), "pump");
    first.publish("t", "m", 1);
    let second = Client::connect(&nodes[0], &Connect::v5("pump"));
    first.expect_disconnect(&[0x8E]);
    second.disconnect();
    let entries = [trace.until("CLOSED"), trace.until("CLOSED")].concat();
    let lines = |connection: u64, node: &str| {
        let own = entries.iter().filter(|it| it["connection"] == connection && it["node"] == node);
        Vec::from_iter(own.map(line))
    };
    let taken_over = ["< DISCONNECT reason=0x8E", "closed: session taken over"];
    assert_lines(&lines(1, "b"), &[&["OPENED", "> PUBLISH", "< PUBACK"][..], &taken_over].concat());
    assert_lines(&lines(2, "a"), &["OPENED", "> CONNECT", "< CONNACK", "> DISCONNECT", "closed"]);

    nodes[1].restart();
    while !trace.until("NOTICE").iter().any(|it| line(it).starts_with("node b records from now")) {}
    Client::connect(&nodes[1], &Connect::v5("pump")).disconnect();
    let entries = trace.until("CLOSED");
    assert!(entries.iter().any(|it| it["packet"] == "CONNECT" && it["connection"] == 3));
}
