//! Tracks which node owns each session in the cluster (docs/decisions/008). Every node derives this
//! from the same log, so all nodes agree once they have read the same position.
//!
//! A session's *epoch* is the log offset of its latest claim, so it can be compared with other
//! offsets, such as the one at which a node joined the cluster.

mod displaced;
mod index;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use sluice_mqtt::ClientId;
use sluice_storage::cluster::Members;
use sluice_storage::{Epoch, MemberId, Peers, Position, Presence, Row, RunId};
use tokio::sync::Notify;
use tokio::time::Instant;

use self::displaced::{DisplacedConnection, DisplacedConnections};
use self::index::SessionIndex;
use crate::config::Config;
use crate::row::format::{SessionCommand, SessionRow};
use crate::state::counter::SessionLimit;
use crate::state::quotas::shares::AllShares;
use crate::state::registry::all_clients;

/// The result of one of this node's claims, once the claim has taken effect. Also used on a single
/// node.
#[derive(Debug)]
pub(crate) struct ClaimResult {
    /// The session's row before the claim.
    pub(crate) before: Option<SessionRow>,
    /// The session's row after the claim.
    pub(crate) after: SessionRow,
    /// The session now has a durable row. In a cluster, this is always the case.
    pub(crate) has_durable_row: bool,
    /// In a cluster: the limit that the claim exceeds. The claim has to be withdrawn.
    pub(crate) exceeded_limit: Option<SessionLimit>,
}

impl ClaimResult {
    /// Whether the claim has resumed the previous session.
    pub(crate) fn resumes(&self) -> bool {
        self.before.as_ref().is_some_and(|old| old.incarnation == self.after.incarnation)
    }
}

/// This node's view of all sessions in the cluster. Its size is bounded by the number of sessions.
#[derive(Debug)]
pub(crate) struct Directory {
    peers: Arc<Peers>,
    index: Mutex<SessionIndex>,
    /// Results of this node's claims that their connections have not fetched yet: at most one for
    /// each client.
    claim_results: Mutex<HashMap<ClientId, ClaimResult, ahash::RandomState>>,
    /// The clients whose sessions this node is claiming, and when their CONNECTs arrived.
    claiming: Mutex<BTreeMap<ClientId, Instant>>,
    displaced: DisplacedConnections,
    pending_work: Mutex<PendingWork>,
    work_added: Notify,
}

/// The guard that [`Directory::begin_claim`] returns.
pub(crate) struct ClaimInProgress<'a> {
    directory: &'a Directory,
    client_id: &'a ClientId,
}

impl Drop for ClaimInProgress<'_> {
    fn drop(&mut self) {
        let Self { directory, client_id } = self;
        directory.claiming.lock().remove(*client_id);
        if directory.claim_results.lock().contains_key(*client_id) {
            directory.add_work(|work| work.abandoned_claims.insert((*client_id).clone()));
        }
    }
}

/// Work for the task in `claim::ownership`, mostly from the task that reads the log. Sets and
/// maps hold each session only once.
#[derive(Debug, Default)]
pub(crate) struct PendingWork {
    /// Sessions whose local state this node has to reconcile with their rows in the log.
    pub(crate) clients: BTreeSet<ClientId>,
    /// Sessions for which a claim of this node took effect, but its caller has stopped waiting.
    pub(crate) abandoned_claims: BTreeSet<ClientId>,
    /// Commands from other nodes for this node's sessions, with the session's epoch.
    pub(crate) commands: BTreeMap<ClientId, (Epoch, SessionCommand)>,
    /// Rows that delete subscriptions of ended sessions.
    pub(crate) subscription_deletions: Vec<Row>,
}

impl Directory {
    pub(crate) fn new(peers: Arc<Peers>, config: &Config, shares: Arc<AllShares>) -> Self {
        Self {
            peers,
            index: Mutex::new(SessionIndex::new(config, shares)),
            claim_results: Mutex::default(),
            claiming: Mutex::default(),
            displaced: DisplacedConnections::default(),
            pending_work: Mutex::default(),
            work_added: Notify::new(),
        }
    }

    pub(crate) fn peers(&self) -> &Peers {
        &self.peers
    }

    /// See [`SessionIndex::load`].
    pub(crate) fn load(&self, client_id: &ClientId, row: &SessionRow, stored: Bytes) {
        self.index.lock().load(client_id, row, stored);
    }

    /// See [`SessionIndex::claim`].
    pub(crate) fn apply_claim(
        &self,
        client_id: &ClientId,
        row: &SessionRow,
        encoded: Bytes,
    ) -> (Option<SessionRow>, Option<SessionLimit>) {
        let claiming = self.claiming.lock().get(client_id).copied();
        let arrived_by = claiming.filter(|_| self.is_own_claim(row)).unwrap_or_else(Instant::now);
        self.index.lock().claim(client_id, row, encoded, arrived_by)
    }

    /// See [`SessionIndex::update`].
    pub(crate) fn update(&self, client_id: &ClientId, row: &SessionRow, stored: Bytes) {
        self.index.lock().update(client_id, row, stored);
    }

    /// See [`SessionIndex::set_ending`].
    pub(crate) fn set_ending(&self, client_id: &ClientId, epoch: Epoch) {
        self.index.lock().set_ending(client_id, epoch);
    }

    pub(crate) fn remove(&self, client_id: &ClientId) -> Option<SessionRow> {
        self.index.lock().remove(client_id)
    }

    /// Like [`Self::get`], but returns `None` if this node has ended the session.
    pub(crate) fn get_unless_ending(&self, client_id: &ClientId) -> Option<SessionRow> {
        let index = self.index.lock();
        index.get(client_id).filter(|_| !index.is_ending(client_id))
    }

    pub(crate) fn get(&self, client_id: &ClientId) -> Option<SessionRow> {
        self.index.lock().get(client_id)
    }

    /// Returns the epoch of the session, as of the last log record read.
    pub(crate) fn epoch(&self, client_id: &ClientId) -> Option<Epoch> {
        self.index.lock().epoch(client_id)
    }

    /// The latest time at which the session's newest CONNECT can have arrived. For the claim of
    /// another node, that is when this node read it, so the nodes' clocks do not matter.
    pub(crate) fn arrived_by(&self, client_id: &ClientId) -> Option<Instant> {
        self.index.lock().arrived_by(client_id)
    }

    /// Whether the session belongs to an identity other than `identity`.
    pub(crate) fn belongs_to_another_user(
        &self,
        client_id: &ClientId,
        identity: Option<&Arc<str>>,
    ) -> bool {
        self.get(client_id).is_some_and(|row| row.belongs_to_another_user(identity))
    }

    /// Whether the limit is reached, as of the last log record read.
    pub(crate) fn is_full(&self, limit: SessionLimit) -> bool {
        self.index.lock().is_full(limit)
    }

    pub(crate) fn has_limit(&self) -> bool {
        self.index.lock().has_limit()
    }

    /// Returns the memory used by all sessions.
    pub(crate) fn bytes(&self) -> u64 {
        self.index.lock().bytes()
    }

    pub(crate) fn count(&self) -> u64 {
        self.index.lock().count()
    }

    /// Returns the memory used by one session, or 0 if it does not exist.
    pub(crate) fn bytes_of(&self, client_id: &ClientId) -> u64 {
        self.index.lock().bytes_of(client_id)
    }

    /// Iterates over all clients. The index is locked for one page of clients at a time.
    pub(crate) fn clients(&self) -> impl Iterator<Item = ClientId> {
        all_clients(|after, max| self.clients_after(after, max))
    }

    /// Returns up to `max` clients, in the order of their IDs, beginning after `after`.
    pub(crate) fn clients_after(&self, after: &str, max: usize) -> Vec<ClientId> {
        let index = self.index.lock();
        let clients = index.clients_after(after, max);
        MutexGuard::unlock_fair(index);
        clients
    }

    /// Whether this node owns the session, as of the last log record read.
    pub(crate) fn owns(&self, client_id: &ClientId, row: &SessionRow) -> bool {
        self.peers.owns(client_id.as_str(), &row.node, row.epoch.claim_offset())
    }

    /// Whether this process wrote the session's latest claim, and that claim has this epoch.
    pub(crate) fn holds_claim(&self, client_id: &ClientId, epoch: Epoch) -> bool {
        self.get(client_id).is_some_and(|row| row.epoch == epoch && self.is_own_claim(&row))
    }

    /// Whether this process wrote the row's claim, rather than another node or an earlier run.
    pub(crate) fn is_own_claim(&self, row: &SessionRow) -> bool {
        self.claiming_run(row) == Some(self.peers.run())
    }

    /// Returns the run that wrote the row's claim, if it is still a member of the cluster.
    fn claiming_run(&self, row: &SessionRow) -> Option<RunId> {
        let members = self.peers.members();
        let node = members.get(&row.node)?;
        // If the node joined after the claim, it has restarted.
        (node.left_at.is_none() && node.joined <= row.epoch.claim_offset()).then_some(node.run)
    }

    /// The state of a session, for its shared groups.
    pub(crate) fn presence(&self, member: &MemberId) -> Presence {
        let row = self.get(&ClientId::new(&member.client_id));
        match row.filter(|row| row.incarnation == member.incarnation) {
            None => Presence::Ended,
            Some(row) if row.offline_since_ms.is_none() && self.claiming_run(&row).is_some() => {
                Presence::Connected(row.epoch)
            }
            Some(_) => Presence::Offline,
        }
    }

    /// Call this before a claim is stored. If the returned guard is dropped before the claim's
    /// result is taken, the claim is abandoned: `Claims::finish_abandoned` handles it, even if
    /// it is only stored afterwards.
    pub(crate) fn begin_claim<'a>(
        &'a self,
        client_id: &'a ClientId,
        arrived: Instant,
    ) -> ClaimInProgress<'a> {
        self.claiming.lock().insert(client_id.clone(), arrived);
        ClaimInProgress { directory: self, client_id }
    }

    /// Records the result of one of this node's claims.
    pub(crate) fn add_claim_result(&self, client_id: &ClientId, result: ClaimResult) {
        self.claim_results.lock().insert(client_id.clone(), result);
        if !self.claiming.lock().contains_key(client_id) {
            self.add_work(|work| work.abandoned_claims.insert(client_id.clone()));
        }
    }

    /// Takes the result of a claim that nobody waits for any more. Returns `None` if there is a
    /// newer claim.
    pub(crate) fn take_abandoned_claim(&self, client_id: &ClientId) -> Option<ClaimResult> {
        let result = self.claim_results.lock().remove(client_id)?;
        (self.epoch(client_id) == Some(result.after.epoch)).then_some(result)
    }

    /// Takes the result of the claim at `position`. Returns `None` if the claim had no effect. If
    /// the client was connected to another node, adds that connection to `displaced`.
    pub(crate) fn take_claim_result(
        &self,
        client_id: &ClientId,
        position: Position,
    ) -> Option<ClaimResult> {
        let mut results = self.claim_results.lock();
        let result = results.get(client_id)?;
        if result.after.epoch.claim_offset() != position.offset {
            return None;
        }
        let result = results.remove(client_id)?;
        drop(results);
        if let Some(before) = &result.before
            && before.offline_since_ms.is_none()
            && *before.node != **self.peers.node()
        {
            self.displaced.add(client_id, before, position.offset);
        }
        Some(result)
    }

    /// See [`DisplacedConnections::take_lost`].
    pub(crate) fn take_lost_connections(&self, members: &Members) -> Vec<DisplacedConnection> {
        self.displaced.take_lost(members)
    }

    /// Waits until work is added. Cancel safe: yes.
    pub(crate) async fn work_added(&self) {
        self.work_added.notified().await;
    }

    pub(crate) fn take_work(&self) -> PendingWork {
        std::mem::take(&mut *self.pending_work.lock())
    }

    /// Adds work for the task in `claim::ownership`.
    pub(crate) fn add_work<T>(&self, add: impl FnOnce(&mut PendingWork) -> T) {
        add(&mut self.pending_work.lock());
        self.work_added.notify_one();
    }

    /// Whether the client is connected to another node that is alive.
    pub(crate) fn is_connected_elsewhere(&self, row: &SessionRow) -> bool {
        row.offline_since_ms.is_none()
            && self.claiming_run(row).is_some_and(|run| run != self.peers.run())
    }
}
