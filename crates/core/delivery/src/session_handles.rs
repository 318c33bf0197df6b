//! A session handle gives the dispatcher access to a session's state and outbox. A session gets a
//! handle when it first subscribes or connects, or when this node reads its row from storage. The
//! handle exists until the session ends.

use std::collections::{BTreeSet, HashSet};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use sluice_mqtt::{ByClientId, ClientId, HasClientId, natural_order};
use sluice_storage::{Incarnation, QueueKey};

use super::Outbox;

/// Identifies a [`SessionHandle`], and so a session in the subscription index. IDs are small
/// numbers, and each is reused after its session has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct HandleId(pub u32);

/// Counts the sessions that began in this process, see [`SessionHandle::snapshot_as_of`].
static LAST_SESSION_NUMBER: AtomicU64 = AtomicU64::new(0);

/// The number of the newest session. Sessions are numbered in the order in which they begin.
pub fn last_session_number() -> u64 {
    LAST_SESSION_NUMBER.load(Ordering::Acquire)
}

/// Routing's handle to one session.
pub struct SessionHandle {
    id: HandleId,
    client_id: ClientId,
    state: Mutex<SessionSnapshot>,
    /// The number that the session got when it began, see [`last_session_number`].
    session_number: AtomicU64,
    /// The client is connected to another node.
    connected_remotely: AtomicBool,
}

/// The state of a session at one moment, as far as routing needs it.
#[derive(Clone, Default)]
pub struct SessionSnapshot {
    /// [`Incarnation::NONE`] in the default snapshot, which stands for a session that has ended.
    pub incarnation: Incarnation,
    /// QoS 1 and 2 messages are stored in the session's queue.
    pub persistent: bool,
    /// The session belongs to an APPLICATION client, which has a different kind of queue.
    pub application: bool,
    /// Set while the client is connected to this node.
    pub outbox: Option<Arc<Outbox>>,
}

impl SessionSnapshot {
    /// Tells the journal that the dispatcher gains or loses the outbox. Needs the handle's lock.
    fn note_attachment(&self, is_attached: bool) {
        if let Some(journal) = self.outbox.as_ref().and_then(|outbox| outbox.journal.as_ref()) {
            journal.note_attachment(self.incarnation, is_attached);
        }
    }
}

impl SessionHandle {
    pub fn id(&self) -> HandleId {
        self.id
    }

    pub fn client_id(&self) -> &ClientId {
        &self.client_id
    }

    pub fn snapshot(&self) -> SessionSnapshot {
        self.state.lock().clone()
    }

    /// Like [`Self::snapshot`], but ignores newer sessions. `number` is the [`last_session_number`]
    /// at the time when a message was matched. If the handle's session began later, the handle or
    /// its [`HandleId`] has been reused, and this returns the snapshot of an ended session. This
    /// keeps a session from receiving a message that was matched for an earlier one.
    pub fn snapshot_as_of(&self, number: u64) -> SessionSnapshot {
        let state = self.state.lock();
        match self.session_number.load(Ordering::Relaxed) <= number {
            true => state.clone(),
            false => SessionSnapshot::default(),
        }
    }

    pub fn is_persistent(&self) -> bool {
        self.state.lock().persistent
    }

    pub fn is_connected(&self) -> bool {
        self.state.lock().outbox.is_some()
    }

    pub fn is_connected_remotely(&self) -> bool {
        self.connected_remotely.load(Ordering::Relaxed)
    }

    pub fn set_connected_remotely(&self, connected: bool) {
        self.connected_remotely.store(connected, Ordering::Relaxed);
    }

    /// Replaces the state. A different incarnation is a new session, which gets the next number.
    pub fn set(&self, snapshot: SessionSnapshot) {
        let mut state = self.state.lock();
        if state.incarnation != snapshot.incarnation {
            let number = LAST_SESSION_NUMBER.fetch_add(1, Ordering::AcqRel) + 1;
            self.session_number.store(number, Ordering::Relaxed);
        }
        state.note_attachment(false);
        *state = snapshot;
        state.note_attachment(true);
    }

    /// Attaches the outbox of a connection. Returns `false` if the handle now belongs to another
    /// session.
    pub fn attach(&self, incarnation: Incarnation, outbox: Arc<Outbox>) -> bool {
        let mut state = self.state.lock();
        let is_current = state.incarnation == incarnation;
        if is_current {
            state.note_attachment(false);
            state.outbox = Some(outbox);
            state.note_attachment(true);
        }
        is_current
    }

    /// Detaches `outbox`, unless a newer connection has attached its own (TKO-2).
    pub fn detach(&self, outbox: &Arc<Outbox>) {
        let mut state = self.state.lock();
        if state.outbox.as_ref().is_some_and(|attached| Arc::ptr_eq(attached, outbox)) {
            state.note_attachment(false);
            state.outbox = None;
        }
    }
}

/// All session handles, by client ID and by handle ID. Bounded by the number of sessions.
#[derive(Default)]
pub struct SessionHandles {
    inner: RwLock<Inner>,
}

#[derive(Default)]
struct Inner {
    by_client: HashSet<ByClientId<Arc<SessionHandle>>, ahash::RandomState>,
    by_id: Vec<Option<Arc<SessionHandle>>>,
    free_ids: Vec<u32>,
    listed: BTreeSet<Listed>,
}

/// A client ID, in the order of the lists that administrators see.
#[derive(PartialEq, Eq)]
struct Listed(ClientId);

impl Ord for Listed {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        natural_order(self.0.as_str(), other.0.as_str())
    }
}

impl PartialOrd for Listed {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl HasClientId for SessionHandle {
    fn client_id(&self) -> &ClientId {
        &self.client_id
    }
}

impl SessionHandles {
    /// Returns the client's handle, and creates it if necessary.
    pub fn ensure(&self, client_id: &ClientId) -> Arc<SessionHandle> {
        if let Some(handle) = self.by_client(client_id.as_str()) {
            return handle;
        }
        let mut inner = self.inner.write();
        if let Some(handle) = inner.by_client.get(client_id.as_str()) {
            return Arc::clone(&handle.0);
        }
        let id = inner.free_ids.pop().unwrap_or(inner.by_id.len() as u32);
        let handle = Arc::new(SessionHandle {
            id: HandleId(id),
            client_id: client_id.clone(),
            state: Mutex::default(),
            session_number: AtomicU64::new(0),
            connected_remotely: AtomicBool::new(false),
        });
        inner.by_client.insert(ByClientId(Arc::clone(&handle)));
        inner.listed.insert(Listed(client_id.clone()));
        if id as usize == inner.by_id.len() {
            inner.by_id.push(None);
        }
        inner.by_id[id as usize] = Some(Arc::clone(&handle));
        handle
    }

    pub fn by_client(&self, client_id: &str) -> Option<Arc<SessionHandle>> {
        self.inner.read().by_client.get(client_id).map(|handle| Arc::clone(&handle.0))
    }

    /// The session that reads this queue. The backlog of a shared group has none.
    pub fn by_queue(&self, queue: &QueueKey) -> Option<Arc<SessionHandle>> {
        self.by_client(queue.client()?.as_str())
    }

    pub fn by_id(&self, id: HandleId) -> Option<Arc<SessionHandle>> {
        self.inner.read().by_id.get(id.0 as usize)?.clone()
    }

    /// Calls `visit` for every handle, without holding the lock.
    pub fn each(&self, visit: impl FnMut(&Arc<SessionHandle>)) {
        let handles: Vec<Arc<SessionHandle>> =
            self.inner.read().by_id.iter().flatten().cloned().collect();
        handles.iter().for_each(visit);
    }

    /// Up to `max` clients that follow `after` in [`natural_order`].
    pub fn listed_after(&self, after: &str, max: usize) -> Vec<ClientId> {
        let range = (Bound::Excluded(Listed(ClientId::new(after))), Bound::Unbounded);
        self.inner.read().listed.range(range).take(max).map(|it| it.0.clone()).collect()
    }

    /// An exclusive upper bound for all handle IDs.
    pub fn id_upper_bound(&self) -> usize {
        self.inner.read().by_id.len()
    }

    /// Removes the handle of a session that has ended. Its subscriptions must be removed first,
    /// because the handle ID is reused.
    pub fn remove(&self, handle: &Arc<SessionHandle>) {
        let mut inner = self.inner.write();
        let current = inner.by_id.get(handle.id.0 as usize).and_then(Option::as_ref);
        if current.is_some_and(|current| Arc::ptr_eq(current, handle)) {
            inner.by_id[handle.id.0 as usize] = None;
            inner.by_client.remove(handle.client_id.as_str());
            inner.listed.remove(&Listed(handle.client_id.clone()));
            inner.free_ids.push(handle.id.0);
        }
    }
}
