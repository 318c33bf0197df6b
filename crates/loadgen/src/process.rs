//! Measures CPU time and memory of processes with /proc.

use std::fs;

/// /proc reports CPU times in ticks of a hundredth of a second (`USER_HZ`).
const TICK_US: u64 = 10_000;
const KIB: u64 = 1024;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ProcessSample {
    pub(super) cpu_us: u64,
    pub(super) rss_bytes: u64,
}

/// `None` if the process does not exist.
fn sample(pid: u32) -> Option<ProcessSample> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    Some(ProcessSample { cpu_us: cpu_us(&stat)?, rss_bytes: status_bytes(&status, "VmRSS:")? })
}

/// The sum of user and system time, which are the 12th and 13th fields after the program's name.
/// The name is in parentheses, and can contain spaces.
fn cpu_us(stat: &str) -> Option<u64> {
    let (_, fields) = stat.rsplit_once(')')?;
    let mut fields = fields.split_ascii_whitespace().skip(11);
    let mut ticks = || fields.next()?.parse::<u64>().ok();
    Some((ticks()? + ticks()?) * TICK_US)
}

fn status_bytes(status: &str, name: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(name))?;
    Some(line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()? * KIB)
}

/// Measurements of one process.
#[derive(Clone, Debug)]
pub(super) struct WatchedProcess {
    pub(super) pid: u32,
    /// Before the first connection.
    pub(super) before: ProcessSample,
    /// At the start and the end of the measurement window.
    pub(super) window_start: ProcessSample,
    pub(super) window_end: ProcessSample,
    /// The highest RSS sampled during the run. The kernel's own peak may date from before the run.
    pub(super) rss_max_bytes: u64,
}

impl WatchedProcess {
    pub(super) fn new(pid: u32) -> Result<WatchedProcess, String> {
        let before = sample(pid).ok_or_else(|| format!("process {pid} does not exist"))?;
        let rss_max_bytes = before.rss_bytes;
        Ok(WatchedProcess { pid, before, window_start: before, window_end: before, rss_max_bytes })
    }

    /// Takes a sample. If the process has ended, returns `self.window_end` instead.
    pub(super) fn sample(&mut self) -> ProcessSample {
        let sample = sample(self.pid).unwrap_or(self.window_end);
        self.rss_max_bytes = self.rss_max_bytes.max(sample.rss_bytes);
        sample
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_process_can_contain_spaces_and_parentheses() {
        let stat = "7 (a) b (c) S 1 7 7 0 -1 4194560 100 0 0 0 12 34 0 0 20 0 1 0 5 6 7";
        assert_eq!(cpu_us(stat), Some(460_000));
    }

    #[test]
    fn the_current_process_can_be_sampled() {
        let sample = super::sample(std::process::id()).unwrap();
        assert!(sample.rss_bytes > 0);
        assert_eq!(super::sample(u32::MAX), None);
    }
}
