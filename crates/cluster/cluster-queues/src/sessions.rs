//! What the queues need to know about sessions.

use sluice_cluster_control::Control;
use sluice_mqtt::ClientId;
use sluice_storage::{Epoch, Incarnation, LogOffset, Presence, StorageError, Table};

/// A row of the sessions table.
#[derive(Clone, Copy, Debug)]
pub struct SessionState {
    pub incarnation: Incarnation,
    pub epoch: Epoch,
    pub is_connected: bool,
}

pub type DecodeSession = fn(&ClientId, &[u8]) -> Result<SessionState, StorageError>;

/// This node's sessions table.
#[derive(Clone)]
pub(crate) struct Sessions {
    control: Control,
    decode: DecodeSession,
}

impl Sessions {
    pub(crate) fn new(control: Control, decode: DecodeSession) -> Self {
        Self { control, decode }
    }

    /// A row that cannot be decoded must not cost a queue, so it is an error.
    pub(crate) fn get(&self, client_id: &ClientId) -> Result<Option<SessionState>, StorageError> {
        let row = self.control.row(Table::Sessions, client_id.as_str().as_bytes());
        row.map(|(_, row)| (self.decode)(client_id, &row)).transpose()
    }

    /// The state of a session that some node knew at the control position `known_at`. `None` if
    /// this node has not read that far, or cannot decode the row.
    pub(crate) fn presence(
        &self,
        client: &str,
        incarnation: Incarnation,
        known_at: LogOffset,
    ) -> Option<Presence> {
        if self.control.position() < known_at {
            return None;
        }
        let Some(session) = self.get(&ClientId::new(client)).ok()? else {
            return Some(Presence::Ended);
        };
        Some(match session {
            _ if session.incarnation != incarnation => Presence::Ended,
            SessionState { is_connected: true, epoch, .. } => Presence::Connected(epoch),
            SessionState { is_connected: false, .. } => Presence::Offline,
        })
    }
}
