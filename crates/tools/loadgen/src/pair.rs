//! What `sluice verify` knows about the messages from one publisher to its subscriber.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use sluice_oracle::{Observation, Oracle};

/// Both clients run in the same thread.
pub(super) type SharedPair = Rc<RefCell<Pair>>;

#[derive(Debug, Default)]
pub(super) struct Pair {
    pub(super) oracle: Oracle,
    /// When the latest new message arrived. Before the first one, when publishing started.
    pub(super) progress_ns: u64,
    /// When the latest PUBLISH arrived, even if it was a duplicate.
    pub(super) delivery_ns: u64,
    /// The longest wait for a new message that has ended.
    pub(super) longest_pause_ns: u64,
    /// Set while the subscriber is offline on purpose. The publisher pauses at this backlog.
    pub(super) max_backlog: Option<u64>,
    /// The refused messages after the last one that has arrived. The oracle has them as unknown.
    pub(super) refused: VecDeque<u64>,
}

impl Pair {
    /// How many messages the broker may have queued for the subscriber.
    pub(super) fn backlog(&self) -> u64 {
        (self.oracle.sent() - self.oracle.expected()).saturating_sub(self.refused.len() as u64)
    }

    pub(super) fn is_full(&self) -> bool {
        self.max_backlog.is_some_and(|max| self.backlog() >= max)
    }

    /// Returns `None` if the publisher has not sent this message.
    pub(super) fn receive(&mut self, sequence: u64, now_ns: u64) -> Option<Observation> {
        let observation = self.oracle.receive(sequence)?;
        while self.refused.front().is_some_and(|refused| *refused <= sequence) {
            self.refused.pop_front();
        }
        if observation != Observation::Duplicate {
            self.longest_pause_ns = self.longest_pause_ns.max(now_ns - self.progress_ns);
            self.progress_ns = now_ns;
        }
        Some(observation)
    }
}
