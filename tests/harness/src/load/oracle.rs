//! Adds send times, test cases and the rules for duplicates to the delivery oracle.

pub use sluice_oracle::Counts;
use sluice_oracle::{Observation, Oracle};

use crate::support::Publish;

/// Time since the start of the test, in units of 100 us.
pub type Ticks = u32;

pub const TICKS_PER_SECOND: u32 = 10_000;

#[derive(Clone, Copy, Debug)]
struct Message {
    sent: Ticks,
    /// More than 1 if its publisher sent it again on another connection.
    sends: u32,
    /// The received copies with DUP=0.
    first_deliveries: u32,
}

/// The messages of one series for one subscriber, in order.
#[derive(Debug, Default)]
pub struct MessageHistory {
    /// The number of the first message of the current test case.
    first: u32,
    messages: Vec<Message>,
    /// Knows each message by its index in `messages`.
    oracle: Oracle,
    /// The duplicates that had DUP, or that the publisher had sent again.
    pub redelivered: u64,
}

impl MessageHistory {
    /// Drops all messages of the previous case.
    pub fn begin(&mut self) {
        *self = MessageHistory {
            first: self.first + self.messages.len() as u32,
            ..MessageHistory::default()
        };
    }

    /// Records a new message, and returns its number.
    pub fn send(&mut self, now: Ticks) -> u32 {
        self.messages.push(Message { sent: now, sends: 1, first_deliveries: 0 });
        self.first + self.oracle.send() as u32
    }

    fn index(&self, number: u32) -> Option<usize> {
        Some(number.checked_sub(self.first)? as usize).filter(|index| *index < self.messages.len())
    }

    pub fn resend(&mut self, number: u32) {
        if let Some(index) = self.index(number) {
            self.messages[index].sends += 1;
        }
    }

    pub fn ack(&mut self, number: u32) {
        if let Some(index) = self.index(number) {
            self.oracle.ack(index as u64);
        }
    }

    /// Checks a copy before it is recorded. `qos` is the publisher's.
    pub(super) fn check(&self, number: u32, qos: u8, copy: &Publish) -> Result<(), String> {
        let index = self.index(number).ok_or("never sent")?;
        let expected = self.oracle.expected() as usize;
        // MQTT-4.6.0-5: first deliveries are in order and complete.
        if index > expected {
            return Err(format!("message {expected} is missing"));
        }
        if index < expected && copy.qos == 2 {
            return Err("delivered twice at QoS 2".to_owned());
        }
        // Further copies with DUP=0 are allowed only if the publisher has sent the message again.
        let Message { sends, first_deliveries, .. } = self.messages[index];
        let copies = first_deliveries + u32::from(!copy.dup);
        let allowed = if qos == 2 { 1 } else { sends };
        if copies > allowed {
            return Err(format!("{copies} copies with DUP=0, {allowed} allowed"));
        }
        Ok(())
    }

    /// Records a received message. Returns its latency if it is the first copy.
    pub fn receive(&mut self, number: u32, dup: bool, now: Ticks) -> Option<Ticks> {
        let index = self.index(number)?;
        self.messages[index].first_deliveries += u32::from(!dup);
        let Message { sent, sends, .. } = self.messages[index];
        if self.oracle.receive(index as u64)? == Observation::Duplicate {
            self.redelivered += u64::from(dup || sends > 1);
            return None;
        }
        Some(now.saturating_sub(sent))
    }

    /// When the next message for the subscriber was sent, and whether it is acknowledged.
    pub fn next(&self) -> Option<(Ticks, bool)> {
        let index = self.oracle.expected();
        Some((self.messages.get(index as usize)?.sent, self.oracle.is_lost(index)))
    }

    pub fn sent_at(&self, number: u32) -> Option<Ticks> {
        Some(self.messages[self.index(number)?].sent)
    }

    /// Whether all messages are acknowledged and received.
    pub fn all_received(&self) -> bool {
        let Counts { sent, acked, ok, .. } = self.counts();
        acked == sent && ok == sent
    }

    pub fn counts(&self) -> Counts {
        self.oracle.counts()
    }

    /// The number of lost messages, and when the first and the last of them was sent.
    pub fn losses(&self) -> Option<(usize, Ticks, Ticks)> {
        let lost = (0..).zip(&self.messages).filter(|(index, _)| self.oracle.is_lost(*index));
        let mut times = lost.map(|(_, message)| message.sent);
        let first = times.next()?;
        Some((self.counts().lost as usize, first, times.last().unwrap_or(first)))
    }
}

#[test]
fn lost_reordered_and_repeated_messages_are_counted() {
    let mut history = MessageHistory::default();
    (0..6).for_each(|now| _ = history.send(now));
    (0..5).for_each(|number| history.ack(number));
    history.resend(3);
    for (number, dup) in [(0, false), (2, false), (1, false), (0, true), (2, false), (3, false)] {
        history.receive(number, dup, 10);
    }
    assert_eq!(history.receive(3, false, 10), None);
    let expected =
        Counts { sent: 6, acked: 5, ok: 4, lost: 1, unknown: 1, reordered: 1, duplicated: 3 };
    assert_eq!((history.counts(), history.redelivered), (expected, 2));
    assert_eq!((history.next(), history.losses()), (Some((4, true)), Some((1, 4, 4))));
    assert!(!history.all_received());
}
