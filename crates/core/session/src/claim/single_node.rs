//! Claims on a single node. The locked session is always current, so the node evaluates a claim
//! first, and then stores the result.

use std::sync::Arc;

use sluice_delivery::{SessionHandles, SessionSnapshot};
use sluice_mqtt::ClientId;
use sluice_routing::Subscriptions;
use sluice_storage::{AppendOutcome, Durability, Epoch, NodeId, PendingAppend, Row};
use sluice_telemetry::task;
use tokio::time::Instant;

use super::store::{ClaimError, ClaimOutcome, ClaimStore, wait_for_claim};
use crate::client::request::ConnectRequest;
use crate::dependencies::Dependencies;
use crate::directory::{ClaimInProgress, ClaimResult};
use crate::engine::BoxFuture;
use crate::engine::single_node::SingleNode;
use crate::lifecycle::transitions::Lifecycle;
use crate::row::claim::Claim;
use crate::row::format::{SessionRow, tombstone};
use crate::state::deadlines::Deadlines;
use crate::state::registry::Locked;
use crate::state::session::Session;
use crate::state::tables::TableWriter;

/// The [`ClaimStore`] of a single node.
pub(crate) struct SingleNodeClaims {
    node: NodeId,
    engine: Arc<SingleNode>,
    lifecycle: Arc<Lifecycle>,
    tables: TableWriter,
    session_handles: Arc<SessionHandles>,
    subscriptions: Arc<Subscriptions>,
}

impl SingleNodeClaims {
    pub(crate) fn new(
        dependencies: &Dependencies,
        engine: Arc<SingleNode>,
        lifecycle: &Arc<Lifecycle>,
    ) -> Arc<Self> {
        Arc::new(Self {
            node: dependencies.node.clone(),
            engine,
            lifecycle: Arc::clone(lifecycle),
            tables: TableWriter::new(dependencies),
            session_handles: Arc::clone(&dependencies.session_handles),
            subscriptions: Arc::clone(&dependencies.subscriptions),
        })
    }

    /// Evaluates a claim. The caller has already checked the limits.
    fn evaluate(
        &self,
        claim: Claim,
        before: Option<SessionRow>,
    ) -> Result<ClaimResult, ClaimError> {
        let after = claim.evaluate(before.as_ref(), self.engine.next_epoch());
        let after = after.ok_or(ClaimError::AnotherUser)?;
        // The incarnation of a session is the epoch of its first connection.
        let is_resumed = after.incarnation.first_epoch() != after.epoch;
        // A new session that ends with its connection and has nothing to publish needs no durable
        // row.
        let has_durable_row = after.expiry_s > 0
            || is_resumed
            || after.will.is_some()
            || !after.pending_wills.is_empty()
            || !after.report.is_empty();
        Ok(ClaimResult { before, after, has_durable_row, exceeded_limit: None })
    }

    /// Overwrites a claim that is in doubt with the session's current state, once its append has
    /// ended.
    fn overwrite_late_claim(&self, client_id: &ClientId, mut pending: PendingAppend) {
        let engine = Arc::clone(&self.engine);
        let client_id = client_id.clone();
        task::spawn("late claim", async move {
            pending.outcome().await;
            engine.restore_row(client_id).await;
        });
    }
}

impl ClaimStore for SingleNodeClaims {
    fn prepare_claim(
        &self,
        claim: Claim,
        _: Option<&Session>,
        _: Option<&ConnectRequest>,
    ) -> Claim {
        claim
    }

    fn owner_arrived_by(&self, _: &ClientId) -> Option<Instant> {
        None
    }

    fn begin_claim<'a>(&'a self, _: &'a ClientId, _: Instant) -> Option<ClaimInProgress<'a>> {
        None
    }

    fn wait_for_other_node<'a>(
        &'a self,
        _: &'a ClientId,
        _: &'a Claim,
        _: Deadlines,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }

    fn current_row(&self, _: &ClientId, session: Option<&Session>) -> Option<SessionRow> {
        let session = session?;
        let mut row = session.row(&self.node.0);
        // An expired session cannot be resumed, and any identity may replace it. The row
        // has to say so, because `Claim::evaluate` does not check the expiry.
        if session.has_expired() {
            row.expiry_s = 0;
            row.owner = None;
        }
        Some(row)
    }

    fn try_claim<'a>(
        &'a self,
        client_id: &'a ClientId,
        session: Option<&'a Session>,
        claim: Claim,
        current: Option<SessionRow>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<ClaimOutcome, ClaimError>> {
        Box::pin(async move {
            let result = self.evaluate(claim, current)?;
            let (row, durability) = result_row(client_id, session, &result);
            let mut pending = self.tables.begin_put(vec![row], durability);
            match wait_for_claim(&mut pending, deadline).await {
                AppendOutcome::Stored(_) => {}
                AppendOutcome::NotStored => return Err(ClaimError::Unavailable),
                AppendOutcome::InDoubt => {
                    self.overwrite_late_claim(client_id, pending);
                    return Err(ClaimError::Unavailable);
                }
            }
            // Delete nothing until the claim is confirmed: the old session survives a failed claim,
            // even if that claim is stored later.
            if let Some(old) = session
                && !result.resumes()
            {
                self.engine.delete_subscription_rows(client_id, old);
            }
            self.engine.count_for_quotas(client_id, &result.after);
            Ok(ClaimOutcome::Applied(result))
        })
    }

    fn handle_failure(
        &self,
        client_id: &ClientId,
        locked: &mut Locked<'_>,
        _: Option<&Arc<str>>,
        error: ClaimError,
    ) -> ClaimError {
        // The connection may have been closed to return messages to shared groups.
        self.lifecycle.mark_offline_after_failed_claim(client_id, locked);
        error
    }

    fn wait_until_withdrawn<'a>(&'a self, _: &'a ClientId, _: Epoch) -> BoxFuture<'a, ()> {
        // A single node checks the limits before it stores a claim.
        Box::pin(async {})
    }

    fn prepare_resume<'a>(&'a self, _: &'a ClientId) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }

    fn attach_to_routing(&self, client_id: &ClientId, snapshot: SessionSnapshot) {
        let handle = self.session_handles.ensure(client_id);
        if handle.is_persistent() != snapshot.persistent {
            self.subscriptions.increase_version();
        }
        handle.set(snapshot);
    }
}

/// Returns the row that stores the result of a claim on a single node. If the new session needs no
/// durable row, this deletes the durable row of the `old` session. If neither session has a durable
/// row, the claim is appended without a sync, because [`SingleNode::next_epoch`] relies on every
/// connection appending a record.
fn result_row(
    client_id: &ClientId,
    old: Option<&Session>,
    result: &ClaimResult,
) -> (Row, Durability) {
    if result.has_durable_row {
        (result.after.row(client_id), Durability::Durable)
    } else if old.is_some_and(|old| old.has_durable_row) {
        (tombstone(client_id), Durability::Durable)
    } else {
        (result.after.row(client_id), Durability::Unsynced)
    }
}
