//! The steps of a claim that differ between a single node and a cluster (docs/decisions/018).
//! `protocol` and `connect` run them.

use std::sync::Arc;

use sluice_delivery::SessionSnapshot;
use sluice_mqtt::ClientId;
use sluice_storage::{AppendOutcome, Epoch, PendingAppend};
use sluice_telemetry::fail_point;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout_at};

use crate::client::request::ConnectRequest;
use crate::directory::{ClaimInProgress, ClaimResult};
use crate::engine::BoxFuture;
use crate::row::claim::Claim;
use crate::row::format::SessionRow;
use crate::state::counter::SessionLimit;
use crate::state::deadlines::Deadlines;
use crate::state::registry::Locked;
use crate::state::session::Session;

/// Why a claim has failed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ClaimError {
    /// Storage has failed, the deadline has passed, or too many Wills or events wait to be stored.
    Unavailable,
    /// The session belongs to another identity.
    AnotherUser,
    /// The session may belong to a later attempt of the client.
    Overtaken,
    Limit(SessionLimit),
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
    Outdated(Claim),
}

/// Reads the rows of sessions, and stores claims for them. The methods are in the order in which a
/// CONNECT uses them.
pub(crate) trait ClaimStore: Send + Sync {
    /// Adds what other nodes need to know to a claim. `session` is the locked session. An
    /// integration has no `request`.
    fn prepare_claim(
        &self,
        claim: Claim,
        session: Option<&Session>,
        request: Option<&ConnectRequest>,
    ) -> Claim;

    /// See `Directory::arrived_by`.
    fn owner_arrived_by(&self, client_id: &ClientId) -> Option<Instant>;

    /// See `Directory::begin_claim`.
    fn begin_claim<'a>(
        &'a self,
        client_id: &'a ClientId,
        arrived: Instant,
    ) -> Option<ClaimInProgress<'a>>;

    /// Waits for the node to which the client still appears to be connected. The client may have
    /// just sent it a DISCONNECT, which determines what happens to the Will and the session
    /// (MQTT-3.14.4-3).
    fn wait_for_other_node<'a>(
        &'a self,
        client_id: &'a ClientId,
        claim: &'a Claim,
        deadlines: Deadlines,
    ) -> BoxFuture<'a, ()>;

    /// Returns the row that a claim would replace. `session` is the locked session.
    fn current_row(&self, client_id: &ClientId, session: Option<&Session>) -> Option<SessionRow>;

    /// Stores and evaluates a claim that expects to replace the row `current`. `session` is the
    /// locked session. If this fails, the claim may still be stored later.
    fn try_claim<'a>(
        &'a self,
        client_id: &'a ClientId,
        session: Option<&'a Session>,
        claim: Claim,
        current: Option<SessionRow>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<ClaimOutcome, ClaimError>>;

    /// Cleans up after a failed claim, and returns the error to report.
    fn handle_failure(
        &self,
        client_id: &ClientId,
        locked: &mut Locked<'_>,
        identity: Option<&Arc<str>>,
        error: ClaimError,
    ) -> ClaimError;

    /// Waits until the log shows that the session of a claim beyond a limit ends.
    fn wait_until_withdrawn<'a>(
        &'a self,
        client_id: &'a ClientId,
        epoch: Epoch,
    ) -> BoxFuture<'a, ()>;

    /// Waits until new messages for a resumed session are routed to this node.
    fn prepare_resume<'a>(&'a self, client_id: &'a ClientId) -> BoxFuture<'a, ()>;

    /// Updates the session's handle, so that the dispatcher delivers to the claimed session.
    fn attach_to_routing(&self, client_id: &ClientId, snapshot: SessionSnapshot);
}

/// Waits for the append of a claim. After the deadline, the append counts as in doubt.
pub(super) async fn wait_for_claim(
    pending: &mut PendingAppend,
    deadline: Instant,
) -> AppendOutcome {
    let outcome = timeout_at(deadline, pending.outcome()).await.unwrap_or(AppendOutcome::InDoubt);
    if let AppendOutcome::Stored(_) = outcome {
        fail_point::hit("claim.stored");
    }
    outcome
}
