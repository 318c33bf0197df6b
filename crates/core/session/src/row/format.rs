//! The row of a session, and its encoding.

use std::net::IpAddr;
use std::num::NonZeroU32;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};
use sluice_mqtt::{ClientId, PacketId, ProtocolVersion};
use sluice_storage::{
    Epoch, Incarnation, Row, StorageError, Table, decode_leading_row, encode_row,
};
use sluice_telemetry::clock;

use super::event::{Subject, shortened};
use super::report::Report;
use super::will::{PendingWill, WillRow};

/// A session with this Session Expiry Interval never expires (MQTT 5 section 3.1.2.11.2).
pub(crate) const NEVER: u32 = u32::MAX;

/// Stands in for a missing [`SessionRow::queue_limit`] if more follows. Release 0.3.0 takes it for a
/// limit, which is never the lower one.
const NO_LIMIT: NonZeroU32 = NonZeroU32::MAX;

/// The stored form of a session, or a claim for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SessionRow {
    pub(crate) incarnation: Incarnation,
    /// The epoch of the newest connection. In a claim that has not been evaluated yet, this is the
    /// epoch that the claim expects to replace (possibly `claim::NO_SESSION`), or 0 if the claim is
    /// unconditional.
    pub(crate) epoch: Epoch,
    /// The node that the client is or was connected to.
    pub(crate) node: String,
    /// The protocol level in the low four bits, and flags such as [`APPLICATION`] in the high four.
    pub(super) version: u8,
    /// Session Expiry Interval in seconds. With 0, the session ends with its connection.
    pub(crate) expiry_s: u32,
    /// When the connection ended, in milliseconds of wall-clock time, or `None` while the client is
    /// connected. With the flag [`GRACE_PERIOD`], it is the end of that period instead.
    pub(crate) offline_since_ms: Option<u64>,
    pub(crate) will: Option<Box<WillRow>>,
    /// Wills of earlier connections that are not stored in the log yet. Their number is limited by
    /// `will::MAX_PENDING_WILLS`. See also `stamp`.
    pub(crate) pending_wills: Vec<PendingWill>,
    /// Present if this row is a claim that has not been evaluated yet. Only a cluster stores such
    /// rows. Their effect depends on the rows before them in the log.
    pub(super) claim: Option<ClaimFields>,
    /// In a cluster: details of the client for the other nodes.
    pub(crate) client: Option<Box<ClientDetails>>,
    /// In a cluster: a command from another node.
    pub(crate) command: Option<SessionCommand>,
    /// The authenticated identity, such as a user name, that owns the session. Rows of earlier
    /// builds end before this field.
    #[serde(deserialize_with = "missing_as_none")]
    pub(crate) owner: Option<Arc<str>>,
    /// If present, this row makes its `pending_wills` due, and a dispatcher of the cluster routes
    /// them. A single node and earlier builds omit this field, so it must stay the last one.
    #[serde(deserialize_with = "missing_as_none", skip_serializing_if = "Option::is_none")]
    pub(super) stamp: Option<Box<Stamp>>,
    /// Follows the other fields, unless it is empty. A stamp also applies to its due events.
    #[serde(skip)]
    pub(crate) report: Report,
    /// The session's own limit for its queue, in messages. If there is one, it follows the report,
    /// where earlier releases ignore it.
    #[serde(skip)]
    pub(crate) queue_limit: Option<NonZeroU32>,
}

/// Reads a field before which a row may end.
fn missing_as_none<'de, D, T>(from: D) -> Result<Option<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de>,
{
    Ok(Option::deserialize(from).unwrap_or_default())
}

/// A row lists at most this many open QoS 2 exchanges.
const MAX_LISTED_EXCHANGES: usize = 256;

/// What only the cluster node that writes a row knows. The next row does not inherit it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stamp {
    /// The time of publication of the Wills that the row makes due.
    pub(super) at_ms: u64,
    /// In a claim: the connection with this epoch may no longer publish its Will.
    pub(super) denied: Option<Epoch>,
    /// For an offline client: the packet IDs of all QoS 2 exchanges that may be open, if known.
    pub(super) exchanges: Option<Vec<u16>>,
}

/// Details of a connected client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClientDetails {
    pub(crate) connected_ms: u64,
    pub(crate) address: Option<IpAddr>,
    pub(crate) keep_alive_s: u16,
    /// The client authenticated as an APPLICATION client. A session that it has resumed may still
    /// be a DEVICE session.
    pub(crate) application: bool,
    pub(crate) username: Option<String>,
    pub(crate) provider: Option<String>,
}

/// A command for the node that owns a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SessionCommand {
    /// End the connection.
    Disconnect,
    /// End the session.
    Remove,
    /// The client is connecting to another node. Handle the packets that it has sent, and then
    /// store the row again, which removes the command.
    HandOver,
}

/// The CONNECT's Clean Start flag and wall-clock time, which determine the effect of its claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ClaimFields {
    pub(super) clean_start: bool,
    pub(super) at_ms: u64,
}

/// Flag in the field `version`: the session was created for an APPLICATION client.
const APPLICATION: u8 = 0x80;

/// Flag in the field `version`: the connection was lost when its node restarted, and
/// `offline_since_ms` is the end of the grace period for reconnecting.
const GRACE_PERIOD: u8 = 0x40;

/// Flag in the field `version`: the client has unsubscribed from a shared group. The flag stays
/// until the session ends, because in a cluster, a message of the group can arrive arbitrarily
/// late.
const LEFT_GROUP: u8 = 0x20;

/// Flag in the field `version`, in a cluster: the session has a queue, although its expiry interval
/// has changed to 0 since the claim.
const KEEPS_QUEUE: u8 = 0x10;

impl SessionRow {
    pub(crate) fn new(
        incarnation: Incarnation,
        epoch: Epoch,
        node: &str,
        version: ProtocolVersion,
        expiry_s: u32,
        offline_since_ms: Option<u64>,
        will: Option<Box<WillRow>>,
    ) -> Self {
        let node = node.to_owned();
        let version = version.level();
        Self {
            incarnation,
            epoch,
            node,
            version,
            expiry_s,
            offline_since_ms,
            will,
            pending_wills: Vec::new(),
            claim: None,
            client: None,
            command: None,
            owner: None,
            stamp: None,
            report: Report::default(),
            queue_limit: None,
        }
    }

    pub(crate) fn owned_by(self, owner: Option<Arc<str>>) -> Self {
        Self { owner, ..self }
    }

    pub(crate) fn with_pending_wills(self, pending_wills: Vec<PendingWill>) -> Self {
        Self { pending_wills, ..self }
    }

    pub(crate) fn with_queue_limit(self, queue_limit: Option<NonZeroU32>) -> Self {
        Self { queue_limit, ..self }
    }

    pub(crate) fn with_report(self, report: Report) -> Self {
        Self { report, ..self }
    }

    /// Returns the report, which then watches an open connection even if its claim did not.
    pub(crate) fn watching_report(&self) -> Report {
        let mut report = self.report.clone();
        if self.offline_since_ms.is_none() {
            let client = self.client.clone().unwrap_or_default();
            report.watch(Subject {
                epoch: self.epoch,
                connected_ms: client.connected_ms,
                node: self.node.clone(),
                address: client.address,
                username: shortened(client.username.as_deref().unwrap_or_default()).to_owned(),
                common_name: String::new(),
            });
        }
        report
    }

    /// Makes the pending Wills due when this row takes effect in a cluster. `exchanges` are all
    /// open QoS 2 exchanges of the session, if this node knows them.
    pub(crate) fn stamped(self, exchanges: Option<Vec<PacketId>>) -> Self {
        let exchanges = exchanges
            .filter(|ids| self.offline_since_ms.is_some() && ids.len() <= MAX_LISTED_EXCHANGES)
            .map(|ids| ids.into_iter().map(PacketId::get).collect());
        Self {
            stamp: Some(Box::new(Stamp { at_ms: clock::wall_ms(), denied: None, exchanges })),
            ..self
        }
    }

    /// Returns the exchanges that [`Self::stamped`] has listed.
    pub(crate) fn exchanges(&self) -> Option<impl Iterator<Item = PacketId>> {
        Some(self.stamp.as_ref()?.exchanges.as_ref()?.iter().copied().filter_map(PacketId::new))
    }

    /// Removes the Wills and events that this row has made due. They no longer concern the session.
    pub(crate) fn without_due_wills(mut self) -> Self {
        if self.stamp.take().is_some() {
            self.pending_wills.clear();
            self.report.clear_due_events();
        }
        self
    }

    /// Whether the row still contains this Will, pending or not.
    pub(crate) fn has_will(&self, pending: &PendingWill) -> bool {
        self.pending_wills.contains(pending) || (pending.epoch == self.epoch && self.will.is_some())
    }

    /// When the session expires if the client does not reconnect. `None` if the client is
    /// connected, or if the session never expires.
    pub(crate) fn expires_at_ms(&self) -> Option<u64> {
        let since_ms = self.offline_since_ms.filter(|_| self.expiry_s != NEVER)?;
        Some(since_ms.saturating_add(u64::from(self.expiry_s) * 1000))
    }

    /// Makes an offline session expire now, without a grace period, if its node stopped before
    /// executing [`SessionCommand::Remove`].
    pub(crate) fn apply_pending_removal(&mut self) {
        if self.command == Some(SessionCommand::Remove) {
            self.expiry_s = 0;
            self.offline_since_ms = self.offline_since_ms.map(|ms| ms.min(clock::wall_ms()));
        }
    }

    /// Whether the session belongs to an identity other than `identity`.
    pub(crate) fn belongs_to_another_user(&self, identity: Option<&Arc<str>>) -> bool {
        self.owner.is_some() && self.owner.as_ref() != identity
    }

    pub(crate) fn version(&self) -> ProtocolVersion {
        let level = self.version & !(APPLICATION | GRACE_PERIOD | LEFT_GROUP | KEEPS_QUEUE);
        ProtocolVersion::from_level(level).unwrap_or(ProtocolVersion::V311)
    }

    /// Sets whether the session was created for an APPLICATION client. This determines where its
    /// messages are stored, and never changes until the session ends.
    pub(crate) fn with_application(mut self, application: bool) -> Self {
        self.version &= !APPLICATION;
        self.version |= if application { APPLICATION } else { 0 };
        self
    }

    pub(crate) fn is_application(&self) -> bool {
        self.version & APPLICATION != 0
    }

    /// Sets whether `offline_since_ms` is the end of a grace period (see [`GRACE_PERIOD`]).
    pub(crate) fn with_grace_period(mut self, has_grace_period: bool) -> Self {
        self.version &= !GRACE_PERIOD;
        self.version |= if has_grace_period { GRACE_PERIOD } else { 0 };
        self
    }

    pub(crate) fn has_grace_period(&self) -> bool {
        self.version & GRACE_PERIOD != 0
    }

    pub(crate) fn with_left_group(mut self, has_left_group: bool) -> Self {
        self.version &= !LEFT_GROUP;
        self.version |= if has_left_group { LEFT_GROUP } else { 0 };
        self
    }

    pub(crate) fn has_left_group(&self) -> bool {
        self.version & LEFT_GROUP != 0
    }

    /// In a cluster: whether the session has a durable queue. If incarnation and epoch differ, the
    /// session was resumed. A resumed session keeps its queue, even if its expiry interval is now
    /// 0.
    pub(crate) fn has_queue(&self) -> bool {
        self.expiry_s > 0
            || self.incarnation.first_epoch() != self.epoch
            || self.version & KEEPS_QUEUE != 0
    }

    /// Records that the session has a queue, whatever its expiry interval.
    pub(super) fn keep_queue(&mut self) {
        self.version |= KEEPS_QUEUE;
    }

    pub(crate) fn row(&self, client_id: &ClientId) -> Row {
        Row { table: Table::Sessions, key: session_key(client_id), value: Some(self.encode()) }
    }

    /// The fields are followed by the report, the queue's limit and the Will's sender, as far as the
    /// last of these that is set.
    pub(super) fn encode(&self) -> Bytes {
        let fields = encode_row(self);
        let sender = self.will.as_ref().map_or(&[][..], |will| &will.sender);
        let limit = self.queue_limit.or((!sender.is_empty()).then_some(NO_LIMIT));
        if self.report.is_empty() && limit.is_none() {
            return fields;
        }
        let omitted_stamp: &[u8] = if self.stamp.is_none() { &[0] } else { &[] };
        let limit = limit.map(|limit| encode_row(&limit)).unwrap_or_default();
        [&fields[..], omitted_stamp, &encode_row(&self.report)[..], &limit[..], sender]
            .concat()
            .into()
    }

    pub(crate) fn decode(value: &[u8]) -> Result<Self, StorageError> {
        let (mut row, mut rest) = decode_leading_row::<Self>(value, "session")?;
        if !rest.is_empty() {
            (row.report, rest) = decode_leading_row(rest, "session")?;
        }
        if !rest.is_empty() {
            let (limit, sender) = decode_leading_row(rest, "session")?;
            row.queue_limit = Some(limit).filter(|limit| *limit != NO_LIMIT);
            if let Some(will) = &mut row.will {
                will.sender = sender.into();
            }
        }
        Ok(row)
    }
}

/// Returns the row that deletes a session.
pub(crate) fn tombstone(client_id: &ClientId) -> Row {
    Row { table: Table::Sessions, key: session_key(client_id), value: None }
}

pub(super) fn session_key(client_id: &ClientId) -> Bytes {
    Bytes::copy_from_slice(client_id.as_str().as_bytes())
}
