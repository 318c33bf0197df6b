//! The limits of a queue. DEVICE queues are limited by number of messages and by age, APPLICATION
//! queues by size and by age.
//!
//! The size is tracked per extent, a range of sequence numbers. Individual sizes are not known for
//! entries that are no longer in memory.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use sluice_storage::{OwnLimits, QueueKey};
use sluice_telemetry::FullQueue;

use crate::settings::EmbeddedSettings;

/// The size limit is divided into this many extents. When a queue is too large, its oldest extent
/// is removed.
const EXTENTS: u64 = 64;
/// An extent that is larger than 1/16 of the limit is split before its removal.
const SPLIT_DIVISOR: u64 = 16;
/// The smallest size limit that [`SizeExtents::add_without_limit`] assumes.
const SMALLEST_ASSUMED_LIMIT: u64 = 1 << 20;

/// When a queue exceeds its limit, the oldest messages are removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QueueLimit {
    Messages(u64),
    Bytes(u64),
    /// Messages are removed only while the queue exceeds both limits (see `queues::bursts`).
    Burst {
        messages: u64,
        bytes: u64,
    },
}

/// The limits of all queues. A reload can raise the sizes.
#[derive(Debug)]
pub(crate) struct Limits {
    pub(crate) device: Bounds,
    pub(crate) own: OwnLimits,
    pub(crate) application: Bounds,
    pub(crate) application_group: Bounds,
}

#[derive(Debug)]
pub(crate) struct Bounds {
    /// In messages for DEVICE queues, and otherwise in bytes.
    size: AtomicU64,
    ttl_ms: Option<u64>,
}

impl Bounds {
    fn new(size: Option<u64>, ttl: Option<Duration>) -> Self {
        Self { size: size.unwrap_or(u64::MAX).into(), ttl_ms: ttl.map(millis) }
    }

    pub(crate) fn size(&self) -> u64 {
        self.size.load(Ordering::Relaxed)
    }

    /// Returns `false` if the size is already larger.
    pub(crate) fn raise(&self, size: u64) -> bool {
        self.size.fetch_max(size, Ordering::Relaxed) <= size
    }
}

impl Limits {
    pub(crate) fn new(settings: &EmbeddedSettings) -> Self {
        Self {
            device: Bounds::new(Some(settings.queue_limit), Some(settings.queue_ttl)),
            own: OwnLimits::default(),
            application: Bounds::new(settings.application_bytes, settings.application_ttl),
            application_group: Bounds::new(settings.shared_bytes, settings.shared_ttl),
        }
    }

    /// Returns the queue's limit, and the time to live (in ms) for messages that have no expiry
    /// time.
    pub(crate) fn of(&self, queue: &QueueKey) -> (QueueLimit, Option<u64>) {
        let in_bytes = |bounds: &Bounds| (QueueLimit::Bytes(bounds.size()), bounds.ttl_ms);
        match queue {
            QueueKey::Device(client) => {
                let messages = self.own.of(client.as_str(), self.device.size());
                (QueueLimit::Messages(messages), self.device.ttl_ms)
            }
            QueueKey::DeviceGroup(_) => {
                (QueueLimit::Messages(self.device.size()), self.device.ttl_ms)
            }
            QueueKey::Application(_) => in_bytes(&self.application),
            QueueKey::ApplicationGroup(_) => in_bytes(&self.application_group),
        }
    }
}

/// The limit to name in the warning when this queue drops messages.
pub(crate) fn reached_limit(queue: &QueueKey, exceeds_burst_budget: bool) -> FullQueue {
    match queue {
        QueueKey::Device(_) | QueueKey::DeviceGroup(_) => match exceeds_burst_budget {
            true => FullQueue::DeviceBurst,
            false => FullQueue::Device,
        },
        QueueKey::Application(_) if queue.is_integration() => FullQueue::Integration,
        QueueKey::Application(_) => FullQueue::Application,
        QueueKey::ApplicationGroup(_) => FullQueue::ApplicationGroup,
    }
}

/// Converts to milliseconds, saturating at `u64::MAX`.
fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Consecutive messages of a queue. An extent starts where the previous one ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Extent {
    /// The sequence number after its last message.
    end: u64,
    bytes: u64,
}

/// The extents of a queue, oldest first, and their total size.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SizeExtents {
    extents: VecDeque<Extent>,
    bytes: u64,
}

impl SizeExtents {
    /// Adds messages with these sizes. The first one has the sequence number `first_seq`.
    pub(crate) fn add(&mut self, first_seq: u64, sizes: impl Iterator<Item = u64>, max_bytes: u64) {
        let extent_bytes = (max_bytes / EXTENTS).max(1);
        for (seq, size) in (first_seq..).zip(sizes) {
            self.bytes += size;
            match self.extents.back_mut() {
                Some(newest) if newest.bytes < extent_bytes => {
                    newest.end = seq + 1;
                    newest.bytes += size;
                }
                Some(_) | None => self.extents.push_back(Extent { end: seq + 1, bytes: size }),
            }
        }
    }

    /// Like [`Self::add`], for a queue that has no size limit but may get one later. The current
    /// size stands in for the limit, so each extent is a small part of the queue, and the number of
    /// extents grows only logarithmically.
    pub(crate) fn add_without_limit(&mut self, first_seq: u64, sizes: impl Iterator<Item = u64>) {
        for (seq, size) in (first_seq..).zip(sizes) {
            self.add(seq, std::iter::once(size), self.bytes.max(SMALLEST_ASSUMED_LIMIT));
        }
    }

    /// Adds an extent that was loaded from the database.
    pub(crate) fn push(&mut self, end: u64, bytes: u64) {
        self.bytes = self.bytes.saturating_add(bytes);
        self.extents.push_back(Extent { end, bytes });
    }

    /// If the total size exceeds `max_bytes`, splits the oldest extent in two until it is a small
    /// part of that limit. This is needed after the limit was lowered, when a single extent may
    /// contain the whole queue. `first_seq` is the first message that the limit may remove. The
    /// messages of the extent are assumed to have equal sizes.
    pub(crate) fn split_oldest(&mut self, first_seq: u64, max_bytes: u64) {
        while self.bytes > max_bytes
            && let Some(oldest) = self.extents.front_mut()
            && oldest.bytes > max_bytes / SPLIT_DIVISOR
            && oldest.end.saturating_sub(first_seq) > 1
        {
            let first_half =
                Extent { end: first_seq.midpoint(oldest.end), bytes: oldest.bytes / 2 };
            oldest.bytes -= first_half.bytes;
            self.extents.push_front(first_half);
        }
    }

    /// If the total size exceeds `max_bytes`, removes the oldest extent and returns its end. The
    /// newest extent always stays.
    pub(crate) fn pop_if_over_limit(&mut self, max_bytes: u64) -> Option<u64> {
        if self.bytes <= max_bytes || self.extents.len() < 2 {
            return None;
        }
        self.pop()
    }

    /// Removes the extents whose messages are all below `floor`, the first unacknowledged one.
    pub(crate) fn forget_below(&mut self, floor: u64) {
        while self.extents.front().is_some_and(|oldest| oldest.end <= floor) {
            self.pop();
        }
    }

    fn pop(&mut self) -> Option<u64> {
        let Extent { end, bytes } = self.extents.pop_front()?;
        self.bytes -= bytes;
        Some(end)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The size of the messages from `position` on. `first_seq` is the first message of the queue.
    /// The messages of an extent are assumed to have equal sizes.
    pub(crate) fn bytes_from(&self, position: u64, first_seq: u64) -> u64 {
        let mut start = first_seq;
        let mut bytes = 0;
        for extent in &self.extents {
            if extent.end > position {
                let share = (extent.end - position.max(start)) as f64 / (extent.end - start) as f64;
                bytes += (extent.bytes as f64 * share) as u64;
            }
            start = start.max(extent.end);
        }
        bytes
    }

    /// The end and the size of each extent.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.extents.iter().map(|extent| (extent.end, extent.bytes))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use sluice_mqtt::ClientId;

    use super::*;

    #[test]
    fn only_the_unsent_part_of_an_extent_counts() {
        let mut extents = SizeExtents::default();
        extents.push(5, 400);
        extents.push(7, 1000);
        let sizes = [1, 4, 5, 6, 7].map(|position| extents.bytes_from(position, 1));
        assert_eq!(sizes, [1400, 1100, 1000, 500, 0]);
    }

    /// SHR-4, APP-3: the queues of APPLICATION clients and those of their shared groups have
    /// separate limits. Neither is limited by the number of messages.
    #[test]
    fn application_groups_have_their_own_limits() {
        let settings = EmbeddedSettings {
            shared_bytes: Some(7),
            shared_ttl: None,
            ..EmbeddedSettings::default()
        };
        let limits = Limits::new(&settings);
        let group = limits.of(&QueueKey::ApplicationGroup(Arc::from("$share/g/t")));
        assert_eq!(group, (QueueLimit::Bytes(7), None));
        let client = limits.of(&QueueKey::Application(ClientId::new("$share/g/t")));
        assert_eq!(client, (QueueLimit::Bytes(1_048_576_000), Some(604_800_000)));
        let device = limits.of(&QueueKey::DeviceGroup(Arc::from("$share/g/t")));
        assert_eq!(device.0, QueueLimit::Messages(10_000));
    }

    /// APP-3: only the oldest extent is removed when the queue exceeds its size.
    #[test]
    fn the_oldest_extent_is_removed_above_the_limit() {
        let mut extents = SizeExtents::default();
        // 64 extents with 10 messages each, which exactly reach the limit.
        extents.add(1, (0..640).map(|_| 10), 6400);
        assert_eq!(extents.pop_if_over_limit(6400), None);
        extents.add(641, std::iter::once(10), 6400);
        assert_eq!(extents.pop_if_over_limit(6400), Some(11));
        assert_eq!(extents.pop_if_over_limit(6400), None);
        extents.forget_below(11);
        assert_eq!(extents.iter().next(), Some((21, 100)));
        extents.forget_below(30);
        assert_eq!(extents.iter().next(), Some((31, 100)));
    }
}
