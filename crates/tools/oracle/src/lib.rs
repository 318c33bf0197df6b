//! The delivery oracle: finds lost, duplicated and reordered messages by their numbers.
//!
//! `sluice bench`, `sluice verify` and the tests share it. It knows nothing about MQTT or the broker,
//! so its callers decide which duplicates are allowed.

mod sequence;

use std::collections::BTreeSet;
use std::iter::Sum;

pub use sequence::{Observation, SequenceChecker};

/// The messages from one publisher to one subscriber, numbered from 0.
///
/// Its memory grows only with [`Counts::unknown`], which the caller must limit.
#[derive(Debug, Default)]
pub struct Oracle {
    received: SequenceChecker,
    /// The messages that are neither acknowledged nor received.
    unknown: BTreeSet<u64>,
    sent: u64,
    acked: u64,
    ok: u64,
    duplicated: u64,
    reordered: u64,
}

/// Each sent message is either `ok`, `lost` or `unknown`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub sent: u64,
    pub acked: u64,
    /// Received at least once.
    pub ok: u64,
    /// Acknowledged to the publisher, and not received so far.
    pub lost: u64,
    /// Neither acknowledged nor received.
    pub unknown: u64,
    /// Further copies of messages that had been received.
    pub duplicated: u64,
    /// Received for the first time after a later message.
    pub reordered: u64,
}

impl Oracle {
    /// Records a new message, and returns its number.
    pub fn send(&mut self) -> u64 {
        self.unknown.insert(self.sent);
        self.sent += 1;
        self.sent - 1
    }

    /// Records that the broker has promised to deliver a message. Call this once per message.
    pub fn ack(&mut self, number: u64) {
        self.unknown.remove(&number);
        self.acked += 1;
    }

    /// Returns `None` if no message has this number.
    pub fn receive(&mut self, number: u64) -> Option<Observation> {
        if number >= self.sent {
            return None;
        }
        let was_unknown = self.unknown.remove(&number);
        let observation = match self.received.observe(number) {
            // The checker has forgotten this gap.
            Observation::Duplicate if was_unknown => Observation::Late,
            observation => observation,
        };
        self.ok += u64::from(observation != Observation::Duplicate);
        self.duplicated += u64::from(observation == Observation::Duplicate);
        self.reordered += u64::from(observation == Observation::Late);
        Some(observation)
    }

    pub fn sent(&self) -> u64 {
        self.sent
    }

    /// The number after the highest that was received.
    pub fn expected(&self) -> u64 {
        self.received.expected()
    }

    /// Whether a message is acknowledged and not received. After very many gaps, the oldest are only
    /// part of [`Self::counts`].
    pub fn is_lost(&self, number: u64) -> bool {
        number < self.sent && self.received.is_missing(number) && !self.unknown.contains(&number)
    }

    /// How many of the lost messages could still arrive in order.
    pub fn pending(&self) -> u64 {
        self.sent - self.expected() - self.unknown.range(self.expected()..).count() as u64
    }

    pub fn counts(&self) -> Counts {
        let Self { sent, acked, ok, duplicated, reordered, .. } = *self;
        let unknown = self.unknown.len() as u64;
        Counts { sent, acked, ok, lost: sent - ok - unknown, unknown, duplicated, reordered }
    }
}

impl Sum for Counts {
    fn sum<I: Iterator<Item = Self>>(counts: I) -> Self {
        counts.fold(Self::default(), |sum, other| Self {
            sent: sum.sent + other.sent,
            acked: sum.acked + other.acked,
            ok: sum.ok + other.ok,
            lost: sum.lost + other.lost,
            unknown: sum.unknown + other.unknown,
            duplicated: sum.duplicated + other.duplicated,
            reordered: sum.reordered + other.reordered,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unacknowledged_message_that_arrives_hides_no_loss() {
        let mut oracle = Oracle::default();
        (0..5).for_each(|_| _ = oracle.send());
        oracle.ack(0);
        oracle.ack(3);
        assert_eq!([oracle.receive(2), oracle.receive(5)], [Some(Observation::InOrder), None]);
        let Counts { ok, lost, unknown, .. } = oracle.counts();
        assert_eq!((ok, lost, unknown, oracle.pending()), (1, 2, 2, 1));
        assert_eq!((0..6).filter(|number| oracle.is_lost(*number)).collect::<Vec<_>>(), [0, 3]);
    }

    #[test]
    fn a_long_run_counts_every_loss_and_keeps_no_message() {
        let mut oracle = Oracle::default();
        let late = oracle.send();
        for _ in 0..30_000 {
            let number = oracle.send();
            oracle.ack(number);
            if !number.is_multiple_of(3) {
                oracle.receive(number);
            }
        }
        assert_eq!(oracle.receive(late), Some(Observation::Late));
        assert_eq!((oracle.counts().lost, oracle.unknown.len()), (10_000, 0));
    }
}
