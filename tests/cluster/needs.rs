//! STO-16, STO-17: a node and `check-config --connect` find out what Kafka and Redis lack.

use std::process::Command;

use serde_json::{Value, json};
use sluice_harness::operator::{Operator, PASSWORD};
use sluice_harness::services::{Services, services};
use sluice_harness::support::{Broker, Client, Connect, Start};

use crate::application_nodes::application_topics;
use crate::kafka_admin::{KafkaAdmin, Operation, Resource};
use crate::redis_server::{RedisServer, eventually};
use crate::startup::expect_rejection;

const WARNING: &str = "does not meet a need";
const REFUSAL: &str = "a new cluster does not start";
const SEGMENTS: &str = "Kafka refuses to adjust segments";
const UNSYNCED: &str = "Kafka refuses to sync";
const UNCLEAN_ELECTION: &str = "unclean.leader.election.enable";
const MAXIMUM_PACKET_SIZE: u8 = 0x27;

struct Cluster {
    services: &'static Services,
    prefix: String,
    settings: Vec<(String, String)>,
    kafka: KafkaAdmin,
}

impl Cluster {
    fn new() -> Self {
        Self::with_prefix("")
    }

    /// Kafka applies `ManagedPolicy.java` to this cluster.
    fn managed() -> Self {
        Self::with_prefix("managed.")
    }

    fn with_prefix(prefix: &str) -> Self {
        let services = services();
        let prefix = format!("{prefix}{}", services.prefix());
        let (settings, kafka) = (services.settings(), KafkaAdmin::new(services.kafka()));
        let mut cluster = Self { services, prefix: prefix.clone(), settings, kafka };
        cluster.set("STORAGE_TYPE", "cluster");
        cluster.set("STORAGE_CHECK_INTERVAL_MS", 300);
        cluster.set("TB_KAFKA_PREFIX", &prefix);
        cluster.set("TB_KAFKA_PUBLISH_PARTITIONS", 2);
        cluster.set("TB_KAFKA_QUEUE_PARTITIONS", 2);
        cluster.set("CACHE_PREFIX", &prefix);
        cluster.set("SECURITY_ADMIN_PASSWORD", PASSWORD);
        cluster.set("REDIS_USE_DEFAULT_CLIENT_CONFIG", false);
        cluster.set("REDIS_CLIENT_READ_TIMEOUT", 25_000);
        cluster
    }

    fn set(&mut self, name: &str, value: impl ToString) {
        self.settings.push((name.to_owned(), value.to_string()));
    }

    /// Logs in as a user who can neither delete records nor change topics.
    fn restrict(&mut self) {
        use Operation::{Create, DescribeConfigs, Read, Write};
        let login = "security.protocol:SASL_PLAINTEXT;sasl.mechanism:PLAIN;\
                     sasl.username:sluice;sasl.password:secret";
        self.set("TB_KAFKA_SERVERS", self.services.kafka_with_sasl());
        self.set("TB_KAFKA_DEFAULT_PRODUCER_CONSUMER_CONFIG", login);
        for operation in [Create, Read, Write, DescribeConfigs] {
            self.kafka.grant(Resource::Topic, &self.prefix, operation);
        }
        // The broker applies changes in order, so the ACLs are in force once this topic exists.
        self.kafka.create(&self.topic("unused"));
    }

    fn topic(&self, name: &str) -> String {
        format!("{}tbmq.{name}", self.prefix)
    }

    fn node(&self) -> Start {
        self.settings.iter().fold(Start::new(), |start, (name, value)| start.env(name, value))
    }

    #[track_caller]
    fn check_config(&self, code: i32, parts: &[&str]) {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sluice"));
        command.args(["check-config", "--connect"]).env_clear().envs(self.settings.clone());
        let output = command.output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{text}");
        assert!(parts.iter().all(|part| text.contains(part)), "{text}");
    }

    /// Creates an integration without messages, and returns its topic.
    fn add_integration(&self, node: &Broker) -> String {
        let configuration = json!({
            "topicFilters": ["unused"],
            "retention": { "maxBytes": 123_456_789 },
            "clientConfiguration": { "restEndpointUrl": format!("http://{}/", node.http_address()) },
        });
        let body = json!({ "name": "archive", "type": "HTTP", "configuration": configuration });
        Operator::login(node).post("/api/integration?check=false", &body).ok();
        eventually("the topic exists", || {
            application_topics(self.services.kafka(), &self.prefix).pop()
        })
    }
}

/// Waits until the health check names all of `parts`, or no need if there are none.
#[track_caller]
fn await_needs(node: &Broker, parts: &[&str]) {
    let status = if parts.is_empty() { "UP" } else { "DEGRADED" };
    node.eventually(&format!("the needs are {parts:?}"), |node| {
        let (code, text) = node.get("/actuator/health");
        let health: Value = serde_json::from_str(&text).unwrap();
        code == 200
            && health["components"]["services"]["status"] == status
            && parts.iter().all(|part| text.contains(part))
    });
    assert_eq!(node.metric("unmetNeeds") == Some(0.0), parts.is_empty());
}

/// Waits until the log has a command, which the public health check must not show.
#[track_caller]
fn await_remedy(node: &Broker, command: &str) {
    node.eventually(&format!("the log has {command}"), |node| node.log().contains(command));
    let (_, health) = node.get("/actuator/health");
    assert!(!health.contains(command) && !health.contains("tbmq."), "{health}");
}

fn packet_limit(node: &Broker) -> usize {
    Client::connect(node, &Connect::v5("c")).connack.number(MAXIMUM_PACKET_SIZE).unwrap() as usize
}

#[test]
fn a_setting_that_destroys_data_stops_only_a_new_cluster() {
    let mut cluster = Cluster::new();
    cluster.restrict();
    let log = cluster.topic("msg.all");
    cluster.kafka.grant(Resource::Topic, &log, Operation::Delete);
    cluster.kafka.create(&log);
    let command = format!("--entity-name {log} --add-config retention.ms=-1");
    for _ in 0..2 {
        expect_rejection(cluster.node(), &[REFUSAL, "kafka-configs.sh", &command]);
    }
    cluster.kafka.set(&log, "retention.ms", "-1");
    let mut node =
        cluster.node().allow_log(WARNING).allow_log(SEGMENTS).allow_log(UNSYNCED).start();
    await_needs(&node, &[]);

    cluster.kafka.set(&log, "retention.ms", "86400000");
    await_needs(&node, &["kafka-retention"]);
    await_remedy(&node, &command);
    node.eventually("the warning repeats", |node| node.log().matches(&command).count() > 1);
    node.restart();
    await_needs(&node, &["kafka-retention"]);
    cluster.kafka.set(&log, "retention.ms", "-1");
    await_needs(&node, &[]);
}

#[test]
fn a_redis_that_evicts_keys_is_reported() {
    let mut cluster = Cluster::new();
    let redis = RedisServer::with(&["--maxmemory", "1gb", "--appendonly", "yes"]);
    redis.apply("CONFIG SET maxmemory-policy allkeys-lru");
    cluster.set("REDIS_PORT", redis.port());
    cluster.check_config(1, &["redis-eviction"]);
    assert_eq!(redis.command(&["DBSIZE"]), "0");
    let node = cluster.node().allow_log(WARNING).start();
    await_needs(&node, &["redis-eviction"]);
    redis.apply("CONFIG SET maxmemory-policy noeviction");
    await_needs(&node, &[]);
}

#[test]
fn a_start_corrects_its_topics_and_check_config_changes_nothing() {
    let cluster = Cluster::new();
    let (kafka, sessions) = (&cluster.kafka, cluster.topic("client.session"));
    kafka.create(&sessions);
    kafka.set(&sessions, UNCLEAN_ELECTION, "true");
    kafka.set(&sessions, "flush.messages", "500");
    cluster.check_config(1, &["--add-config cleanup.policy=compact", "kafka-unclean-election"]);
    assert_eq!(kafka.setting(&sessions, "cleanup.policy").unwrap(), "delete");
    assert_eq!(kafka.setting(&cluster.topic("msg.all"), "cleanup.policy"), None);

    let mut node = cluster.node().allow_log("corrected a topic").start();
    kafka.await_setting(&sessions, "cleanup.policy", "compact");
    assert_eq!(kafka.setting(&sessions, UNCLEAN_ELECTION).unwrap(), "false");
    assert_eq!(kafka.setting(&sessions, "flush.messages").unwrap(), "500");
    // The node would log a warning or exit if the check fenced it, or its transactions.
    cluster.check_config(0, &["OK"]);
    Client::connect(&node, &Connect::v5("c").persistent()).subscribe("t", 1);
    node.stop();
}

#[test]
fn the_retention_and_compaction_of_the_partitioned_logs_are_checked_and_corrected() {
    let cluster = Cluster::new();
    let mut node = cluster.node().allow_log(WARNING).allow_log("corrected a topic").start();
    for (log, key, wrong, right) in [
        ("queue", "retention.ms", "86400000", "-1"),
        ("payload", "cleanup.policy", "delete", "compact"),
    ] {
        let topic = cluster.topic(&format!("msg.all.{log}"));
        cluster.kafka.set(&topic, key, wrong);
        await_remedy(&node, &format!("--entity-name {topic} --add-config {key}={right}"));
    }
    await_needs(&node, &["kafka-retention"]);
    node.restart();
    await_needs(&node, &[]);
}

/// Without the first two permissions, the log grows until Kafka's disk is full.
#[test]
fn missing_permissions_are_reported_until_they_are_granted() {
    const RETENTION: &str = "cannot change the retention";
    let mut cluster = Cluster::new();
    cluster.kafka.grant(Resource::TransactionalId, &cluster.prefix, Operation::Describe);
    cluster.restrict();
    let start = cluster.node().allow_log(WARNING).allow_log("cannot write the table topics");
    let node = start.allow_log(RETENTION).start();
    let delete = format!("--topic {} --operation Delete", cluster.topic("msg.all"));
    let write = format!("--transactional-id {}dispatcher-rows --operation Write", cluster.prefix);
    await_needs(&node, &["kafka-permissions", "kafka-transactions"]);
    await_remedy(&node, &delete);
    await_remedy(&node, &write);
    let logs = format!("prefixed --topic {} --operation Delete", cluster.topic("msg.all."));
    cluster.check_config(1, &[&delete, &logs]);
    cluster.kafka.grant(Resource::Topic, &cluster.prefix, Operation::Delete);
    cluster.kafka.grant(Resource::TransactionalId, &cluster.prefix, Operation::Write);
    await_needs(&node, &[]);

    cluster.add_integration(&node);
    node.eventually("the refusal is logged", |node| node.log().contains(RETENTION));
}

#[test]
fn two_addresses_of_one_broker_give_one_replica() {
    let mut cluster = Cluster::new();
    let address = cluster.services.kafka();
    let alias = address.replace("127.0.0.1", "localhost");
    cluster.set("TB_KAFKA_SERVERS", format!("{address},{alias},"));
    cluster.set("TB_KAFKA_REPLICATION_FACTOR", 3);
    cluster.check_config(1, &["kafka-topic-creation"]);
    let node = cluster.node().env("TB_KAFKA_REPLICATION_FACTOR", "auto").start();
    await_needs(&node, &[]);
    cluster.check_config(1, &["kafka-replicas", "1 instead of 3"]);
}

#[test]
fn the_defaults_fit_a_managed_kafka() {
    const LOWERED: &str = "lowers the maximum packet size to 7863296 bytes";
    let cluster = Cluster::managed();
    cluster.check_config(0, &[LOWERED]);
    let mut node =
        cluster.node().allow_log(LOWERED).allow_log(SEGMENTS).allow_log(UNSYNCED).start();
    node.eventually("the refusal is logged", |node| node.log().contains(UNSYNCED));
    assert!(node.log().contains("flush.messages cannot be 1"));
    let payload = "x".repeat(packet_limit(&node) - 20);
    Client::connect(&node, &Connect::v5("p")).retain("t", &payload);
    let queue = cluster.add_integration(&node);
    cluster.kafka.await_setting(&queue, "segment.bytes", "52428800");
    cluster.kafka.await_setting(&cluster.topic("msg.retained"), "delete.retention.ms", "300000");

    node.restart();
    assert_eq!(packet_limit(&node), 7_863_296);
    node.eventually("each start warns", |node| node.log().matches(LOWERED).count() == 2);
    let mut subscriber = Client::connect(&node, &Connect::v5("s"));
    subscriber.subscribe("t", 1);
    assert_eq!(subscriber.recv_and_ack().payload().len(), payload.len());
    await_needs(&node, &[]);
}

#[test]
fn a_refused_topic_property_is_named() {
    let mut cluster = Cluster::managed();
    cluster.set("TB_KAFKA_MSG_ALL_TOPIC_PROPERTIES", "segment.bytes:26214400");
    expect_rejection(cluster.node(), &["segment.bytes cannot be 26214400"]);
    cluster.check_config(1, &["segment.bytes cannot be 26214400"]);
}

#[test]
fn an_existing_cluster_keeps_its_packet_limit_until_the_operator_lowers_it() {
    let cluster = Cluster::new();
    let mut node = cluster.node().allow_log(WARNING).allow_log("lowers the maximum").start();
    for topic in ["msg.all", "sys.state"] {
        cluster.kafka.set(&cluster.topic(topic), "max.message.bytes", "8388608");
    }
    node.restart();
    assert_eq!(packet_limit(&node), 10 << 20);
    await_needs(&node, &["kafka-record-size"]);
    await_remedy(&node, "--add-config max.message.bytes=11010048");
    node.change_setting("TB_KAFKA_MAX_RECORD_BYTES", 8 << 20);
    node.restart();
    assert_eq!(packet_limit(&node), (8 << 20) - (512 << 10));
    await_needs(&node, &[]);
}

/// The publish log would accept a larger retained message, but no node could ever save it.
#[test]
fn a_small_table_topic_lowers_the_packet_limit() {
    let cluster = Cluster::new();
    let retained = cluster.topic("msg.retained");
    cluster.kafka.create(&retained);
    cluster.kafka.set(&retained, "cleanup.policy", "compact");
    cluster.kafka.set(&retained, "max.message.bytes", "524288");
    let node = cluster.node().allow_log("max.message.bytes").start();
    assert_eq!(packet_limit(&node), 320 << 10);
    for topic in ["a", "b", "c"] {
        Client::connect(&node, &Connect::v5("p")).retain(topic, "x".repeat(319 << 10));
    }
    node.eventually("the rows are saved", |_| cluster.kafka.end(&retained) > 3);
}

#[test]
fn a_restart_keeps_the_operators_settings_on_the_topic_of_an_integration() {
    let cluster = Cluster::new();
    let mut node = cluster.node().start();
    let (kafka, topic) = (&cluster.kafka, cluster.add_integration(&node));
    kafka.await_setting(&topic, "retention.bytes", "123456789");
    node.stop();
    kafka.set(&topic, "flush.messages", "500");
    kafka.set(&topic, "max.message.bytes", "20000000");
    kafka.set(&topic, "retention.bytes", "-1");
    node.start_again();
    kafka.await_setting(&topic, "retention.bytes", "123456789");
    assert_eq!(kafka.setting(&topic, "flush.messages").unwrap(), "500");
    assert_eq!(kafka.setting(&topic, "max.message.bytes").unwrap(), "20000000");
}

#[test]
fn a_reload_changes_the_settings_of_topics_or_says_why_not() {
    const CLIENTS: &str = "queue.kafka.app-persisted-msg.topic-properties";
    const REPLICAS: &str = "queue.kafka.replication-factor";
    const PACKETS: &str = "listener.tcp.netty.max_payload_size";
    let (cluster, file) = (Cluster::new(), tempfile::NamedTempFile::new().unwrap());
    let start = cluster.node().config_file(file.path()).allow_log(WARNING);
    let start = start.env("STORAGE_CHECK_INTERVAL_MS", 3_600_000);
    let node = start.env("SECURITY_MQTT_BASIC_ENABLED", true).start();
    let (operator, kafka) = (Operator::login(&node), &cluster.kafka);
    let reload = |settings: Value| {
        std::fs::write(&file, settings.to_string()).unwrap();
        operator.post("/api/reload", &json!({})).ok()
    };
    let integration = cluster.add_integration(&node);
    operator.application_user();
    let topic_of = |id: &str| {
        let mut client = Client::connect(&node, &Connect::v5(id).user("app").persistent());
        client.subscribe(id, 1);
        client.publish(id, "m", 1);
        eventually("the topic exists", || {
            let topics = application_topics(cluster.services.kafka(), &cluster.prefix);
            topics.into_iter().find(|topic| topic.contains(id))
        })
    };
    let [earlier, unlimited] = ["earlier", "unlimited"].map(topic_of);
    kafka.set(&unlimited, "retention.bytes", "-1");
    let untouched = || {
        kafka.await_setting(&unlimited, "retention.bytes", "-1");
        kafka.await_setting(&integration, "retention.bytes", "123456789");
    };
    untouched();

    let higher = "retention.ms:604800000;retention.bytes:3000000000";
    assert_eq!(reload(json!({ CLIENTS: higher }))["applied"], json!([CLIENTS]));
    kafka.await_setting(&topic_of("later"), "retention.bytes", "3000000000");
    untouched();

    let report = reload(json!({ REPLICAS: 3, PACKETS: 20_000_000 }));
    let refused = report["needsRestart"].as_array().unwrap();
    assert!([CLIENTS, PACKETS].iter().all(|key| refused.contains(&json!(key))), "{report}");
    assert!(report["notes"][0].as_str().unwrap().contains("max.message.bytes"));
    kafka.await_setting(&earlier, "retention.bytes", "3000000000");
    await_needs(&node, &["kafka-replicas"]);
    reload(json!({ REPLICAS: 1 }));
    await_needs(&node, &[]);
}

/// APP-3: Kafka's own age limit would also count the time in which Sluice does not run.
#[test]
fn sluice_and_not_kafka_applies_the_age_limit_of_application_logs() {
    let mut cluster = Cluster::new();
    cluster.set("TB_KAFKA_APP_PERSISTED_MSG_TOPIC_PROPERTIES", "retention.ms:2000");
    let node = cluster.node().env("SECURITY_MQTT_BASIC_ENABLED", true).start();
    let (kafka, integration) = (&cluster.kafka, cluster.add_integration(&node));
    Operator::login(&node).application_user();
    let backend = Connect::v5("backend").user("app").persistent();
    let mut client = Client::connect(&node, &backend);
    client.subscribe("t", 1);
    client.disconnect();
    let mut publisher = Client::connect(&node, &Connect::v5("publisher").user("app"));
    publisher.publish("t", "old", 1);
    let topic = eventually("the topic exists", || {
        let topics = application_topics(cluster.services.kafka(), &cluster.prefix);
        topics.into_iter().find(|topic| topic.contains("backend"))
    });
    kafka.await_setting(&integration, "retention.ms", "-1");
    kafka.await_setting(&topic, "retention.ms", "-1");
    eventually("the message expires", || (kafka.start(&topic) == Some(1)).then_some(()));

    // Release 0.3.0 has created its topics like this.
    kafka.set(&topic, "retention.ms", "2000");
    kafka.await_setting(&topic, "retention.ms", "-1");
    let mut client = Client::connect(&node, &backend);
    publisher.publish("t", "new", 1);
    assert_eq!(client.recv_and_ack().payload(), "new");
}

#[test]
fn oauth_is_refused_with_the_alternatives() {
    let mut cluster = Cluster::new();
    let login = "security.protocol:SASL_SSL;sasl.mechanism:OAUTHBEARER";
    cluster.set("TB_KAFKA_DEFAULT_PRODUCER_CONSUMER_CONFIG", login);
    cluster.check_config(2, &["OAUTHBEARER is not supported", "SCRAM"]);
}
