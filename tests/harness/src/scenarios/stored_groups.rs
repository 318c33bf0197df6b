//! The data that the recordings of releases contain from 0.3.0 on: a message that a single node
//! stores as links, and a group that a cluster spreads.

use std::ops::Range;
use std::path::Path;

use serde_json::json;

use crate::operator::{Operator, PASSWORD};
use crate::shared_groups::{Received, publish};
use crate::support::{Broker, Client, Connect};

const GROUPS: usize = 16;
const PUBLISHERS: usize = 6;
const WIDE: [u8; 2000] = [b'w'; 2000];

fn connect(node: &Broker, connect: Connect) -> Client {
    Client::connect(node, &connect.user("crew").password(PASSWORD))
}

fn session(node: &Broker, id: &str) -> Client {
    connect(node, Connect::v5(id).resume().expiry(u32::MAX))
}

fn publish_jobs(node: &Broker, numbers: Range<usize>) {
    for name in (0..PUBLISHERS).map(|number| format!("foreman{number}")) {
        let mut publisher = connect(node, Connect::v5(&name));
        publish(&mut publisher, &format!("jobs/{name}"), 1, numbers.clone());
        publisher.disconnect();
    }
}

/// `data` is the folder of a single node.
pub fn fill(nodes: &[Broker], data: Option<&Path>) {
    let (node, admin) = (&nodes[0], Operator::login(&nodes[0]));
    admin.credential("crew", &json!({ "userName": "crew", "password": PASSWORD }));
    let [mut wide, mut fitter] = ["wide", "fitter"].map(|id| session(node, id));
    (0..GROUPS).for_each(|group| _ = wide.subscribe(format!("$share/g{group}/wide"), 1));
    fitter.subscribe("$share/crew/jobs/+", 1);
    [wide, fitter].into_iter().for_each(Client::disconnect);
    assert_eq!(connect(node, Connect::v5("foreman")).publish("wide", WIDE, 1), 0);

    publish_jobs(node, 0..2);
    let definition = json!({ "name": "crew", "topicFilter": "jobs/+", "partitions": 2 });
    admin.post("/api/app/shared/subs", &definition).ok();
    let is_spread = |node: &Broker| node.log().contains("set the partitions of shared groups");
    node.eventually("the new format is in use", |_| match data {
        Some(data) => std::fs::read(data.join("FORMAT")).unwrap().starts_with(b"3 "),
        None => nodes.iter().any(is_spread),
    });
    publish_jobs(node, 2..4);
}

pub fn check(node: &Broker) {
    let mut wide = session(node, "wide");
    (0..GROUPS).for_each(|_| assert!(wide.recv_and_ack().payload == WIDE[..]));
    publish_jobs(node, 4..5);
    let mut received = Received::default();
    received.collect(&mut [session(node, "fitter")], PUBLISHERS * 5);
    received.assert_no_duplicates();
    received.assert_order();
}
