//! Disconnects clients and deletes sessions, on whichever node has them.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sluice_mqtt::ClientId;
use sluice_storage::{Epoch, is_integration};

use super::transitions::Lifecycle;
use crate::dependencies::Dependencies;
use crate::engine::Engine;
use crate::row::format::{SessionCommand, SessionRow};
use crate::row::updates::command_row;
use crate::state::registry::Registry;
use crate::state::session::Session;
use crate::state::tables::TableWriter;

/// How often to check whether a disconnect or the removal of a session has taken effect.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Why a client could not be disconnected, or its session could not be deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionError {
    NotFound,
    /// Storage, or the node that owns the session, did not respond in time.
    Unavailable,
}

/// Executes a command on this node, or sends it to the node that owns the session.
pub struct SessionCommands {
    registry: Arc<Registry>,
    engine: Arc<dyn Engine>,
    lifecycle: Arc<Lifecycle>,
    tables: TableWriter,
    append_timeout: Duration,
}

impl SessionCommands {
    pub(crate) fn new(
        dependencies: &Dependencies,
        registry: &Arc<Registry>,
        engine: &Arc<dyn Engine>,
        lifecycle: &Arc<Lifecycle>,
    ) -> Arc<Self> {
        Arc::new(Self {
            registry: Arc::clone(registry),
            engine: Arc::clone(engine),
            lifecycle: Arc::clone(lifecycle),
            tables: TableWriter::new(dependencies),
            append_timeout: dependencies.config.append_timeout,
        })
    }

    /// Ends the client's connection with 0x98 (Administrative action). Fails if the client is not
    /// connected, or if `session_id` is given and differs from `SessionView::session_id`.
    pub async fn disconnect(
        &self,
        client_id: &str,
        session_id: Option<u64>,
    ) -> Result<(), SessionError> {
        let client_id = ClientId::new(client_id);
        let mut locked = self.registry.lock(&client_id).await;
        let Some(session) = locked.session() else {
            drop(locked);
            return self.send_command(&client_id, session_id, SessionCommand::Disconnect).await;
        };
        if matches_id(session, session_id) && session.disconnect() {
            Ok(())
        } else {
            Err(SessionError::NotFound)
        }
    }

    /// Ends the session and deletes its data. A connected client is disconnected with 0x98 first.
    /// Fails if the session does not exist, or if `session_id` is given and differs from
    /// `SessionView::session_id`. Also fails for the session of an integration, which is only
    /// deleted together with the integration.
    pub async fn remove(
        &self,
        client_id: &str,
        session_id: Option<u64>,
    ) -> Result<(), SessionError> {
        if is_integration(client_id) {
            return Err(SessionError::NotFound);
        }
        self.remove_session(client_id, session_id).await
    }

    pub(crate) async fn remove_session(
        &self,
        client_id: &str,
        session_id: Option<u64>,
    ) -> Result<(), SessionError> {
        let client_id = ClientId::new(client_id);
        let mut locked = self.registry.lock(&client_id).await;
        let Some(session) = locked.session() else {
            drop(locked);
            return self.send_command(&client_id, session_id, SessionCommand::Remove).await;
        };
        if !matches_id(session, session_id) {
            return Err(SessionError::NotFound);
        }
        let epoch = session.epoch;
        self.lifecycle.remove(&client_id, &mut locked);
        drop(locked);
        let removed = self.wait_until_removed(&client_id, epoch);
        let removed = tokio::time::timeout(self.append_timeout, removed).await;
        removed.map_err(|_| SessionError::Unavailable)
    }

    /// Sends a command to the node that owns the session, through the log, and waits until it is
    /// executed.
    async fn send_command(
        &self,
        client_id: &ClientId,
        session_id: Option<u64>,
        command: SessionCommand,
    ) -> Result<(), SessionError> {
        let executed = self.repeat_command_until_executed(client_id, session_id, command);
        let executed = tokio::time::timeout(self.append_timeout, executed).await;
        executed.unwrap_or(Err(SessionError::Unavailable))
    }

    async fn repeat_command_until_executed(
        &self,

        client_id: &ClientId,
        session_id: Option<u64>,
        command: SessionCommand,
    ) -> Result<(), SessionError> {
        loop {
            let row = self.engine.shared_row(client_id);
            let is_requested = |row: &SessionRow| session_id.is_none_or(|id| id == row.epoch.get());
            let row = row.filter(is_requested).ok_or(SessionError::NotFound)?;
            if command == SessionCommand::Disconnect && !self.engine.is_connected_elsewhere(&row) {
                return Err(SessionError::NotFound);
            }
            let position =
                self.tables.put_durably(command_row(client_id, row.epoch, command)).await;
            let command_offset = position.ok_or(SessionError::Unavailable)?.offset;
            let is_done = |latest: &SessionRow| {
                let is_offline = latest.offline_since_ms.is_some();
                latest.epoch != row.epoch || (command == SessionCommand::Disconnect && is_offline)
            };
            let latest = loop {
                match self.engine.shared_row(client_id) {
                    Some(latest) if !is_done(&latest) => tokio::time::sleep(POLL_INTERVAL).await,
                    latest => break latest,
                }
            };
            // If a newer claim precedes the command in the log, the command had no effect, and is
            // sent again. In a cluster, an epoch is the log offset of its claim.
            if latest.is_none_or(|latest| {
                latest.epoch == row.epoch || latest.epoch.claim_offset() > command_offset
            }) {
                return Ok(());
            }
        }
    }

    /// Waits until the session is deleted, and the deletion is stored durably. Otherwise, the
    /// session would reappear after a restart. Returns early if the client has connected again.
    async fn wait_until_removed(&self, client_id: &ClientId, epoch: Epoch) {
        loop {
            let mut locked = self.registry.lock(client_id).await;
            match locked.session() {
                Some(session) if session.epoch == epoch => {}
                Some(_) => return,
                None => {
                    // Store the deletion again, durably. It follows all rows that were written when
                    // the session ended, so it also makes those rows durable. The session's lock
                    // ensures that the deletion precedes any later claim on this node.
                    let row = self.engine.session_deletion(client_id, epoch);
                    if self.tables.put_durably(row).await.is_some() {
                        return;
                    }
                }
            }
            drop(locked);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Whether the session has this `SessionView::session_id`. `None` matches any session.
fn matches_id(session: &Session, session_id: Option<u64>) -> bool {
    session_id.is_none_or(|id| id == session.epoch.get())
}
