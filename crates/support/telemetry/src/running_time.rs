//! Measures the lifetimes that Sluice chooses in the time that it has run (docs/decisions/057).
//!
//! Stored times are readings of the wall clock. This module remembers what that clock showed while
//! Sluice ran, and so can tell for how long Sluice has run since any reading. A stop and a clock
//! that is set forward look the same: as readings that no running node has seen.
//!
//! Without [`track`], as in unit tests, lifetimes follow the wall clock.

use parking_lot::RwLock;

use crate::clock::{steady_ms, to_steady, to_wall, wall_ms};

/// Smaller changes of the wall clock are ignored.
const TOLERANCE_MS: u64 = 1000;
/// Each start adds a stretch. Beyond this number, the oldest ones are merged, which can only
/// lengthen lifetimes.
const MAX_STRETCHES: usize = 256;

static STATE: RwLock<State> = RwLock::new(State::Untracked);

enum State {
    Untracked,
    /// With the reading of the wall clock at which Sluice last ran, if that is known.
    Loading(Option<u64>),
    Running(Timeline),
}

/// A node's timeline as it is stored.
#[derive(Debug)]
pub struct Record {
    /// The node's wall clock.
    pub wall_ms: u64,
    /// For each stretch, oldest first: for how long Sluice has run since it began, and what its
    /// clock would show by now.
    pub stretches: Vec<(i64, i64)>,
}

/// From now on, no lifetime ends before [`start`] is called.
pub fn track() {
    *STATE.write() = State::Loading(None);
}

/// Takes the place of a record, for data that has none.
pub fn assume_last_run(wall_ms: u64) {
    if let State::Loading(last_run_ms) = &mut *STATE.write() {
        *last_run_ms = Some(wall_ms);
    }
}

/// Before [`start`], continues the timeline of the record. Afterwards, the record comes from a
/// running node, whose clock counts too if it is behind: it dates that node's messages.
pub fn observe(record: &Record) {
    let (mut state, now_ms) = (STATE.write(), steady_ms());
    match &mut *state {
        State::Untracked => {}
        State::Loading(_) => {
            let mut timeline = Timeline::resumed(&record.stretches, signed(now_ms));
            timeline.note(signed(now_ms), signed(to_wall(now_ms)));
            *state = State::Running(timeline);
        }
        State::Running(timeline) => {
            timeline.note(signed(now_ms), signed(record.wall_ms.min(to_wall(now_ms))));
        }
    }
}

/// Call this once the stored record has been [observed](observe), if there is one.
pub fn start() {
    let State::Loading(last_run_ms) = *STATE.read() else { return };
    let stretches = Vec::from_iter(last_run_ms.map(|reading_ms| (0, signed(reading_ms))));
    observe(&Record { wall_ms: wall_ms(), stretches });
}

/// Notes the present reading of the wall clock. Returns the record to store, once it has started.
pub fn update() -> Option<Record> {
    let (mut state, now_ms) = (STATE.write(), steady_ms());
    let State::Running(timeline) = &mut *state else { return None };
    let wall_ms = to_wall(now_ms);
    timeline.note(signed(now_ms), signed(wall_ms));
    Some(Record { wall_ms, stretches: timeline.stored(signed(now_ms)) })
}

/// The time against which to check a deadline that is `lifetime_ms` after a reading of the wall
/// clock. It is behind that clock by the time that Sluice has not run during such a lifetime.
pub fn expiry_ms(lifetime_ms: u64) -> u64 {
    match &*STATE.read() {
        State::Untracked => wall_ms(),
        State::Loading(_) => 0,
        State::Running(timeline) => {
            // The clock may have been set back since the last update.
            unsigned(timeline.expiry(signed(steady_ms()), signed(lifetime_ms))).min(wall_ms())
        }
    }
}

/// The [`steady_ms`] time that is as long ago as Sluice has run since this reading of the wall
/// clock.
pub fn counted_since_ms(reading_ms: u64) -> u64 {
    match &*STATE.read() {
        State::Untracked => to_steady(reading_ms),
        State::Loading(_) => steady_ms(),
        State::Running(timeline) => unsigned(timeline.time_of(signed(reading_ms))).min(steady_ms()),
    }
}

fn signed(ms: u64) -> i64 {
    i64::try_from(ms).unwrap_or(i64::MAX)
}

fn unsigned(ms: i64) -> u64 {
    u64::try_from(ms).unwrap_or(0)
}

/// What the wall clock showed at each time of the steady clock, with earlier runs joined on without
/// a gap. A clock that is set back also corrects the earlier stretches, so readings only rise.
#[derive(Debug, Default)]
struct Timeline(Vec<Stretch>);

/// A time without a stop and without a change of the wall clock. It lasts until the next one, and
/// the first one has no beginning.
#[derive(Clone, Copy, Debug)]
struct Stretch {
    since_ms: i64,
    /// The wall clock minus the steady clock.
    offset_ms: i64,
}

impl Timeline {
    fn resumed(stored: &[(i64, i64)], now_ms: i64) -> Self {
        let stretch = |&(age_ms, reading_ms): &(i64, i64)| Stretch {
            since_ms: now_ms.saturating_sub(age_ms),
            offset_ms: reading_ms.saturating_sub(now_ms),
        };
        Self(stored.iter().map(stretch).collect())
    }

    fn stored(&self, now_ms: i64) -> Vec<(i64, i64)> {
        let stored = |it: &Stretch| {
            (now_ms.saturating_sub(it.since_ms), now_ms.saturating_add(it.offset_ms))
        };
        self.0.iter().map(stored).collect()
    }

    fn note(&mut self, now_ms: i64, reading_ms: i64) {
        let (offset_ms, mut since_ms) = (reading_ms.saturating_sub(now_ms), now_ms);
        while let Some(&last) = self.0.last() {
            if last.offset_ms.abs_diff(offset_ms) < TOLERANCE_MS {
                return;
            }
            if last.offset_ms < offset_ms {
                break;
            }
            since_ms = last.since_ms;
            self.0.pop();
        }
        self.0.push(Stretch { since_ms, offset_ms });
        if self.0.len() > MAX_STRETCHES {
            self.0.remove(1);
        }
    }

    fn expiry(&self, now_ms: i64, lifetime_ms: i64) -> i64 {
        let began_ms = now_ms.saturating_sub(lifetime_ms);
        let stretch = self.0.iter().rfind(|it| it.since_ms <= began_ms).or(self.0.first());
        stretch.map_or(0, |it| now_ms.saturating_add(it.offset_ms))
    }

    /// When the wall clock showed this reading, or jumped over it.
    fn time_of(&self, reading_ms: i64) -> i64 {
        let mut end_ms = i64::MAX;
        for (index, stretch) in self.0.iter().enumerate().rev() {
            let time_ms = reading_ms.saturating_sub(stretch.offset_ms);
            if time_ms >= stretch.since_ms || index == 0 {
                return time_ms.min(end_ms);
            }
            end_ms = stretch.since_ms;
        }
        end_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;
    const YEAR: i64 = 365 * 24 * HOUR;
    const LIFETIME: i64 = 5 * HOUR;
    const STEPS: u32 = 4;

    /// A node that runs in steps of an hour, and dates a message in each.
    struct Node {
        timeline: Timeline,
        steady_ms: i64,
        wall_ms: i64,
        /// The date of each message, and for how long the node has run since.
        messages: Vec<(i64, i64)>,
    }

    impl Node {
        fn new() -> Self {
            let (timeline, messages) = (Timeline::default(), Vec::new());
            Self { timeline, steady_ms: 50 * YEAR, wall_ms: 50 * YEAR, messages }
        }

        fn restart(&mut self) {
            let stored = self.timeline.stored(self.steady_ms);
            self.steady_ms = self.wall_ms;
            self.timeline = Timeline::resumed(&stored, self.steady_ms);
        }

        fn run_for_an_hour(&mut self) {
            self.timeline.note(self.steady_ms, self.wall_ms);
            self.messages.push((self.wall_ms, 0));
            self.steady_ms += HOUR;
            self.wall_ms += HOUR;
            self.messages.iter_mut().for_each(|(_, age_ms)| *age_ms += HOUR);
        }

        fn has_expired(&self, date_ms: i64) -> bool {
            let has_expired = date_ms + LIFETIME <= self.timeline.expiry(self.steady_ms, LIFETIME);
            let age_ms = self.steady_ms - self.timeline.time_of(date_ms);
            assert_eq!(has_expired, age_ms >= LIFETIME, "messages and sessions agree");
            has_expired
        }
    }

    /// DEV-6, SES-5: all sequences of stops and of changes of the clock. Nothing ends early. It ends
    /// on time unless the clock was set back, and even then it does end.
    #[test]
    fn a_lifetime_is_measured_in_running_time() {
        let jumps = [0, 2 * HOUR, 9 * YEAR, -2 * HOUR, -9 * YEAR];
        for case in 0..10_usize.pow(STEPS) {
            let (mut node, mut was_set_back) = (Node::new(), false);
            node.run_for_an_hour();
            for step in 0..STEPS + 10 {
                let choice = if step < STEPS { case / 10_usize.pow(step) % 10 } else { 0 };
                node.wall_ms += jumps[choice / 2];
                was_set_back |= jumps[choice / 2] < 0;
                if choice % 2 == 1 {
                    node.restart();
                }
                node.run_for_an_hour();
                for &(date_ms, age_ms) in &node.messages {
                    let (has_expired, is_old) = (node.has_expired(date_ms), age_ms >= LIFETIME);
                    assert!(has_expired == is_old || (is_old && was_set_back), "{case}, {step}");
                }
            }
            let mut past =
                node.messages.iter().filter(|(at_ms, _)| *at_ms <= node.wall_ms - LIFETIME);
            assert!(past.all(|(date_ms, _)| node.has_expired(*date_ms)), "{case}");
        }
    }

    /// INV-5
    #[test]
    fn endless_restarts_neither_grow_the_record_nor_end_a_lifetime() {
        let mut node = Node::new();
        node.run_for_an_hour();
        for _ in 0..2 * MAX_STRETCHES {
            node.wall_ms += 24 * HOUR;
            node.restart();
            node.timeline.note(node.steady_ms, node.wall_ms);
        }
        assert_eq!(node.timeline.0.len(), MAX_STRETCHES);
        assert!(!node.has_expired(node.messages[0].0));
    }
}
