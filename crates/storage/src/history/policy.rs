//! Which past messages are kept.

use serde::{Deserialize, Serialize};

/// The default keeps nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryPolicy {
    pub enabled: bool,
    pub max_age_ms: u64,
    /// For all partitions together.
    pub max_bytes: u64,
    /// Topic filters. Their messages stay in the log like all others, but no read returns them.
    pub excluded: Vec<String>,
}

impl HistoryPolicy {
    pub fn excludes(&self, topic: &str) -> bool {
        self.excluded.iter().any(|filter| sluice_mqtt::matches(filter, topic))
    }

    /// Messages that were received before this time are too old.
    pub fn oldest_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.max_age_ms)
    }
}
