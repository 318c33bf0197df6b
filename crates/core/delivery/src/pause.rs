//! When a connection becomes writable again, delivery from its session's queue stays paused until
//! the client has acknowledged the messages in flight, or until 30 seconds plus up to 6 seconds of
//! jitter have passed (DEV-2, DEV-3, docs/decisions/017). This is a pure state machine; the timer
//! runs in the writer task.

use std::time::Duration;

use tokio::time::Instant;

/// Intervals between the checks for messages in flight, about half a minute in total (DEV-3).
const CHECK_INTERVALS: [Duration; 6] = [
    Duration::from_secs(1),
    Duration::from_secs(2),
    Duration::from_secs(3),
    Duration::from_secs(5),
    Duration::from_secs(9),
    Duration::from_secs(10),
];
/// The maximum random delay added to each interval, so that clients that were congested together do
/// not resume together.
const JITTER_MAX_MS: u64 = 1000;

/// Whether a session may send messages from its queue.
///
/// | state | event | next state |
/// |---|---|---|
/// | `Sending` | above the high-water mark | `Congested` |
/// | `Congested` | below the low-water mark, nothing in flight | `Sending` |
/// | `Congested` | below the low-water mark, messages in flight | `Draining` |
/// | `Draining` | nothing in flight any more | `Sending` if writable, otherwise `Congested` |
/// | `Draining` | last check, messages in flight | `Sending` if writable, otherwise `Overdue` |
/// | `Overdue` | below the low-water mark | `Sending` |
///
/// Becoming non-writable while draining does not restart the checks, so draining always ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Pause {
    /// The session may send.
    #[default]
    Sending,
    /// The connection is not writable.
    Congested,
    /// The connection has become writable again, and the session waits for acknowledgements.
    Draining {
        /// The number of checks so far.
        checks: usize,
        next_check: Instant,
    },
    /// The last check has passed. Sending resumes as soon as the connection is writable.
    Overdue,
}

impl Pause {
    pub(super) fn allows_sending(self) -> bool {
        self == Pause::Sending
    }

    pub(super) fn next_check(self) -> Option<Instant> {
        match self {
            Pause::Sending | Pause::Congested | Pause::Overdue => None,
            Pause::Draining { next_check, .. } => Some(next_check),
        }
    }

    /// The connection has become non-writable.
    pub(super) fn congested(&mut self) {
        if *self == Pause::Sending {
            *self = Pause::Congested;
        }
    }

    /// The connection has become writable again.
    pub(super) fn writable(&mut self, in_flight: usize, now: Instant, jitter: u64) {
        if *self == Pause::Overdue {
            *self = Pause::Sending;
        } else if *self == Pause::Congested {
            *self = match in_flight {
                0 => Pause::Sending,
                _ => Pause::Draining { checks: 0, next_check: now + interval(0, jitter) },
            };
        }
    }

    /// No message is in flight any more.
    pub(super) fn drained(&mut self, writable: bool) {
        match *self {
            Pause::Sending | Pause::Congested | Pause::Overdue => {}
            Pause::Draining { .. } => *self = Self::after_draining(writable),
        }
    }

    /// Checks for messages in flight, if the next check is due.
    pub(super) fn check(&mut self, in_flight: usize, writable: bool, now: Instant, jitter: u64) {
        let Pause::Draining { checks, next_check } = *self else { return };
        if now < next_check {
            return;
        }
        let checks = checks + 1;
        *self = if in_flight == 0 {
            Self::after_draining(writable)
        } else if checks == CHECK_INTERVALS.len() {
            if writable { Pause::Sending } else { Pause::Overdue }
        } else {
            Pause::Draining { checks, next_check: now + interval(checks, jitter) }
        };
    }

    fn after_draining(writable: bool) -> Self {
        if writable { Pause::Sending } else { Pause::Congested }
    }
}

/// The time until the check with this index. `jitter` can be any random number.
fn interval(check: usize, jitter: u64) -> Duration {
    CHECK_INTERVALS[check] + Duration::from_millis(jitter % (JITTER_MAX_MS + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Waits until the pause is over. Returns the times of the checks, in seconds.
    fn check_times(jitter: u64) -> Vec<f64> {
        let start = Instant::now();
        let (mut pause, mut now, mut times) = (Pause::Congested, start, Vec::new());
        pause.writable(3, now, jitter);
        while let Some(next_check) = pause.next_check() {
            pause.check(3, true, next_check - Duration::from_millis(1), jitter);
            assert_eq!(pause.next_check(), Some(next_check), "too early for a check");
            now = next_check;
            times.push((now - start).as_secs_f64());
            pause.check(3, true, now, jitter);
        }
        assert!(pause.allows_sending());
        times
    }

    /// DEV-3: intervals of 1, 2, 3, 5, 9 and 10 s, each with up to 1 s of jitter.
    #[test]
    fn the_pause_ends_after_about_half_a_minute() {
        assert_eq!(check_times(0), [1.0, 3.0, 6.0, 11.0, 20.0, 30.0]);
        assert_eq!(check_times(1000), [2.0, 5.0, 9.0, 15.0, 25.0, 36.0]);
        assert_eq!(check_times(1001), check_times(0), "jitter is at most a second");
    }

    /// DEV-3: the pause ends when no message is in flight.
    #[test]
    fn the_pause_ends_when_no_message_is_in_flight() {
        let now = Instant::now();
        let mut pause = Pause::default();
        pause.writable(1, now, 0);
        assert!(pause.allows_sending(), "it was not congested");
        pause.congested();
        assert!(!pause.allows_sending() && pause.next_check().is_none());
        pause.writable(0, now, 0);
        assert!(pause.allows_sending());
        pause.congested();
        pause.writable(1, now, 0);
        assert!(!pause.allows_sending());
        pause.drained(true);
        assert!(pause.allows_sending());
        pause.congested();
        pause.writable(1, now, 0);
        pause.check(0, true, now + Duration::from_secs(1), 0);
        assert!(pause.allows_sending());
    }

    /// DEV-2: a connection that is non-writable when its last message in flight is acknowledged
    /// returns to `Congested`. Becoming non-writable while draining does not restart the checks.
    #[test]
    fn a_connection_that_is_not_writable_stays_congested() {
        let now = Instant::now();
        let mut pause = Pause::Congested;
        pause.writable(1, now, 0);
        let next_check = pause.next_check();
        pause.congested();
        pause.writable(1, now + Duration::from_millis(500), 0);
        assert_eq!(pause.next_check(), next_check);
        pause.drained(false);
        assert_eq!(pause, Pause::Congested);
    }
}
