//! Removes the session of another user that must not keep a client out: if the session is offline and
//! holds nothing, or if a credential reserves the client ID for the newcomer.

use std::sync::Arc;

use sluice_delivery::SessionHandles;
use sluice_mqtt::ClientId;
use sluice_routing::Subscriptions;
use sluice_security::Security;
use sluice_storage::{NodeId, QueueInspector, QueueKey};

use crate::client::request::ConnectRequest;
use crate::dependencies::Dependencies;
use crate::engine::Engine;
use crate::lifecycle::commands::SessionCommands;
use crate::lifecycle::transitions::Lifecycle;
use crate::row::format::SessionRow;
use crate::state::registry::Registry;
use crate::state::session::Session;

pub(super) struct Eviction {
    node: NodeId,
    engine: Arc<dyn Engine>,
    commands: Arc<SessionCommands>,
    security: Arc<Security>,
    session_handles: Arc<SessionHandles>,
    subscriptions: Arc<Subscriptions>,
    queues: Arc<dyn QueueInspector>,
}

impl Eviction {
    pub(super) fn new(
        dependencies: &Dependencies,
        registry: &Arc<Registry>,
        engine: &Arc<dyn Engine>,
        lifecycle: &Arc<Lifecycle>,
    ) -> Self {
        Self {
            node: dependencies.node.clone(),
            engine: Arc::clone(engine),
            commands: SessionCommands::new(dependencies, registry, engine, lifecycle),
            security: Arc::clone(&dependencies.security),
            session_handles: Arc::clone(&dependencies.session_handles),
            subscriptions: Arc::clone(&dependencies.subscriptions),
            queues: Arc::clone(&dependencies.queues.inspect),
        }
    }

    /// The row of the client ID's session, if another user owns it. `local` is this node's session.
    pub(super) fn foreign_session(
        &self,
        request: &ConnectRequest,
        local: Option<&Session>,
    ) -> Option<SessionRow> {
        match local {
            Some(it) => it.belongs_to_another_user(request.owner()).then(|| it.row(&self.node.0)),
            None => self
                .engine
                .shared_row(&request.client_id)
                .filter(|row| row.belongs_to_another_user(request.owner())),
        }
    }

    /// Does nothing if the session may stay, or has been resumed meanwhile. The claim then fails, as
    /// it does if the removal fails.
    pub(super) async fn evict(&self, request: &ConnectRequest, row: &SessionRow) {
        let is_reserved = (request.grant.as_ref().zip(row.owner.as_ref()))
            .is_some_and(|(grant, owner)| self.security.judge.reserves_id_against(grant, owner));
        if is_reserved || self.holds_nothing(&request.client_id, row).await {
            let removed =
                self.commands.remove(request.client_id.as_str(), Some(row.epoch.get())).await;
            tracing::debug!(client_id = %request.client_id, ?removed, "removing another user's session");
        }
    }

    async fn holds_nothing(&self, client_id: &ClientId, row: &SessionRow) -> bool {
        let handle = self.session_handles.by_client(client_id.as_str());
        let queue = QueueKey::of(client_id, row.is_application());
        row.offline_since_ms.is_some()
            && row.will.is_none()
            && handle.is_none_or(|handle| self.subscriptions.count(handle.id()) == 0)
            && self.queues.summary(&queue, row.incarnation).await.is_ok_and(|it| it.messages == 0)
    }
}
