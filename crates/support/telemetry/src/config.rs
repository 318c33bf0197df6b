//! Settings for logs and statistics.

use std::time::Duration;

use super::LogFormat;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    pub log_format: LogFormat,
    /// The log filter. If it is empty, `RUST_LOG` applies.
    pub log_level: String,
    /// How often statistics are logged. `None`: never.
    pub stats_period: Option<Duration>,
    /// Whether dropped messages are counted by client, topic and reason (MET-2).
    pub drop_stats: bool,
}
