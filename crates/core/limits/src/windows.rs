//! Parses and enforces rate limits. A limit consists of *windows*, such as `10:1` for 10 messages
//! per second. It is enforced with the generic cell rate algorithm (GCRA), a token bucket that
//! needs only one number per client and window: the time at which the bucket will be full again.

use std::fmt;
use std::sync::Arc;

/// Maximum number of windows in one limit. A setting with more aborts startup.
pub const WINDOWS_MAX: usize = 4;
/// The longest window: a year. A longer one aborts startup.
const SECONDS_MAX: u64 = 31_536_000;
/// Time is measured in *ticks* of 1/16 nanosecond. This is precise enough for a billion bytes per
/// second, and 36 years fit into 64 bits.
const TICKS_PER_NANO: u64 = 16;

/// What a window counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    /// Messages or, in a limit on the connection rate, connections.
    Messages,
    /// Bytes of topic, properties and payload.
    Bytes,
}

/// Allows `limit` messages or bytes per `seconds`, and bursts of the same size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateWindow {
    pub limit: u64,
    pub seconds: u64,
    pub unit: Unit,
}

/// One to [`WINDOWS_MAX`] windows. A message passes only if all of them allow it (LIM-1).
#[derive(Clone, PartialEq, Eq)]
pub struct RateWindows(Arc<[RateWindow]>);

impl RateWindows {
    /// Parses `limit:seconds,bytes:limit:seconds,…`. Returns `None` if the text is invalid (LIM-3).
    pub fn parse(text: &str) -> Option<RateWindows> {
        let windows = text.split(',').map(parse_window).collect::<Option<Vec<RateWindow>>>()?;
        (windows.len() <= WINDOWS_MAX).then(|| RateWindows(windows.into()))
    }

    /// Like [`Self::parse`], but returns `None` if there is a `bytes:` window.
    pub fn parse_counts(text: &str) -> Option<RateWindows> {
        let windows = RateWindows::parse(text)?;
        windows.0.iter().all(|window| window.unit == Unit::Messages).then_some(windows)
    }

    /// One window for messages. Both numbers are raised to at least 1, and `seconds` is limited to
    /// a year.
    pub fn of_messages(limit: u64, seconds: u64) -> RateWindows {
        let limit = limit.max(1);
        let seconds = seconds.clamp(1, SECONDS_MAX);
        RateWindows(Arc::from([RateWindow { limit, seconds, unit: Unit::Messages }]))
    }

    pub fn windows(&self) -> &[RateWindow] {
        &self.0
    }

    /// How many messages or bytes are allowed in `seconds` on average: the lowest rate of all
    /// windows (QUO-2).
    pub fn sustained(&self, seconds: f64) -> f64 {
        let rates = self.0.iter().map(|window| window.limit as f64 / window.seconds as f64);
        rates.fold(f64::INFINITY, f64::min) * seconds
    }
}

fn parse_window(text: &str) -> Option<RateWindow> {
    let text = text.trim();
    let (unit, pair) = match text.strip_prefix("bytes:") {
        Some(pair) => (Unit::Bytes, pair),
        None => (Unit::Messages, text),
    };
    let (limit, seconds) = pair.split_once(':')?;
    let limit = parse_number(limit)?;
    let seconds = parse_number(seconds)?;
    (seconds <= SECONDS_MAX).then_some(RateWindow { limit, seconds, unit })
}

/// Parses a number from 1 to 4294967295. Accepts digits only.
fn parse_number(text: &str) -> Option<u64> {
    let text = text.trim();
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let value = text.parse::<u32>().ok()?;
    (value > 0).then_some(u64::from(value))
}

impl fmt::Debug for RateWindows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The text that [`RateWindows::parse`] accepts.
impl fmt::Display for RateWindows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs = self.0.iter().map(|window| {
            let prefix = match window.unit {
                Unit::Messages => "",
                Unit::Bytes => "bytes:",
            };
            format!("{prefix}{}:{}", window.limit, window.seconds)
        });
        f.write_str(&pairs.collect::<Vec<String>>().join(","))
    }
}

/// How much one client has used: for each window, the time at which its token bucket will be full
/// again. For an idle client, all times are in the past, so its entry can be removed.
pub(super) type Usage = [u64; WINDOWS_MAX];

/// Converts nanoseconds to ticks.
pub(super) fn ticks(nanos: u64) -> u64 {
    nanos.saturating_mul(TICKS_PER_NANO)
}

#[derive(Clone, Copy, Debug)]
struct WindowTicks {
    /// Ticks per message or byte. Rounded up, so that the actual rate never exceeds the limit.
    per_unit: u64,
    /// The length of the window: `per_unit` multiplied by the limit.
    total: u64,
    unit: Unit,
}

/// Applies the windows. They are converted to ticks in advance, so a check needs no division.
#[derive(Clone, Debug)]
pub(super) struct RateLimiter {
    windows: [WindowTicks; WINDOWS_MAX],
    /// The number of `windows` that are in use.
    count: usize,
}

impl RateLimiter {
    pub(super) fn new(windows: &RateWindows) -> Self {
        let unused = WindowTicks { per_unit: 0, total: 0, unit: Unit::Messages };
        let mut converted = [unused; WINDOWS_MAX];
        for (slot, window) in converted.iter_mut().zip(windows.windows()) {
            let per_unit = ticks(window.seconds * 1_000_000_000).div_ceil(window.limit);
            let total = per_unit * window.limit;
            *slot = WindowTicks { per_unit, total, unit: window.unit };
        }
        Self { windows: converted, count: windows.windows().len().min(WINDOWS_MAX) }
    }

    /// Counts one message of this size. Returns `false`, and counts nothing, if it exceeds a
    /// window. `now` is in ticks.
    pub(super) fn take(&self, usage: &mut Usage, now: u64, bytes: u64) -> bool {
        let mut after = *usage;
        for (full_at, window) in after.iter_mut().zip(&self.windows[..self.count]) {
            let units = match window.unit {
                Unit::Messages => 1,
                Unit::Bytes => bytes,
            };
            let cost = window.per_unit.saturating_mul(units);
            *full_at = (*full_at).max(now).saturating_add(cost);
            if *full_at > now.saturating_add(window.total) {
                return false;
            }
        }
        *usage = after;
        true
    }

    /// Whether the token buckets of all windows are full.
    pub(super) fn is_unused(&self, usage: &Usage, now: u64) -> bool {
        usage[..self.count].iter().all(|full_at| *full_at <= now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// LIM-1.
    #[test]
    fn windows_are_parsed_in_order() {
        let windows = RateWindows::parse("10:1, 300:60,bytes:5000:2").expect("valid windows");
        let second = RateWindow { limit: 300, seconds: 60, unit: Unit::Messages };
        assert_eq!(windows.windows()[1], second);
        assert_eq!(format!("{windows:?}"), "10:1,300:60,bytes:5000:2");
        assert_eq!(windows.sustained(60.0), 300.0);
    }

    /// LIM-3.
    #[test]
    fn invalid_windows_are_refused() {
        for bad in ["10", "a:1", "0:1", "10:0", "", ",", "10:1,", "-1:1", "+1:1", "1:1:1", "1.5:1"]
        {
            assert_eq!(RateWindows::parse(bad), None, "{bad:?}");
        }
        for bad in ["99999999999999999999:1", "1:31536001", "1:1,1:2,1:3,1:4,1:5", "byte:1:1"] {
            assert_eq!(RateWindows::parse(bad), None, "{bad:?}");
        }
        assert_eq!(RateWindows::parse_counts("bytes:1:1"), None);
    }

    /// An exact model of one window.
    struct Model {
        window: RateWindow,
        /// Available messages or bytes, multiplied by the window's length in nanoseconds to avoid
        /// fractions.
        tokens: u128,
        at: u64,
    }

    impl Model {
        fn scale(&self) -> u128 {
            u128::from(self.window.seconds) * 1_000_000_000
        }

        fn refill(&mut self, now_ns: u64) {
            let full = u128::from(self.window.limit) * self.scale();
            let fresh = u128::from(now_ns - self.at) * u128::from(self.window.limit);
            self.tokens = (self.tokens + fresh).min(full);
            self.at = now_ns;
        }
    }

    /// LIM-1: no window is ever exceeded. Except for rounding errors, every message that all
    /// windows allow is accepted.
    #[test]
    fn random_traffic_matches_the_model() {
        let windows = RateWindows::parse("7:1,30:10,bytes:900:1").expect("valid windows");
        let limiter = RateLimiter::new(&windows);
        let (mut usage, mut now_ns, mut seed) = (Usage::default(), 0_u64, 1_u64);
        let mut models: Vec<Model> = windows
            .windows()
            .iter()
            .map(|&window| {
                let scale = u128::from(window.seconds) * 1_000_000_000;
                Model { window, tokens: u128::from(window.limit) * scale, at: 0 }
            })
            .collect();
        let (mut taken, mut refused) = (0, 0);
        for _ in 0..200_000 {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            now_ns += [0, 1_000_003, 77_000_011, 900_000_017][(seed >> 62) as usize];
            let bytes = (seed >> 40) % 400;
            let need = |model: &Model| match model.window.unit {
                Unit::Messages => model.scale(),
                Unit::Bytes => u128::from(bytes) * model.scale(),
            };
            models.iter_mut().for_each(|model| model.refill(now_ns));
            // The difference that rounding may make.
            let rounding = 1_000_000;
            let allowed = models.iter().all(|model| model.tokens >= need(model));
            let certainly_allowed =
                models.iter().all(|model| model.tokens >= need(model) + rounding);
            if limiter.take(&mut usage, ticks(now_ns), bytes) {
                assert!(allowed, "exceeded a window at {now_ns}");
                models.iter_mut().for_each(|model| model.tokens -= need(model));
                taken += 1;
            } else {
                assert!(!certainly_allowed, "refused an allowed message at {now_ns}");
                refused += 1;
            }
        }
        assert!(taken > 10_000 && refused > 10_000, "{taken} accepted, {refused} refused");
    }

    #[test]
    fn a_burst_may_use_the_whole_limit() {
        let limiter = RateLimiter::new(&RateWindows::of_messages(10, 1));
        let mut usage = Usage::default();
        let burst = (0..100).filter(|_| limiter.take(&mut usage, ticks(5), 0)).count();
        assert_eq!(burst, 10);
        assert!(!limiter.take(&mut usage, ticks(99_999_999), 0));
        assert!(limiter.take(&mut usage, ticks(100_000_005), 0));
        assert!(!limiter.is_unused(&usage, ticks(1_000_000_000)));
        assert!(limiter.is_unused(&usage, ticks(1_200_000_000)));
    }
}
