//! What `sluice verify` knows about the messages from one publisher to its subscriber.

use std::cell::RefCell;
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
}

impl Pair {
    /// Returns `None` if the publisher has not sent this message.
    pub(super) fn receive(&mut self, sequence: u64, now_ns: u64) -> Option<Observation> {
        let observation = self.oracle.receive(sequence)?;
        if observation != Observation::Duplicate {
            self.longest_pause_ns = self.longest_pause_ns.max(now_ns - self.progress_ns);
            self.progress_ns = now_ns;
        }
        Some(observation)
    }
}
