//! Decides whether the log waits for more messages before it syncs again (docs/decisions/026).
//!
//! A sync costs about the same for one message as for fifty, so waiting saves CPU time and disk
//! operations. But it slows down publishers that send their next message only after an
//! acknowledgement. Such publishers send nothing during the wait. When the log detects this, it
//! waits less often.

use std::time::Duration;

use tokio::time::Instant;

/// A wait that collects too few frames (log records) is *unproductive*. After such a wait, the log
/// backs off: it skips waiting for up to this many syncs.
const BACK_OFF_MAX: u32 = 1024;
/// A wait counts as unproductive if it collects fewer frames than this, or if none arrives in the
/// last quarter of the interval. Only frames that need a sync count.
const FRAMES_MIN: usize = 3;

#[derive(Debug)]
pub(super) struct GroupCommit {
    interval: Duration,
    /// How many syncs will follow without a wait if the next wait is unproductive.
    back_off: u32,
    waits_to_skip: u32,
}

impl GroupCommit {
    pub(super) fn new(interval: Duration) -> Self {
        Self { interval, back_off: 0, waits_to_skip: 0 }
    }

    /// The deadline for collecting frames after a sync that began at `started`. `None`: do not
    /// wait.
    pub(super) fn deadline(&mut self, started: Instant, now: Instant) -> Option<Instant> {
        if self.waits_to_skip > 0 {
            self.waits_to_skip -= 1;
            return None;
        }
        Some(started + self.interval).filter(|deadline| *deadline > now)
    }

    /// Records a wait that lasted until its deadline. `frames` is the number of collected frames
    /// that need a sync, and `silence` is the time between the last one and the deadline.
    pub(super) fn record_wait(&mut self, frames: usize, silence: Duration) {
        if frames >= FRAMES_MIN && silence < self.interval / 4 {
            self.back_off /= 2;
        } else {
            self.waits_to_skip = self.back_off;
            self.back_off = (self.back_off * 2).clamp(1, BACK_OFF_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(1);

    /// How many of 10,000 syncs are followed by a wait, if each wait has the same result.
    fn count_waits(group_commit: &mut GroupCommit, frames: usize, silence: Duration) -> usize {
        let now = Instant::now();
        let wait =
            |_| group_commit.deadline(now, now).map(|_| group_commit.record_wait(frames, silence));
        (0..10_000).filter_map(wait).count()
    }

    #[test]
    fn the_log_waits_only_while_messages_keep_arriving() {
        let mut group_commit = GroupCommit::new(INTERVAL);
        assert_eq!(count_waits(&mut group_commit, 5, INTERVAL / 10), 10_000, "a steady stream");
        assert!(
            count_waits(&mut group_commit, 10, INTERVAL / 2) < 25,
            "publishers wait for acknowledgements"
        );
        assert!(
            count_waits(&mut group_commit, 1, INTERVAL / 10) < 25,
            "one publisher on a slower network"
        );
        assert!(count_waits(&mut group_commit, 5, INTERVAL / 10) > 8_900, "a steady stream again");
    }

    #[test]
    fn no_wait_follows_a_slow_sync() {
        let started = Instant::now();
        assert_eq!(GroupCommit::new(INTERVAL).deadline(started, started + INTERVAL), None);
        assert_eq!(GroupCommit::new(Duration::ZERO).deadline(started, started), None);
    }
}
