//! Chooses the size of the next segment.
//!
//! A segment is filled with zeros in advance, so a large one costs a quiet node disk space, and
//! writes at each start. Small ones cost a busy node throughput, because each switch takes several
//! syncs. The size therefore follows the traffic.

use std::time::Duration;

/// The size of the first segments after a start, unless the configured size is smaller.
const FIRST_BYTES: u64 = 4 << 20;
/// The size doubles if a segment is full after less than this time.
const GROW_BELOW: Duration = Duration::from_secs(10);
/// The size halves if a segment lasts longer than this. Between the two times it stays the same, so
/// that the files of removed segments can be reused.
const SHRINK_ABOVE: Duration = Duration::from_mins(10);

pub(super) fn first(max_bytes: u64) -> u64 {
    FIRST_BYTES.min(max_bytes)
}

/// The size that follows `bytes`, after a segment has `lasted` this long.
pub(super) fn next(bytes: u64, lasted: Duration, max_bytes: u64) -> u64 {
    if lasted < GROW_BELOW {
        (bytes * 2).min(max_bytes)
    } else if lasted > SHRINK_ABOVE {
        (bytes / 2).max(first(max_bytes))
    } else {
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_follows_the_traffic_within_its_limits() {
        const MAX: u64 = 24 << 20;
        let mut bytes = first(MAX);
        let sizes_mib = [1, 60, 1, 1, 1, 900, 900, 900].map(|seconds| {
            bytes = next(bytes, Duration::from_secs(seconds), MAX);
            bytes >> 20
        });
        assert_eq!(sizes_mib, [8, 8, 16, 24, 24, 12, 6, 4]);
    }
}
