//! When Kafka closes the segments of a topic, without I/O (`docs/decisions/044`).
//!
//! Kafka frees disk space only in whole, closed segments, so they should be small and short. But
//! each one costs a file descriptor and memory maps, so they grow with the limits of the history.

use std::collections::BTreeMap;

use sluice_storage::HistoryPolicy;

pub(super) const SEGMENT_BYTES_KEY: &str = "segment.bytes";
const SEGMENT_MS_KEY: &str = "segment.ms";
const COMPACTION_LAG_KEY: &str = "max.compaction.lag.ms";

/// The smallest segment size that Confluent Cloud allows.
pub(super) const SEGMENT_BYTES: u64 = 50 << 20;
/// Kafka's default `replica.fetch.response.max.bytes`. A follower fails on a fetch that is larger
/// than a segment.
const MIN_SEGMENT_BYTES: u64 = 10 << 20;
/// By default, Kafka looks for segments to delete at this interval.
pub(super) const SHORT_SEGMENT_MS: u64 = 5 * 60 * 1000;
const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// Into how many segments a partition divides the age limit, and all together the size limit.
const SEGMENTS_PER_AGE: u64 = 4;
const SEGMENTS_PER_SIZE: u64 = 1024;

/// The last three digits of a computed value. Kafka does not record who has set one.
const SIGNATURE: u64 = 883;

/// What a topic keeps.
#[derive(Clone, Copy, Debug)]
pub(super) enum Keeps {
    /// The records of the last minutes.
    Recent,
    History,
    /// The newest record of each key.
    Keys,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct HistoryLimits {
    age_ms: u64,
    bytes: u64,
}

impl HistoryLimits {
    /// Those of a new cluster, which so needs no permission to change its topics.
    pub(super) const DEFAULT: Self = Self { age_ms: DAY_MS, bytes: 256 << 20 };

    pub(super) fn of(policy: &HistoryPolicy) -> Self {
        match policy.enabled {
            true => Self { age_ms: policy.max_age_ms, bytes: policy.max_bytes },
            false => Self { age_ms: 0, bytes: 0 },
        }
    }

    /// For segments that Sluice cannot lengthen when somebody turns the history on.
    pub(super) fn for_at_least_a_day(self) -> Self {
        Self { age_ms: self.age_ms.max(DAY_MS), ..self }
    }
}

/// The settings for a topic that has `own` so far, and gets batches of up to `batch_bytes`.
pub(super) fn wanted(
    keeps: Keeps,
    history: HistoryLimits,
    own: &BTreeMap<String, String>,
    batch_bytes: u64,
) -> BTreeMap<&'static str, u64> {
    let mut wanted = BTreeMap::from([
        (SEGMENT_BYTES_KEY, SEGMENT_BYTES.max(batch_bytes)),
        (SEGMENT_MS_KEY, SHORT_SEGMENT_MS),
    ]);
    match keeps {
        Keeps::Recent => {}
        Keeps::History => {
            let bytes = (history.bytes / SEGMENTS_PER_SIZE).max(MIN_SEGMENT_BYTES).max(batch_bytes);
            let ms = (history.age_ms / SEGMENTS_PER_AGE).clamp(SHORT_SEGMENT_MS, 7 * DAY_MS);
            wanted.extend([(SEGMENT_BYTES_KEY, signed(bytes)), (SEGMENT_MS_KEY, signed(ms))]);
        }
        // Deletions are too small to reach `min.cleanable.dirty.ratio`. The lag also closes
        // segments, so it must not undercut the operator's `segment.ms`.
        Keeps::Keys => {
            let ms = own.get(SEGMENT_MS_KEY).and_then(|ms| ms.parse().ok()).unwrap_or(0);
            wanted.insert(COMPACTION_LAG_KEY, signed(2 * ms.clamp(SHORT_SEGMENT_MS, 365 * DAY_MS)));
        }
    }
    wanted
}

/// Rounds up to a value that [`is_set_by_sluice`] recognises.
pub(super) fn signed(value: u64) -> u64 {
    value.next_multiple_of(1000) + SIGNATURE
}

pub(super) fn is_set_by_sluice(key: &str, value: &str) -> bool {
    let is_own = |n: u64| n % 1000 == SIGNATURE || (key, n) == (SEGMENT_BYTES_KEY, SEGMENT_BYTES);
    value.parse().is_ok_and(is_own)
}
