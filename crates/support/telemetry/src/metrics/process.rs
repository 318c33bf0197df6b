//! Metrics of this process from the operating system. A metric that cannot be read is left out.

use std::fs;
use std::sync::OnceLock;

use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};
use sluice_platform::{OPEN_FILES_FOLDER, ProcessUsage, process_usage};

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
    gauge("process_threads", "Threads of this process.", || Some(usage()?.threads as f64)),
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
    Some(usage()?.resident_bytes as f64)
}

fn usage() -> Option<ProcessUsage> {
    process_usage(std::process::id())
}

fn open_fds() -> Option<f64> {
    // Exclude the descriptor used to read the directory.
    fs::read_dir(OPEN_FILES_FOLDER).ok().map(|fds| fds.count().saturating_sub(1) as f64)
}

fn max_fds() -> Option<f64> {
    getrlimit(Resource::Nofile).current.map(|limit| limit as f64)
}

fn start_time_seconds() -> Option<f64> {
    static START: OnceLock<Option<f64>> = OnceLock::new();
    *START.get_or_init(|| Some(wall_ms() as f64 / 1000.0 - usage()?.age.as_secs_f64()))
}
