//! The other users of a node's connections: APPLICATION topics and their administration, the
//! history, a Kafka integration, a Kafka source, and the events in Redis.

use std::time::{Duration, Instant};

use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use serde_json::json;
use sluice_harness::operator::Operator;
use sluice_harness::support::{Broker, Client, Connect, Packet};

use super::stage::{RESUME_TIMEOUT, Stage};

/// The APPLICATION clients, and the partitions of [`TOPIC`]. Most brokers then lead one of each.
const LOOPS: usize = 3;
const TOPIC: &str = "loop";

pub(super) struct Users {
    applications: Vec<Client>,
    /// Receives what the integration has written to Kafka, and the source has read.
    echo: Client,
    round: usize,
}

fn application(node: &Broker, name: &str) -> Client {
    let mut client = Client::connect(node, &Connect::v5(name).user("app").persistent());
    client.subscribe("out/0", 1);
    client
}

/// A search can return empty pages before its first result.
fn finds_something(operator: &Operator, path: &str) -> bool {
    let mut response = operator.get(path);
    while response.status == 200 {
        let page = response.ok();
        match page["nextCursor"].as_str() {
            _ if page["data"][0].is_object() => return true,
            Some(cursor) => response = operator.get(&format!("{path}&cursor={cursor}")),
            None => break,
        }
    }
    false
}

impl Users {
    pub(super) fn new(stage: &Stage) -> Self {
        let (node, servers) = (&stage.nodes[0], stage.services.kafka());
        let admin: AdminClient<DefaultClientContext> =
            ClientConfig::new().set("bootstrap.servers", servers).create().unwrap();
        let replicas = TopicReplication::Fixed(stage.kafka_hosts.len() as i32);
        let topics = [NewTopic::new(TOPIC, LOOPS as i32, replicas)];
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let created = runtime.block_on(admin.create_topics(&topics, &AdminOptions::new()));
        assert_eq!(created.unwrap(), [Ok(TOPIC.to_owned())]);
        let operator = Operator::login(node);
        operator.application_user();
        operator.request("PUT", "/api/history", Some(r#"{"enabled": true}"#)).ok();
        let target = json!({
            "bootstrapServers": servers, "topic": TOPIC, "key": "${levels[1]}", "sendOnlyMsgPayload": true,
        });
        let source = json!({
            "bootstrapServers": servers, "kafkaTopics": [TOPIC], "groupId": TOPIC, "topicName": "in/${key}",
        });
        let target = json!({ "topicFilters": ["out/#"], "clientConfiguration": target });
        for (kind, configuration) in
            [("KAFKA", target), ("KAFKA_SOURCE", json!({ "clientConfiguration": source }))]
        {
            let body = json!({ "name": kind, "type": kind, "configuration": configuration });
            node.eventually(kind, |_| operator.post("/api/integration", &body).status == 200);
        }
        let mut echo = Client::connect(node, &Connect::v5("echo").persistent());
        echo.subscribe("in/#", 1);
        let applications = (0..LOOPS).map(|index| application(node, &format!("app{index}")));
        let mut users = Self { applications: applications.collect(), echo, round: 0 };
        // The source may begin behind the first messages.
        let mut publisher = Client::connect(node, &Connect::v5("first"));
        node.eventually("the source reads", |_| {
            publisher.publish("out/first", "", 1);
            users.echo.recv_and_ack_within(Duration::from_secs(1)).is_some()
        });
        users.check(stage);
        users
    }

    /// Uses each kind of connection, and returns the seconds until each has worked.
    pub(super) fn check(&mut self, stage: &Stage) -> String {
        self.round += 1;
        let (node, text, began) = (&stage.nodes[0], format!("round{}", self.round), Instant::now());
        let mut times = Vec::new();
        let mut done = |user: &str| {
            assert!(
                began.elapsed() < RESUME_TIMEOUT,
                "{user} took {:?}; {times:?}",
                began.elapsed()
            );
            times.push(format!("{user} {:.1} s", began.elapsed().as_secs_f64()));
        };
        let mut publisher = Client::connect(node, &Connect::v5(&text));
        // With this many keys, each partition gets a record.
        let keys = 4 * LOOPS;
        (0..keys).for_each(|key| _ = publisher.publish(format!("out/{key}"), &text, 1));
        for client in &mut self.applications {
            while client.recv_and_ack().payload() != text {}
        }
        done("APPLICATION topics");
        let operator = Operator::login(node);
        for (user, path) in [
            ("the history", format!("/api/messages?publisher={text}")),
            ("events", format!("/api/client-events?clientId={text}")),
        ] {
            node.eventually(user, |_| finds_something(&operator, &path));
            done(user);
        }
        let mut missing: Vec<_> = (0..keys).map(|key| format!("in/{key}")).collect();
        while !missing.is_empty() {
            let message = self.echo.recv_and_ack();
            missing.retain(|topic| topic.as_bytes() != message.topic || message.payload() != text);
        }
        done("an integration and a source");
        // Brokers pass this request to a failed controller for 30 s (`controller.socket.timeout.ms`).
        // Meanwhile, the node gives up the client.
        node.eventually("a new topic", |_| {
            let mut new = application(node, &format!("app-{text}"));
            publisher.publish("out/0", "new", 1);
            matches!(new.recv(), Packet::Publish(_))
        });
        times.push(format!("a new topic {:.1} s", began.elapsed().as_secs_f64()));
        times.join(", ")
    }
}
