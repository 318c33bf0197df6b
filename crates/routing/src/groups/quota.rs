//! In a cluster, limits the total size of the filters of shared groups. Each commit of the
//! dispatcher is one Kafka record, which lists the filter of every group that has a backlog (see
//! `stored_state`). If that record is too large, no node can commit. The limit applies to all
//! groups, because any of them can get a backlog.

use std::sync::atomic::Ordering;

use sluice_delivery::HandleId;
use sluice_limits::GROUP_FILTERS_BYTES;
use sluice_mqtt::TopicFilter;

use super::dispatcher::Dispatcher;

/// The most that a backlog adds to a commit, in addition to its filter.
const BACKLOG_OVERHEAD_BYTES: usize = 16;

/// How much a group with this filter counts towards [`GROUP_FILTERS_BYTES`].
pub(super) fn group_bytes(filter: &str) -> usize {
    filter.len() + BACKLOG_OVERHEAD_BYTES
}

/// Reserves space for the groups that one SUBSCRIBE creates. Keep it until the subscriptions are
/// stored, so that other clients of this node cannot use the same space.
pub struct GroupReservation<'a> {
    dispatcher: &'a Dispatcher,
    handle: HandleId,
    bytes: usize,
}

impl<'a> GroupReservation<'a> {
    pub(super) fn new(dispatcher: &'a Dispatcher, handle: HandleId) -> Self {
        Self { dispatcher, handle, bytes: 0 }
    }

    /// Returns `false` if a subscription to `filter` would create a group that exceeds the limit.
    /// The groups of one session may use only half of the limit.
    pub fn try_add(&mut self, filter: &TopicFilter) -> bool {
        if !filter.is_shared() || self.dispatcher.cluster.is_none() {
            return true;
        }
        let subscriptions = self.dispatcher.subscriptions.read();
        if subscriptions.index.groups().find(filter.as_str()).is_some() {
            return true;
        }
        let bytes = group_bytes(filter.as_str());
        if subscriptions.group_bytes_of(self.handle) + self.bytes + bytes > GROUP_FILTERS_BYTES / 2
        {
            return false;
        }
        // A backlog outlives its group for a moment, so a client could accumulate backlogs by
        // replacing its groups. Checking the filters of the backlogs too keeps their total size
        // below twice the limit.
        let group_state = &self.dispatcher.group_state;
        let used = subscriptions.group_bytes().max(group_state.backlogs.filter_bytes());
        // The read lock keeps other reservations from turning into groups in the meantime.
        let reserved = group_state.reserved_filter_bytes.fetch_add(bytes, Ordering::AcqRel);
        if used + reserved + bytes > GROUP_FILTERS_BYTES {
            group_state.reserved_filter_bytes.fetch_sub(bytes, Ordering::AcqRel);
            return false;
        }
        self.bytes += bytes;
        true
    }
}

impl Drop for GroupReservation<'_> {
    fn drop(&mut self) {
        if self.bytes > 0 {
            let reserved = &self.dispatcher.group_state.reserved_filter_bytes;
            reserved.fetch_sub(self.bytes, Ordering::AcqRel);
        }
    }
}
