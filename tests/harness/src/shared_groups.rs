//! Publishes numbers, and records which member of a shared group receives them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::support::{AckKind, Client, Level, Publish, TIMEOUT, wire};

/// How long to wait for a message to one client before polling the next client.
pub const POLL: Duration = Duration::from_millis(2);

/// Publishes consecutive numbers at QoS 1 or 2, as fast as the broker accepts them.
pub fn publish(publisher: &mut Client, topic: &str, qos: u8, numbers: std::ops::Range<usize>) {
    let numbers: Vec<usize> = numbers.collect();
    for chunk in numbers.chunks(200) {
        let ids: Vec<u16> = chunk
            .iter()
            .map(|number| {
                let id = publisher.fresh_id();
                let payload = number.to_string();
                publisher.send(&wire::publish(Level::V5, qos << 1, topic, id, &[], payload));
                id
            })
            .collect();
        if qos == 1 {
            publisher.expect_acks(AckKind::Puback, ids);
            continue;
        }
        for id in ids {
            publisher.wait_for_ack(AckKind::Pubrec, id);
            publisher.send(&wire::ack(6, id));
            publisher.wait_for_ack(AckKind::Pubcomp, id);
        }
    }
}

/// The messages that the members of a group received.
#[derive(Default)]
pub struct Received {
    /// The received numbers for each member and topic, in order of arrival.
    by_member: BTreeMap<(usize, String), Vec<usize>>,
    /// How often each topic and number was received.
    pub counts: BTreeMap<(String, usize), usize>,
    /// The number of messages with DUP.
    pub repeated: usize,
}

impl Received {
    pub fn record(&mut self, member: usize, publish: &Publish) {
        let number: usize = publish.payload().parse().unwrap();
        let topic = publish.topic();
        self.repeated += usize::from(publish.dup);
        self.by_member.entry((member, topic.clone())).or_default().push(number);
        *self.counts.entry((topic, number)).or_default() += 1;
    }

    /// Receives until `total` distinct messages have arrived.
    pub fn collect(&mut self, members: &mut [Client], total: usize) {
        self.collect_until(members, total, |received| received.counts.len());
    }

    /// Receives until `total` messages have arrived, including duplicates.
    pub fn collect_copies(&mut self, members: &mut [Client], total: usize) {
        self.collect_until(members, total, |received| received.counts.values().sum());
    }

    fn collect_until(
        &mut self,
        members: &mut [Client],
        total: usize,
        count: impl Fn(&Self) -> usize,
    ) {
        let mut deadline = Instant::now() + TIMEOUT;
        while count(self) < total {
            for (index, member) in members.iter_mut().enumerate() {
                while let Some(publish) = member.recv_and_ack_within(POLL) {
                    self.record(index, &publish);
                    deadline = Instant::now() + TIMEOUT;
                }
            }
            let received = count(self);
            assert!(
                Instant::now() < deadline,
                "received only {received} of {total} messages: {:?}",
                self.ranges()
            );
        }
    }

    /// The received numbers by member and topic, as ranges.
    fn ranges(&self) -> String {
        let mut text = String::new();
        for ((member, topic), numbers) in &self.by_member {
            for run in numbers.chunk_by(|a, b| a + 1 == *b) {
                text += &format!(" {member}/{topic}: {} to {};", run[0], run[run.len() - 1]);
            }
        }
        text
    }

    pub fn count_of(&self, member: usize) -> usize {
        let member_streams = self.by_member.iter().filter(|((id, _), _)| *id == member);
        member_streams.map(|(_, numbers)| numbers.len()).sum()
    }

    pub fn assert_order(&self) {
        for ((member, topic), numbers) in &self.by_member {
            let out_of_order = numbers.array_windows().find(|[a, b]| a >= b);
            assert_eq!(out_of_order, None, "member {member} got {topic} out of order");
        }
    }

    pub fn assert_no_duplicates(&self) {
        let twice: Vec<_> = self.counts.iter().filter(|(_, times)| **times != 1).collect();
        assert!(twice.is_empty(), "received more than once: {twice:?}");
    }
}
