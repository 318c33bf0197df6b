//! Corrects the number of lost messages.
//!
//! A queue counts every message that it removes before the position has passed it. But the request
//! with that message may still succeed, or the message was sent long ago, and an older one has held
//! the position back. Such a message is *spared*: it is not lost.

#[derive(Debug, Default)]
pub(super) struct SparedMessages {
    count: u64,
    /// The messages that were sent, skipped or rejected since `start`.
    finished: u64,
    start: Option<Totals>,
}

#[derive(Clone, Copy, Debug)]
struct Totals {
    passed: u64,
    removed: u64,
    spared: u64,
}

impl SparedMessages {
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    pub(super) fn add_finished(&mut self, count: u64) {
        self.finished += count;
    }

    /// `passed` counts all messages of the queue that no longer wait, and `removed` those that the
    /// queue reports as lost. A message that has passed without being finished is really lost,
    /// unless it is the duplicate of a failed node. So both numbers are needed.
    pub(super) fn update(&mut self, passed: u64, removed: u64) {
        let start = *self.start.get_or_insert(Totals { passed, removed, spared: self.count });
        let unfinished = passed.saturating_sub(start.passed + self.finished);
        self.count = start.spared + removed.saturating_sub(start.removed + unfinished);
    }

    /// Call this when messages that have passed wait again.
    pub(super) fn restart(&mut self) {
        (self.start, self.finished) = (None, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// INT-4
    #[test]
    fn only_a_removed_message_that_was_finished_is_spared() {
        let mut spared = SparedMessages::default();
        spared.update(100, 7);
        // 30 messages are removed, and the request with 10 of them succeeds.
        spared.update(130, 37);
        assert_eq!(spared.count(), 0);
        spared.add_finished(10);
        spared.update(130, 37);
        assert_eq!(spared.count(), 10);
        // After a rewind, 50 messages are sent again, and 5 others are removed.
        spared.restart();
        spared.update(40, 37);
        spared.add_finished(50);
        spared.update(95, 42);
        assert_eq!(spared.count(), 10);
    }
}
