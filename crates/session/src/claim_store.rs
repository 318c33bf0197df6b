//! The steps of a claim that differ between a single node and a cluster (docs/decisions/018).
//! `ownership.rs` contains the protocol that runs them. A *claim* is the table row that a new
//! connection stores to become the owner of its session.

use std::sync::Arc;
use std::time::Duration;

use sluice_delivery::SessionSnapshot;
use sluice_mqtt::{ClientId, ReasonCode};
use sluice_storage::{AppendOutcome, Durability, Position, QueueKey, Row, pending_append};
use sluice_telemetry::{fail_point, task};
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep, timeout_at};

use super::context::Context;
use super::directory::{ClaimInProgress, ClaimResult, Directory};
use super::registry::{Locked, Session};
use super::rows::SessionRow;
use super::session_counter::SessionPermit;
use super::session_index::SessionLimit;
use super::{groups, lifecycle, rows, wills};

/// How often to check whether the client has disconnected from another node.
const DISCONNECT_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Why a claim has failed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ClaimError {
    /// Storage has failed, the deadline has passed, or too many Wills wait to be stored.
    Unavailable,
    /// The session belongs to another identity.
    AnotherUser,
    Limit(SessionLimit),
}

impl ClaimError {
    /// Returns the reason code for CONNACK. An exceeded limit is counted in the metrics.
    pub(crate) fn reject(self) -> ReasonCode {
        match self {
            Self::Unavailable => ReasonCode::ServerUnavailable,
            Self::AnotherUser => ReasonCode::NotAuthorized,
            Self::Limit(limit) => limit.reject(),
        }
    }
}

impl From<Elapsed> for ClaimError {
    fn from(_: Elapsed) -> Self {
        Self::Unavailable
    }
}

/// The outcome of a claim that was stored.
pub(crate) enum ClaimOutcome {
    Applied(ClaimResult),
    /// In a cluster: another claim came first, so this one had no effect. It can be retried.
    Outdated(SessionRow),
}

/// Reads the row of one client's session, and stores claims for it.
#[derive(Clone, Copy)]
pub(crate) struct ClaimStore<'a> {
    context: &'a Arc<Context>,
    client_id: &'a ClientId,
    mode: Mode<'a>,
}

#[derive(Clone, Copy)]
enum Mode<'a> {
    /// The locked session is always current, so the node evaluates a claim first, and then stores
    /// the result.
    SingleNode,
    /// Other nodes may claim the session at the same time, so the node stores the claim first.
    /// Every node evaluates the claim when it reads it from the log, and updates its [`Directory`].
    Cluster(&'a Directory),
}

/// The steps of `ownership::claim_session`, in order.
impl<'a> ClaimStore<'a> {
    pub(crate) fn new(context: &'a Arc<Context>, client_id: &'a ClientId) -> Self {
        let mode = context.directory.as_ref().map_or(Mode::SingleNode, Mode::Cluster);
        Self { context, client_id, mode }
    }

    /// See [`Directory::begin_claim`].
    pub(crate) fn begin_claim(self) -> Option<ClaimInProgress<'a>> {
        match self.mode {
            Mode::SingleNode => None,
            Mode::Cluster(directory) => Some(directory.begin_claim(self.client_id)),
        }
    }

    /// Returns the row that a claim would replace.
    ///
    /// In a cluster, first waits until the client is no longer connected to another node, or until
    /// the deadline. The client may have just sent a DISCONNECT to that node, which determines what
    /// happens to the Will and the session (MQTT-3.14.4-3).
    pub(crate) async fn current_row(
        self,
        locked: &mut Locked<'_>,
        deadline: Instant,
    ) -> Option<SessionRow> {
        match self.mode {
            Mode::SingleNode => {
                let session = locked.session().as_ref()?;
                let mut row = session.row(&self.context.node.0);
                // An expired session cannot be resumed, and any identity may replace it. The row
                // has to say so, because `SessionRow::evaluate` does not check the expiry.
                if session.has_expired() {
                    row.expiry_s = 0;
                    row.owner = None;
                }
                Some(row)
            }
            Mode::Cluster(directory) => loop {
                let row = directory.get(self.client_id)?;
                if !directory.is_connected_elsewhere(&row) || Instant::now() >= deadline {
                    return Some(row);
                }
                sleep(DISCONNECT_POLL_INTERVAL).await;
            },
        }
    }

    /// Whether the session with the row `current` has to return messages to its shared groups
    /// before it ends. `session` is the locked session.
    pub(crate) fn must_return_messages(
        self,
        session: Option<&Session>,
        current: &SessionRow,
    ) -> bool {
        let Self { context, client_id, .. } = self;
        match self.mode {
            Mode::SingleNode => {
                session.is_some_and(|old| groups::must_return_messages(context, client_id, old))
            }
            Mode::Cluster(_) => {
                context
                    .session_handles
                    .by_client(client_id.as_str())
                    .is_some_and(|handle| handle.is_persistent())
                    && (current.has_left_group() || groups::is_member(context, client_id))
                    && !groups::has_returned_messages(session, current)
            }
        }
    }

    /// Creates a claim that only moves the session to this node, so that this node can return the
    /// session's messages to their shared groups. `None` on a single node, which owns all sessions.
    pub(crate) fn preliminary_claim(self, claim: &SessionRow) -> Option<SessionRow> {
        match self.mode {
            Mode::SingleNode => None,
            Mode::Cluster(_) => Some(claim.clone().transfer_only()),
        }
    }

    /// Stores and evaluates a claim that expects to replace the row `current`.
    pub(crate) async fn try_claim(
        self,
        locked: &mut Locked<'_>,
        claim: SessionRow,
        current: Option<SessionRow>,
        deadline: Instant,
    ) -> Result<ClaimOutcome, ClaimError> {
        let Self { context, client_id, .. } = self;
        let has_too_many_wills = |row: &SessionRow| !wills::has_space(&row.pending_wills);
        if claim.will.is_some() && current.as_ref().is_some_and(has_too_many_wills) {
            return Err(ClaimError::Unavailable);
        }
        let claim = claim.expecting(current.as_ref().map(|current| current.epoch));
        match self.mode {
            Mode::SingleNode => {
                let result = evaluate_on_single_node(context, claim, current)?;
                let old = locked.session().as_ref();
                let (row, durability) = single_node_row(client_id, old, &result);
                self.append(row, durability, deadline).await?;
                // Delete nothing until the claim is confirmed: the old session survives a failed
                // claim, even if that claim is stored later.
                if let Some(old) = locked.session()
                    && !result.resumes()
                {
                    lifecycle::delete_subscription_rows(context, client_id, old);
                }
                Ok(ClaimOutcome::Applied(result))
            }
            Mode::Cluster(directory) => {
                let row = claim.row(client_id);
                let position = self.append(row, Durability::Durable, deadline).await?;
                match directory.take_claim_result(client_id, position) {
                    Some(result) => Ok(ClaimOutcome::Applied(result)),
                    None if directory.belongs_to_another_user(client_id, claim.owner.as_ref()) => {
                        Err(ClaimError::AnotherUser)
                    }
                    None => Ok(ClaimOutcome::Outdated(claim)),
                }
            }
        }
    }

    /// Appends the row of a claim, and waits until it is stored. If this fails, the row may still
    /// be stored later. If it is, a single node overwrites the claim with the session's current
    /// state. In a cluster, the late claim takes effect, and `ownership::finish_abandoned`
    /// completes it.
    async fn append(
        self,
        row: Row,
        durability: Durability,
        deadline: Instant,
    ) -> Result<Position, ClaimError> {
        let Self { context, client_id, .. } = self;
        let (callback, mut pending) = pending_append();
        context.tables.put(vec![row], durability, callback, 0);
        let outcome = timeout_at(deadline, pending.outcome()).await;
        match (outcome.unwrap_or(AppendOutcome::InDoubt), self.mode) {
            (AppendOutcome::Stored(position), _) => {
                fail_point::hit("claim.stored");
                return Ok(position);
            }
            (AppendOutcome::InDoubt, Mode::SingleNode) => {
                let context = Arc::clone(context);
                let client_id = client_id.clone();
                task::spawn("late claim", async move {
                    pending.outcome().await;
                    lifecycle::restore_row(&context, &client_id).await;
                });
            }
            (AppendOutcome::InDoubt, Mode::Cluster(_)) | (AppendOutcome::NotStored, _) => {}
        }
        Err(ClaimError::Unavailable)
    }

    /// Cleans up after a failed claim, and returns the error to report.
    pub(crate) fn handle_failure(
        self,
        locked: &mut Locked<'_>,
        identity: Option<&Arc<str>>,
        error: ClaimError,
    ) -> ClaimError {
        let Self { context, client_id, .. } = self;
        // The session survives the failed claim, so it must return messages to its shared groups
        // again when it ends. In a cluster, its queue stays closed to new group messages until the
        // next claim (see "Fences" in docs/decisions/010), but may still hold messages of groups
        // that had no other member.
        if let Some(session) = locked.session() {
            session.group_messages_returned = false;
        }
        match self.mode {
            Mode::SingleNode => {
                // The connection may have been closed to return messages to shared groups.
                lifecycle::mark_offline_after_failed_claim(context, client_id, locked);
                error
            }
            Mode::Cluster(directory) if directory.belongs_to_another_user(client_id, identity) => {
                ClaimError::AnotherUser
            }
            Mode::Cluster(_) => error,
        }
    }

    /// Waits until the queue of a resumed session contains all messages that precede the claim, and
    /// the nodes that owned the session before can no longer move messages out of the queue. On a
    /// single node, this returns at once.
    pub(crate) async fn wait_for_queue(self, row: &SessionRow) {
        let Self { context, client_id, .. } = self;
        if let Mode::Cluster(_) = self.mode {
            let queue = QueueKey::of(client_id, row.is_application());
            // The epoch is the offset of the claim in the log.
            context.progress.wait_routed(row.epoch + 1).await;
            context.queue_writer.wait_stored(&queue).await;
            context.groups.fence_earlier_owners(&queue, row.incarnation, row.epoch).await;
        }
    }
}

/// The limits that a CONNECT checks before it claims its session.
impl ClaimStore<'_> {
    /// Returns the memory that the client's existing session uses, or 0 if it has none.
    pub(crate) fn session_bytes(self, session: Option<&Session>) -> u64 {
        match self.mode {
            Mode::SingleNode => session.map_or(0, |session| session.permit.bytes()),
            Mode::Cluster(directory) => directory.bytes_of(self.client_id),
        }
    }

    /// In a cluster, whether the client already has a session that counts towards `limit`. Callers
    /// need this for sessions on other nodes, for which this node has no permit.
    pub(crate) fn is_counted_elsewhere(self, limit: SessionLimit) -> bool {
        let Mode::Cluster(directory) = self.mode else { return false };
        match limit {
            SessionLimit::Sessions => directory.epoch(self.client_id).is_some(),
            SessionLimit::Applications => {
                directory.get(self.client_id).is_some_and(|row| row.is_application())
            }
        }
    }

    /// Returns a permit that counts the session towards `limit`, unless the limit is reached.
    pub(crate) fn acquire_permit(
        self,
        limit: SessionLimit,
    ) -> Result<Arc<SessionPermit>, ReasonCode> {
        let Self { context, .. } = self;
        let (counter, max) = match limit {
            SessionLimit::Sessions => (&context.session_counter, context.config.sessions_limit),
            SessionLimit::Applications => {
                (&context.application_counter, context.config.application_clients_limit)
            }
        };
        let permit = match self.mode {
            Mode::SingleNode => counter.try_acquire(max),
            // The limit is enforced when the claim is read from the log. This check only avoids
            // writing claims that would be rejected.
            Mode::Cluster(directory) => {
                let is_allowed = self.is_counted_elsewhere(limit) || !directory.is_full(limit);
                is_allowed.then(|| counter.acquire())
            }
        };
        permit.map(Arc::new).ok_or_else(|| limit.reject())
    }
}

/// The steps that start the delivery of messages after a claim.
impl ClaimStore<'_> {
    /// Whether the queues are on another server, so that opening one can fail.
    pub(crate) fn has_remote_queues(self) -> bool {
        matches!(self.mode, Mode::Cluster(_))
    }

    /// Updates the session's handle, so that the dispatcher delivers to the claimed session.
    pub(crate) fn attach_to_routing(self, snapshot: SessionSnapshot) {
        let Self { context, client_id, .. } = self;
        match self.mode {
            Mode::SingleNode => {
                let handle = context.session_handles.ensure(client_id);
                if handle.is_persistent() != snapshot.persistent {
                    context.subscriptions.increase_version();
                }
                handle.set(snapshot);
            }
            // Only the outbox is missing: `table_observer` updated the rest of the handle when it
            // read the claim from the log.
            Mode::Cluster(_) => {
                if let (Some(handle), Some(outbox)) =
                    (context.session_handles.by_client(client_id.as_str()), snapshot.outbox)
                {
                    handle.attach(snapshot.incarnation, outbox);
                }
            }
        }
    }

    /// Whether another node has claimed the session since the claim with this epoch.
    pub(crate) fn is_claimed_elsewhere(self, epoch: u64) -> bool {
        let Mode::Cluster(directory) = self.mode else { return false };
        directory.epoch(self.client_id) != Some(epoch)
    }
}

/// Evaluates a claim on a single node, which has already checked the limits.
fn evaluate_on_single_node(
    context: &Context,
    claim: SessionRow,
    before: Option<SessionRow>,
) -> Result<ClaimResult, ClaimError> {
    let after = claim.evaluate(before.as_ref(), context.next_epoch());
    let after = after.ok_or(ClaimError::AnotherUser)?;
    // The incarnation of a session is the epoch of its first connection.
    let is_resumed = after.incarnation != after.epoch;
    // A new session that ends with its connection and has no Wills needs no durable row.
    let has_durable_row =
        after.expiry_s > 0 || is_resumed || after.will.is_some() || !after.pending_wills.is_empty();
    Ok(ClaimResult { before, after, has_durable_row, was_member: false, exceeded_limit: None })
}

/// Returns the row that stores the result of a claim on a single node. If the new session needs no
/// durable row, this deletes the durable row of the `old` session. If neither session has a durable
/// row, the claim is appended without a sync, because [`Context::next_epoch`] relies on every
/// connection appending a record.
fn single_node_row(
    client_id: &ClientId,
    old: Option<&Session>,
    result: &ClaimResult,
) -> (Row, Durability) {
    if result.has_durable_row {
        (result.after.row(client_id), Durability::Durable)
    } else if old.is_some_and(|old| old.has_durable_row) {
        (rows::tombstone(client_id), Durability::Durable)
    } else {
        (result.after.row(client_id), Durability::Unsynced)
    }
}
