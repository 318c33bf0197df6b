//! Shared groups whose definitions have several partitions (docs/decisions/049).

use std::ops::Range;

use serde_json::{Value, json};
use sluice_harness::operator::{Operator, PASSWORD};
use sluice_harness::scenarios::explain::stage::explain;
use sluice_harness::shared_groups::{Received, publish};
use sluice_harness::support::{Broker, Client, Connect, Start, prop};
use tempfile::TempDir;

use crate::cluster_backup::{back_up, check, sluice};
use crate::nodes::nodes_with;

const GROUP: &str = "$share/g/+/x";
const SPREAD: &str = "set the partitions of shared groups";
const PUBLISHERS: usize = 24;
const SETTINGS: [(&str, &str); 3] = [
    ("SECURITY_ADMIN_PASSWORD", PASSWORD),
    ("SECURITY_MQTT_BASIC_ENABLED", "true"),
    ("TB_KAFKA_QUEUE_PARTITIONS", "6"),
];

fn cluster(count: usize) -> Vec<Broker> {
    let nodes =
        nodes_with(count, &SETTINGS, &["missed its heartbeats", "open access", "node-down"]);
    let operator = Operator::login(&nodes[0]);
    operator.credential("dev", &json!({ "userName": "dev" }));
    operator.application_user();
    nodes.iter().for_each(|node| node.await_metric("mqttClientCredentials", 2.0));
    nodes
}

/// The first three letters of the client ID are the user name.
fn member(node: &Broker, id: &str) -> Client {
    let connect = Connect::v5(id).user(&id[..3]).persistent();
    Client::connect(node, &connect.with(prop::receive_maximum(20)))
}

fn join(node: &Broker, id: &str, qos: u8) -> Client {
    let mut client = member(node, id);
    assert_eq!(client.subscribe(GROUP, qos), qos);
    client
}

/// Returns the ID of the definition.
fn spread(nodes: &[Broker], partitions: u32, strategy: &str) -> Value {
    let count = || nodes[0].log().matches(SPREAD).count();
    let (before, operator) = (count(), Operator::login(&nodes[0]));
    let definition = json!({
        "name": "g", "topicFilter": "+/x", "partitions": partitions, "processingType": strategy,
    });
    let id = operator.post("/api/app/shared/subs", &definition).ok()["id"].take();
    nodes[0].eventually("the group is spread", |_| count() > before);
    id
}

fn publish_all(node: &Broker, qos: u8, numbers: Range<usize>) {
    for name in (0..PUBLISHERS).map(|number| format!("p{number}")) {
        let mut publisher = Client::connect(node, &Connect::v5(&name).user("dev"));
        publish(&mut publisher, &format!("{name}/x"), qos, numbers.clone());
        publisher.disconnect();
    }
}

fn expect_in_order(members: &mut [Client], each: usize) -> Received {
    let mut received = Received::default();
    received.collect(members, PUBLISHERS * each);
    received.assert_no_duplicates();
    received.assert_order();
    received
}

/// The backlog of APPLICATION clients is long enough to overflow into Kafka topics.
#[test]
fn the_backlog_comes_first_also_after_a_crash_and_a_restore() {
    for (id, old, all) in [("dev-1", 50, 100), ("app-1", 450, 500)] {
        let mut nodes = cluster(2);
        join(&nodes[0], id, 1).disconnect();
        publish_all(&nodes[0], 1, 0..old);
        spread(&nodes, 6, "ROUND_ROBIN");
        publish_all(&nodes[1], 1, old..all);
        let operator = Operator::login(&nodes[1]);
        nodes[1].eventually("the parts count as one group", |_| {
            let groups = operator.get("/api/subscription").ok()["data"].take();
            groups.as_array().unwrap().len() == 1
                && groups[0]["waitingMessages"] == PUBLISHERS * all
        });
        let folder = TempDir::new().unwrap();
        let file = folder.path().join("backup");
        check(&back_up(&nodes[0], &file), true, "");
        nodes[0].kill();
        expect_in_order(&mut [member(&nodes[1], id)], all);

        let start = Start::new().allow_log("open access");
        let mut other = SETTINGS[..2].iter().fold(start, |it, (k, v)| it.env(k, v)).start();
        other.stop();
        let restore = ["restore", file.to_str().unwrap(), "--overwrite"];
        check(&sluice(&restore, &other.storage_settings()), true, "");
        other.start_again();
        other.eventually("the group is spread again", |it| it.log().contains(SPREAD));
        publish_all(&other, 1, all..all + 5);
        expect_in_order(&mut [member(&other, id)], all + 5);
    }
}

#[test]
fn connected_members_keep_each_publishers_order_and_the_nodes_share_the_work() {
    let nodes = cluster(3);
    let mut members = [join(&nodes[1], "dev-1", 2), join(&nodes[2], "dev-2", 2)];
    publish_all(&nodes[0], 2, 0..10);
    spread(&nodes, 6, "HASH_CLIENT");
    publish_all(&nodes[0], 2, 10..20);
    expect_in_order(&mut members, 20);

    // The owner of a part counts each copy twice: in all, and as stored.
    let copies_of = |node: &Broker| node.metric("deviceProcessor_total").unwrap() as usize / 2;
    let copies = || Vec::from_iter(nodes.iter().map(copies_of));
    let await_copies = |each: usize| {
        let total = || copies().iter().sum::<usize>();
        nodes[0].eventually("the owners have counted all", |_| total() == PUBLISHERS * each);
        copies()
    };
    let before = await_copies(20);
    publish_all(&nodes[0], 1, 20..30);
    expect_in_order(&mut members, 10);
    for (after, before) in await_copies(30).into_iter().zip(before) {
        assert!(after - before <= PUBLISHERS * 10 / 2, "{before} to {after}");
    }

    let operator = Operator::login(&nodes[0]);
    nodes[0].eventually("explain finds the copy in its part", |_| {
        let outcome =
            |id| explain(&operator, &format!("topic=p7/x&clientId={id}"))["outcome"].take();
        let outcomes = ["dev-1", "dev-2"].map(outcome);
        ["ACKNOWLEDGED", "OTHER_MEMBER"].iter().all(|wanted| outcomes.iter().any(|it| it == wanted))
    });
}

#[test]
fn all_parts_stick_to_one_member_and_a_new_definition_can_have_other_partitions() {
    let nodes = cluster(1);
    for partitions in [6, 2] {
        let id = spread(&nodes, partitions, "STICKY");
        let mut members = [join(&nodes[0], "dev-1", 1), join(&nodes[0], "dev-2", 1)];
        for qos in [1, 2] {
            publish_all(&nodes[0], qos, 0..3);
            assert_eq!(expect_in_order(&mut members, 3).count_of(1), 0);
        }
        Client::connect(&nodes[0], &Connect::v5("p").user("dev")).publish("p/x", "0", 0);
        assert_eq!(members[0].expect_publish().qos, 0);
        members.iter_mut().for_each(|member| _ = member.unsubscribe(&[GROUP.as_bytes()]));
        let path = format!("/api/app/shared/subs/{}", id.as_str().unwrap());
        Operator::login(&nodes[0]).delete(&path).ok();
    }
}
