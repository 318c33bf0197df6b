//! `sluice add-partitions` raises the numbers of partitions of a stopped cluster.

use std::fs;
use std::process::{Command, Output, Stdio};

use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, NewPartitions};
use rdkafka::client::DefaultClientContext;
use serde_json::{Value, json};
use sluice_cluster_services::Layout;
use sluice_harness::operator::{self, Operator};
use sluice_harness::programs::{sluice, text};
use sluice_harness::services::services;
use sluice_harness::support::wire::{DUP, QOS_2};
use sluice_harness::support::{AckKind, Broker, Client, Connect, Level, Start, Will, wire};

const PUBLISH: &str = "TB_KAFKA_PUBLISH_PARTITIONS";
const QUEUE: &str = "TB_KAFKA_QUEUE_PARTITIONS";
const GROWN: Layout = Layout { publish: 16, queue: 24 };
const GROWN_TWICE: Layout = Layout { publish: 17, queue: 48 };
const PUBLISHERS: usize = 10;
const OPEN_ID: u16 = 9;
const PUBREC: u8 = 5;
const PUBCOMP: u8 = 7;

fn start() -> Broker {
    let start =
        operator::setup_basic().default_partitions().env("INTEGRATIONS_FILES_PATH", "files");
    let node = start.allow_log("open access").start();
    let admin = Operator::login(&node);
    admin.credential("dev", &json!({ "userName": "dev" }));
    admin.application_user();
    node
}

fn command(node: &Broker, layout: Layout) -> Command {
    let mut command = Command::new(sluice());
    command.arg("add-partitions").env_clear().envs(node.storage_settings()).stderr(Stdio::piped());
    command.env(PUBLISH, layout.publish.to_string()).env(QUEUE, layout.queue.to_string());
    command
}

#[track_caller]
fn succeed(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", text(&output));
}

#[track_caller]
fn error_of(output: std::io::Result<Output>) -> String {
    let output = output.unwrap();
    assert!(!output.status.success(), "{}", text(&output));
    text(&output)
}

/// Does what the printed `kafka-topics.sh` commands would do.
pub(crate) fn run_printed_commands(kafka: &str, error: &str) {
    let admin: AdminClient<DefaultClientContext> =
        ClientConfig::new().set("bootstrap.servers", kafka).create().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    assert!(error.contains("kafka-topics.sh"), "{error}");
    for command in error.split("--topic ").skip(1) {
        let words: Vec<&str> = command.split([' ', ';', '\n']).collect();
        let new = NewPartitions::new(words[0], words[2].parse().unwrap());
        let results = runtime.block_on(admin.create_partitions([&new], &AdminOptions::new()));
        results.unwrap().remove(0).unwrap();
    }
}

/// The node must be running.
fn extend_topics(node: &Broker, layout: Layout) {
    run_printed_commands(services().kafka(), &error_of(command(node, layout).output()));
    node.eventually("only the running node is in the way", |node| {
        error_of(command(node, layout).output()).contains("stop all nodes")
    });
}

/// Starts the node with an empty cache, so that only Kafka has the payloads.
fn start_with(node: &mut Broker, layout: Layout) {
    node.change_setting("CACHE_PREFIX", services().prefix());
    node.start_again();
    let admin = Operator::login(node);
    let partitions = admin.get("/api/partitions").ok();
    assert_eq!(partitions.as_array().unwrap().len(), layout.worked_logs().count());
}

/// A persistent session. The first three letters of the client ID are the user name.
fn session(id: &str) -> Connect {
    Connect::v5(id).user(&id[..3]).persistent()
}

fn subscribed(node: &Broker, id: &str, filter: &str) -> Client {
    let mut client = Client::connect(node, &session(id));
    assert!(client.subscribe(filter, 2) <= 2);
    client
}

/// Bit 0 says that the queue moves when the cluster first grows, and bit 1 that it does next time.
fn moves_of(name: &str) -> u32 {
    GROWN_TWICE.queue_log_of_name(name).partition / 12
}

/// Replaces the `*` with a number.
fn name_with(moves: u32, pattern: &str) -> String {
    let mut names = (0_u32..).map(|number| pattern.replace('*', &number.to_string()));
    names.find(|name| moves_of(name) == moves).unwrap()
}

/// Connects a publisher, which sends its QoS 2 message but no PUBREL.
fn open_exchange(node: &Broker, number: usize, flags: u8) -> Client {
    let mut client = Client::connect(node, &session(&format!("dev-publisher{number}")));
    client.send(&wire::publish(Level::V5, flags, format!("t/{number}"), OPEN_ID, &[], "before"));
    client.wait_for_ack(AckKind::Pubrec, OPEN_ID);
    client
}

fn publish_number(node: &Broker, number: usize) {
    let mut source = Client::connect(node, &session("dev-source"));
    source.publish(format!("n/{number}"), number.to_string(), 2);
    source.disconnect();
}

/// Asks again if the machine is too busy for the time limit.
fn explain(node: &Broker, admin: &Operator, query: &str) -> Value {
    let mut response = None;
    node.eventually(query, |_| {
        response.insert(admin.get(&format!("/api/messages/explain?{query}"))).status != 503
    });
    response.unwrap().ok()
}

fn message_id(node: &Broker, number: usize) -> String {
    let answer = explain(node, &Operator::login(node), &format!("topic=n/{number}&clientId=none"));
    answer["message"]["id"].as_str().unwrap().to_owned()
}

/// Returns the path of a paused integration whose queue will move.
fn add_integration(node: &Broker) -> String {
    let admin = Operator::login(node);
    let files = json!({ "topicFilters": ["n/+"], "clientConfiguration": { "folder": "n" } });
    let body = json!({ "name": "files", "type": "FILE", "configuration": files });
    loop {
        let id = admin.post("/api/integration", &body).ok()["id"].as_str().unwrap().to_owned();
        let path = format!("/api/integration/{id}");
        if moves_of(&format!("$integration/{id}")) & 1 == 1 {
            admin.post(&format!("{path}/pause"), &json!({})).ok();
            node.eventually("paused", |_| admin.get(&path).ok()["status"]["state"] == "PAUSED");
            return path;
        }
        admin.request("DELETE", &path, None).ok();
    }
}

/// Queues of every kind, with the messages `n/0` to `n/2`.
struct Queues {
    /// Each has completed the first message, and sent PUBREC for the second. With the packet IDs.
    subscribers: Vec<(String, [u16; 3])>,
    integration: String,
}

impl Queues {
    fn fill(node: &Broker, moves: &[u32]) -> Self {
        let integration = add_integration(node);
        let kinds = |&moves: &u32| {
            let group = (format!("dev-member{moves}"), name_with(moves, "$share/*/n/+"));
            let own = |pattern| (name_with(moves, pattern), "n/+".to_owned());
            [own("dev*"), own("app*"), group]
        };
        let all = moves.iter().flat_map(kinds);
        let clients: Vec<_> =
            all.map(|(id, filter)| (subscribed(node, &id, &filter), id)).collect();
        (0..3).for_each(|number| publish_number(node, number));
        let receive_partly = |(mut client, id): (Client, String)| {
            let ids = [(); 3].map(|()| client.expect_publish().id);
            client.send(&wire::ack(PUBREC, ids[0]));
            client.wait_for_ack(AckKind::Pubrel, ids[0]);
            client.send(&[wire::ack(PUBCOMP, ids[0]), wire::ack(PUBREC, ids[1])].concat());
            client.wait_for_ack(AckKind::Pubrel, ids[1]);
            client.disconnect();
            (id, ids)
        };
        Self { subscribers: clients.into_iter().map(receive_partly).collect(), integration }
    }

    /// Expects the rest, up to the message `last`.
    fn receive(&self, node: &Broker, last: usize) {
        for (id, ids) in &self.subscribers {
            let mut client = Client::connect(node, &session(id));
            client.wait_for_ack(AckKind::Pubrel, ids[1]);
            client.send(&wire::ack(PUBCOMP, ids[1]));
            let again = client.recv_and_ack();
            assert_eq!((&*again.payload(), again.id, again.dup), ("2", ids[2], true), "{id}");
            for number in 3..=last {
                assert_eq!(client.recv_and_ack().payload(), number.to_string(), "{id}");
            }
            client.disconnect();
        }
        Operator::login(node).post(&format!("{}/resume", self.integration), &json!({})).ok();
        let written = || {
            let files = fs::read_dir(node.folder().join("files/n")).into_iter().flatten();
            let lines: String = files.flat_map(|file| fs::read_to_string(file?.path())).collect();
            let messages = lines.lines().flat_map(serde_json::from_str::<Value>);
            Vec::from_iter(messages.map(|it| it["payload"].to_string().replace('"', "")))
        };
        node.eventually("the integration has caught up", |_| written().len() > last);
        // An integration keeps the order only within a topic.
        let mut written = written();
        written.sort();
        assert_eq!(written, Vec::from_iter((0..=last).map(|number| number.to_string())));
    }

    /// An acknowledgement takes a moment to show.
    fn explain(&self, node: &Broker, message: &str, outcome: &str) {
        let admin = Operator::login(node);
        for (id, _) in &self.subscribers {
            let query = format!("message={message}&clientId={id}");
            node.eventually(&format!("{query} is {outcome}"), |_| {
                let answer = explain(node, &admin, &query);
                let found = answer["outcome"].as_str().unwrap();
                assert!([outcome, "WAITING", "UNKNOWN"].contains(&found), "{answer}");
                found == outcome
            });
        }
    }
}

/// Each publisher repeats its QoS 2 message, and then sends another.
fn check_publishers(node: &Broker) {
    for number in 0..PUBLISHERS {
        open_exchange(node, number, QOS_2 | DUP).publish(format!("t/{number}"), "after", 1);
    }
    for id in ["dev-queue", "dev-replay"] {
        let mut client = Client::connect(node, &session(id));
        let messages: Vec<_> = (0..2 * PUBLISHERS).map(|_| client.recv_and_ack()).collect();
        for number in 0..PUBLISHERS {
            let own = messages.iter().filter(|message| message.topic() == format!("t/{number}"));
            assert_eq!(Vec::from_iter(own.map(|it| it.payload())), ["before", "after"], "{id}");
        }
    }
}

#[test]
fn a_killed_cluster_keeps_everything_with_more_partitions() {
    let mut node = start();
    let stream = json!({ "name": "t", "topic_filter": "t/#" });
    Operator::login(&node).post("/api/rules/streams", &stream).ok();
    let queues = Queues::fill(&node, &[0, 1]);
    for (id, filter) in [("dev-queue", "t/+"), ("dev-replay", "$stream/t"), ("dev-heir", "late")] {
        subscribed(&node, id, filter).disconnect();
    }
    extend_topics(&node, GROWN);
    let [finished, in_flight] = [0, 2].map(|number| message_id(&node, number));
    queues.explain(&node, &finished, "ACKNOWLEDGED");
    (0..PUBLISHERS).for_each(|number| drop(open_exchange(&node, number, QOS_2)));
    let with_will = |id| Client::connect(&node, &session(id).will(Will::new("late", id).qos(2)));
    with_will("dev-lost").reset();
    let mut connected = with_will("dev-connected");
    connected.retain("state", "kept");
    connected.publish("$delayed/5/late", "delayed", 2);
    publish_number(&node, 3);
    node.kill();

    succeed(&mut command(&node, GROWN));
    start_with(&mut node, GROWN);
    publish_number(&node, 4);
    queues.explain(&node, &finished, "ACKNOWLEDGED");
    queues.explain(&node, &in_flight, "WAITING");
    queues.receive(&node, 4);
    check_publishers(&node);
    queues.explain(&node, &message_id(&node, 3), "ACKNOWLEDGED");
    let mut heir = Client::connect(&node, &session("dev-heir"));
    let mut late = [(); 3].map(|()| heir.recv_and_ack().payload());
    late.sort();
    assert_eq!(late, ["delayed", "dev-connected", "dev-lost"]);
    heir.subscribe("state", 1);
    assert_eq!(heir.recv_and_ack().payload(), "kept");
}

#[test]
fn a_node_refuses_another_number_of_partitions() {
    let mut node = Start::new().start();
    node.stop();
    let error = error_of(command(&node, Layout { publish: 2, queue: 3 }).output());
    assert!(error.contains("a multiple of 2 queue partitions, such as 4"), "{error}");
    for (setting, count, advice) in [
        (PUBLISH, 3, "sluice add-partitions"),
        (PUBLISH, 1, "restore"),
        (QUEUE, 4, "sluice add-partitions"),
        (QUEUE, 1, "restore"),
    ] {
        node.change_setting(setting, count);
        let Err((_, log)) = node.try_start_again() else { panic!("{setting}={count}") };
        assert!(log.contains(advice), "{log}");
        node.change_setting(setting, 2);
    }
    node.start_again();
}

mod long {
    use rustix::process::{Pid, Signal, kill_process};
    use tempfile::NamedTempFile;

    use super::*;

    fn with_fail_point(node: &Broker, point: &str, trigger: &NamedTempFile) -> Command {
        let mut command = command(node, GROWN);
        command.env("SLUICE_FAIL_POINT", format!("{point}:{}", trigger.path().display()));
        command
    }

    fn restored_backup(node: &Broker) -> Broker {
        let file = node.folder().join("backup");
        let url = format!("http://{}", node.http_address());
        let access = ["--url", &url, "--token", &Operator::login(node).token.unwrap()];
        succeed(Command::new(sluice()).env_clear().arg("backup").arg(&file).args(access));
        let mut new = start();
        new.stop();
        let mut restore = Command::new(sluice());
        restore.env_clear().envs(new.storage_settings());
        succeed(restore.args(["restore", "--overwrite"]).arg(&file));
        new.start_again();
        new
    }

    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn a_cluster_grows_twice_and_is_backed_up() {
        let mut node = start();
        let queues = Queues::fill(&node, &[0, 1, 2, 3]);
        // This group overflows into a topic in the first round.
        subscribed(&node, "app-bulk", &name_with(3, "$share/*/bulk")).disconnect();
        let bulk = |number: usize| format!("{number:02}").repeat(400_000);
        let mut messages = Vec::new();
        let mut publish_round = |node: &Broker, round: usize| {
            let mut source = Client::connect(node, &session("dev-bulk"));
            for number in round * 15..(round + 1) * 15 {
                source.publish("bulk", bulk(number), 1);
            }
            publish_number(node, 3 + round);
            messages.push(message_id(node, 3 + round));
        };
        for (round, layout) in [GROWN, GROWN_TWICE].into_iter().enumerate() {
            publish_round(&node, round);
            extend_topics(&node, layout);
            node.stop();
            succeed(&mut command(&node, layout));
            start_with(&mut node, layout);
        }
        publish_round(&node, 2);
        node.restart();
        for node in [&restored_backup(&node), &node] {
            queues.receive(node, 5);
            let mut member = Client::connect(node, &session("app-bulk"));
            for number in 0..45 {
                assert!(member.recv_and_ack().payload() == bulk(number), "{number}");
            }
        }
        messages.iter().for_each(|message| queues.explain(&node, message, "ACKNOWLEDGED"));
    }

    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn a_killed_or_overtaken_command_changes_nothing() {
        let (mut node, mut last) = (start(), 2);
        let queues = Queues::fill(&node, &[0, 1]);
        extend_topics(&node, GROWN);
        node.stop();
        let mut use_old_layout = |node: &mut Broker| {
            start_with(node, Layout { publish: 12, queue: 12 });
            last += 1;
            publish_number(node, last);
            node.stop();
        };
        for point in ["growth.split:6", "growth.checked:1"] {
            let trigger = NamedTempFile::new().unwrap();
            let output = with_fail_point(&node, point, &trigger).output().unwrap();
            assert_eq!(output.status.code(), None, "{}", text(&output));
            use_old_layout(&mut node);
        }
        for point in ["growth.prepared:1", "growth.checked:1"] {
            let trigger = NamedTempFile::new().unwrap();
            fs::write(&trigger, "stop").unwrap();
            let suspended = with_fail_point(&node, point, &trigger).spawn().unwrap();
            node.eventually(point, |_| !trigger.path().exists());
            use_old_layout(&mut node);
            kill_process(Pid::from_child(&suspended), Signal::CONT).unwrap();
            error_of(suspended.wait_with_output());
        }
        // The second run finds the work done.
        (0..2).for_each(|_| succeed(&mut command(&node, GROWN)));
        start_with(&mut node, GROWN);
        publish_number(&node, last + 1);
        queues.receive(&node, last + 1);
    }
}
