//! `sluice repair` saves what is readable in a damaged cluster. Kafka takes long to start, so one
//! test fills a cluster, and then damages it in one way after another.

mod encrypted;
mod long;
mod segments;
mod stage;

use serde_json::json;
use sluice_harness::operator::Operator;
use sluice_harness::support::wire::QOS_2;
use sluice_harness::support::{AckKind, Broker, Client, Connect, Level, wire};

use self::stage::{GARBAGE, Stage};

const CONTROL: &str = "tbmq.msg.all";
const PUBLISH: &str = "tbmq.msg.all.publish";
const RETAINED: &str = "tbmq.msg.all.retained";
const QUEUE: &str = "tbmq.msg.all.queue";
const PAYLOAD: &str = "tbmq.msg.all.payload";
const CHECKPOINT: &str = "tbmq.msg.all.checkpoint";
const APPLICATION: &str = "tbmq.msg.app.";
const CREDENTIALS: &str = "tbmq.client.credentials";
const STATE: &str = "tbmq.sys.state";

const GROUP: &str = "$share/g/t";
const WARNING: &str = "ACCESS MAY BE WIDER THAN BEFORE";
/// The first three are routed, and the others are only acknowledged.
const ALL: [&str; 6] = ["r0", "r1", "r2", "u0", "u1", "u2"];

/// STO-15
#[test]
fn damage_in_any_topic_costs_only_the_damaged_records() {
    let mut stage = Stage::new();
    let mut node = stage.node("first-node");
    fill_queues(&stage, &node);
    stage.append_garbage(PUBLISH, 12, &[]);
    node.eventually("the error names the command", |node| node.log().contains("`sluice repair`"));
    stage.expect_refusal(&["repair", "--output", "refused"], "stop all nodes");
    assert_eq!(stage.folder.path().read_dir().unwrap().count(), 0);
    node.stop();
    add_while_routing_is_stuck(&stage);

    unrouted_messages_reach_their_queues(&stage);
    stage.set("CACHE_PREFIX", "new.");
    a_gap_costs_no_other_message(&stage);
    lost_states_cost_nothing_that_the_logs_still_have(&stage);
    lost_rows_are_reported(&stage);
    clients_continue_after_a_restore(&mut stage);
}

/// The first three letters of the client ID are the user name. The ID is padded, because a small
/// checkpoint would be part of its control record.
fn session(node: &Broker, id: &str) -> Client {
    Client::connect(node, &Connect::v5(format!("{id:-<128}")).user(&id[..3]).persistent())
}

fn subscribe_offline(node: &Broker, id: &str, filter: &str) {
    let mut client = session(node, id);
    client.subscribe(filter, 1);
    client.disconnect();
}

fn fill_queues(Stage { segments, .. }: &Stage, node: &Broker) {
    let operator = Operator::login(node);
    operator.credential("dev-credential", &json!({ "userName": "dev" }));
    operator.application_user();
    for (id, filter) in
        [("dev-all", "t"), ("app-all", "t"), ("dev-member", GROUP), ("dev-big", "b")]
    {
        subscribe_offline(node, id, filter);
    }
    // Each wait gives a message a batch of its own.
    let mut publisher = session(node, "dev-publisher");
    publisher.publish("b", "<<small>>", 1);
    segments.first(PAYLOAD, "<<small>>");
    for _ in 0..2 {
        let checkpoints = || segments.all(CHECKPOINT, "dev-big").len();
        let before = checkpoints();
        publisher.publish("b", "x".repeat(2 << 20) + "<<large>>", 1);
        node.eventually("the message causes a checkpoint", |_| checkpoints() > before);
    }
    for name in &ALL[..3] {
        publisher.publish("t", format!("<<{name}>>"), 1);
        segments.first(APPLICATION, &format!("<<{name}>>"));
    }
    let mut online = session(node, "dev-online");
    online.subscribe("a", 1);
    let received = [0, 1, 2, 3].map(|number| {
        publisher.publish("a", format!("<<a{number}>>"), 1);
        online.expect_publish()
    });
    for message in &received[..2] {
        online.send(&wire::ack(4, message.id));
    }
    online.ping();
    publisher.retain("state", "kept");
    segments.first(CREDENTIALS, "dev-credential");
}

/// The table topics stand still too, so only the control log gets these rows.
fn add_while_routing_is_stuck(stage: &Stage) {
    let mut node = stage.node("second-node");
    let block = json!({ "type": "CLIENT_ID", "value": "intruder" });
    Operator::login(&node).post("/api/blockedClient", &block).ok();
    subscribe_offline(&node, "dev-new", "t");
    let mut publisher = session(&node, "dev-late");
    for name in &ALL[3..] {
        publisher.send(&wire::publish(Level::V5, QOS_2, "t", 7, &[], format!("<<{name}>>")));
        publisher.wait_for_ack(AckKind::Pubrec, 7);
        publisher.send(&wire::ack(6, 7));
        publisher.wait_for_ack(AckKind::Pubcomp, 7);
    }
    node.stop();
}

fn unrouted_messages_reach_their_queues(stage: &Stage) {
    // Redis still has this payload.
    let repaired = stage.repair("unrouted", &stage.segments.all(PAYLOAD, "<<small>>"));
    stage.segments.all(PUBLISH, GARBAGE).iter().for_each(|batch| repaired.expect(&batch.line()));
    assert!(!repaired.report.contains(WARNING) && repaired.rows.contains("intruder"));
    for queue in ["dev-all", "app-all", GROUP] {
        assert_eq!(repaired.queue(queue), ALL, "{queue}");
    }
    assert_eq!(repaired.queue("dev-new"), ALL[3..]);
    assert_eq!(repaired.queue("dev-online"), ["a2", "a3"]);
    assert_eq!(repaired.queue("dev-big"), ["small", "large", "large"]);
    stage.expect_refusal(&["repair", "--output", "unrouted"], "exists already");
    stage.expect_refusal(&["repair"], "--output");
}

fn a_gap_costs_no_other_message(stage @ Stage { segments, .. }: &Stage) {
    let listed = [
        // The first PUBREL, without which the next message looks like a repeat.
        segments.all(PUBLISH, "dev-late").remove(1),
        // Without this copy, the acknowledgement of a1 names a2.
        segments.first(QUEUE, "<<a0>>"),
        segments.first(PAYLOAD, "<<small>>"),
        segments.first(APPLICATION, "<<r1>>"),
    ];
    // On a slow machine, a checkpoint covers the damaged copy.
    let repaired =
        stage.repair("gaps", &[&listed[..], &segments.all(CHECKPOINT, "dev-online")].concat());
    listed.iter().for_each(|batch| repaired.expect(&batch.line()));
    assert_eq!(repaired.queue("dev-all"), ALL);
    assert_eq!(repaired.queue("dev-online"), ["a1", "a2", "a3"]);
    assert_eq!(repaired.queue("dev-big"), ["large", "large"]);
    repaired.expect(&format!("client {:-<128}: 1 message(s) are left out", "dev-big"));
    assert_eq!(repaired.queue("app-all"), ["r0", "r2", "u0", "u1", "u2"]);
}

fn lost_states_cost_nothing_that_the_logs_still_have(stage @ Stage { segments, .. }: &Stage) {
    let damaged = [
        segments.all(STATE, "tables"),
        // Only the oldest checkpoint knows this copy then.
        segments.all(QUEUE, "<<small>>"),
        segments.all(CHECKPOINT, "dev-big").split_off(1),
    ];
    let repaired = stage.repair("states", &damaged.concat());
    for text in [CHECKPOINT, STATE, WARNING] {
        repaired.expect(text);
    }
    assert_eq!(repaired.queue("dev-big"), ["small", "large", "large"]);
    for queue in ["dev-all", "app-all", GROUP] {
        assert!(repaired.queue(queue).ends_with(&ALL), "{queue}: {:?}", repaired.queue(queue));
    }
}

fn lost_rows_are_reported(stage @ Stage { segments, .. }: &Stage) {
    let damaged = [
        // The node's other records count only after this one, with which it has joined.
        segments.first(CONTROL, "second-node"),
        segments.first(CONTROL, "intruder"),
        // Without its claim, the publisher does not seem to be connected.
        segments.first(CONTROL, "dev-late"),
        // The control log still has this row.
        segments.first(CREDENTIALS, "dev-credential"),
        segments.all(RETAINED, "").pop().unwrap(),
    ];
    let [row, state] = [4, 5].map(|kind| [&[1, kind][..], &[0; 16]].concat());
    let undecodable = [
        (CONTROL, 1, vec![2]),
        (QUEUE, 12, vec![]),
        ("tbmq.client.session", 1, row),
        (STATE, 1, state),
    ];
    for (topic, partitions, header) in &undecodable {
        stage.append_garbage(topic, *partitions, header);
    }
    stage.append_garbage(RETAINED, 1, &[]);
    let repaired = stage.repair("rows", &damaged);
    for (topic, ..) in undecodable {
        repaired.expect(&segments.first(topic, GARBAGE).line());
    }
    for text in [&damaged[3].line(), RETAINED, WARNING] {
        repaired.expect(text);
    }
    assert!(!repaired.rows.contains("intruder"));
    assert_eq!(repaired.queue("dev-new"), ALL[3..]);
}

fn clients_continue_after_a_restore(stage: &mut Stage) {
    stage.set("TB_KAFKA_PREFIX", "new.");
    stage.expect_refusal(&["repair", "--dry-run"], "has no topic new.");
    let restored = stage.sluice(&["restore", "rows"]);
    assert!(restored.status.success(), "{restored:?}");
    let node = stage.node("new-node");
    for id in ["dev-all", "app-all", "dev-member"] {
        let mut client = session(&node, id);
        for name in ALL {
            assert_eq!(client.recv_and_ack().payload(), format!("<<{name}>>"), "{id}");
        }
        client.subscribe("state", 1);
        assert_eq!(client.recv_and_ack().payload(), "kept");
    }
}
