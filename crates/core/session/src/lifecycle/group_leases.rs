//! The session side of shared subscriptions in a cluster (docs/decisions/010). A connection tells
//! its groups what it has subscribed to. When a session ends, this crate has nothing to do: each
//! group compares its members with the tables, through the [`GroupRoster`].

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use sluice_delivery::{GroupSettings, SessionHandles};
use sluice_routing::{RateLimits, Subscriptions};
use sluice_storage::{GroupRoster, Leases, MemberId, Membership, Presence, StorageError};

use crate::client::conn::Conn;
use crate::dependencies::Dependencies;

/// How long SUBACK and UNSUBACK wait for the groups. A group that answers later loses nothing,
/// because its messages wait or go to other members.
const JOIN_TIMEOUT: Duration = Duration::from_secs(3);

/// Looks up a session in the table of the whole cluster.
pub(crate) type FindPresence = Box<dyn Fn(&MemberId) -> Presence + Send + Sync>;

pub(crate) struct LeasedGroups {
    leases: Arc<dyn Leases>,
    session_handles: Arc<SessionHandles>,
    subscriptions: Arc<Subscriptions>,
    limits: Arc<RateLimits>,
    /// The groups keep only a weak reference.
    roster: OnceLock<Arc<dyn GroupRoster>>,
}

impl LeasedGroups {
    pub(crate) fn new(dependencies: &Dependencies, leases: &Arc<dyn Leases>) -> Self {
        Self {
            leases: Arc::clone(leases),
            session_handles: Arc::clone(&dependencies.session_handles),
            subscriptions: Arc::clone(&dependencies.subscriptions),
            limits: Arc::clone(&dependencies.limits),
            roster: OnceLock::new(),
        }
    }

    pub(crate) fn serve_roster(&self, presence: FindPresence) {
        let session_handles = Arc::clone(&self.session_handles);
        let subscriptions = Arc::clone(&self.subscriptions);
        let roster = Roster { session_handles, subscriptions, presence };
        self.leases.set_roster(Arc::downgrade(self.roster.get_or_init(|| Arc::new(roster))));
    }

    pub(crate) async fn resume(
        &self,
        conn: &Conn,
        has_left_group: bool,
    ) -> Result<(), StorageError> {
        let subscribed = self.shared_subscriptions(conn);
        if subscribed.is_empty() && !has_left_group {
            return Ok(());
        }
        let settings = self.settings(conn);
        let known = if has_left_group { settings.link.find_groups().await? } else { Vec::new() };
        let mut groups: BTreeMap<_, _> = known.into_iter().map(|group| (group, None)).collect();
        groups.extend(subscribed.into_iter().map(|(group, membership)| (group, Some(membership))));
        conn.outbox.attach_groups(settings, &groups);
        Ok(())
    }

    pub(crate) async fn subscriptions_changed(&self, conn: &Conn) {
        let subscribed = self.shared_subscriptions(conn);
        if !conn.outbox.has_groups() {
            if subscribed.is_empty() {
                return;
            }
            conn.outbox.attach_groups(self.settings(conn), &BTreeMap::new());
        }
        conn.outbox.set_shared_subscriptions(&subscribed);
        drop(tokio::time::timeout(JOIN_TIMEOUT, conn.outbox.groups_joined()).await);
    }

    fn shared_subscriptions(&self, conn: &Conn) -> BTreeMap<Arc<str>, Membership> {
        let Some(handle) = self.session_handles.by_client(conn.client_id.as_str()) else {
            return BTreeMap::new();
        };
        let filters = self.subscriptions.shared_filters(handle.id());
        let subscriptions = filters.iter().filter_map(|filter| {
            let options = self.subscriptions.get(handle.id(), filter)?.options;
            let membership = Membership::new(options, conn.persistent, conn.application.is_some());
            Some((filter.to_arc_str(), membership))
        });
        subscriptions.collect()
    }

    fn settings(&self, conn: &Conn) -> GroupSettings {
        let member = MemberId::new(&conn.client_id, conn.incarnation);
        let holder = Arc::downgrade(&conn.outbox);
        let (limits, client_id) = (Arc::clone(&self.limits), conn.client_id.clone());
        GroupSettings {
            link: self.leases.link(member, conn.epoch, holder),
            persistent: conn.persistent,
            skipped_when_slow: self.subscriptions.shared().skips_slow(conn.application.is_some()),
            rate_limit: Box::new(move |bytes| {
                let table = limits.outgoing.enabled();
                table.is_none_or(|table| table.take(table.key(client_id.as_str()), bytes))
            }),
        }
    }
}

struct Roster {
    session_handles: Arc<SessionHandles>,
    subscriptions: Arc<Subscriptions>,
    presence: FindPresence,
}

impl GroupRoster for Roster {
    fn subscribers(&self, group: &str) -> Vec<(MemberId, Membership)> {
        let members = self.subscriptions.members_of(group).into_iter();
        let subscribers = members.filter_map(|(handle_id, entry)| {
            let handle = self.session_handles.by_id(handle_id)?;
            let session = handle.snapshot();
            let membership =
                Membership::new(entry.options, session.persistent, session.application);
            Some((MemberId::new(handle.client_id(), session.incarnation), membership))
        });
        subscribers.collect()
    }

    fn presence(&self, member: &MemberId) -> Presence {
        (self.presence)(member)
    }
}
