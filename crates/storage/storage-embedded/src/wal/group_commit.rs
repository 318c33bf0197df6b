//! Decides whether the log waits for more messages before it syncs again (docs/decisions/026).
//!
//! A sync costs about the same for one message as for fifty, so waiting saves CPU time and disk
//! operations. But it slows down publishers that send their next message only after an
//! acknowledgement. Such publishers send nothing during the wait. When the log detects this, it
//! waits less often.
//!
//! If waiting keeps paying off, the log also *polls*: it reads the publishers' sockets itself, at
//! the end of each wait (docs/decisions/031).

use std::time::Duration;

use tokio::time::Instant;

/// After an unproductive wait, the log backs off: it skips waiting for up to this many syncs.
const BACK_OFF_MAX: u32 = 1024;
/// A productive wait collects at least this many frames (log records).
const FRAMES_MIN: usize = 3;
/// Polling starts when [`GroupCommit::score`] reaches this value, and stops when it reaches 0.
const POLLING_SCORE: u32 = 32;
/// Polling stops at once if a write overruns [`GroupCommit::interval`] by this much, because
/// clients would wait too long between polls.
const SLOW_WRITE: Duration = Duration::from_millis(10);
/// A polling log needs an extra poll to *measure* a wait, that is, to find out whether frames still
/// arrive in its last quarter. While the score is [`POLLING_SCORE`], the log skips that poll for
/// this many waits after each measurement.
const UNMEASURED_WAITS: u32 = 15;

/// The result of a wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WaitOutcome {
    /// Messages kept arriving until the deadline.
    Productive,
    /// Traffic is light, or the publishers are waiting for acknowledgements.
    Unproductive,
    /// The log has no time to spare: the group was full, or a write or a poll took too long.
    Busy,
}

impl WaitOutcome {
    /// Rates a wait that lasted until its deadline. Only frames that need a sync count.
    pub(super) fn of(frames: usize, any_in_last_quarter: bool) -> Self {
        if frames >= FRAMES_MIN && any_in_last_quarter {
            Self::Productive
        } else {
            Self::Unproductive
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct GroupCommit {
    /// A wait ends this long after the log began to write the previous *group*: the frames that
    /// share one sync.
    interval: Duration,
    /// How many syncs will follow without a wait if the next wait is unproductive.
    back_off: u32,
    waits_to_skip: u32,
    /// Rises with each productive wait, and falls with each `Unproductive` or `Busy` one.
    score: u32,
    is_polling: bool,
    waits_until_measurement: u32,
}

impl GroupCommit {
    pub(super) fn new(interval: Duration) -> Self {
        Self { interval, ..Self::default() }
    }

    pub(super) fn is_polling(&self) -> bool {
        self.is_polling
    }

    /// The deadline for collecting frames after a group that began at `started`. `None`: do not
    /// wait.
    pub(super) fn deadline(&mut self, started: Instant, now: Instant) -> Option<Instant> {
        if self.waits_to_skip > 0 {
            self.waits_to_skip -= 1;
            return None;
        }
        let deadline = started + self.interval;
        if deadline <= now {
            if now - deadline >= SLOW_WRITE {
                self.score = 0;
            }
            self.record(WaitOutcome::Busy);
            return None;
        }
        Some(deadline)
    }

    /// When the last quarter of the interval before `deadline` begins.
    pub(super) fn last_quarter(&self, deadline: Instant) -> Instant {
        deadline - self.interval / 4
    }

    /// Whether a log that polls has to measure the next wait. Call this once per wait.
    pub(super) fn measurement_is_due(&mut self) -> bool {
        let is_due = self.waits_until_measurement == 0;
        self.waits_until_measurement = self.waits_until_measurement.saturating_sub(1);
        is_due
    }

    pub(super) fn record(&mut self, outcome: WaitOutcome) {
        if outcome == WaitOutcome::Productive {
            self.back_off /= 2;
            self.score = (self.score + 1).min(POLLING_SCORE);
        } else {
            self.score = self.score.saturating_sub(1);
        }
        if outcome == WaitOutcome::Unproductive && !self.is_polling {
            self.waits_to_skip = self.back_off;
            self.back_off = (self.back_off * 2).clamp(1, BACK_OFF_MAX);
        }
        let is_steady = self.score == POLLING_SCORE;
        self.is_polling = is_steady || (self.is_polling && self.score > 0);
        self.waits_until_measurement = if is_steady { UNMEASURED_WAITS } else { 0 };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(1);

    /// How many of 10,000 syncs are followed by a wait, if each wait has the same outcome.
    fn count_waits(group_commit: &mut GroupCommit, outcome: WaitOutcome) -> u32 {
        let now = Instant::now();
        let wait = |_| group_commit.deadline(now, now).map(|_| group_commit.record(outcome));
        (0..10_000).filter_map(wait).count() as u32
    }

    #[test]
    fn the_log_waits_only_while_messages_keep_arriving() {
        let mut group_commit = GroupCommit::new(INTERVAL);
        let mut waits =
            |frames, late| count_waits(&mut group_commit, WaitOutcome::of(frames, late));
        assert_eq!(waits(5, true), 10_000, "a steady stream");
        assert!(waits(10, false) < POLLING_SCORE + 25, "publishers wait for acknowledgements");
        assert!(waits(1, true) < 25, "one publisher on a slower network");
        assert!(waits(5, true) > 8_900, "a steady stream again");
    }

    #[test]
    fn the_log_polls_only_while_most_waits_are_productive() {
        for other in [WaitOutcome::Unproductive, WaitOutcome::Busy] {
            let mut group_commit = GroupCommit::new(INTERVAL);
            let mut polls_after = |outcomes: &[WaitOutcome]| {
                outcomes.repeat(100).into_iter().for_each(|outcome| group_commit.record(outcome));
                group_commit.is_polling()
            };
            let productive = WaitOutcome::Productive;
            assert!(!polls_after(&[productive, other]));
            assert!(polls_after(&[productive, productive, other]));
            assert!(polls_after(&[productive, other]), "a borderline load changes nothing");
            assert!(!polls_after(&[productive, other, other]));
        }
    }

    #[test]
    fn a_slow_disk_stops_polling_at_once() {
        let mut group_commit = GroupCommit::new(INTERVAL);
        count_waits(&mut group_commit, WaitOutcome::Productive);
        let started = Instant::now();
        group_commit.deadline(started, started + 2 * INTERVAL);
        assert!(group_commit.is_polling());
        group_commit.deadline(started, started + INTERVAL + SLOW_WRITE);
        assert!(!group_commit.is_polling());
    }

    #[test]
    fn no_wait_follows_a_slow_sync() {
        let started = Instant::now();
        assert_eq!(GroupCommit::new(INTERVAL).deadline(started, started + INTERVAL), None);
        assert_eq!(GroupCommit::new(Duration::ZERO).deadline(started, started), None);
    }
}
