//! Measures CPU time and memory of processes.

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ProcessSample {
    pub(super) cpu_us: u64,
    pub(super) rss_bytes: u64,
}

/// `None` if the process does not exist.
fn sample(pid: u32) -> Option<ProcessSample> {
    let usage = sluice_platform::process_usage(pid)?;
    Some(ProcessSample { cpu_us: usage.cpu.as_micros() as u64, rss_bytes: usage.resident_bytes })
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
