//! Time series in memory: the last 15 minutes in steps of 5 seconds, and a week in steps of a
//! minute.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use super::report::Load;

const FINE: Resolution = Resolution { step_ms: 5_000, steps_kept: 15 * 60 / 5 + 1 };
const COARSE: Resolution = Resolution { step_ms: 60_000, steps_kept: 7 * 24 * 60 + 1 };
/// Consecutive steps are averaged so that the requested period fits into this many values. There
/// can be one more value, because the period's start is rounded down to a multiple of the resulting
/// step length.
const MAX_VALUES: u64 = 500;

/// The resolution and the length of a recorded series.
#[derive(Clone, Copy, Debug)]
struct Resolution {
    /// The duration of one step.
    step_ms: u64,
    /// How many steps are kept, including the current, incomplete one.
    steps_kept: usize,
}

/// One of the two recorded series.
#[derive(Clone, Copy, Debug)]
pub(super) enum Scale {
    Fine,
    Coarse,
}

impl Scale {
    fn resolution(self) -> Resolution {
        match self {
            Self::Fine => FINE,
            Self::Coarse => COARSE,
        }
    }

    pub(super) fn steps_kept(self) -> usize {
        self.resolution().steps_kept
    }

    pub(super) fn index(self, time_ms: u64) -> u64 {
        time_ms / self.resolution().step_ms
    }
}

/// A quantity that is recorded as a time series.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Measure {
    Connections,
    Connects,
    MessagesIn,
    MessagesOut,
    MessagesDropped,
    BytesIn,
    BytesOut,
    LogLagMs,
    StorageLatencyMs,
}

impl Measure {
    pub const ALL: [Measure; 9] = [
        Measure::Connections,
        Measure::Connects,
        Measure::MessagesIn,
        Measure::MessagesOut,
        Measure::MessagesDropped,
        Measure::BytesIn,
        Measure::BytesOut,
        Measure::LogLagMs,
        Measure::StorageLatencyMs,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Measure::Connections => "connections",
            Measure::Connects => "connects",
            Measure::MessagesIn => "messagesIn",
            Measure::MessagesOut => "messagesOut",
            Measure::MessagesDropped => "messagesDropped",
            Measure::BytesIn => "bytesIn",
            Measure::BytesOut => "bytesOut",
            Measure::LogLagMs => "logLagMs",
            Measure::StorageLatencyMs => "storageLatencyMs",
        }
    }
}

/// One value for each measure, in the order of [`Measure::ALL`].
type Values = [f32; Measure::ALL.len()];

fn values(load: &Load) -> Values {
    Measure::ALL.map(|measure| match measure {
        Measure::Connections => load.connections as f64,
        Measure::Connects => load.connects_per_second,
        Measure::MessagesIn => load.messages_in_per_second,
        Measure::MessagesOut => load.messages_out_per_second,
        Measure::MessagesDropped => load.dropped_per_second,
        Measure::BytesIn => load.bytes_in_per_second,
        Measure::BytesOut => load.bytes_out_per_second,
        Measure::LogLagMs => load.log_lag_ms,
        Measure::StorageLatencyMs => load.storage_latency_ms,
    } as f32)
}

/// The measurements of a period. All series have the same length.
#[derive(Clone, Debug, PartialEq)]
pub struct TimeSeries {
    /// The time of the first value, in milliseconds since 1970-01-01 UTC.
    pub from: u64,
    pub step_ms: u64,
    /// One series per measure. A value is `None` if nothing was measured during its step.
    pub series: Vec<(Measure, Vec<Option<f32>>)>,
}

#[derive(Debug, Default)]
pub(super) struct Recorder {
    fine: Steps,
    coarse: Steps,
}

/// The steps that have samples, the oldest first.
#[derive(Debug, Default)]
struct Steps(VecDeque<Step>);

#[derive(Debug)]
pub(super) struct Step {
    /// The number of steps since the Unix epoch.
    index: u64,
    sample_count: u32,
    average: Values,
}

impl Step {
    fn encode(&self) -> Option<String> {
        serde_json::to_string(&(self.index, self.sample_count, self.average)).ok()
    }

    /// Another release may have stored more or fewer measures.
    pub(super) fn decode(line: &str) -> Option<Self> {
        let (index, sample_count, values): (_, _, Vec<f32>) = serde_json::from_str(line).ok()?;
        let average = std::array::from_fn(|measure| values.get(measure).copied().unwrap_or(0.0));
        Some(Self { index, sample_count, average })
    }
}

impl Recorder {
    fn steps(&mut self, scale: Scale) -> &mut VecDeque<Step> {
        match scale {
            Scale::Fine => &mut self.fine.0,
            Scale::Coarse => &mut self.coarse.0,
        }
    }

    pub(super) fn encode(&mut self, scale: Scale, indexes: Range<u64>) -> Vec<String> {
        let steps = self.steps(scale).iter().filter(|step| indexes.contains(&step.index));
        steps.filter_map(Step::encode).collect()
    }

    /// Adds stored steps, in any order. Of two versions of a step, that with more samples stays.
    pub(super) fn restore(&mut self, scale: Scale, mut stored: Vec<Step>, now_ms: u64) {
        let age = |step: &Step| scale.index(now_ms).checked_sub(step.index);
        stored.extend(self.steps(scale).drain(..));
        stored.retain(|step| age(step).is_some_and(|age| age < scale.steps_kept() as u64));
        stored.sort_by_key(|step| (step.index, Reverse(step.sample_count)));
        stored.dedup_by_key(|step| step.index);
        stored.shrink_to_fit();
        *self.steps(scale) = stored.into();
    }

    pub(super) fn add(&mut self, now_ms: u64, load: &Load) {
        let values = values(load);
        // Samples are slightly more than one step apart, so they sometimes skip a step. The rates
        // in a sample are averages since the previous one, so they also cover the skipped step.
        // Longer gaps remain, because they mean that the node has stalled.
        if self.fine.0.back().is_some_and(|last| last.index + 2 == now_ms / FINE.step_ms) {
            self.fine.add(now_ms - FINE.step_ms, FINE, values);
        }
        self.fine.add(now_ms, FINE, values);
        self.coarse.add(now_ms, COARSE, values);
    }

    pub(super) fn minutes(&self, measure: Measure, now_ms: u64) -> Vec<(u64, f32)> {
        let complete = self.coarse.0.iter().filter(|step| step.index < Scale::Coarse.index(now_ms));
        complete.map(|step| (step.index * COARSE.step_ms, step.average[measure as usize])).collect()
    }

    pub(super) fn series(&self, period: Duration, now_ms: u64) -> TimeSeries {
        let period_ms = u64::try_from(period.as_millis()).unwrap_or(u64::MAX);
        let is_short = period_ms <= FINE.step_ms * (FINE.steps_kept as u64 - 1);
        let (recorded, resolution) =
            if is_short { (&self.fine, FINE) } else { (&self.coarse, COARSE) };
        let steps = (period_ms / resolution.step_ms).clamp(1, resolution.steps_kept as u64 - 1);
        let steps_per_value = steps.div_ceil(MAX_VALUES);
        // The current step is incomplete, so it is left out.
        let end = now_ms / resolution.step_ms;
        let start = (end - steps) / steps_per_value * steps_per_value;
        let count = (end - start).div_ceil(steps_per_value) as usize;
        let mut sums = vec![(0_u32, Values::default()); count];
        for step in recorded.0.iter().filter(|step| (start..end).contains(&step.index)) {
            let (step_count, sum) = &mut sums[((step.index - start) / steps_per_value) as usize];
            *step_count += 1;
            sum.iter_mut().zip(&step.average).for_each(|(sum, value)| *sum += value);
        }
        let series_of = |(index, measure): (usize, Measure)| {
            let average = |(step_count, sum): &(u32, Values)| {
                (*step_count > 0).then(|| sum[index] / *step_count as f32)
            };
            (measure, sums.iter().map(average).collect())
        };
        let series = Measure::ALL.into_iter().enumerate().map(series_of).collect();
        TimeSeries {
            from: start * resolution.step_ms,
            step_ms: steps_per_value * resolution.step_ms,
            series,
        }
    }
}

impl Steps {
    /// Adds a sample to the average of its step.
    fn add(&mut self, now_ms: u64, resolution: Resolution, values: Values) {
        let index = now_ms / resolution.step_ms;
        match self.0.back_mut().filter(|last| last.index == index) {
            Some(Step { sample_count, average, .. }) => {
                *sample_count += 1;
                let weight = 1.0 / *sample_count as f32;
                average.iter_mut().zip(values).for_each(|(old, new)| *old += (new - *old) * weight);
            }
            None => self.0.push_back(Step { index, sample_count: 1, average: values }),
        }
        if self.0.len() > resolution.steps_kept {
            self.0.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connections(series: &TimeSeries) -> &[Option<f32>] {
        let (measure, values) = &series.series[0];
        assert_eq!(*measure, Measure::Connections);
        values
    }

    #[test]
    fn short_periods_have_fine_steps_and_long_ones_are_averages() {
        let mut recorder = Recorder::default();
        let day_ms = 24 * 3600 * 1000;
        let start_ms = 20_000 * day_ms;
        // The number of connections equals the minute of the day, from 0 to 1439.
        for second in (0..day_ms / 1000).step_by(5) {
            let load = Load { connections: second / 60, ..Load::default() };
            recorder.add(start_ms + second * 1000, &load);
        }
        let now_ms = start_ms + day_ms;
        let minutes = recorder.minutes(Measure::Connections, now_ms - 1);
        assert_eq!((minutes.len(), minutes[2]), (1439, (start_ms + 120_000, 2.0)));
        let short = recorder.series(Duration::from_mins(1), now_ms);
        assert_eq!((short.from, short.step_ms), (now_ms - 60_000, 5000));
        assert_eq!(connections(&short), [Some(1439.0); 12]);
        let long = recorder.series(Duration::from_hours(24), now_ms);
        assert_eq!(long.step_ms, 180_000);
        // Each value covers three minutes, so the second one is the average of 3, 4 and 5.
        assert_eq!((connections(&long).len(), connections(&long)[1]), (480, Some(4.0)));
        let week = recorder.series(Duration::from_hours(7 * 24), now_ms);
        assert!(connections(&week).len() <= MAX_VALUES as usize + 1);
        assert_eq!(connections(&week)[0], None, "the broker was not running");
        assert!(recorder.fine.0.len() <= FINE.steps_kept);
    }

    /// A monitoring cycle takes five seconds plus the time for its work.
    #[test]
    fn late_samples_leave_no_gaps() {
        let start_ms = 1_700_000_000_000;
        // The second pair of intervals makes the samples jitter around a step boundary.
        for intervals_ms in [[5_400, 5_400], [4_999, 5_001], [9_000, 9_900]] {
            let mut recorder = Recorder::default();
            let mut now_ms = start_ms;
            for interval_ms in intervals_ms.into_iter().cycle().take(200) {
                now_ms += interval_ms;
                recorder.add(now_ms, &Load { connections: 7, ..Load::default() });
            }
            let series = recorder.series(Duration::from_mins(15), now_ms);
            assert_eq!(connections(&series), [Some(7.0); 180], "{intervals_ms:?}");
        }
    }

    #[test]
    fn stored_steps_are_restored_once_and_in_order() {
        let start_ms = 1_700_000_000_000;
        let (mut earlier, mut recorder) = (Recorder::default(), Recorder::default());
        for (second, connections) in [(0, 1), (5, 2), (3600, 9)] {
            earlier.add(start_ms + second * 1000, &Load { connections, ..Load::default() });
        }
        recorder.add(start_ms + 15_000, &Load { connections: 3, ..Load::default() });
        let lines = earlier.encode(Scale::Fine, 0..u64::MAX);
        let twice = lines.iter().rev().chain(&lines).filter_map(|line| Step::decode(line));
        recorder.restore(Scale::Fine, twice.collect(), start_ms + 15_000);
        let series = recorder.series(Duration::from_secs(20), start_ms + 20_000);
        assert_eq!(connections(&series), [Some(1.0), Some(2.0), None, Some(3.0)]);
        assert_eq!(recorder.fine.0.len(), 3, "repeated steps and future ones are left out");
    }

    #[test]
    fn a_stalled_node_leaves_a_gap() {
        let start_ms = 1_700_000_000_000;
        let mut recorder = Recorder::default();
        for second in [0, 15] {
            recorder.add(start_ms + second * 1000, &Load::default());
        }
        let series = recorder.series(Duration::from_secs(20), start_ms + 20_000);
        assert_eq!(connections(&series), [Some(0.0), None, None, Some(0.0)]);
    }
}
