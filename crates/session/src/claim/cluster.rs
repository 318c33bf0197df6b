//! Claims in a cluster. Other nodes may claim the session at the same time, so the node stores the
//! claim first. Every node evaluates the claim when it reads it from the log, and updates its
//! [`Directory`].

use std::sync::Arc;

use sluice_delivery::{SessionHandles, SessionSnapshot};
use sluice_mqtt::ClientId;
use sluice_routing::{GroupRedelivery, Progress, QueueWriter};
use sluice_storage::{AppendOutcome, Durability, QueueKey};
use tokio::time::Instant;

use super::store::{ClaimError, ClaimOutcome, ClaimStore, wait_for_claim};
use crate::client::request::ConnectRequest;
use crate::dependencies::Dependencies;
use crate::directory::{ClaimInProgress, Directory};
use crate::engine::BoxFuture;
use crate::lifecycle::groups::{GroupMembers, has_returned_messages};
use crate::row::claim::Claim;
use crate::row::format::{ClientDetails, SessionRow};
use crate::state::data::SessionData;
use crate::state::registry::Locked;
use crate::state::session::Session;
use crate::state::tables::TableWriter;

/// The [`ClaimStore`] of a cluster node.
pub(crate) struct ClusterClaims {
    directory: Arc<Directory>,
    members: Arc<GroupMembers>,
    tables: TableWriter,
    data: SessionData,
    session_handles: Arc<SessionHandles>,
    progress: Arc<Progress>,
    queue_writer: Arc<QueueWriter>,
    groups: GroupRedelivery,
}

impl ClusterClaims {
    pub(crate) fn new(
        dependencies: &Dependencies,
        directory: &Arc<Directory>,
        members: &Arc<GroupMembers>,
    ) -> Arc<Self> {
        Arc::new(Self {
            directory: Arc::clone(directory),
            members: Arc::clone(members),
            tables: TableWriter::new(dependencies),
            data: SessionData::new(dependencies),
            session_handles: Arc::clone(&dependencies.session_handles),
            progress: Arc::clone(&dependencies.progress),
            queue_writer: Arc::clone(&dependencies.queue_writer),
            groups: dependencies.groups.clone(),
        })
    }
}

impl ClaimStore for ClusterClaims {
    fn add_client_details(&self, claim: Claim, details: &dyn Fn() -> ClientDetails) -> Claim {
        claim.with_client(details())
    }

    fn begin_claim<'a>(&'a self, client_id: &'a ClientId) -> Option<ClaimInProgress<'a>> {
        Some(self.directory.begin_claim(client_id))
    }

    fn current_row(&self, client_id: &ClientId, _: Option<&Session>) -> Option<SessionRow> {
        self.directory.get(client_id)
    }

    fn must_return_messages(
        &self,
        client_id: &ClientId,
        session: Option<&Session>,
        current: &SessionRow,
    ) -> bool {
        self.session_handles
            .by_client(client_id.as_str())
            .is_some_and(|handle| handle.is_persistent())
            && (current.has_left_group() || self.members.is_member(client_id))
            && !has_returned_messages(session, current)
    }

    fn preliminary_claim(&self, claim: &Claim) -> Option<Claim> {
        Some(claim.clone().transfer_only())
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
                Some(result) => Ok(ClaimOutcome::Applied(result)),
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

    fn prepare_resume<'a>(
        &'a self,
        client_id: &'a ClientId,
        session: Option<&'a Session>,
        row: &'a SessionRow,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let queue = QueueKey::of(client_id, row.is_application());
            self.progress.wait_routed(row.epoch.claim_offset().next()).await;
            self.queue_writer.wait_stored(&queue).await;
            self.groups.fence_earlier_owners(&queue, row.incarnation, row.epoch).await;
            // This node may have taken over the session before its dispatcher reached the client's
            // last QoS 2 messages. By now, the dispatcher has read everything that precedes the
            // claim.
            if let Some(old) = session {
                self.data.add_open_exchanges(client_id, old);
            }
        })
    }

    fn set_will_permissions(&self, old: &mut Session, request: &ConnectRequest) {
        if old.grant.is_none() && old.owner.is_some() && old.owner.as_ref() == request.owner() {
            // This node does not know the permissions of a session from another node. Check its
            // Will against those of the new connection, which has the same identity (`owner`).
            old.grant.clone_from(&request.grant);
        }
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
