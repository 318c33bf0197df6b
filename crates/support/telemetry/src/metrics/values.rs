//! Counters, gauges and timers, built on relaxed atomics. Many threads update a counter at the same
//! time, so each counter has several shards on separate cache lines. Reading it sums the shards.

use std::array;
use std::cell::Cell;
use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

/// With more threads than shards, threads share cache lines, which is slower but still correct.
const SHARDS: usize = 8;
const UNASSIGNED: usize = usize::MAX;

thread_local! {
    static SHARD: Cell<usize> = const { Cell::new(UNASSIGNED) };
}

/// Returns the shard of this thread. Shards are assigned round-robin on first use.
fn shard() -> usize {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    SHARD.with(|shard| {
        if shard.get() == UNASSIGNED {
            shard.set(NEXT.fetch_add(1, Ordering::Relaxed) % SHARDS);
        }
        shard.get()
    })
}

/// Aligned to 128 bytes, because many CPUs fetch 64-byte cache lines in pairs.
#[derive(Debug)]
#[repr(align(128))]
struct CacheLine<T>(T);

/// A value that only increases.
#[derive(Debug)]
pub struct Counter([CacheLine<AtomicU64>; SHARDS]);

impl Counter {
    pub(super) const fn new() -> Counter {
        Counter([const { CacheLine(AtomicU64::new(0)) }; SHARDS])
    }

    pub fn inc(&self) {
        self.add(1);
    }

    pub fn add(&self, n: u64) {
        self.0[shard()].0.fetch_add(n, Ordering::Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.iter().map(|line| line.0.load(Ordering::Relaxed)).fold(0, u64::wrapping_add)
    }
}

/// A value that many threads increase and decrease. Unlike a [`Gauge`], it cannot be set.
#[derive(Debug)]
pub struct UpDownCounter([CacheLine<AtomicI64>; SHARDS]);

impl UpDownCounter {
    pub(super) const fn new() -> UpDownCounter {
        UpDownCounter([const { CacheLine(AtomicI64::new(0)) }; SHARDS])
    }

    pub fn add(&self, n: i64) {
        self.0[shard()].0.fetch_add(n, Ordering::Relaxed);
    }

    pub fn inc(&self) {
        self.add(1);
    }

    pub fn dec(&self) {
        self.add(-1);
    }

    pub fn get(&self) -> i64 {
        self.0.iter().map(|line| line.0.load(Ordering::Relaxed)).sum()
    }
}

/// A value that one owner sets.
#[derive(Debug)]
pub struct Gauge(AtomicI64);

impl Gauge {
    pub(super) const fn new() -> Gauge {
        Gauge(AtomicI64::new(0))
    }

    pub fn set(&self, value: i64) {
        self.0.store(value, Ordering::Relaxed);
    }

    pub fn get(&self) -> i64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Upper bounds of the buckets in microseconds. An additional overflow bucket counts longer
/// durations.
pub(super) const BOUNDS_US: [u64; 17] = [
    50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 5_000_000, 10_000_000,
];
const BUCKETS: usize = BOUNDS_US.len() + 1;

/// A histogram of durations. For the hot path, observe batches instead of single messages.
#[derive(Debug)]
pub struct Timer {
    buckets: [AtomicU64; BUCKETS],
    sum_ns: AtomicU64,
}

/// The values of a timer at one instant.
pub(super) struct TimerSnapshot {
    /// For each bound, the number of durations less than or equal to it.
    pub(super) cumulative: [u64; BOUNDS_US.len()],
    pub(super) count: u64,
    pub(super) sum_seconds: f64,
}

impl Timer {
    pub(super) const fn new() -> Timer {
        Timer { buckets: [const { AtomicU64::new(0) }; BUCKETS], sum_ns: AtomicU64::new(0) }
    }

    pub fn observe(&self, duration: Duration) {
        self.observe_n(duration, 1);
    }

    /// Counts `n` events that took `duration` each.
    pub fn observe_n(&self, duration: Duration, n: u64) {
        let ns = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let bucket = BOUNDS_US.partition_point(|&bound| bound * 1000 < ns);
        self.buckets[bucket].fetch_add(n, Ordering::Relaxed);
        self.sum_ns.fetch_add(ns.saturating_mul(n), Ordering::Relaxed);
    }

    /// Returns the number of events, and the sum of their durations in seconds.
    pub fn totals(&self) -> (u64, f64) {
        let TimerSnapshot { count, sum_seconds, .. } = self.snapshot();
        (count, sum_seconds)
    }

    pub(super) fn snapshot(&self) -> TimerSnapshot {
        let mut count = 0;
        let cumulative = array::from_fn(|bucket| {
            count += self.buckets[bucket].load(Ordering::Relaxed);
            count
        });
        count += self.buckets[BOUNDS_US.len()].load(Ordering::Relaxed);
        let sum_seconds = self.sum_ns.load(Ordering::Relaxed) as f64 / 1e9;
        TimerSnapshot { cumulative, count, sum_seconds }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_from_all_threads_are_summed_up() {
        static COUNTER: Counter = Counter::new();
        static UP_DOWN_COUNTER: UpDownCounter = UpDownCounter::new();
        std::thread::scope(|scope| {
            for _ in 0..2 * SHARDS {
                scope.spawn(|| {
                    for _ in 0..1000 {
                        COUNTER.inc();
                        UP_DOWN_COUNTER.inc();
                        UP_DOWN_COUNTER.dec();
                    }
                });
            }
        });
        assert_eq!(COUNTER.get(), 2 * SHARDS as u64 * 1000);
        assert_eq!(UP_DOWN_COUNTER.get(), 0);
    }

    #[test]
    fn histogram_buckets_are_cumulative() {
        let timer = Timer::new();
        timer.observe(Duration::from_micros(50));
        timer.observe(Duration::from_micros(51));
        timer.observe_n(Duration::from_secs(60), 3);
        let snapshot = timer.snapshot();
        assert_eq!(snapshot.cumulative[0], 1);
        assert_eq!(snapshot.cumulative[1], 2);
        assert_eq!(snapshot.cumulative[BOUNDS_US.len() - 1], 2);
        assert_eq!(snapshot.count, 5);
        assert!((snapshot.sum_seconds - 180.000_101).abs() < 1e-6);
    }
}
