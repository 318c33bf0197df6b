//! The settings under `problems`.

use std::path::PathBuf;
use std::time::Duration;

use sluice_telemetry::problems::Severity;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// How long an event, such as a refused login, counts towards a problem.
    pub window: Duration,
    /// Resident memory from which on there is a problem. `None`: no limit is known.
    pub memory_bytes: Option<u64>,
    /// Free disk space below which there is a problem.
    pub disk_free_bytes: u64,
    pub webhook_url: Option<String>,
    pub webhook_ca_file: Option<PathBuf>,
    pub webhook_min_severity: Severity,
}
