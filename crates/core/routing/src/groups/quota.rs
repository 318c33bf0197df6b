//! In a cluster, limits the total size of the filters of shared groups. Each group is part of the
//! state and the checkpoints of a queue partition, even while it has no messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use sluice_delivery::HandleId;
use sluice_limits::{Growth, PendingShare};
use sluice_mqtt::{ClientId, TopicFilter};

use crate::subscriptions::index::group_bytes;
use crate::subscriptions::table::Subscriptions;

/// In a cluster, bytes of the filters of all shared groups. One client may use half of this. Above
/// it, a subscription that would create a group is refused with 0x97 (v3: 0x80).
pub(crate) const GROUP_FILTERS_BYTES: usize = 4 << 20;

/// Limits the total size of the filters of shared groups.
pub struct GroupQuota {
    subscriptions: Arc<Subscriptions>,
    /// `None` means no limit.
    max_bytes: Option<usize>,
    /// The bytes that SUBSCRIBEs in progress on this node have reserved.
    reserved_bytes: AtomicUsize,
}

impl GroupQuota {
    pub(crate) fn new(subscriptions: Arc<Subscriptions>, max_bytes: Option<usize>) -> Self {
        Self { subscriptions, max_bytes, reserved_bytes: AtomicUsize::new(0) }
    }

    /// Returns an empty reservation for the groups that this session is about to create.
    pub fn reserve(&self, client_id: &ClientId, handle: HandleId) -> GroupReservation<'_> {
        let share = self.subscriptions.group_shares().begin(client_id);
        GroupReservation { quota: self, handle, bytes: 0, share }
    }
}

/// Reserves space for the groups that one SUBSCRIBE creates. Keep it until the subscriptions are
/// stored, so that other clients of this node cannot use the same space.
pub struct GroupReservation<'a> {
    quota: &'a GroupQuota,
    handle: HandleId,
    bytes: usize,
    share: PendingShare,
}

impl GroupReservation<'_> {
    /// Returns `false` if a subscription to `filter` would create a group that exceeds the limit.
    /// The groups of one session may use only half of the limit, and its tenant must leave the
    /// reserve to the others.
    pub fn try_add(&mut self, filter: &TopicFilter) -> bool {
        let quota = self.quota;
        let Some(max_bytes) = quota.max_bytes.filter(|_| filter.is_shared()) else { return true };
        let subscriptions = quota.subscriptions.read();
        if subscriptions.index().groups().find(filter.as_str()).is_some() {
            return true;
        }
        let bytes = group_bytes(filter.as_str());
        if subscriptions.group_bytes_of(self.handle) + self.bytes + bytes > max_bytes / 2 {
            return false;
        }
        let used = subscriptions.group_bytes();
        // The read lock keeps other reservations from turning into groups in the meantime.
        let reserved = quota.reserved_bytes.fetch_add(bytes, Ordering::AcqRel);
        if used + reserved + bytes > max_bytes
            || !self.share.try_add(bytes as u64, Some(max_bytes as u64), Growth::New)
        {
            quota.reserved_bytes.fetch_sub(bytes, Ordering::AcqRel);
            return false;
        }
        self.bytes += bytes;
        true
    }
}

impl Drop for GroupReservation<'_> {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.quota.reserved_bytes.fetch_sub(self.bytes, Ordering::AcqRel);
        }
    }
}
