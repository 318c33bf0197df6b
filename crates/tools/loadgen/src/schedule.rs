//! Decides when each message is sent. The schedule does not depend on the broker's responses, so
//! that latencies include the time during which a slow broker delays the publishers.

/// At high rates, time is divided into *ticks* of this length, and all messages of a tick are sent
/// together at its end. The schedule then wakes the event loop at most 5 000 times a second.
const TICK_NS: u64 = 200_000;

/// The send times of numbered messages at a constant rate.
#[derive(Clone, Copy, Debug)]
pub(super) struct Schedule {
    start_ns: u64,
    period_ns: f64,
}

impl Schedule {
    pub(super) fn new(start_ns: u64, per_second: u64) -> Schedule {
        Schedule { start_ns, period_ns: 1e9 / per_second as f64 }
    }

    /// When message `number` is due. Numbers start at 0, and are unique across all publishers.
    #[inline]
    pub(super) fn due_ns(&self, number: u64) -> u64 {
        let offset = (number as f64 * self.period_ns) as u64;
        if self.period_ns >= TICK_NS as f64 {
            return self.start_ns + offset;
        }
        self.start_ns + offset.div_ceil(TICK_NS) * TICK_NS
    }
}

/// Iterates over the messages of the publishers in one thread. Message n of publisher j has the
/// number n * P + j, where P is the total number of publishers.
#[derive(Debug)]
pub(super) struct Pacer {
    schedule: Schedule,
    /// The numbers of this thread's publishers, in ascending order.
    publishers: Vec<u32>,
    total_publishers: u64,
    /// The number of completed rounds. In each round, every publisher has one message due.
    round: u64,
    /// The index in `publishers` of the publisher whose message is due next.
    next_index: usize,
}

impl Pacer {
    pub(super) fn new(schedule: Schedule, publishers: Vec<u32>, total_publishers: u32) -> Pacer {
        Pacer {
            schedule,
            publishers,
            total_publishers: u64::from(total_publishers),
            round: 0,
            next_index: 0,
        }
    }

    /// When the next message is due. `None` if this thread has no publishers.
    pub(super) fn next_due_ns(&self) -> Option<u64> {
        let publisher = *self.publishers.get(self.next_index)?;
        Some(self.schedule.due_ns(self.round * self.total_publishers + u64::from(publisher)))
    }

    /// If the next message is due, advances past it, and returns the index of its publisher in
    /// `publishers`.
    pub(super) fn take(&mut self, now_ns: u64) -> Option<usize> {
        if self.next_due_ns()? > now_ns {
            return None;
        }
        let index = self.next_index;
        self.next_index += 1;
        if self.next_index == self.publishers.len() {
            (self.next_index, self.round) = (0, self.round + 1);
        }
        Some(index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_a_low_rate_each_message_has_its_own_time() {
        let schedule = Schedule::new(1_000, 1_000);
        assert_eq!(schedule.due_ns(0), 1_000);
        assert_eq!(schedule.due_ns(3), 3_001_000);
    }

    #[test]
    fn at_a_high_rate_messages_are_sent_at_the_end_of_a_tick() {
        let schedule = Schedule::new(0, 100_000);
        assert_eq!(schedule.due_ns(1), TICK_NS);
        assert_eq!(schedule.due_ns(20), TICK_NS);
        assert_eq!(schedule.due_ns(21), 2 * TICK_NS);
    }

    #[test]
    fn the_rate_is_exact_over_an_hour() {
        let schedule = Schedule::new(0, 700_000);
        assert_eq!(schedule.due_ns(700_000 * 3_600), 3_600_000_000_000);
    }

    #[test]
    fn two_threads_send_each_message_once() {
        let schedule = Schedule::new(0, 1_000);
        let mut even = Pacer::new(schedule, vec![0, 2, 4], 5);
        let mut odd = Pacer::new(schedule, vec![1, 3], 5);
        let mut taken = [0; 5];
        while let Some(index) = even.take(9_999_999) {
            taken[[0, 2, 4][index]] += 1;
        }
        while let Some(index) = odd.take(9_999_999) {
            taken[[1, 3][index]] += 1;
        }
        assert_eq!(taken, [2; 5], "10 ms at 1 000/s are 10 messages, 2 from each publisher");
        assert_eq!(even.next_due_ns(), Some(10_000_000));
        assert_eq!(odd.next_due_ns(), Some(11_000_000));
    }

    #[test]
    fn messages_that_are_already_due_are_returned_immediately() {
        let schedule = Schedule::new(0, 1_000);
        let mut pacer = Pacer::new(schedule, vec![0], 1);
        let mut due = 0;
        while pacer.take(50_000_000).is_some() {
            due += 1;
        }
        assert_eq!(due, 51);
        assert_eq!(schedule.due_ns(7), 7_000_000);
    }
}
