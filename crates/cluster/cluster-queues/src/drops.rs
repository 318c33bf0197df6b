//! Dropped copies that no node has counted yet, and likewise the stored ones.
//!
//! Every replay and every second owner drops the same copies again. So the drops are part of the
//! state, until a record hands them to its writer, which alone adds them to its metrics.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sluice_storage::{OwnLimits, without_part};
use sluice_telemetry::{Direction, DropReason, FullQueue, dropped, metrics, record_dropped};

/// Further drops are counted only by their reason.
const MAX_ROWS: usize = 4096;
const MAX_NAME_BYTES: usize = 1024;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Drops {
    /// By reason, client and topic. A reason is stored as its label, which never changes.
    rows: BTreeMap<(String, String, String), u64>,
    /// Copies for DEVICE clients and their groups that have found a queue, and that have not.
    stored: u64,
    unstored: u64,
}

impl Drops {
    pub(crate) fn add(&mut self, reason: DropReason, client: &str, topic: &str, count: u64) {
        if count == 0 {
            return;
        }
        let has_room = self.rows.len() < MAX_ROWS && client.len() + topic.len() <= MAX_NAME_BYTES;
        let (client, topic) = if has_room { (without_part(client), topic) } else { ("", "") };
        *self.rows.entry((reason.text().into(), client.into(), topic.into())).or_default() += count;
    }

    pub(crate) fn add_device_copy(&mut self, is_stored: bool) {
        self.stored += u64::from(is_stored);
        self.unstored += u64::from(!is_stored);
    }

    pub(crate) fn has_drops(&self) -> bool {
        !self.rows.is_empty()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.stored == 0
    }

    pub(crate) fn total(&self, reason: DropReason) -> u64 {
        self.rows.iter().filter(|((label, ..), _)| label == reason.text()).map(|(_, n)| n).sum()
    }

    /// Adds the drops to this node's metrics.
    pub(crate) fn count(self, own_limits: &OwnLimits, common_limit: u64) {
        metrics::DEVICE_TOTAL.add(self.stored + self.unstored);
        metrics::DEVICE_SUCCESSFUL.add(self.stored);
        metrics::DEVICE_FAILED.add(self.unstored);
        for ((label, client, topic), count) in self.rows {
            let reason = DropReason::ALL.into_iter().find(|reason| reason.text() == label);
            let reason = reason.unwrap_or(DropReason::InternalError);
            match client.is_empty() {
                true => dropped(reason, Direction::Outbound, count),
                false => record_dropped(reason, Direction::Outbound, &client, &topic, count),
            }
            match reason {
                DropReason::QueueLimitExceeded
                    if own_limits.note_overflow(&client, common_limit) => {}
                DropReason::QueueLimitExceeded => FullQueue::Device.warn(&client),
                DropReason::RateLimits => metrics::LIMITED_DEVICE.add(count),
                _ => {}
            }
        }
    }
}
