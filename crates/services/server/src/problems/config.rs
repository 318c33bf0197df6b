//! The settings under `problems`.

use std::time::Duration;

use super::webhook::WebhookConfig;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// How long an event, such as a refused login, counts towards a problem.
    pub window: Duration,
    /// Resident memory from which on there is a problem. `None`: no limit is known.
    pub memory_bytes: Option<u64>,
    /// Free disk space below which there is a problem.
    pub disk_free_bytes: u64,
    /// How long a starting node may wait for a service.
    pub startup_wait: Duration,
    pub webhook: WebhookConfig,
}
