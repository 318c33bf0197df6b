//! Metrics of this process from the operating system. A metric that cannot be read is left out.

use std::fs;
use std::sync::OnceLock;

use rustix::param::clock_ticks_per_second;
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

use super::super::clock::wall_ms;
use super::{MetricSource, Series};

const fn gauge(name: &'static str, help: &'static str, read: fn() -> Option<f64>) -> Series {
    Series { name, labels: &[], help, source: MetricSource::ReadGauge(read) }
}

const fn counter(name: &'static str, help: &'static str, read: fn() -> Option<f64>) -> Series {
    Series { name, labels: &[], help, source: MetricSource::ReadCounter(read) }
}

pub(super) const SERIES: [Series; 6] = [
    counter(
        "process_cpu_seconds_total",
        "CPU time that this process has used, in user and system mode.",
        cpu_seconds,
    ),
    gauge("process_resident_memory_bytes", "Resident memory of this process.", resident_bytes),
    gauge("process_threads", "Threads of this process.", || status_number("Threads:")),
    gauge("process_open_fds", "Open file descriptors, including sockets.", open_fds),
    gauge("process_max_fds", "Maximum number of open file descriptors.", max_fds),
    gauge(
        "process_start_time_seconds",
        "Start time of this process, in seconds since 1970-01-01 UTC.",
        start_time_seconds,
    ),
];

/// The CPU time that this process has used.
pub fn cpu_seconds() -> Option<f64> {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Some(time.tv_sec as f64 + time.tv_nsec as f64 / 1e9)
}

/// The resident memory of this process.
pub fn resident_bytes() -> Option<f64> {
    status_number("VmRSS:").map(|kb| kb * 1024.0)
}

/// Returns the number that follows `field` in `/proc/self/status`.
fn status_number(field: &str) -> Option<f64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find(|line| line.starts_with(field))?;
    line.split_whitespace().nth(1)?.parse().ok()
}

fn open_fds() -> Option<f64> {
    // Exclude the descriptor used to read the directory.
    fs::read_dir("/proc/self/fd").ok().map(|fds| fds.count().saturating_sub(1) as f64)
}

fn max_fds() -> Option<f64> {
    getrlimit(Resource::Nofile).current.map(|limit| limit as f64)
}

/// Accurate to about a hundredth of a second, because the kernel counts in ticks since boot.
fn start_time_seconds() -> Option<f64> {
    static START: OnceLock<Option<f64>> = OnceLock::new();
    *START.get_or_init(|| {
        let stat = fs::read_to_string("/proc/self/stat").ok()?;
        // The second field is the name of the program in parentheses, which may contain spaces.
        let (_, fields) = stat.rsplit_once(')')?;
        let ticks: f64 = fields.split_whitespace().nth(START_FIELD)?.parse().ok()?;
        let uptime_at_start = ticks / clock_ticks_per_second() as f64;
        let uptime = fs::read_to_string("/proc/uptime").ok()?;
        let uptime: f64 = uptime.split_whitespace().next()?.parse().ok()?;
        Some(wall_ms() as f64 / 1000.0 - (uptime - uptime_at_start))
    })
}

/// The index of `starttime` among the fields that follow the program's name. It is the 22nd field
/// of `/proc/self/stat`.
const START_FIELD: usize = 19;
