//! Runs scenarios, and remembers their questions, so that a test can ask again after a crash.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::operator::{Operator, PASSWORD};
use crate::support::{Broker, Client, Connect, TIMEOUT};

pub const SETTINGS: [(&str, &str); 3] = [
    ("SECURITY_ADMIN_PASSWORD", PASSWORD),
    ("SECURITY_MQTT_BASIC_ENABLED", "true"),
    ("MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT", "3"),
];

/// An outcome, and a part of its sentence.
type Answer = (&'static str, String);

pub struct Question {
    query: String,
    answer: Answer,
    after_crash: Option<Answer>,
}

impl Question {
    pub fn after_crash(&mut self, outcome: &'static str, words: &str) {
        self.after_crash = Some((outcome, words.to_owned()));
    }
}

pub struct Stage<'a> {
    /// The node of the subscribers.
    pub home: &'a Broker,
    pub operator: Operator,
    pub publisher: Client,
    witness: Client,
    script: Script,
}

#[derive(Default)]
pub struct Script {
    questions: Vec<Question>,
    connected: Vec<Client>,
}

pub fn clean(id: &str) -> Connect {
    Connect::v5(id).user("dev")
}

impl<'a> Stage<'a> {
    /// The user `limited` may use only `limited/#`, except for `limited/secret`.
    pub fn new(home: &'a Broker, other: &Broker) -> Self {
        let operator = Operator::login(other);
        let rules = json!({ "rules": [
            { "action": "deny", "filter": "limited/secret" },
            { "action": "allow", "filter": "limited/#" },
        ] });
        operator.credential("limited", &json!({ "userName": "limited", "authRules": rules }));
        operator.application_user();
        // A node that has stored this one knows the earlier ones, too.
        Operator::login(home).credential("dev", &json!({ "userName": "dev" }));
        operator.credential("publisher", &json!({ "userName": "publisher" }));
        let publisher = Client::connect(other, &Connect::v5("publisher").user("publisher"));
        let mut witness = Client::connect(home, &clean("witness"));
        witness.subscribe("witness", 0);
        Self { home, operator, publisher, witness, script: Script::default() }
    }

    pub fn connect(&self, connect: &Connect) -> Client {
        Client::connect(self.home, connect)
    }

    pub fn subscriber(&self, connect: &Connect, filter: &str, options: u8) -> Client {
        let mut client = self.connect(connect);
        assert_eq!(client.subscribe(filter, options), options & 3);
        client
    }

    /// Waits until the publisher's node knows of the disconnect.
    pub fn disconnect(&self, id: &str, client: Client) {
        client.disconnect();
        self.home.eventually("the client is offline", |_| {
            let session = self.operator.get(&format!("/api/client-session?clientId={id}"));
            session.status == 404 || session.body["disconnectedAt"].is_u64()
        });
    }

    /// Leaves a persistent session behind.
    pub fn offline(&self, id: &str, user: &str, filter: &str) {
        self.disconnect(id, self.subscriber(&Connect::v5(id).user(user).persistent(), filter, 1));
    }

    pub fn keep(&mut self, client: Client) {
        self.script.connected.push(client);
    }

    /// Returns when the message is routed.
    pub fn publish(&mut self, topic: &str, qos: u8) {
        self.publisher.publish(topic, "x".repeat(300), qos);
        // The first of these may be in the same batch.
        for _ in 0..2 {
            self.publisher.publish("witness", "", 0);
            self.witness.expect_publish();
        }
    }

    pub fn expect(
        &mut self,
        topic: &str,
        client: &str,
        outcome: &'static str,
        words: &str,
    ) -> &mut Question {
        let (query, questions) =
            (format!("topic={topic}&clientId={client}"), &mut self.script.questions);
        questions.push(Question { query, answer: (outcome, words.to_owned()), after_crash: None });
        questions.last_mut().unwrap()
    }

    pub fn finish(self) -> Script {
        self.script
    }
}

impl Script {
    /// An answer may take a while to become final, but must never claim a delivery meanwhile.
    pub fn ask(&self, node: &Broker, has_crashed: bool) {
        let (operator, deadline) = (Operator::login(node), Instant::now() + TIMEOUT);
        let mut wrong = Vec::new();
        for Question { query, answer, after_crash } in &self.questions {
            let (outcome, words) = after_crash.as_ref().filter(|_| has_crashed).unwrap_or(answer);
            loop {
                let body = explain(&operator, query);
                let (found, summary) = (&body["outcome"], body["summary"].as_str().unwrap());
                if found == outcome && summary.contains(words.as_str()) {
                    break;
                }
                if found == "ACKNOWLEDGED" || found == "SENT" || Instant::now() > deadline {
                    wrong.push(format!("{query}: not {outcome} ({words}), but {found}: {summary}"));
                    break;
                }
                std::thread::sleep(Duration::from_millis(200));
            }
        }
        assert!(wrong.is_empty(), "crashed: {has_crashed}\n{}", wrong.join("\n"));
    }
}

pub fn explain(operator: &Operator, query: &str) -> Value {
    operator.get(&format!("/api/messages/explain?{query}")).ok()
}
