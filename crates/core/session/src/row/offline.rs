//! Creates the stored rows of sessions that are imported from another broker or restored from a
//! backup. A node that starts with these rows resumes the sessions.

use std::num::NonZeroU32;
use std::sync::Arc;

use sluice_mqtt::{ClientId, ProtocolVersion};
use sluice_storage::{Incarnation, NodeId, Row, StorageError};
use sluice_telemetry::clock;

use super::format::{NEVER, SessionRow};
use super::updates::REPLACEMENT;

/// A session from another broker, or from a backup.
#[derive(Clone, Debug)]
pub struct OfflineSession {
    /// Must be higher than the incarnation of any earlier session of the client.
    pub incarnation: Incarnation,
    /// In MQTT 3.x, Sluice has chosen the expiry interval.
    pub version: ProtocolVersion,
    /// The Session Expiry Interval in seconds, or `None` if the session never expires.
    pub expiry_s: Option<u32>,
    /// When the client disconnected, in milliseconds since the Unix epoch.
    pub offline_since_ms: u64,
    /// The only identity that may resume the session, or `None` if any client may.
    pub owner: Option<Arc<str>>,
    /// The session belongs to an APPLICATION client.
    pub application: bool,
    /// The client has unsubscribed from a shared group, but may still hold the group's messages.
    pub has_left_group: bool,
    /// The session's own limit for its queue, in messages.
    pub queue_limit: Option<NonZeroU32>,
}

impl OfflineSession {
    /// Reads a stored row, without its Will. A connected client counts as offline from now on.
    pub fn from_row(value: &[u8]) -> Result<Self, StorageError> {
        let row = SessionRow::decode(value)?;
        Ok(Self {
            incarnation: row.incarnation,
            version: row.version(),
            expiry_s: (row.expiry_s != NEVER).then_some(row.expiry_s),
            offline_since_ms: row.offline_since_ms.unwrap_or_else(clock::wall_ms),
            application: row.is_application(),
            has_left_group: row.has_left_group(),
            queue_limit: row.queue_limit,
            owner: row.owner,
        })
    }

    /// Returns the row of the session, as if its client was last connected to `node`.
    pub fn row(self, client_id: &ClientId, node: &NodeId) -> Row {
        let Self { incarnation, version, expiry_s, offline_since_ms, owner, application, .. } =
            self;
        let expiry_s = expiry_s.unwrap_or(NEVER);
        let since_ms = Some(offline_since_ms);
        let epoch = incarnation.first_epoch();
        SessionRow::new(incarnation, epoch, &node.0, version, expiry_s, since_ms, None)
            .owned_by(owner)
            .with_application(application)
            .with_left_group(self.has_left_group)
            .with_queue_limit(self.queue_limit)
            .row(client_id)
    }

    /// Like [`Self::row`], for the log of a cluster, where a plain row needs a claim before it.
    pub fn replacement(self, client_id: &ClientId, node: &NodeId) -> Row {
        let row = self.row(client_id, node);
        Row { value: row.value.map(|value| [&[REPLACEMENT], &value[..]].concat().into()), ..row }
    }
}
