//! Schedules client reconnections (pattern `churn`).

use super::schedule::{Pacer, Schedule};
use super::tally::Timeline;

/// After an error, a client waits this long, so that the generator does not use a whole CPU if the
/// broker is down.
const RETRY_DELAY_NS: u64 = 10_000_000;

#[derive(Debug)]
struct FailedClient {
    client: u32,
    retry_at_ns: u64,
}

#[derive(Debug)]
pub(super) struct Churn {
    /// Disconnected clients. The last one connects next.
    free: Vec<u32>,
    failed: Vec<FailedClient>,
    /// The end of the measurement. No client connects after it. It is 0 until [`Self::begin`], so
    /// none connects before that call either.
    end_ns: u64,
    /// `None`: clients connect again immediately.
    schedule: Option<(Schedule, Pacer)>,
    /// Number of connections that are due, but not started yet.
    due: u64,
    /// Number of scheduled connections that this thread has started.
    started: u64,
    /// The index of this thread, and the number of threads.
    thread: u32,
    threads: u32,
}

impl Churn {
    pub(super) fn new(clients: u32) -> Churn {
        Churn {
            free: (0..clients).rev().collect(),
            failed: Vec::new(),
            end_ns: 0,
            schedule: None,
            due: 0,
            started: 0,
            thread: 0,
            threads: 1,
        }
    }

    pub(super) fn begin(
        &mut self,
        timeline: Timeline,
        schedule: Option<Schedule>,
        thread: u32,
        threads: u32,
    ) {
        self.end_ns = timeline.window_to_ns;
        (self.thread, self.threads) = (thread, threads);
        // `Pacer` normally schedules messages. Here, each thread acts as one publisher and each
        // connection as one message, so the threads take turns to connect.
        self.schedule =
            schedule.map(|schedule| (schedule, Pacer::new(schedule, vec![thread], threads)));
    }

    /// Returns the next client to connect, and the time at which it was due.
    pub(super) fn next(&mut self, now_ns: u64) -> Option<(u32, u64)> {
        if now_ns >= self.end_ns {
            return None;
        }
        let free = &mut self.free;
        self.failed.retain(|&FailedClient { client, retry_at_ns }| {
            let must_wait = retry_at_ns > now_ns;
            if !must_wait {
                free.push(client);
            }
            must_wait
        });
        let Some((schedule, pacer)) = &mut self.schedule else {
            return self.free.pop().map(|client| (client, now_ns));
        };
        while pacer.take(now_ns).is_some() {
            self.due += 1;
        }
        if self.due == 0 {
            return None;
        }
        let client = self.free.pop()?;
        let number = self.started * u64::from(self.threads) + u64::from(self.thread);
        self.due -= 1;
        self.started += 1;
        Some((client, schedule.due_ns(number)))
    }

    /// Whether a client can connect without waiting.
    pub(super) fn is_ready(&self, now_ns: u64) -> bool {
        now_ns < self.end_ns && !self.free.is_empty() && (self.schedule.is_none() || self.due > 0)
    }

    /// When the next connection is due.
    pub(super) fn next_due_ns(&self) -> Option<u64> {
        self.schedule.as_ref().and_then(|(_, pacer)| pacer.next_due_ns())
    }

    pub(super) fn disconnected(&mut self, client: u32) {
        self.free.push(client);
    }

    pub(super) fn failed(&mut self, client: u32, now_ns: u64) {
        self.failed.push(FailedClient { client, retry_at_ns: now_ns + RETRY_DELAY_NS });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_rate_a_disconnected_client_is_ready_at_once() {
        let mut churn = Churn { end_ns: 100, ..Churn::new(1) };
        assert_eq!(churn.next(1), Some((0, 1)));
        assert!(!churn.is_ready(2));
        churn.disconnected(0);
        assert!(churn.is_ready(3));
        assert!(!churn.is_ready(100), "the measurement has ended");
    }
}
