//! Compares the answers about a period with what clients have received.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::stage::{self, Stage, clean, explain};
use crate::operator::Operator;
use crate::support::{Broker, Client, Connect, TIMEOUT};

pub const SETTINGS: [(&str, &str); 3] = [
    stage::SETTINGS[0],
    stage::SETTINGS[1],
    ("MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT", "10"),
];

/// One client's messages, which have the topics `CLIENT/0`, `CLIENT/1` and so on.
#[derive(Debug, Default)]
struct Diary {
    client: &'static str,
    published: u64,
    received: u64,
    /// The first message, the count, the status, and a part of the sentence.
    gaps: Vec<(u64, u64, &'static str, &'static str)>,
    /// Sluice joins nearby gaps if it cannot tell their causes apart.
    may_join: bool,
}

impl Diary {
    fn of(client: &'static str) -> Self {
        Self { client, ..Self::default() }
    }

    fn next_topic(&mut self) -> String {
        self.published += 1;
        format!("{}/{}", self.client, self.published - 1)
    }

    fn publish(&mut self, stage: &mut Stage<'_>, count: u64) {
        (0..count).for_each(|_| stage.publish(&self.next_topic(), 1));
    }

    /// Receives the last messages.
    fn receive(&mut self, client: &mut Client, count: u64) {
        for number in self.published - count..self.published {
            assert_eq!(client.recv_and_ack().topic(), format!("{}/{number}", self.client));
            self.received += 1;
        }
        client.ping();
    }

    /// The last messages form a gap.
    fn gap(&mut self, count: u64, status: &'static str, words: &'static str) {
        self.gaps.push((self.published - count, count, status, words));
    }

    /// An answer may take a while to become final, but must never claim too much meanwhile.
    fn check(&self, operator: &Operator) -> Value {
        let (client, deadline) = (self.client, Instant::now() + TIMEOUT);
        loop {
            let reply = operator.get(&format!("/api/messages/deliveries?clientId={client}"));
            if reply.status == 503 && Instant::now() < deadline {
                continue;
            }
            let answer = reply.ok();
            let count = |status: &str| answer["counts"][status].as_u64().unwrap();
            let delivered = count("acknowledged") + count("sent");
            if (count("total"), delivered) == (self.published, self.received)
                && self.has_gaps(&answer)
            {
                let intervals = answer["intervals"].as_array().unwrap().iter();
                let missed = intervals.map(|it| it["counts"]["missed"].as_u64().unwrap());
                assert_eq!(missed.sum::<u64>(), count("missed"));
                return answer;
            }
            let (summary, gaps) = (&answer["summary"], &answer["gaps"]);
            assert!(
                delivered <= self.received && Instant::now() < deadline,
                "{self:?}: {summary} {gaps:#}"
            );
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    fn has_gaps(&self, answer: &Value) -> bool {
        let gaps = answer["gaps"].as_array().unwrap();
        let is_expected = |gap: &Value| {
            self.gaps.iter().any(|(first, count, status, words)| {
                let topic = format!("{}/{first}", self.client);
                json!([gap["topic"], gap["status"]]) == json!([topic, status])
                    && (self.may_join || gap["count"] == *count)
                    && gap["sentence"].as_str().unwrap().contains(words)
            })
        };
        let listed: u64 = gaps.iter().map(|gap| gap["count"].as_u64().unwrap()).sum();
        listed == self.published - self.received && gaps.iter().all(is_expected)
    }
}

/// Subscribers connect to the first node, which is restarted, and the publisher to the last one.
pub fn run(nodes: &mut [Broker]) {
    let mut stage = Stage::new(&nodes[0], &nodes[nodes.len() - 1]);
    let scenarios = [at_qos_0, clean_sessions, full_queue, application, late_member, retained];
    let mut diaries = scenarios.map(|scenario| scenario(&mut stage));
    let answers = diaries.each_ref().map(|diary| diary.check(&stage.operator));
    assert_eq!(answers[0]["summary"], "pump was sent 3 of 6 messages on pump/+; 3 missed.");
    assert_eq!(answers[2]["summary"], "full got 10 of 14 messages on full/+; 4 missed.");
    let gap = &answers[0]["gaps"][1];
    let first = format!("clientId=pump&message={}", gap["message"].as_str().unwrap());
    assert_eq!(explain(&stage.operator, &first)["summary"], gap["sentence"]);

    let _connected = stage.finish();
    nodes[0].restart();
    let mut publisher = Client::connect(&nodes[0], &clean("another publisher"));
    publisher.subscribe("witness", 0);
    publisher.publish(diaries[0].next_topic(), "x", 1);
    diaries[0].gap(1, "MISSED", "offline after its node shut down");
    for _ in 0..2 {
        publisher.publish("witness", "", 0);
        publisher.expect_publish();
    }
    let mut pump = Client::connect(&nodes[0], &clean("pump").persistent());
    pump.subscribe("pump/+", 0);
    publisher.publish(diaries[0].next_topic(), "x", 1);
    diaries[0].receive(&mut pump, 1);
    let operator = Operator::login(&nodes[0]);
    diaries.iter().for_each(|diary| _ = diary.check(&operator));
}

fn at_qos_0(stage: &mut Stage<'_>) -> Diary {
    let mut diary = Diary::of("pump");
    for missed in [2, 1, 0] {
        let mut pump = stage.subscriber(&clean("pump").persistent(), "pump/+", 0);
        diary.publish(stage, 1);
        diary.receive(&mut pump, 1);
        if missed == 0 {
            stage.keep(pump);
        } else {
            stage.disconnect("pump", pump);
            diary.publish(stage, missed);
            diary.gap(missed, "MISSED", "offline after it disconnected");
        }
    }
    diary
}

/// Its rows change more often than the answer about one message keeps.
fn clean_sessions(stage: &mut Stage<'_>) -> Diary {
    let mut diary = Diary { may_join: true, ..Diary::of("roamer") };
    for _ in 0..10 {
        let mut roamer = stage.subscriber(&clean("roamer"), "roamer/+", 1);
        diary.publish(stage, 1);
        diary.receive(&mut roamer, 1);
        stage.disconnect("roamer", roamer);
        diary.publish(stage, 1);
        diary.gap(1, "MISSED", "ended");
    }
    diary
}

fn full_queue(stage: &mut Stage<'_>) -> Diary {
    let mut diary = Diary::of("full");
    stage.offline("full", "dev", "full/+");
    diary.publish(stage, 4);
    diary.gap(4, "MISSED", "the queue was full");
    diary.publish(stage, 10);
    stage.home.eventually("the queue has dropped the first messages", |_| {
        explain(&stage.operator, "topic=full/3&clientId=full")["outcome"] == "DROPPED"
    });
    let mut full = stage.connect(&clean("full").persistent());
    diary.receive(&mut full, 10);
    stage.keep(full);
    diary
}

fn application(stage: &mut Stage<'_>) -> Diary {
    let (mut diary, connect) = (Diary::of("service"), Connect::v5("service").user("app"));
    let mut service = stage.subscriber(&connect.persistent(), "service/+", 1);
    diary.publish(stage, 1);
    let [high, low] = service.expect_publish().id.to_be_bytes();
    service.send(&[0x40, 3, high, low, 0x99]);
    diary.gap(1, "REJECTED", "0x99");
    diary.publish(stage, 3);
    diary.receive(&mut service, 3);
    stage.disconnect("service", service);
    diary.publish(stage, 2);
    diary.gap(2, "WAITING", "which is offline");
    diary
}

/// It gets messages from before its subscription.
fn late_member(stage: &mut Stage<'_>) -> Diary {
    let (mut diary, filter) = (Diary::of("relief"), "$share/team/relief/+");
    stage.offline("idle", "dev", filter);
    diary.publish(stage, 3);
    let mut relief = stage.subscriber(&clean("relief").persistent(), filter, 1);
    diary.receive(&mut relief, 3);
    stage.keep(relief);
    diary
}

/// Only the last value can have come with the SUBSCRIBE, which leaves no record.
fn retained(stage: &mut Stage<'_>) -> Diary {
    let mut early = stage.subscriber(&clean("early"), "late/0", 1);
    for value in ["1", "2", "3"] {
        stage.publisher.retain("late/0", value);
        early.recv_and_ack();
    }
    let mut late = stage.subscriber(&clean("late"), "late/0", 1);
    assert_eq!(late.recv_and_ack().payload(), "3");
    let gaps = vec![(0, 2, "MISSED", "it subscribed to late/0"), (0, 1, "UNKNOWN", "retained")];
    Diary { published: 3, gaps, ..Diary::of("late") }
}
