//! The topics whose retained messages a [lookup](super::lookup) expects on a connection.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use bytes::Bytes;
use sluice_mqtt::QoS;
use sluice_mqtt::codec::Publish;
use tokio::sync::watch;

#[derive(Default)]
pub(super) struct Questions(watch::Sender<HashMap<String, Question>>);

/// Whether the other broker retains this payload.
struct Question {
    payload: Bytes,
    answer: Option<bool>,
}

fn count_open(questions: &HashMap<String, Question>) -> usize {
    questions.values().filter(|question| question.answer.is_none()).count()
}

impl Questions {
    /// Replaces all questions.
    pub(super) fn ask(&self, payloads: Vec<(String, Bytes)>) {
        let question = |(topic, payload)| (topic, Question { payload, answer: None });
        self.0.send_replace(payloads.into_iter().map(question).collect());
    }

    pub(super) fn withdraw(&self, topic: &str) {
        self.0.send_if_modified(|questions| questions.remove(topic).is_some());
    }

    /// Returns whether the message is an answer. It needs no acknowledgement then.
    pub(super) fn answer(&self, publish: &Publish<'_>) -> bool {
        publish.retain
            && publish.qos == QoS::AtMostOnce
            && self.0.send_if_modified(|questions| {
                let Some(question) = questions.get_mut(publish.topic) else { return false };
                question.answer = Some(question.payload[..] == *publish.payload);
                true
            })
    }

    pub(super) fn open(&self) -> usize {
        count_open(&self.0.borrow())
    }

    /// Returns whether fewer than `count` questions were open in time.
    pub(super) async fn wait_for_fewer(&self, count: usize, time: Duration) -> bool {
        let mut changes = self.0.subscribe();
        let fewer = changes.wait_for(|questions| count_open(questions) < count);
        tokio::time::timeout(time, fewer).await.is_ok()
    }

    /// Ends all questions, and returns the topics that have the payload.
    pub(super) fn finish(&self) -> HashSet<String> {
        let questions = self.0.send_replace(HashMap::new()).into_iter();
        questions.filter(|(_, it)| it.answer == Some(true)).map(|(topic, _)| topic).collect()
    }
}
