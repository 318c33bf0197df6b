//! The protocol that makes this node the owner of a session (docs/decisions/018). Clients and
//! integrations both use [`Claims::claim_session`]. [`ClaimStore`] contains the steps that differ
//! between a single node and a cluster.

use std::sync::Arc;

use sluice_delivery::SessionSnapshot;
use sluice_mqtt::ClientId;
use sluice_security::Security;
use sluice_storage::Epoch;
use sluice_telemetry::clock;
use tokio::time::{Instant, timeout_at};

use super::attempt::Attempt;
use super::store::{ClaimError, ClaimOutcome, ClaimStore};
use crate::config::Config;
use crate::dependencies::Dependencies;
use crate::directory::{ClaimResult, Directory};
use crate::engine::Engine;
use crate::lifecycle::groups::{GroupMembers, finish_return};
use crate::lifecycle::transitions::Lifecycle;
use crate::lifecycle::wills::inherit_wills;
use crate::row::claim::Claim;
use crate::row::format::SessionRow;
use crate::row::will::has_space;
use crate::state::deadlines::Deadlines;
use crate::state::registry::{Locked, Registry};
use crate::state::session::Session;

/// No connection has this epoch. While a claim is being stored, this is the only epoch that may
/// append to the log, which blocks the session's older connection.
const NO_EPOCH: Epoch = Epoch::MAX;

/// A claim that has taken effect.
pub(crate) struct StoredClaim {
    /// The client's previous session, which is no longer in the registry.
    pub(crate) old: Option<Session>,
    pub(crate) row: SessionRow,
    /// See [`Session::has_durable_row`].
    pub(crate) has_durable_row: bool,
}

/// Claims sessions for this node.
pub(crate) struct Claims {
    config: Config,
    store: Arc<dyn ClaimStore>,
    engine: Arc<dyn Engine>,
    registry: Arc<Registry>,
    lifecycle: Arc<Lifecycle>,
    members: Arc<GroupMembers>,
    security: Arc<Security>,
}

impl Claims {
    pub(crate) fn new(
        dependencies: &Dependencies,
        store: &Arc<dyn ClaimStore>,
        engine: &Arc<dyn Engine>,
        registry: &Arc<Registry>,
        lifecycle: &Arc<Lifecycle>,
        members: &Arc<GroupMembers>,
    ) -> Arc<Self> {
        Arc::new(Self {
            config: dependencies.config.clone(),
            store: Arc::clone(store),
            engine: Arc::clone(engine),
            registry: Arc::clone(registry),
            lifecycle: Arc::clone(lifecycle),
            members: Arc::clone(members),
            security: Arc::clone(&dependencies.security),
        })
    }

    pub(super) fn store(&self) -> &Arc<dyn ClaimStore> {
        &self.store
    }

    /// Claims a session. If this succeeds, the caller must put the new session into `locked`, and
    /// pass the old one to [`Lifecycle::displace`].
    pub(crate) async fn claim_session(
        &self,
        client_id: &ClientId,
        locked: &mut Locked<'_>,
        claim: Claim,
        mut attempt: Attempt<'_>,
        deadlines: Deadlines,
    ) -> Result<StoredClaim, ClaimError> {
        self.check_not_overtaken(client_id, locked, &mut attempt)?;
        let identity = claim.owner().cloned();
        let has_connection = claim.has_connection();

        // Stop the older connection from appending, so that none of its records follows the claim.
        if let Some(old) = locked.session() {
            old.inbound_state.set_appending_epoch(NO_EPOCH);
            self.engine.wait_for_appends(old, deadlines.hand_over).await;
        }

        // Store the claim. If that fails, the older connection may continue.
        let result = match self.store_claim(client_id, locked, claim, attempt, deadlines).await {
            Ok(result) => result,
            Err(error) => {
                if let Some(old) = locked.session() {
                    if let Some(conn) = &old.conn {
                        old.inbound_state = Arc::clone(&conn.inbound_state);
                    }
                    old.inbound_state.set_appending_epoch(old.epoch);
                    // The session survives the failed claim, so it must return messages to its
                    // shared groups again when it ends.
                    old.group_messages_returned = false;
                }
                return Err(self.store.handle_failure(client_id, locked, identity.as_ref(), error));
            }
        };

        // The claim has taken effect and cannot be undone. A failure now leaves the client offline.
        if let Some(limit) = result.exceeded_limit {
            let epoch = result.after.epoch;
            self.complete_offline(client_id, locked, result);
            // Otherwise, a crash after the refusal would leave the session and its Will behind.
            timeout_at(deadlines.claim, self.store.wait_until_withdrawn(client_id, epoch)).await?;
            return Err(ClaimError::Limit(limit));
        }

        if has_connection && result.resumes() {
            // A publish partition without a leader must not keep clients from their queues. Only
            // QoS 0 messages depend on this wait.
            drop(timeout_at(deadlines.claim, self.store.prepare_resume(client_id)).await);
        }

        Ok(self.take_previous(client_id, locked, result))
    }

    fn check_not_overtaken(
        &self,
        client_id: &ClientId,
        locked: &mut Locked<'_>,
        attempt: &mut Attempt<'_>,
    ) -> Result<(), ClaimError> {
        let owner_arrived_by = self.store.owner_arrived_by(client_id);
        let has_session = owner_arrived_by.is_some() || locked.session().is_some();
        // A node that is further behind than this refuses a client that has just changed nodes.
        let patience = self.config.claim_timeout / 2;
        if has_session && attempt.may_be_overtaken(owner_arrived_by, patience) {
            return Err(ClaimError::Overtaken);
        }
        Ok(())
    }

    /// Stores the claim, and returns its result.
    ///
    /// In a cluster, a claim has no effect if the log contains an earlier claim that this node did
    /// not know of. This function then retries, until the deadline or until the attempt may have
    /// been overtaken.
    async fn store_claim(
        &self,
        client_id: &ClientId,
        locked: &mut Locked<'_>,
        mut claim: Claim,
        mut attempt: Attempt<'_>,
        deadlines: Deadlines,
    ) -> Result<ClaimResult, ClaimError> {
        let deadline = deadlines.claim;
        let _claiming = self.store.begin_claim(client_id, attempt.arrived);
        loop {
            self.store.wait_for_other_node(client_id, &claim, deadlines).await;
            let current = self.store.current_row(client_id, locked.session().as_ref());
            if Instant::now() >= deadline {
                return Err(ClaimError::Unavailable);
            }
            // This must follow the read of the row: the claim has no effect on a later one.
            self.check_not_overtaken(client_id, locked, &mut attempt)?;

            // If the claim does not resume the session, the session's unacknowledged messages must
            // go back to their shared groups first, because a crash after the claim would lose
            // them.
            if let Some(row) = &current
                && !claim.would_resume(row)
                && let Some(old) = locked.session()
                && self.members.must_return_messages(client_id, old)
            {
                // The client must not acknowledge messages that are returned to the group.
                self.lifecycle.close_connection(client_id, old);
                timeout_at(deadline, self.members.return_messages(client_id, old)).await?;
                // The session has changed, so read its row again.
                continue;
            }

            // An earlier CONNECT may have timed out while it was returning messages to shared
            // groups. Wait until they have been returned.
            if let Some(old) = locked.session() {
                timeout_at(deadline, finish_return(old)).await?;
            }
            match self.try_claim(client_id, locked, claim, current, deadline).await? {
                ClaimOutcome::Applied(result) => return Ok(result),
                ClaimOutcome::Outdated(outdated) => claim = outdated,
            }
        }
    }

    /// Makes one attempt to replace the row `current`.
    async fn try_claim(
        &self,
        client_id: &ClientId,
        locked: &mut Locked<'_>,
        claim: Claim,
        current: Option<SessionRow>,
        deadline: Instant,
    ) -> Result<ClaimOutcome, ClaimError> {
        let is_full = |row: &SessionRow| {
            row.report.is_full() || (claim.has_will() && !has_space(&row.pending_wills))
        };
        if current.as_ref().is_some_and(is_full) {
            return Err(ClaimError::Unavailable);
        }
        let claim = claim.expecting(current.as_ref().map(|current| current.epoch));
        self.store.try_claim(client_id, locked.session().as_ref(), claim, current, deadline).await
    }

    /// Claims a session that has no connection, such as that of an integration, and creates it if
    /// necessary. The claim must have an offline time.
    pub(crate) async fn claim_offline(
        &self,
        client_id: &ClientId,
        locked: &mut Locked<'_>,
        claim: Claim,
    ) -> Result<(), ClaimError> {
        let claim = self.store.prepare_claim(claim, locked.session().as_ref(), None);
        let deadlines = Deadlines::from_now(&self.config);
        let mut never = || false;
        let attempt = Attempt { arrived: Instant::now(), is_abandoned: &mut never };
        let claimed = self.claim_session(client_id, locked, claim, attempt, deadlines).await?;
        let snapshot = SessionSnapshot {
            incarnation: claimed.row.incarnation,
            persistent: true,
            application: claimed.row.is_application(),
            outbox: None,
        };
        self.store.attach_to_routing(client_id, snapshot);
        self.insert_offline_session(client_id, locked, claimed);
        Ok(())
    }

    /// In a cluster, handles a claim that was stored after its caller stopped waiting for it.
    pub(crate) fn finish_abandoned(
        &self,
        directory: &Directory,
        client_id: &ClientId,
        locked: &mut Locked<'_>,
    ) {
        let Some(result) = directory.take_abandoned_claim(client_id) else { return };
        self.complete_offline(client_id, locked, result);
    }

    /// Removes the replaced session from the registry, and returns it with the claim. If the
    /// registry does not have that session, or has it with an outdated epoch, the session is
    /// rebuilt from its row instead.
    fn take_previous(
        &self,
        client_id: &ClientId,
        locked: &mut Locked<'_>,
        ClaimResult { before, after, has_durable_row, .. }: ClaimResult,
    ) -> StoredClaim {
        let local_epoch = locked.session().as_ref().map(|session| session.epoch);
        let old = if local_epoch == before.as_ref().map(|row| row.epoch) {
            locked.session().take()
        } else {
            self.lifecycle.leave_to_other_node(client_id, locked);
            before.map(|row| self.lifecycle.session_of_other_node(client_id, row))
        };
        StoredClaim { old, row: after, has_durable_row }
    }

    /// Completes a stored claim without a connection, for example because the CONNECT has failed.
    /// The session then belongs to this node, and its client is offline. If the claim exceeds the
    /// limit on sessions or on APPLICATION clients, the session ends, along with any session that
    /// existed before the claim.
    fn complete_offline(
        &self,
        client_id: &ClientId,
        locked: &mut Locked<'_>,
        mut result: ClaimResult,
    ) {
        if result.exceeded_limit.is_some() {
            result.after.expiry_s = 0;
        }
        let claimed = self.take_previous(client_id, locked, result);
        self.insert_offline_session(client_id, locked, claimed);
    }

    /// Replaces the old session with the claimed one, whose client is offline.
    fn insert_offline_session(
        &self,
        client_id: &ClientId,
        locked: &mut Locked<'_>,
        StoredClaim { old, mut row, .. }: StoredClaim,
    ) {
        let resumes = old.as_ref().is_some_and(|old| old.incarnation == row.incarnation);
        row.offline_since_ms = Some(clock::wall_ms());
        // The client has not received CONNACK, so its Will was not accepted.
        row.will = None;
        // The QoS 2 exchanges are not inherited, because the old connection may still have appends
        // that the dispatcher will ignore.
        let mut session = self.registry.existing_session(client_id, row);
        if let Some(old) = &old {
            inherit_wills(client_id, &mut session, old, &self.security);
        }
        *locked.session() = Some(session);
        self.lifecycle.displace(client_id, old, resumes);
        self.lifecycle.handle_offline_session(client_id, locked, true);
        self.members.client_disconnected(client_id);
    }
}
