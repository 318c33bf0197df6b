//! Helpers for tests that check that librdkafka does not busy-wait for a slow Kafka broker.

use std::fs;
use std::time::Duration;

/// The round-trip time that tests give to a broker of librdkafka's mock cluster.
pub const ROUND_TRIP: Duration = Duration::from_secs(1);

/// A `linger.ms` that outlasts a test, so that a producer sends records only when it is flushed.
pub const ENDLESS_LINGER_MS: &str = "290000";

/// Asserts that each of librdkafka's threads for this Kafka broker has used less than a fifth of a
/// [`ROUND_TRIP`] of CPU time. Tests that share a process must use different broker IDs.
pub fn assert_no_busy_loop(broker_id: i32) {
    let name = format!("rdk:broker{broker_id}");
    let threads = fs::read_dir("/proc/self/task").expect("lists the threads");
    let cpu_times: Vec<Duration> = threads
        .filter_map(|thread| {
            // A thread can end at any time.
            let path = thread.ok()?.path();
            let is_match = fs::read_to_string(path.join("comm")).ok()?.trim_end() == name;
            let stat = fs::read_to_string(path.join("stat")).ok().filter(|_| is_match)?;
            // `utime` and `stime`, in hundredths of a second.
            let fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(2);
            let ticks: u64 = fields.map(|field| field.parse::<u64>().expect("a number")).sum();
            Some(Duration::from_millis(10 * ticks))
        })
        .collect();
    let longest = cpu_times.iter().max().expect("librdkafka has a thread for the broker");
    assert!(*longest < ROUND_TRIP / 5, "{name} has used {longest:?} of CPU time");
}
