//! `sluice backup` and `sluice restore` of a cluster.

use std::collections::HashSet;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::ops::Range;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use rdkafka::admin::{AdminClient, AdminOptions, ResourceSpecifier};
use rdkafka::client::DefaultClientContext;
use rdkafka::config::ClientConfig;
use serde_json::json;
use sluice_harness::operator::{Operator, PASSWORD};
use sluice_harness::scenarios::{stored_features, stored_groups};
use sluice_harness::services::services;
use sluice_harness::support::releases::{Recording, has_groups, is_preview, release_files};
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{AckKind, Broker, Client, Connect, Level, Start, prop, wire};
use tempfile::TempDir;
use tokio::time::Instant;

use crate::conversion::past_clock;
use crate::integrations::{Received, serve};
use crate::redis_server::RedisServer;
use crate::startup::append_damaged_copy;

pub(crate) fn sluice(arguments: &[&str], settings: &[(String, String)]) -> Output {
    command(arguments, settings).output().unwrap()
}

fn command(arguments: &[&str], settings: &[(String, String)]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sluice"));
    let settings = settings.iter().map(|(name, value)| (name, value));
    command.env_clear().args(arguments).envs(settings);
    command
}

#[track_caller]
pub(crate) fn check(output: &Output, is_success: bool, expected: &str) {
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.success(), is_success, "{text}");
    assert!(text.contains(expected), "no `{expected}` in: {text}");
}

pub(crate) fn back_up(node: &Broker, file: &Path) -> Output {
    backup_command(node, file.to_str().unwrap()).output().unwrap()
}

fn backup_command(node: &Broker, file: &str) -> Command {
    let url = format!("http://{}", node.http_address());
    let token = Operator::login(node).token.expect("a token");
    command(&["backup", file, "--url", &url, "--token", &token], &[])
}

/// STO-13: the backup of a running cluster contains credentials, accounts, settings and retained
/// messages. A new cluster can be restored from it. A backup in format 1 contains no sessions, so
/// restoring it leaves the existing ones untouched.
#[test]
fn the_tables_of_a_cluster_can_be_restored() {
    let start = Start::new()
        .env("SECURITY_ADMIN_PASSWORD", PASSWORD)
        .env("SECURITY_MQTT_BASIC_ENABLED", true);
    let old = start.clone().start();
    Operator::login(&old).credential("pump", &json!({ "userName": "pump", "password": "p" }));
    let pump = Connect::v5("pump").user("pump").password("p");
    // Reconnect many times, so that the retained message has a higher connection epoch than the
    // first connections to the new cluster will have. These connections must still be able to
    // replace the message.
    for number in 0..20 {
        let mut client = Client::connect(&old, &pump);
        client.retain("retained", number.to_string());
        client.disconnect();
    }
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("backup");
    check(&back_up(&old, &file), true, "1 retained messages, 1 credentials");

    // Without sessions, backup formats 1 and 2 differ only in their version number, so changing it
    // produces a backup in format 1.
    let mut bytes = std::fs::read(&file).unwrap();
    bytes[8] = 1;
    std::fs::write(&file, bytes).unwrap();
    let file = file.to_str().unwrap();
    let data = folder.path().join("data").display().to_string();
    let embedded = [("STORAGE_EMBEDDED_PATH".into(), data)];
    check(&sluice(&["restore", file], &embedded), false, "backup of a cluster");
    let mut new = start.start();
    Operator::login(&new).credential("pump", &json!({ "userName": "pump", "password": "x" }));
    let connect = Connect::v5("stays").user("pump").persistent();
    Client::connect(&new, &connect.clone().password("x")).disconnect();
    new.stop();
    let settings = new.storage_settings();
    check(&sluice(&["restore", file], &settings), false, "--overwrite");
    check(&sluice(&["restore", file, "--overwrite"], &settings), true, "1 credentials");

    new.start_again();
    assert!(Client::connect(&new, &connect.password("p")).session_present);
    let mut client = Client::connect(&new, &pump);
    client.subscribe("retained", 1);
    assert_eq!(client.recv_and_ack().payload(), "19");
    client.retain("retained", "new");
    assert_eq!(client.recv_and_ack().payload(), "new");
    let mut other = Client::connect(&new, &Connect::v5("other").user("pump").password("p"));
    other.subscribe("retained", 1);
    assert_eq!(other.recv_and_ack().payload(), "new");
}

/// The settings for the nodes and commands of one cluster, which has its own prefix in Kafka and
/// Redis.
struct Cluster(Vec<(String, String)>);

impl Cluster {
    fn new() -> Self {
        Self::with_partitions("2")
    }

    fn with_partitions(count: &str) -> Self {
        let (prefix, mut settings) = (services().prefix(), services().settings());
        let overrides = [
            ("STORAGE_TYPE", "cluster"),
            ("TB_KAFKA_PUBLISH_PARTITIONS", count),
            ("TB_KAFKA_QUEUE_PARTITIONS", count),
            ("TB_KAFKA_PREFIX", &prefix),
            ("CACHE_PREFIX", &prefix),
            ("SECURITY_ADMIN_PASSWORD", PASSWORD),
            ("SECURITY_MQTT_BASIC_ENABLED", "true"),
        ];
        settings.extend(overrides.map(|(name, value)| (name.into(), value.into())));
        Self(settings)
    }

    fn node(&self, name: &str) -> Broker {
        self.node_settings(name).start()
    }

    fn node_settings(&self, name: &str) -> Start {
        let start = Start::new().env("TB_SERVICE_ID", name);
        let start = start.allow_log("missed its heartbeats").allow_log("backup failed");
        let start = start.allow_log("stalled");
        self.0.iter().fold(start, |start, (name, value)| start.env(name, value))
    }

    /// Starts node `a`, and creates the users `dev` and `app`.
    fn first_node(&self) -> Broker {
        Self::with_users(self.node("a"))
    }

    fn with_users(node: Broker) -> Broker {
        let operator = Operator::login(&node);
        operator.credential("dev", &json!({ "userName": "dev" }));
        operator.application_user();
        node
    }

    fn restore(&self, backup: &[u8], options: &[&str]) -> Output {
        let mut command = command(&["restore", "-"], &self.0);
        command.args(options).stdin(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stdin.take().unwrap().write_all(backup).unwrap();
        child.wait_with_output().unwrap()
    }
}

/// Connects a persistent session. The first three letters of the client ID are the user name.
fn session(node: &Broker, id: &str) -> Client {
    Client::connect(node, &Connect::v5(id).user(&id[..3]).persistent())
}

fn subscribe_offline(node: &Broker, id: &str, filter: &str) {
    let mut client = session(node, id);
    client.subscribe(filter, 1);
    client.disconnect();
}

fn publisher(node: &Broker) -> Client {
    Client::connect(node, &Connect::v5("publisher").user("dev"))
}

fn publish(publisher: &mut Client, topic: &str, numbers: Range<usize>) {
    for chunk in Vec::from_iter(numbers).chunks(100) {
        let packet = |(id, n)| wire::publish(Level::V5, QOS_1, topic, id, &[], format!("{n:0100}"));
        publisher.send(&Vec::from_iter((1..).zip(chunk).flat_map(packet)));
        publisher.expect_acks(AckKind::Puback, 1..=chunk.len() as u16);
    }
}

/// Expects consecutive numbers from `first`, then the payload "end". Returns the next number.
#[track_caller]
fn take_numbers(client: &mut Client, first: usize) -> usize {
    let mut next = first;
    loop {
        let payload = client.recv_and_ack().payload();
        if payload == "end" {
            return next;
        }
        assert_eq!(payload.parse(), Ok(next));
        next += 1;
    }
}

/// Leaves two QoS 2 exchanges open; the client has sent PUBREC only for the first. Returns their
/// packet IDs.
fn open_exchanges(node: &Broker, publisher: &mut Client, id: &str) -> [u16; 2] {
    let mut client = session(node, id);
    client.subscribe(id, 2);
    for payload in ["complete", "received", "sent"] {
        publisher.publish(id, payload, 2);
    }
    client.recv_and_ack();
    let ids = [client.expect_publish().id, client.expect_publish().id];
    client.send(&wire::ack(5, ids[0]));
    client.wait_for_ack(AckKind::Pubrel, ids[0]);
    client.disconnect();
    ids
}

/// Creates an integration for the topic `out`, and returns its target, which does not answer.
fn stalled_integration(node: &Broker) -> TcpListener {
    let target = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/", target.local_addr().unwrap());
    let client = json!({ "restEndpointUrl": url, "requestFormat": "JSON_LINES" });
    let configuration = json!({ "topicFilters": ["out"], "clientConfiguration": client });
    let integration = json!({ "name": "stalled", "type": "HTTP", "configuration": configuration });
    Operator::login(node).post("/api/integration?check=false", &integration).ok();
    target
}

/// Waits until the topic of the cluster's only integration has a size limit of at least a petabyte.
/// A restore sets that, so that Kafka deletes no messages before a node starts.
fn wait_for_large_retention(cluster: &Cluster) {
    let (_, prefix) = cluster.0.iter().rfind(|(name, _)| name == "TB_KAFKA_PREFIX").unwrap();
    let admin: AdminClient<DefaultClientContext> =
        ClientConfig::new().set("bootstrap.servers", services().kafka()).create().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let retention_bytes = || {
        let metadata = admin.inner().fetch_metadata(None, Duration::from_secs(30)).ok()?;
        let names = metadata.topics().iter().map(|topic| topic.name());
        let topics: Vec<_> =
            names.filter(|name| name.starts_with(prefix)).map(ResourceSpecifier::Topic).collect();
        let found = runtime.block_on(admin.describe_configs(&topics, &AdminOptions::new())).ok()?;
        // The topic's name is a hash, but no other topic has such a large, finite retention.
        let values = found.iter().flatten().filter_map(|topic| topic.get("retention.bytes"));
        values.filter_map(|entry| entry.value.as_ref()?.parse::<u64>().ok()).max()
    };
    // Kafka's brokers learn of a change later than its controller.
    let deadline = Instant::now() + Duration::from_secs(30);
    while retention_bytes() < Some(1 << 50) {
        assert!(Instant::now() < deadline, "retention.bytes is {:?}", retention_bytes());
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// A restore fails halfway if Kafka refuses the topics of APPLICATION clients.
fn no_node_starts_after_a_failed_restore(backup: &[u8]) {
    let mut cluster = Cluster::new();
    cluster.0.push((
        "TB_KAFKA_APP_PERSISTED_MSG_TOPIC_PROPERTIES".into(),
        "compression.type:unknown".into(),
    ));
    check(&cluster.restore(backup, &[]), false, "the restore is incomplete");
    cluster.0.pop();
    let (_, log) = cluster.node_settings("a").try_start().err().expect("the node must not start");
    assert!(log.contains("restore is incomplete"), "{log}");
}

/// STO-13: every kind of queue is restored in order, with its packet IDs, even if its node had
/// failed. Connected clients continue during the backup. With `SLUICE_TESTS_BACKUP_DEVICES=1000`,
/// more than a million messages are queued.
#[test]
fn a_restored_cluster_delivers_all_queued_messages() {
    let devices = std::env::var("SLUICE_TESTS_BACKUP_DEVICES");
    let (devices, backlog_len) = (devices.map_or(3, |text| text.parse::<usize>().unwrap()), 1000);
    let (old, new) = (Cluster::new(), Cluster::with_partitions("3"));
    let (a, mut b) = (old.first_node(), old.node("b"));
    let mut offline: Vec<_> = (0..devices).map(|number| (format!("dev{number}"), "t")).collect();
    let others = [("app", "t"), ("dev-member", "$share/d/t"), ("app-member", "$share/a/t")];
    offline.extend(others.map(|(id, filter)| (id.to_owned(), filter)));
    offline.iter().for_each(|(id, filter)| subscribe_offline(&b, id, filter));
    let mut sender = publisher(&a);
    let exchanges = ["dev-open", "app-open"].map(|id| (id, open_exchanges(&a, &mut sender, id)));
    let mut online = ["dev-online", "app-online"].map(|id| session(&a, id));
    online.iter_mut().for_each(|client| _ = client.subscribe("live", 1));
    let target = stalled_integration(&a);
    publish(&mut sender, "out", 0..100);
    publish(&mut sender, "t", 0..backlog_len - 100);
    // The last messages are acknowledged, but some are not queued before the backup begins, because
    // the owner of their queues is down.
    b.kill();
    publish(&mut sender, "t", backlog_len - 100..backlog_len);
    let (started, memory_before) = (Instant::now(), a.rss_kib());
    let mut backup = backup_command(&a, "-");
    let backup = std::thread::spawn(move || backup.output().unwrap());
    for number in (backlog_len..).take_while(|_| !backup.is_finished()) {
        if number < backlog_len + 200 {
            sender.publish("t", number.to_string(), 1);
        }
        sender.publish("live", number.to_string(), 1);
        for client in &mut online {
            assert_eq!(client.recv_and_ack().payload(), number.to_string());
        }
    }
    let backup = backup.join().unwrap();
    check(&backup, true, &format!("{} sessions with", devices + 8));
    eprint!("{:?}: {}", started.elapsed(), String::from_utf8_lossy(&backup.stderr));
    eprintln!("memory of the node: {memory_before} KiB before, {} KiB after", a.rss_kib());
    drop(a);

    check(&new.restore(&backup.stdout[..backup.stdout.len() - 1], &[]), false, "incomplete");
    let started = Instant::now();
    std::thread::scope(|scope| {
        scope.spawn(|| no_node_starts_after_a_failed_restore(&backup.stdout));
        check(&new.restore(&backup.stdout, &[]), true, "restored");
        eprintln!("{:?}: restored", started.elapsed());
    });
    wait_for_large_retention(&new);
    // Discard the connections that the old cluster has opened to the integration's target.
    target.set_nonblocking(true).unwrap();
    while target.accept().is_ok() {}
    target.set_nonblocking(false).unwrap();
    let sent_out = Received::default();
    serve(target, &sent_out);
    let nodes = [new.node("a"), new.node("b")];
    publisher(&nodes[0]).publish("t", "end", 1);
    for ((id, _), node) in offline.iter().zip(nodes.iter().cycle()) {
        let mut client = session(node, id);
        assert!(client.session_present && take_numbers(&mut client, 0) >= backlog_len, "{id}");
    }
    nodes[0].eventually("the integration has sent its backlog", |_| {
        HashSet::<&String>::from_iter(&*sent_out.lock()).len() == 100
    });
    for (id, [received, sent]) in exchanges {
        let mut client = session(&nodes[1], id);
        client.wait_for_ack(AckKind::Pubrel, received);
        let resent = client.recv_and_ack();
        assert_eq!((&*resent.payload(), resent.id, resent.dup), ("sent", sent, true), "{id}");
    }
}

/// STO-13: a backup includes a group's messages that move to a session that began after the
/// backup. With `--overwrite`, the backup replaces all sessions.
#[test]
fn messages_that_move_during_a_backup_are_restored() {
    let cluster = Cluster::new();
    let mut node = cluster.first_node();
    subscribe_offline(&node, "dev-stays", "$share/g/t");
    let mut leaving = session(&node, "dev-leaves");
    leaving.subscribe("$share/g/t", 1);
    let mut sender = publisher(&node);
    publish(&mut sender, "t", 0..10);
    (0..10).for_each(|_| drop(leaving.expect_publish()));
    // Retain more data than the connection can buffer, so that the backup stalls before it reads
    // the sessions' queues.
    (0..400).for_each(|number| _ = sender.retain(format!("large/{number}"), vec![1; 60_000]));
    let mut stalled = backup_command(&node, "-").stdout(Stdio::piped()).spawn().unwrap();
    let (mut output, mut backup) = (stalled.stdout.take().unwrap(), vec![0; 100_000]);
    output.read_exact(&mut backup).unwrap();
    check(&back_up(&node, Path::new("-")), false, "another backup is running");
    Client::connect(&node, &Connect::v5("dev-leaves").user("dev")).disconnect();
    let mut later = session(&node, "dev-later");
    later.subscribe("$share/g/t", 1);
    (0..10).for_each(|_| drop(later.expect_publish()));
    output.read_to_end(&mut backup).unwrap();
    assert!(stalled.wait().unwrap().success());
    sender.publish("t", "after the backup", 1);

    check(&cluster.restore(&backup, &["--overwrite"]), false, "node a is running");
    node.stop();
    check(&cluster.restore(&backup, &["--overwrite"]), true, "2 sessions with 10 waiting");
    node.start_again();
    assert!(!session(&node, "dev-later").session_present);
    publisher(&node).publish("t", "end", 1);
    assert_eq!(take_numbers(&mut session(&node, "dev-stays"), 0), 10);
}

/// STO-13: each of these faults would show only after the existing data is deleted.
#[test]
fn a_restore_deletes_nothing_if_kafka_would_refuse_the_backup() {
    let cluster = Cluster::new();
    let mut node = cluster.first_node();
    subscribe_offline(&node, "app", "t");
    let mut sender = publisher(&node);
    publish(&mut sender, "t", 0..5);
    let backup = back_up(&node, Path::new("-")).stdout;
    publish(&mut sender, "t", 5..10);
    node.stop();
    for (name, value, need) in [
        (
            "TB_KAFKA_APP_PERSISTED_MSG_TOPIC_PROPERTIES",
            "compression.type:unknown",
            "kafka-topic-creation",
        ),
        ("TCP_NETTY_MAX_PAYLOAD_SIZE", "20000000", "kafka-record-size"),
    ] {
        let mut changed = Cluster(cluster.0.clone());
        changed.0.push((name.into(), value.into()));
        check(&changed.restore(&backup, &["--overwrite"]), false, need);
    }
    node.start_again();
    publisher(&node).publish("t", "end", 1);
    assert_eq!(take_numbers(&mut session(&node, "app"), 0), 10);
}

/// STO-13: Redis is only a cache, so a backup is complete although Redis has lost everything.
#[test]
fn a_backup_is_complete_after_redis_has_restarted_empty() {
    let mut cluster = Cluster::new();
    let mut redis = RedisServer::with(&["--appendonly", "no"]);
    cluster.0.push(("REDIS_PORT".into(), redis.port().to_string()));
    let mut node = cluster.first_node();
    subscribe_offline(&node, "dev", "t");
    publish(&mut publisher(&node), "t", 0..100);
    node.stop();
    redis.kill();
    redis.run();
    node.start_again();
    check(&back_up(&node, Path::new("-")), true, "1 sessions with 100 waiting");
}

/// A restore or import waits until it has read its own table rows back from the log. It cannot read
/// past a damaged record, so it must fail instead of waiting forever.
#[test]
fn a_restore_fails_if_the_log_is_damaged() {
    let (services, cluster) = (services(), Cluster::new());
    let mut node = cluster.first_node();
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("backup");
    assert!(back_up(&node, &file).status.success());
    node.stop();
    let restore = || command(&["restore", file.to_str().unwrap(), "--overwrite"], &cluster.0);
    // This restore leaves the row of its marker in the control log.
    check(&restore().output().unwrap(), true, "2 credentials");
    let (_, prefix) = cluster.0.iter().rfind(|(name, _)| name == "TB_KAFKA_PREFIX").unwrap();
    append_damaged_copy(services.kafka(), &format!("{prefix}tbmq.msg.all"), "incomplete-restore");

    let mut child = restore().stderr(Stdio::piped()).spawn().unwrap();
    let deadline = Instant::now() + Duration::from_mins(1);
    while child.try_wait().unwrap().is_none() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(100));
    }
    child.kill().unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    check(&output, false, "stored data is damaged: cannot decode");
}

const STORED_SESSIONS: [(&str, &str); 4] =
    [("dev", "t"), ("app", "t"), ("dev-member", "$share/dev/t"), ("app-member", "$share/app/t")];

/// An integration counts as a session.
fn stored_totals(path: &Path) -> &'static str {
    match path {
        _ if is_preview(path) => "4 sessions with 40 waiting",
        _ if has_groups(path) => "10 sessions with 85 waiting",
        _ => "8 sessions with 45 waiting",
    }
}

/// A cluster in which nothing expires.
fn lasting_cluster() -> Cluster {
    let mut cluster = Cluster::new();
    let settings = [
        ("MQTT_CLIENT_SESSION_EXPIRY_TTL", "0"),
        ("MQTT_CLIENT_SESSION_EXPIRY_MAX_EXPIRY_INTERVAL", "0"),
        ("MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_TTL", "4294967294"),
        ("TB_KAFKA_APP_PERSISTED_MSG_TOPIC_PROPERTIES", "retention.ms:-1"),
        ("TB_KAFKA_APP_PERSISTED_MSG_SHARED_TOPIC_PROPERTIES", "retention.ms:-1"),
    ];
    cluster.0.extend(settings.map(|(name, value)| (name.into(), value.into())));
    cluster
}

/// Each client receives two of five messages, without acknowledging them, and disconnects. Five
/// more messages follow.
fn record_backup(Recording { program, folder }: &Recording) {
    let clock = past_clock();
    let start = clock.add_to(lasting_cluster().node_settings("a")).program(program);
    let node = Cluster::with_users(start.start());
    if !is_preview(folder) {
        stored_features::fill(std::slice::from_ref(&node));
    }
    if has_groups(folder) {
        stored_groups::fill(std::slice::from_ref(&node), None);
    }
    let clients = STORED_SESSIONS.map(|(id, filter)| {
        let connect = Connect::v5(id).user(&id[..3]).resume().expiry(u32::MAX);
        let mut client = Client::connect(&node, &connect.with(prop::receive_maximum(2)));
        client.subscribe(filter, 1);
        client
    });
    let mut publisher = publisher(&node);
    (0..5).for_each(|number| _ = publisher.publish("t", number.to_string(), 1));
    for mut client in clients {
        assert_eq!([client.expect_publish().id, client.expect_publish().id], [1, 2]);
        client.disconnect();
    }
    (5..10).for_each(|number| _ = publisher.publish("t", number.to_string(), 1));
    let current = backup_command(&node, folder.join("cluster.backup").to_str().unwrap());
    let output = Command::new(program).env_clear().args(current.get_args()).output();
    check(&output.unwrap(), true, stored_totals(folder));
}

/// STO-14.
#[test]
fn the_stored_backup_of_every_release_is_restored() {
    if let Some(recording) = Recording::requested() {
        record_backup(&recording);
    }
    for file in release_files("cluster.backup") {
        eprintln!("reading {}", file.display());
        check_stored_backup(&file);
    }
}

fn check_stored_backup(file: &Path) {
    let cluster = lasting_cluster();
    check(&cluster.restore(&std::fs::read(file).unwrap(), &[]), true, stored_totals(file));
    let node = cluster.node("a");
    publisher(&node).publish("t", "end", 1);
    for (id, _) in STORED_SESSIONS {
        let mut client = session(&node, id);
        for number in 0..2 {
            let resent = client.recv_and_ack();
            assert_eq!(
                (resent.payload(), resent.id, resent.dup),
                (number.to_string(), number + 1, true),
                "{id}"
            );
        }
        assert_eq!(take_numbers(&mut client, 2), 10, "{id}");
    }
    if has_groups(file) {
        stored_groups::check(&node);
    }
    if !is_preview(file) {
        stored_features::check(&[node]);
    }
}
