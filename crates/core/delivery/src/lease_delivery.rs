//! Sends the messages that shared groups have leased to a connection in a cluster
//! (docs/decisions/010). Groups push new leases. The connection keeps about a page of them in
//! memory, ignores the rest, and reads these when it has room.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use sluice_mqtt::PacketId;
use sluice_storage::{
    AppendCallback, AppendOutcome, GroupNotice, LeaseHolder, MemberRequest, Membership,
};

use super::Outbox;
use super::group_leases::{Filter, GroupLeases, GroupSettings};
use super::lease_sender::LeaseSender;

/// How long leases leave half of the credit unused while the session's queue is being read.
const MAX_YIELD: Duration = Duration::from_millis(250);

impl Outbox {
    /// Lets the connection take leases. `resumed` lists every group in which an earlier connection
    /// may have left some. If there are any, call this before [`Self::attach_queue`].
    pub fn attach_groups(
        &self,
        settings: GroupSettings,
        resumed: &BTreeMap<Arc<str>, Option<Membership>>,
    ) {
        let mut state = self.state.lock();
        if !state.closing {
            state.leases.insert(Box::new(GroupLeases::new(settings))).resume(resumed);
        }
    }

    pub fn has_groups(&self) -> bool {
        self.state.lock().leases.is_some()
    }

    /// Joins and leaves groups, so that the connection has exactly these shared subscriptions.
    pub fn set_shared_subscriptions(&self, subscriptions: &BTreeMap<Arc<str>, Membership>) {
        if let Some(leases) = &mut self.state.lock().leases {
            leases.set_subscriptions(subscriptions);
        }
    }

    /// Waits until all groups know the subscriptions, or the outbox is closed. Cancel safe: yes.
    pub async fn groups_joined(&self) {
        self.wait_until(|state| state.leases.as_ref().is_none_or(|leases| !leases.is_joining()))
            .await;
    }

    /// Waits for a read of the session's queue, which must not hold up the leases for long.
    pub(super) async fn read_beside_leases<T>(&self, read: impl Future<Output = T>) -> T {
        let mut read = pin!(read);
        if self.has_groups() {
            if let Ok(page) = tokio::time::timeout(MAX_YIELD, &mut read).await {
                return page;
            }
            let mut state = self.state.lock();
            if let Some(leases) = &mut state.leases {
                leases.queue_is_slow = true;
            }
            self.flush(state);
        }
        read.await
    }

    /// Stores the PUBRECs for the leases with these IDs. The state must not be locked.
    pub(super) fn store_lease_pubrecs(&self, ids: &[PacketId]) {
        let state = self.state.lock();
        let Some((outbox, leases)) = self.this.upgrade().zip(state.leases.as_ref()) else { return };
        let mut by_group = BTreeMap::<Filter, Vec<(PacketId, u64)>>::new();
        for id in ids {
            if let Some((group, number)) = leases.in_flight(*id) {
                by_group.entry(Arc::clone(group)).or_default().push((*id, *number));
            }
        }
        let link = Arc::clone(&leases.settings.link);
        drop(state);
        for (group, pubrecs) in by_group {
            let (ids, numbers) = pubrecs.into_iter().unzip();
            let callback = Arc::new(StoredPubrecs { outbox: Arc::clone(&outbox), ids });
            link.store(&group, MemberRequest::Received(numbers), callback, 0);
        }
    }
}

/// Sends the PUBRELs once their PUBRECs are durable (INV-1).
struct StoredPubrecs {
    outbox: Arc<Outbox>,
    ids: Vec<PacketId>,
}

impl AppendCallback for StoredPubrecs {
    fn on_complete(&self, _append_id: u64, outcome: AppendOutcome) {
        self.outbox.continue_if_stored(outcome, |state| {
            self.ids.iter().for_each(|id| state.pubrec_stored(*id));
        });
    }
}

impl LeaseHolder for Outbox {
    fn notify(&self, group: &Arc<str>, notice: GroupNotice) {
        let mut state = self.state.lock();
        let is_answer = matches!(notice, GroupNotice::Joined { .. });
        LeaseSender::with(&mut state, |sender| sender.receive(group, notice, &self.config));
        // The session's queue may have waited for the IDs of resumed leases.
        let reservation = state.reserve_ids();
        self.flush(state);
        self.store_reservation(reservation);
        if is_answer {
            self.wake_waiters(self.state.lock());
        }
    }
}
