//! Tells the retained messages that answer a SUBSCRIBE from those that a client has just published.
//!
//! Both have the RETAIN flag. But after its SUBACK, each filter brings one message for each topic,
//! so only the first ones are answers, and only for a short time. MQTT 5 also
//! [marks most live messages](super::identifiers).

use std::collections::HashMap;
use std::time::Duration;

use sluice_mqtt::{PacketId, ReasonCode, TopicFilter, matches};
use tokio::time::Instant;

/// Some brokers answer a PINGREQ first. Their messages must follow each other within this time.
const LATE_PERIOD: Duration = Duration::from_secs(1);
/// The messages of further topics count as new.
const MAX_TOPICS: usize = 100_000;

#[derive(Default)]
pub(super) struct Requests {
    /// The SUBSCRIBE that awaits its SUBACK.
    sent: Option<(PacketId, Vec<TopicFilter>)>,
    accepted: Vec<TopicFilter>,
    /// The number of answers for the hash of each topic.
    answers: HashMap<u64, usize>,
    /// Set when the prompt answers have ended.
    late_until: Option<Instant>,
}

impl Requests {
    pub(super) fn send(&mut self, id: PacketId, filters: Vec<TopicFilter>) {
        self.sent = Some((id, filters));
    }

    pub(super) fn confirm(&mut self, id: PacketId, codes: &[ReasonCode]) {
        let Some((_, filters)) = self.sent.take_if(|(sent, _)| *sent == id) else { return };
        self.expire();
        self.late_until = None;
        for (filter, code) in filters.into_iter().zip(codes) {
            if !code.is_error() && !filter.is_shared() {
                self.accepted.push(filter);
            }
        }
    }

    pub(super) fn end_prompt_answers(&mut self) {
        self.late_until.get_or_insert_with(|| Instant::now() + LATE_PERIOD);
    }

    pub(super) fn is_prompt(&self) -> bool {
        self.late_until.is_none()
    }

    /// Call this once for each retained message. `key` is the hash of its topic.
    pub(super) fn is_answer(&mut self, topic: &str, key: u64) -> bool {
        self.expire();
        let expected = self.accepted.iter().filter(|it| matches(it.as_str(), topic)).count();
        if expected == 0 || self.answers.len() == MAX_TOPICS {
            return false;
        }
        let answers = self.answers.entry(key).or_default();
        if *answers >= expected {
            return false;
        }
        *answers += 1;
        if let Some(until) = &mut self.late_until {
            *until = Instant::now() + LATE_PERIOD;
        }
        true
    }

    fn expire(&mut self) {
        if self.late_until.take_if(|until| *until < Instant::now()).is_some() {
            self.accepted = Vec::new();
            self.answers = HashMap::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_accepted_filter_brings_one_answer_for_a_short_time() {
        let mut requests = Requests::default();
        let filters = ["a/+", "+/b", "refused"].map(|it| TopicFilter::new(it).unwrap());
        requests.send(PacketId::MIN, filters.to_vec());
        assert!(!requests.is_answer("a/b", 1), "it precedes the SUBACK");
        let codes = [ReasonCode::Success, ReasonCode::Success, ReasonCode::NotAuthorized];
        requests.confirm(PacketId::MIN, &codes);
        assert_eq!([(); 3].map(|()| requests.is_answer("a/b", 1)), [true, true, false]);
        assert!(!requests.is_answer("refused", 2));
        requests.end_prompt_answers();
        assert!(requests.is_answer("a/late", 3) && !requests.is_prompt());
        tokio::time::sleep(2 * LATE_PERIOD).await;
        assert!(!requests.is_answer("a/new", 4));
    }
}
