//! Which past messages are kept.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use sluice_mqtt::{TopicFilter, is_integration_topic, matches};
use sluice_telemetry::running_time;

use crate::erasure::Erasures;
use crate::record::{Batch, MessageView};

const MAX_EXCLUDED: usize = 100;
const MAX_FILTER_BYTES: usize = 1024;
/// The margin adds this fraction to each limit.
const MARGIN_DIVISOR: u64 = 8;
const MAX_MARGIN_MS: u64 = 600_000;

/// The default keeps nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryPolicy {
    pub enabled: bool,
    pub max_age_ms: u64,
    /// For all partitions together.
    pub max_bytes: u64,
    /// Topic filters. Their messages stay in the log like all others, but no read returns them.
    pub excluded: Vec<String>,
    /// No read returns these messages either.
    #[serde(skip)]
    pub erasures: Erasures,
}

impl HistoryPolicy {
    /// Up to ten years.
    pub const AGE_SECONDS: RangeInclusive<u64> = 1..=315_360_000;
    /// The index of a single node needs 64 bytes of memory per MiB.
    pub const BYTES: RangeInclusive<u64> = 1 << 20..=1 << 40;

    /// Checks a value for [`Self::excluded`].
    pub fn check_excluded(filters: &[String]) -> Result<(), String> {
        if filters.len() > MAX_EXCLUDED || filters.iter().any(|text| text.len() > MAX_FILTER_BYTES)
        {
            return Err(format!(
                "expected at most {MAX_EXCLUDED} filters of up to {MAX_FILTER_BYTES} bytes"
            ));
        }
        filters.iter().try_for_each(|text| match TopicFilter::new(text) {
            Ok(filter) if filter.is_shared() => Err(format!("{text:?} is a shared subscription")),
            Ok(_) => Ok(()),
            Err(error) => Err(format!("{text:?}: {error}")),
        })
    }

    /// Whether reads must skip this message.
    pub fn hides(&self, batch: &Batch, message: &MessageView<'_>) -> bool {
        self.excludes(message.topic) || self.erasures.covers(batch, message)
    }

    /// Also excludes the broker's own messages to integrations.
    pub fn excludes(&self, topic: &str) -> bool {
        is_integration_topic(topic) || self.lists(topic)
    }

    /// Whether [`Self::excluded`] has a filter for this topic.
    pub fn lists(&self, topic: &str) -> bool {
        // Excluding a Sparkplug birth also excludes its retained copy.
        let birth = sluice_mqtt::sparkplug::birth_topic(topic);
        let mut topics = std::iter::once(topic).chain(birth.as_deref());
        topics.any(|topic| self.excluded.iter().any(|filter| matches(filter, topic)))
    }

    /// The present time for [`Self::oldest_ms`].
    pub fn now_ms(&self) -> u64 {
        running_time::expiry_ms(self.max_age_ms)
    }

    /// Messages that were received before this time are too old.
    pub fn oldest_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.max_age_ms)
    }

    /// The limits for deletion. No read begins in the margin, so one that begins at the oldest
    /// message has a head start. Without it, the next deletion could overtake the fastest reader.
    #[must_use]
    pub fn with_margin(&self) -> Self {
        let margin_ms = (self.max_age_ms / MARGIN_DIVISOR).min(MAX_MARGIN_MS);
        Self {
            max_age_ms: self.max_age_ms.saturating_add(margin_ms),
            max_bytes: self.max_bytes.saturating_add(self.max_bytes / MARGIN_DIVISOR),
            ..self.clone()
        }
    }

    /// Lowers the size limit until it fits into `bytes` with its margin.
    #[must_use]
    pub fn fitted_to(&self, bytes: u64) -> Self {
        let room = bytes / (MARGIN_DIVISOR + 1) * MARGIN_DIVISOR;
        Self { max_bytes: self.max_bytes.min(room), ..self.clone() }
    }
}
