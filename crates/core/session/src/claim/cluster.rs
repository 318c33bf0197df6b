//! Claims in a cluster. Other nodes may claim the session at the same time, so the node stores the
//! claim first. Every node evaluates the claim when it reads it from the log, and updates its
//! [`Directory`].

use std::sync::Arc;
use std::time::Duration;

use sluice_delivery::{SessionHandles, SessionSnapshot};
use sluice_mqtt::ClientId;
use sluice_routing::Subscriptions;
use sluice_security::Security;
use sluice_storage::{AppendOutcome, Durability, Epoch};
use tokio::time::{Instant, sleep, timeout_at};

use super::store::{ClaimError, ClaimOutcome, ClaimStore, wait_for_claim};
use crate::client::request::ConnectRequest;
use crate::dependencies::Dependencies;
use crate::directory::{ClaimInProgress, Directory};
use crate::engine::BoxFuture;
use crate::lifecycle::wills::{count_denied, is_denied};
use crate::row::claim::{Claim, has_denied_will};
use crate::row::format::{SessionCommand, SessionRow};
use crate::row::updates::command_row;
use crate::state::deadlines::Deadlines;
use crate::state::registry::Locked;
use crate::state::session::Session;
use crate::state::tables::TableWriter;

/// How often to check whether a session's row has changed. The interval grows, because all clients
/// of a failed node wait at the same time.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The [`ClaimStore`] of a cluster node.
pub(crate) struct ClusterClaims {
    directory: Arc<Directory>,
    tables: TableWriter,
    session_handles: Arc<SessionHandles>,
    subscriptions: Arc<Subscriptions>,
    security: Arc<Security>,
}

impl ClusterClaims {
    pub(crate) fn new(dependencies: &Dependencies, directory: &Arc<Directory>) -> Arc<Self> {
        Arc::new(Self {
            directory: Arc::clone(directory),
            tables: TableWriter::new(dependencies),
            session_handles: Arc::clone(&dependencies.session_handles),
            subscriptions: Arc::clone(&dependencies.subscriptions),
            security: Arc::clone(&dependencies.security),
        })
    }

    /// Returns the epoch of the client's previous connection, if it may no longer publish its Will.
    fn denied_will(&self, session: Option<&Session>, request: &ConnectRequest) -> Option<Epoch> {
        let row = self.directory.get(&request.client_id)?;
        let session = session.filter(|session| session.epoch == row.epoch);
        // For a session from another node, this node has no answer of the login database. That for
        // the new connection applies instead, if it has the same identity.
        let is_same_identity = row.owner.is_some() && row.owner.as_ref() == request.owner();
        let new_grant = request.grant.as_ref().filter(|_| is_same_identity);
        let grant = session.and_then(|session| session.grant.as_ref()).or(new_grant);
        let (will, grant) = (row.will.as_deref()?, grant.map(Arc::as_ref));
        is_denied(&request.client_id, will, grant, &self.security).then_some(row.epoch)
    }
}

impl ClaimStore for ClusterClaims {
    fn prepare_claim(
        &self,
        claim: Claim,
        session: Option<&Session>,
        request: Option<&ConnectRequest>,
    ) -> Claim {
        let details = request.map(ConnectRequest::client_details).unwrap_or_default();
        let denied = request.and_then(|request| self.denied_will(session, request));
        claim.with_client(details).stamped(denied)
    }

    fn owner_arrived_by(&self, client_id: &ClientId) -> Option<Instant> {
        self.directory.arrived_by(client_id)
    }

    fn begin_claim<'a>(
        &'a self,
        client_id: &'a ClientId,
        arrived: Instant,
    ) -> Option<ClaimInProgress<'a>> {
        Some(self.directory.begin_claim(client_id, arrived))
    }

    fn wait_for_other_node<'a>(
        &'a self,
        client_id: &'a ClientId,
        claim: &'a Claim,
        deadlines: Deadlines,
    ) -> BoxFuture<'a, ()> {
        let wait = async move {
            let (mut asked, mut pause) = (None, MIN_POLL_INTERVAL);
            while let Some(row) = self.directory.get(client_id)
                && self.directory.is_connected_elsewhere(&row)
                && !row.belongs_to_another_user(claim.owner())
            {
                let is_silent = self.directory.peers().is_silent(&row.node);
                if !is_silent && asked != Some(row.epoch) {
                    let request = command_row(client_id, row.epoch, SessionCommand::HandOver);
                    asked = self.tables.put_durably(request).await.map(|_| row.epoch);
                } else if Instant::now() >= deadlines.disconnect
                    // Until that deadline, a DISCONNECT may still be on its way to the other node.
                    && (row.command.is_none() || is_silent)
                {
                    return;
                }
                sleep(pause).await;
                pause = (pause * 3 / 2).min(MAX_POLL_INTERVAL);
            }
        };
        Box::pin(async move { drop(timeout_at(deadlines.hand_over, wait).await) })
    }

    fn current_row(&self, client_id: &ClientId, _: Option<&Session>) -> Option<SessionRow> {
        self.directory.get(client_id).map(SessionRow::without_due_wills)
    }

    fn try_claim<'a>(
        &'a self,
        client_id: &'a ClientId,
        _: Option<&'a Session>,
        claim: Claim,
        _: Option<SessionRow>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<ClaimOutcome, ClaimError>> {
        Box::pin(async move {
            let mut pending =
                self.tables.begin_put(vec![claim.row(client_id)], Durability::Durable);
            let AppendOutcome::Stored(position) = wait_for_claim(&mut pending, deadline).await
            else {
                // If the claim is stored later, it takes effect, and `Claims::finish_abandoned`
                // completes it.
                return Err(ClaimError::Unavailable);
            };
            match self.directory.take_claim_result(client_id, position) {
                Some(result) => {
                    if let Some(old) = &result.before
                        && let Some(will) = &old.will
                        && has_denied_will(old, &result.after)
                    {
                        count_denied(client_id, will);
                    }
                    Ok(ClaimOutcome::Applied(result))
                }
                None if self.directory.belongs_to_another_user(client_id, claim.owner()) => {
                    Err(ClaimError::AnotherUser)
                }
                None => Ok(ClaimOutcome::Outdated(claim)),
            }
        })
    }

    fn handle_failure(
        &self,
        client_id: &ClientId,
        _: &mut Locked<'_>,
        identity: Option<&Arc<str>>,
        error: ClaimError,
    ) -> ClaimError {
        if self.directory.belongs_to_another_user(client_id, identity) {
            ClaimError::AnotherUser
        } else {
            error
        }
    }

    fn wait_until_withdrawn<'a>(
        &'a self,
        client_id: &'a ClientId,
        epoch: Epoch,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let mut pause = MIN_POLL_INTERVAL;
            while self.directory.get(client_id).is_some_and(|row| {
                row.epoch == epoch && (row.offline_since_ms.is_none() || row.expiry_s > 0)
            }) {
                sleep(pause).await;
                pause = (pause * 3 / 2).min(MAX_POLL_INTERVAL);
            }
        })
    }

    fn prepare_resume<'a>(&'a self, client_id: &'a ClientId) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let handle = self.session_handles.by_client(client_id.as_str());
            if handle.is_some_and(|handle| self.subscriptions.count(handle.id()) > 0) {
                self.tables.wait_until_in_effect().await;
            }
        })
    }

    fn attach_to_routing(&self, client_id: &ClientId, snapshot: SessionSnapshot) {
        // Only the outbox is missing: `engine::observer` updated the rest of the handle when it
        // read the claim from the log.
        if let (Some(handle), Some(outbox)) =
            (self.session_handles.by_client(client_id.as_str()), snapshot.outbox)
        {
            handle.attach(snapshot.incarnation, outbox);
        }
    }
}
