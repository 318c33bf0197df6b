//! Shared subscriptions on a single node (docs/decisions/010). When a session ends or its client
//! disconnects, the session *returns* the unacknowledged messages of its shared subscriptions: they
//! go back to their groups. A task, [`GroupReturns::run`], delivers waiting messages to members
//! that can take them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_delivery::SessionHandles;
use sluice_mqtt::ClientId;
use sluice_routing::{
    GroupRedelivery, LocalRouting, MemberQueue, Progress, ReturnedCopies, Subscriptions,
};
use sluice_storage::{LocalLog, QueueInspector, StorageError};
use sluice_telemetry::task;
use tokio::time::Instant;

use crate::client::conn::Conn;
use crate::dependencies::Dependencies;
use crate::state::registry::Registry;
use crate::state::session::Session;

/// While messages are waiting and no member can take them, the task must poll, because
/// acknowledgements do not wake it. The pause starts at this value, and doubles up to the maximum.
const MIN_RETRY_PAUSE: Duration = Duration::from_millis(20);
const MAX_RETRY_PAUSE: Duration = Duration::from_millis(80);
/// A short pause after a wake-up, so that one pass handles wake-ups that arrive close together.
const WAKE_UP_DELAY: Duration = Duration::from_millis(2);
/// How often to remove backlogs of groups that no longer exist.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// How often to retry messages that no connected member was allowed to receive.
const DENIED_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Pause after a storage error, or after some of an offline member's messages could not be
/// returned.
const STORAGE_RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Offline members return their messages one after another. Meanwhile, backlogs are delivered at
/// this interval. Otherwise, the backlog of a busy group would overflow.
const BACKLOG_INTERVAL: Duration = Duration::from_millis(100);

/// The result of one pass over all waiting messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PassResult {
    /// Messages were delivered, and more may be waiting.
    Delivered,
    /// Messages are waiting, but no connected member can take them now, or an offline member could
    /// not return them.
    MembersBusy,
    /// No messages are waiting for a connected member.
    NothingWaiting,
}

/// Members of shared groups whose queues may hold messages that other members could receive. Each
/// collection has at most one entry per session.
pub(crate) struct GroupReturns {
    /// Offline members, each with the time of the next attempt to reassign its messages. After a
    /// failed attempt, the next one is delayed.
    offline: Mutex<BTreeMap<ClientId, Instant>>,
    /// Clients that have left a group. When they are next offline, this node moves the group's
    /// messages from their queues back to the group. This set is not stored, so a session that ends
    /// checks `Session::has_left_group` as well.
    former: Mutex<BTreeSet<ClientId>>,
    registry: Arc<Registry>,
    groups: GroupRedelivery,
    session_handles: Arc<SessionHandles>,
    subscriptions: Arc<Subscriptions>,
    queues: Arc<dyn QueueInspector>,
    log: Arc<dyn LocalLog>,
    progress: Arc<Progress>,
}

impl GroupReturns {
    pub(crate) fn new(
        dependencies: &Dependencies,
        local: &LocalRouting,
        registry: &Arc<Registry>,
    ) -> Arc<Self> {
        Arc::new(Self {
            offline: Mutex::default(),
            former: Mutex::default(),
            registry: Arc::clone(registry),
            groups: local.groups.clone(),
            session_handles: Arc::clone(&dependencies.session_handles),
            subscriptions: Arc::clone(&dependencies.subscriptions),
            queues: Arc::clone(&dependencies.queues.inspect),
            log: Arc::clone(&local.log),
            progress: Arc::clone(&local.progress),
        })
    }

    /// Delivers waiting messages, until the task is aborted.
    pub(crate) async fn run(&self) {
        let started = Instant::now();
        let offline = self.groups.offline_members();
        let offline = offline.into_iter().map(|client_id| (client_id, started));
        self.offline.lock().extend(offline);
        let mut pause = MIN_RETRY_PAUSE;
        let mut last_maintenance = started;
        let mut last_retry = started;
        loop {
            if last_maintenance.elapsed() >= MAINTENANCE_INTERVAL {
                self.groups.remove_unused_backlogs().await;
                last_maintenance = Instant::now();
            }
            if last_retry.elapsed() >= DENIED_RETRY_INTERVAL {
                self.groups.retry_denied();
                last_retry = Instant::now();
            }
            let wait = match self.deliver_waiting().await {
                Ok(PassResult::Delivered) => {
                    pause = MIN_RETRY_PAUSE;
                    tokio::task::yield_now().await;
                    continue;
                }
                Ok(PassResult::MembersBusy) => pause,
                Ok(PassResult::NothingWaiting) => MAINTENANCE_INTERVAL,
                Err(error) => {
                    tracing::debug!(%error, "cannot deliver messages of shared groups; will retry");
                    STORAGE_RETRY_PAUSE
                }
            };
            tokio::select! {
                biased;
                () = self.groups.changed() => {
                    tokio::time::sleep(WAKE_UP_DELAY).await;
                    pause = MIN_RETRY_PAUSE;
                }
                () = tokio::time::sleep(wait) => pause = (pause * 2).min(MAX_RETRY_PAUSE),
            }
        }
    }

    /// Makes one pass over all waiting messages. The older messages come first: those in the queues
    /// of offline members, then those in the backlogs of groups.
    async fn deliver_waiting(&self) -> Result<PassResult, StorageError> {
        let mut group_states = HashMap::new();
        let mut members_busy = false;
        let mut has_waited_for_assigned = false;
        let now = Instant::now();
        let due = |(client_id, next_attempt): (&ClientId, &Instant)| {
            (*next_attempt <= now).then(|| client_id.clone())
        };
        let offline: Vec<ClientId> = self.offline.lock().iter().filter_map(due).collect();
        let mut backlogs_due = now + BACKLOG_INTERVAL;
        for client_id in offline {
            if Instant::now() >= backlogs_due {
                // Ignore errors: `deliver_backlogs` runs again at the end of this pass, and reports
                // them.
                drop(self.groups.deliver_backlogs().await);
                backlogs_due = Instant::now() + BACKLOG_INTERVAL;
                group_states.clear();
            }
            // A member that has unsubscribed returns its messages even if nobody can take them yet.
            let has_left = self.former.lock().contains(&client_id);
            if has_left {
                // Until the dispatcher has read the UNSUBSCRIBE, it may assign further messages.
                self.progress.wait_routed(self.log.end(0).offset).await;
                // A session that is ending may still be moving messages to this client.
                self.groups.wait_for_planned_moves().await;
            }
            // `None`: no member is connected. `Some(false)`: the connected members are busy.
            let can_redeliver = self.groups.can_redeliver(&client_id, &mut group_states);
            members_busy |= can_redeliver == Some(false);
            if !has_left && can_redeliver != Some(true) {
                continue;
            }
            if !has_waited_for_assigned {
                has_waited_for_assigned = true;
                self.wait_for_assigned_messages().await;
            }
            let returned = self.return_messages_of_offline_member(&client_id, has_left).await;
            // An error in one queue must not stall the other members and the backlogs.
            let is_done = returned.unwrap_or_else(|error| {
                tracing::debug!(
                    client_id = client_id.as_str(),
                    %error,
                    "cannot return the messages of an offline member; will retry"
                );
                false
            });
            if !is_done {
                members_busy = true;
                let later = Instant::now() + STORAGE_RETRY_PAUSE;
                self.offline.lock().entry(client_id).and_modify(|time| *time = later);
            }
        }
        Ok(match self.groups.deliver_backlogs().await? {
            Some(true) => PassResult::Delivered,
            Some(false) => PassResult::MembersBusy,
            None if members_busy => PassResult::MembersBusy,
            None => PassResult::NothingWaiting,
        })
    }

    /// Moves messages of an offline member back to its groups. Returns `true` if none are left, if
    /// the client has reconnected, or if its session has ended. The client is then
    /// no longer listed as offline. `has_left` means that the client has left a group, and that the
    /// dispatcher has read its UNSUBSCRIBE.
    async fn return_messages_of_offline_member(
        &self,
        client_id: &ClientId,
        has_left: bool,
    ) -> Result<bool, StorageError> {
        // Update `offline` and `former` while the session is locked. Otherwise, this could remove
        // the entry that a later disconnect has added.
        let mut locked = self.registry.lock(client_id).await;
        let mut is_done = true;
        if let Some(session) = locked.session() {
            if session.conn.is_some() {
                // The client stays in `former`, because it may still hold messages of groups it
                // left.
                self.offline.lock().remove(client_id);
                return Ok(true);
            }
            finish_return(session).await;
            let queue = member_queue(client_id, session);
            is_done = match self.groups.return_messages(&queue).await {
                // A newer owner of the session has taken over the queue.
                Err(StorageError::Fenced) => true,
                result => result?,
            };
        }
        if is_done {
            self.offline.lock().remove(client_id);
        }
        if has_left {
            // Any remaining messages belong to groups of which the client is still a member.
            self.former.lock().remove(client_id);
        }
        Ok(is_done)
    }

    /// Whether the client is in a shared group, or may still hold messages from a group that it
    /// left.
    fn is_member(&self, client_id: &ClientId) -> bool {
        let Some(handle) = self.session_handles.by_client(client_id.as_str()) else { return false };
        self.subscriptions.count_shared(handle.id()) > 0 || self.former.lock().contains(client_id)
    }

    /// Closes the outbox of a connection whose session has no queue, and collects the
    /// unacknowledged messages that must go back to their groups.
    pub(crate) fn close_and_collect_unacknowledged(&self, conn: &Conn) -> Option<ReturnedCopies> {
        let unacked = conn.outbox.close_and_list_group_messages();
        (!unacked.is_empty()).then(|| self.groups.prepare_return(&conn.client_id, &unacked))
    }

    /// A client has connected, and can now take messages of its groups.
    pub(crate) fn client_connected(&self, client_id: &ClientId) {
        if self.groups.may_hold_denied_messages() && self.is_member(client_id) {
            self.groups.retry_denied();
        }
        self.groups.notify();
    }

    /// The client of a persistent session has disconnected. Other members may now take its
    /// messages.
    pub(crate) fn client_disconnected(&self, client_id: &ClientId) {
        if self.is_member(client_id) {
            self.offline.lock().insert(client_id.clone(), Instant::now());
            self.groups.notify();
        }
    }

    /// Makes a former member return its messages the next time it is offline. Call this when a
    /// client leaves a group, and when this node loads a session that has left one.
    pub(crate) fn track_former_member(&self, client_id: &ClientId) {
        self.former.lock().insert(client_id.clone());
    }

    /// Stops tracking a session that ends.
    fn forget(&self, client_id: &ClientId) {
        self.offline.lock().remove(client_id);
        self.former.lock().remove(client_id);
    }

    /// Whether a session has to return messages to its groups before it ends.
    pub(crate) fn must_return_messages(&self, client_id: &ClientId, session: &Session) -> bool {
        if session.group_return.is_some() {
            return true;
        }
        // A persistent session may have messages even if its queue is empty: messages that were
        // assigned to it can still be on their way through the log.
        let handle = self.session_handles.by_client(client_id.as_str());
        let may_have_messages = handle.is_some_and(|handle| handle.is_persistent())
            || self.queues.depth(&session.queue(client_id)) > 0;
        may_have_messages
            && !session.group_messages_returned
            && (session.has_left_group || self.is_member(client_id))
    }

    /// Moves a session's messages back to its groups before the session ends. Its queue must not be
    /// read meanwhile. If this is cancelled, call [`finish_return`] before opening the queue.
    pub(crate) async fn return_messages(
        self: &Arc<Self>,
        client_id: &ClientId,
        session: &mut Session,
    ) {
        let member = MemberQueue { session_ended: true, ..member_queue(client_id, session) };
        // Messages are moved by appends to the log, which cannot be cancelled. So a separate task
        // returns the messages, and waits for its appends even if this future is dropped.
        finish_return(session).await;
        let members = Arc::clone(self);
        let returned = async move { members.return_all(member).await };
        // A panic in this task must stop the process. Otherwise, the session would end and lose
        // the messages that it has not returned.
        session.group_return = Some(task::spawn_essential("group return", returned));
        finish_return(session).await;
        self.forget(client_id);
        session.group_messages_returned = true;
    }

    /// Waits until all messages that were assigned to members are in their queues. It waits for the
    /// end of the log twice, because routing a message can append another record, which assigns the
    /// message to a member.
    async fn wait_for_assigned_messages(&self) {
        for _ in 0..2 {
            self.progress.wait_stored(self.log.end(0).offset).await;
        }
    }

    /// Moves the messages of an ending session back to its groups, and retries while storage fails.
    async fn return_all(&self, member: MemberQueue) {
        self.groups.wait_for_planned_moves().await;
        self.wait_for_assigned_messages().await;
        loop {
            match self.groups.return_messages(&member).await {
                Ok(_) | Err(StorageError::Fenced) => break,
                Err(error) => {
                    tracing::warn!(
                        queue = %member.queue,
                        %error,
                        "cannot return unacknowledged messages to the shared group; will retry"
                    );
                    tokio::time::sleep(STORAGE_RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Stores the messages that [`Self::close_and_collect_unacknowledged`] has collected.
    pub(crate) async fn store_returned(&self, returned: ReturnedCopies) {
        self.groups.store_returned(returned).await;
    }

    /// Waits briefly for the dispatcher to commit the state of the shared groups.
    pub(crate) async fn wait_for_commit(&self) {
        self.groups.wait_for_commit().await;
    }
}

/// Describes the queue of a session that is not ending.
fn member_queue(client_id: &ClientId, session: &Session) -> MemberQueue {
    let incarnation = session.incarnation;
    let epoch = session.epoch;
    MemberQueue { queue: session.queue(client_id), incarnation, epoch, session_ended: false }
}

/// Waits until the session is no longer returning messages. Until then, its queue may contain
/// messages that other members also receive. Cancel safe: yes.
pub(crate) async fn finish_return(session: &mut Session) {
    if let Some(task) = &mut session.group_return {
        // The error only says that the task has panicked, which was logged.
        drop(task.await);
        session.group_return = None;
    }
}
