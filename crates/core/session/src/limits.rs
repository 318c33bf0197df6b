//! Applies the limits on the number and the memory of sessions.

use std::sync::Arc;

use sluice_limits::{Growth, PendingShare};
use sluice_mqtt::{ClientId, ReasonCode};
use sluice_routing::Subscriptions;
use sluice_telemetry::{Throttle, clock};

use crate::client::request::ConnectRequest;
use crate::config::Config;
use crate::dependencies::Dependencies;
use crate::engine::Engine;
use crate::row::will::MAX_PENDING_WILLS;
use crate::state::counter::{SessionLimit, SessionPermit};
use crate::state::quotas::shares::AllShares;
use crate::state::session::{Session, memory_of};

// These throttle the log lines about rejected clients.
static MEMORY_LOG: Throttle = Throttle::per_minute();
static PLAN_LOG: Throttle = Throttle::per_minute();

/// The permits that count a session towards the node's limits for as long as the session exists.
pub(crate) struct Permits {
    pub(crate) session: Arc<SessionPermit>,
    pub(crate) application: Option<Arc<SessionPermit>>,
    _room: Room,
}

/// Keeps room in the shares of the client's tenant until its claim is stored.
struct Room {
    sessions: PendingShare,
    applications: PendingShare,
    memory: PendingShare,
}

/// Decides whether there is space for a new session or subscription.
pub(crate) struct SessionLimits {
    config: Config,
    engine: Arc<dyn Engine>,
    subscriptions: Arc<Subscriptions>,
    shares: Arc<AllShares>,
}

impl SessionLimits {
    pub(crate) fn new(
        dependencies: &Dependencies,
        engine: &Arc<dyn Engine>,
        shares: &Arc<AllShares>,
    ) -> Self {
        Self {
            config: dependencies.config.clone(),
            engine: Arc::clone(engine),
            subscriptions: Arc::clone(&dependencies.subscriptions),
            shares: Arc::clone(shares),
        }
    }

    /// Returns how much of `mqtt.sessions-max-bytes` is left for new sessions and subscriptions.
    /// Clients that are checked at the same time may together exceed the limit slightly.
    pub(crate) fn free_bytes(&self) -> u64 {
        let Some(max) = self.config.sessions_max_bytes.get() else { return u64::MAX };
        max.total.saturating_sub(self.engine.bytes() + self.subscriptions.bytes())
    }

    /// Returns the permits for a CONNECT. `existing` is the session that it would replace.
    pub(crate) fn acquire(
        &self,
        request: &ConnectRequest,
        existing: Option<&Session>,
    ) -> Result<Permits, ReasonCode> {
        let mut room = Room {
            sessions: self.shares.sessions.begin(&request.client_id),
            applications: self.shares.applications.begin(&request.client_id),
            memory: self.shares.memory.begin(&request.client_id),
        };
        Ok(Permits {
            session: self.session_permit(request, existing, &mut room)?,
            application: self.application_permit(request, existing, &mut room)?,
            _room: room,
        })
    }

    /// Returns the permit of the existing session, or one for a new session if the limits allow it.
    fn session_permit(
        &self,
        request: &ConnectRequest,
        existing: Option<&Session>,
        room: &mut Room,
    ) -> Result<Arc<SessionPermit>, ReasonCode> {
        let client_id = &request.client_id;
        let bytes = memory_of(client_id, request.will.as_deref());
        let existing_bytes = self.engine.bytes_of(client_id, existing);
        let added = bytes.saturating_sub(existing_bytes);
        if added > self.free_bytes() {
            if let Some(suppressed) = MEMORY_LOG.ready() {
                let text = "rejecting new sessions: mqtt.sessions-max-bytes is reached";
                tracing::warn!(suppressed, "{text}");
            }
            return Err(SessionLimit::Sessions.reject());
        }
        let max_bytes = self.config.sessions_max_bytes.get().map(|max| max.total);
        let growth = if existing_bytes > 0 { Growth::OfExisting } else { Growth::New };
        if !room.memory.try_add(added, max_bytes, growth) {
            return Err(SessionLimit::Sessions.reject());
        }
        if let Some(existing) = existing {
            // Do not update the permit's byte count yet, because the claim may still be refused.
            // The list of pending Wills needs a free slot, because the take-over may add the older
            // connection's Will to it.
            let can_add_will = existing.pending_wills.len() < MAX_PENDING_WILLS;
            return can_add_will
                .then(|| Arc::clone(&existing.permit))
                .ok_or(ReasonCode::ServerUnavailable);
        }
        if self.config.new_sessions_until_ms.is_some_and(|until_ms| clock::wall_ms() >= until_ms)
            && !self.engine.is_counted_elsewhere(client_id, SessionLimit::Sessions)
        {
            // The plan is the signed license file (docs/limits.md).
            if let Some(suppressed) = PLAN_LOG.ready() {
                tracing::error!(suppressed, "rejecting new sessions: the plan has expired");
            }
            return Err(SessionLimit::Sessions.reject());
        }
        let permit = self.acquire_permit(client_id, SessionLimit::Sessions, &mut room.sessions)?;
        permit.set_bytes(bytes);
        Ok(permit)
    }

    /// Like [`Self::session_permit`], for `mqtt.application-clients-limit`. Reuses the permit of
    /// the existing session, if it has one. Otherwise, returns `None` if the client is a DEVICE
    /// client or resumes the session, because a resumed session keeps its type.
    fn application_permit(
        &self,
        request: &ConnectRequest,
        existing: Option<&Session>,
        room: &mut Room,
    ) -> Result<Option<Arc<SessionPermit>>, ReasonCode> {
        if let Some(permit) = existing.and_then(|existing| existing.application.clone()) {
            return Ok(Some(permit));
        }
        let resumes = !request.clean_start && existing.is_some_and(Session::is_resumable);
        if !request.application || resumes {
            return Ok(None);
        }
        self.acquire_permit(&request.client_id, SessionLimit::Applications, &mut room.applications)
            .map(Some)
    }

    /// Returns a permit that counts the session towards `limit`, unless the limit is reached.
    fn acquire_permit(
        &self,
        client_id: &ClientId,
        limit: SessionLimit,
        share: &mut PendingShare,
    ) -> Result<Arc<SessionPermit>, ReasonCode> {
        let max = match limit {
            SessionLimit::Sessions => self.config.sessions_limit.get(),
            SessionLimit::Applications => self.config.application_clients_limit.get(),
        };
        if !self.engine.is_counted_elsewhere(client_id, limit)
            && !share.try_add(1, max, Growth::New)
        {
            return Err(limit.reject());
        }
        let permit = self.engine.try_acquire_permit(client_id, limit, max);
        permit.map(Arc::new).ok_or_else(|| limit.reject())
    }
}
