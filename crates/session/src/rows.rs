//! The rows of the sessions table, which contain everything about a session that has to survive a
//! restart or a move to another node.

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};
use sluice_mqtt::{ClientId, ProtocolVersion, QoS};
use sluice_routing::{RetainedTable, decode_row, encode_row};
use sluice_storage::{
    Batch, BatchBuilder, MessageKind, MessageView, Position, Publisher, ResolvedRow, Row,
    StorageError, Table,
};
use sluice_telemetry::{self, Direction, DropReason, clock};

/// A session with this Session Expiry Interval never expires (MQTT 5 section 3.1.2.11.2).
pub(crate) const NEVER: u32 = u32::MAX;

/// The Will of a session, until it is published or cancelled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WillRow {
    pub(crate) delay_s: u32,
    topic: String,
    payload: Vec<u8>,
    qos: u8,
    retain: bool,
    expiry_s: Option<u32>,
    properties: Vec<u8>,
}

/// A Will that is to be published. The session's row contains it until it is stored in the log, so
/// that a crash cannot lose it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingWill {
    pub(crate) incarnation: u64,
    /// The epoch of the connection that set the Will.
    pub(crate) epoch: u64,
    pub(crate) will: Box<WillRow>,
}

/// The stored form of a session, or a claim for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SessionRow {
    pub(crate) incarnation: u64,
    /// The epoch of the newest connection. In a claim that has not been evaluated yet, this is the
    /// epoch that the claim expects to replace (possibly [`NO_SESSION`]), or 0 if the claim is
    /// unconditional.
    pub(crate) epoch: u64,
    /// The node that the client is or was connected to.
    pub(crate) node: String,
    /// The protocol level in the low four bits, and flags such as [`APPLICATION`] in the high four.
    version: u8,
    /// Session Expiry Interval in seconds. With 0, the session ends with its connection.
    pub(crate) expiry_s: u32,
    /// When the connection ended, in milliseconds of wall-clock time, or `None` while the client is
    /// connected. With the flag [`GRACE_PERIOD`], it is the end of that period instead.
    pub(crate) offline_since_ms: Option<u64>,
    pub(crate) will: Option<Box<WillRow>>,
    /// Wills of earlier connections that are not stored in the log yet. Their number is limited by
    /// `wills::MAX_PENDING_WILLS`.
    pub(crate) pending_wills: Vec<PendingWill>,
    /// Present if this row is a claim that has not been evaluated yet. Only a cluster stores such
    /// rows. Their effect depends on the rows before them in the log.
    claim: Option<ClaimFields>,
    /// In a cluster: details of the client for the other nodes.
    pub(crate) client: Option<Box<ClientDetails>>,
    /// In a cluster: a command that an administrator has sent from another node.
    pub(crate) command: Option<SessionCommand>,
    /// The authenticated identity, such as a user name, that owns the session. This field must stay
    /// the last one, because rows written by earlier builds do not have it.
    #[serde(deserialize_with = "missing_as_none")]
    pub(crate) owner: Option<Arc<str>>,
}

/// Reads the last field, which is missing in rows of earlier builds.
fn missing_as_none<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Arc<str>>, D::Error> {
    Ok(Option::deserialize(from).unwrap_or_default())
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
}

/// The CONNECT's Clean Start flag and wall-clock time, which determine the effect of its claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ClaimFields {
    clean_start: bool,
    at_ms: u64,
}

/// The epoch that a claim expects if its node knows of no session for the client (see
/// [`SessionRow::expecting`]).
const NO_SESSION: u64 = u64::MAX;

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
        incarnation: u64,
        epoch: u64,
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
        }
    }

    pub(crate) fn owned_by(self, owner: Option<Arc<str>>) -> Self {
        Self { owner, ..self }
    }

    pub(crate) fn with_pending_wills(self, pending_wills: Vec<PendingWill>) -> Self {
        Self { pending_wills, ..self }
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

    /// Returns the Wills that are to be published when another connection claims the session.
    ///
    /// A Will is published in three cases: the session ends, the Will's delay is over, or the Will
    /// has no delay and the claim displaces its connection. The Will is cancelled if the client
    /// resumes the session before the delay is over (MQTT-3.1.3-9). After a node restarts, its
    /// clients have a grace period in which reconnecting cancels their Wills, even with a clean
    /// start.
    pub(crate) fn wills_after_claim(&self, resumes: bool, now_ms: u64) -> Vec<PendingWill> {
        let mut pending_wills = self.pending_wills.clone();
        let Some(will) = &self.will else { return pending_wills };
        let is_due = match self.offline_since_ms {
            None => will.delay_s == 0 || !resumes,
            Some(since_ms) if self.has_grace_period() && now_ms < since_ms => false,
            Some(since_ms) => {
                // `now_ms` and `since_ms` can come from the clocks of different nodes, but the
                // disconnect always precedes the claim.
                let now_ms = now_ms.max(since_ms);
                let delay_ms = u64::from(will.delay_s) * 1000;
                let due_ms =
                    since_ms.saturating_add(delay_ms).min(self.expires_at_ms().unwrap_or(u64::MAX));
                due_ms <= now_ms || !resumes
            }
        };
        if is_due {
            let Self { incarnation, epoch, .. } = *self;
            pending_wills.push(PendingWill { incarnation, epoch, will: will.clone() });
        }
        pending_wills
    }

    /// Turns the row into a claim. [`Self::evaluate`] sets its epoch and its incarnation.
    pub(crate) fn claiming(mut self, clean_start: bool) -> Self {
        (self.incarnation, self.epoch) = (0, 0);
        self.claim = Some(ClaimFields { clean_start, at_ms: clock::wall_ms() });
        self
    }

    /// Whether this claim would resume the session `known`.
    pub(crate) fn would_resume(&self, known: &SessionRow) -> bool {
        let clean_start = self.claim.is_some_and(|claim| claim.clean_start);
        // A session with an expiry interval of 0 cannot be resumed by a new connection, but it can
        // move to another node before it ends.
        !clean_start && (known.expiry_s > 0 || self.is_transfer_only())
    }

    /// Turns the claim into one that only moves the existing session to the claiming node, without
    /// connecting the client. The session keeps the expiry interval that it has when the claim is
    /// evaluated: a DISCONNECT may change it until then.
    pub(crate) fn transfer_only(self) -> Self {
        let claim = self.claim.map(|claim| ClaimFields { clean_start: false, ..claim });
        let offline_since_ms = Some(clock::wall_ms());
        Self { claim, offline_since_ms, expiry_s: 0, will: None, ..self }
    }

    fn is_transfer_only(&self) -> bool {
        self.offline_since_ms.is_some() && self.expiry_s == 0
    }

    /// Makes the claim conditional: it takes effect only if the session has no claim newer than
    /// `epoch`. `None` means that this node knows of no session. Claims written by earlier builds
    /// are unconditional.
    pub(crate) fn expecting(mut self, epoch: Option<u64>) -> Self {
        self.epoch = epoch.unwrap_or(NO_SESSION);
        self
    }

    /// Whether the session has a claim that the claiming node did not know of. This can happen if a
    /// claim is stored late: for example, that node refused the CONNECT after a timeout, and the
    /// client has reconnected since. An unconditional claim (epoch 0) is never outdated.
    fn is_outdated(&self, known: &SessionRow) -> bool {
        self.epoch == NO_SESSION || (1..known.epoch).contains(&self.epoch)
    }

    /// Applies this claim to the previous row `before`, and returns the session's new row. Used
    /// both on a single node and in a cluster. Returns `None` if the claim has no effect: the
    /// session belongs to another identity, or has a claim that the claiming node did not know of.
    ///
    /// This does not check whether the session has expired, because the clocks of the nodes may
    /// differ. The node that owns the session deletes it when it expires.
    pub(crate) fn evaluate(mut self, before: Option<&SessionRow>, epoch: u64) -> Option<Self> {
        if let Some(before) = before
            && (before.belongs_to_another_user(self.owner.as_ref()) || self.is_outdated(before))
        {
            return None;
        }
        let resumes = before.is_some_and(|before| self.would_resume(before));
        let claim = self.claim.take()?;
        (self.incarnation, self.epoch) = (epoch, epoch);
        let Some(before) = before else { return Some(self) };
        if resumes {
            self.incarnation = before.incarnation;
            if self.is_transfer_only() {
                self.expiry_s = before.expiry_s;
            }
            // The client type determines where the messages of the session are stored.
            self = self.with_application(before.is_application());
            self = self.with_left_group(before.has_left_group());
        }
        Some(self.with_pending_wills(before.wills_after_claim(resumes, claim.at_ms)))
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
        self.expiry_s > 0 || self.incarnation != self.epoch || self.version & KEEPS_QUEUE != 0
    }

    pub(crate) fn row(&self, client_id: &ClientId) -> Row {
        Row { table: Table::Sessions, key: key(client_id), value: Some(encode_row(self)) }
    }

    pub(crate) fn decode(value: &[u8]) -> Result<Self, StorageError> {
        decode_row(value, "session")
    }
}

/// Returns the row that deletes a session.
pub(crate) fn tombstone(client_id: &ClientId) -> Row {
    Row { table: Table::Sessions, key: key(client_id), value: None }
}

/// First byte of a row that ends a session. Other rows start with their format version.
const ENDED: u8 = 0xFF;
/// First byte of a row that contains a command.
const COMMAND: u8 = 0xFE;

/// Returns the row that ends a session. It has no effect if the session has a claim newer than
/// `epoch`.
pub(crate) fn ended(client_id: &ClientId, epoch: u64) -> Row {
    let value = Bytes::from([&[ENDED], &epoch.to_le_bytes()[..]].concat());
    Row { table: Table::Sessions, key: key(client_id), value: Some(value) }
}

/// Returns the row with a command for the session's node. It has no effect if the session has a
/// claim newer than `epoch`.
pub(crate) fn command(client_id: &ClientId, epoch: u64, command: SessionCommand) -> Row {
    let code = match command {
        SessionCommand::Disconnect => 0,
        SessionCommand::Remove => 1,
    };
    let value = Bytes::from([&[COMMAND, code], &epoch.to_le_bytes()[..]].concat());
    Row { table: Table::Sessions, key: key(client_id), value: Some(value) }
}

/// Adds a command to the row of its session. `value` contains the bytes after the [`COMMAND`] byte
/// (see [`command()`]). Returns `None` if the command is malformed, or is meant for another epoch.
fn with_command(known: Option<SessionRow>, value: &[u8]) -> Option<SessionRow> {
    let (&code, epoch) = value.split_first()?;
    let epoch = u64::from_le_bytes(epoch.try_into().ok()?);
    let command = if code == 0 { SessionCommand::Disconnect } else { SessionCommand::Remove };
    let known = known.filter(|known| known.epoch == epoch)?;
    Some(SessionRow { command: Some(command), ..known })
}

/// Decides what a row from a cluster's log does to its session, whose current row is `before`.
/// Returns the row to store, or `None` if the row has no effect.
///
/// A claim is evaluated with its log offset as the epoch. A tombstone always takes effect. Any
/// other row takes effect only if it has the epoch of the newest claim.
pub(crate) fn resolve(position: Position, before: Option<&[u8]>, row: Row) -> Option<ResolvedRow> {
    let known = before.and_then(|value| SessionRow::decode(value).ok());
    let Some(value) = &row.value else { return Some(ResolvedRow { row, claimant: None }) };
    if let Some((&ENDED, epoch)) = value.split_first() {
        let epoch = u64::from_le_bytes(epoch.try_into().ok()?);
        known.filter(|known| known.epoch == epoch)?;
        return Some(ResolvedRow { row: Row { value: None, ..row }, claimant: None });
    }
    if let Some((&COMMAND, command)) = value.split_first() {
        let value = encode_row(&with_command(known, command)?);
        return Some(ResolvedRow { row: Row { value: Some(value), ..row }, claimant: None });
    }
    let mut new_row = SessionRow::decode(value).ok()?;
    if new_row.claim.is_none() {
        let known = known.filter(|known| known.epoch == new_row.epoch)?;
        if known.offline_since_ms.is_some() && new_row.offline_since_ms.is_none() {
            // This row shows an offline client as connected, but only a claim can reconnect a
            // client. The row is therefore outdated: its append was in doubt, and reached the log
            // late. Keep only its `LEFT_GROUP` flag, because the UNSUBSCRIBE in the same record
            // still takes effect.
            new_row = known.clone().with_left_group(new_row.has_left_group());
        }
        // The node that wrote this row may not yet have read the row that set `LEFT_GROUP`.
        new_row.version |= known.version & LEFT_GROUP;
        if known.has_queue() && !new_row.has_queue() {
            new_row.version |= KEEPS_QUEUE;
        }
        // A node may write this row on behalf of one that has left the cluster. Keep the node, the
        // client details and the owner that the claim recorded.
        new_row.node = known.node;
        new_row.client = known.client;
        new_row.owner = known.owner;
        let row = Row { value: Some(encode_row(&new_row)), ..row };
        return Some(ResolvedRow { row, claimant: None });
    }
    let new_row = new_row.evaluate(known.as_ref(), position.offset)?;
    let claimant = Some(Arc::from(&*new_row.node));
    Some(ResolvedRow { row: Row { value: Some(encode_row(&new_row)), ..row }, claimant })
}

fn key(client_id: &ClientId) -> Bytes {
    Bytes::copy_from_slice(client_id.as_str().as_bytes())
}

impl WillRow {
    pub(crate) fn new(will: sluice_mqtt::codec::Will) -> Self {
        Self {
            delay_s: will.delay_s,
            topic: will.topic,
            payload: will.payload,
            qos: will.qos.bits(),
            retain: will.retain,
            expiry_s: will.expiry_s,
            properties: will.properties,
        }
    }

    pub(crate) fn topic(&self) -> &str {
        &self.topic
    }

    pub(crate) fn bytes(&self) -> usize {
        self.topic.len() + self.payload.len() + self.properties.len()
    }

    /// Returns a batch with the Will. Its expiry counts from now, the time of its publication
    /// (MQTT 5 section 3.1.3.2.4).
    pub(crate) fn batch(&self, publisher: Arc<Publisher>) -> Arc<Batch> {
        let mut builder = BatchBuilder::new(publisher, clock::wall_ms());
        builder.push(&MessageView {
            kind: MessageKind::Will,
            qos: QoS::from_bits(self.qos).unwrap_or(QoS::AtMostOnce),
            retain: self.retain,
            packet_id: None,
            expiry_s: self.expiry_s,
            topic: &self.topic,
            properties: &self.properties,
            payload: &self.payload,
        });
        builder.finish()
    }

    /// Whether the Will must update the table of retained messages. If so, this reserves the space
    /// that it needs. If the limit of retained messages is reached, the Will still goes to current
    /// subscribers, but is not retained. This counts as a dropped message.
    pub(crate) fn admit_retained(&self, table: &RetainedTable, batch: &Batch) -> bool {
        if !self.retain {
            return false;
        }
        let bytes = self.payload.len() + self.properties.len();
        let client_id = &batch.publisher().client_id;
        if self.payload.is_empty() || table.admit(client_id, &self.topic, bytes) {
            return true;
        }
        sluice_telemetry::record_dropped(
            DropReason::QuotaExceeded,
            Direction::Inbound,
            client_id.as_str(),
            &self.topic,
            1,
        );
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(clean_start: bool, node: &str, expiry_s: u32) -> Row {
        let version = ProtocolVersion::V5;
        let row = SessionRow::new(0, 0, node, version, expiry_s, None, None);
        let client = ClientDetails {
            connected_ms: 1,
            address: None,
            keep_alive_s: 60,
            application: false,
            username: Some("u".into()),
            provider: None,
        };
        let row = SessionRow { client: Some(Box::new(client)), ..row };
        row.claiming(clean_start).row(&ClientId::new("c"))
    }

    fn at(offset: u64) -> Position {
        Position { partition: 0, offset }
    }

    fn resolved(before: Option<&Row>, position: u64, row: Row) -> Option<Row> {
        let before = before.and_then(|row| row.value.as_deref());
        resolve(at(position), before, row).map(|found| found.row)
    }

    fn read(row: &Row) -> SessionRow {
        SessionRow::decode(row.value.as_ref().expect("not a tombstone")).expect("the row is valid")
    }

    /// SHR-5: a claim that only moves a session to another node does not end the session, whatever
    /// its expiry interval. Otherwise, its messages would never be returned to their shared groups.
    #[test]
    fn a_transfer_keeps_a_session_whose_expiry_has_changed_meanwhile() {
        let client_id = ClientId::new("c");
        let first = resolved(None, 10, claim(false, "a", 60)).expect("the claim is valid");
        let transfer = read(&claim(true, "b", 300)).transfer_only().expecting(Some(10));
        for expiry_s in [0, 60, 90] {
            let offline = SessionRow { offline_since_ms: Some(5), expiry_s, ..read(&first) };
            let moved = resolved(Some(&offline.row(&client_id)), 20, transfer.row(&client_id));
            let moved = read(&moved.expect("the claim is valid"));
            assert_eq!((moved.incarnation, &*moved.node, moved.expiry_s), (10, "b", expiry_s));
        }
    }

    /// SES-6, SES-8: a claim resumes the existing session. It creates a new one for a clean start,
    /// or if the existing session ends with its connection.
    #[test]
    fn a_claim_resumes_the_existing_session() {
        let first = resolved(None, 10, claim(false, "a", 60)).expect("the claim is valid");
        assert_eq!((read(&first).incarnation, read(&first).epoch), (10, 10));
        let second = resolved(Some(&first), 20, claim(false, "b", 60)).expect("the claim is valid");
        assert_eq!((read(&second).incarnation, read(&second).epoch), (10, 20));
        let clean = resolved(Some(&second), 30, claim(true, "a", 0)).expect("the claim is valid");
        assert_eq!((read(&clean).incarnation, read(&clean).epoch), (30, 30));
        let next = resolved(Some(&clean), 40, claim(false, "a", 60)).expect("the claim is valid");
        assert_eq!(read(&next).incarnation, 40, "the session ended with its connection");
    }

    /// SHR-5: the flag `LEFT_GROUP` stays set until the client starts a new session.
    #[test]
    fn a_session_remembers_that_it_has_left_a_group() {
        let first = resolved(None, 10, claim(false, "a", 60)).expect("the claim is valid");
        let left = read(&first).with_left_group(true).row(&ClientId::new("c"));
        assert_eq!(read(&left).version(), ProtocolVersion::V5);
        let has_left_after =
            |row| read(&resolved(Some(&left), 20, row).expect("the row is valid")).has_left_group();
        assert!(has_left_after(first), "an update without the flag does not clear it");
        assert!(has_left_after(claim(false, "b", 60)));
        assert!(!has_left_after(claim(true, "b", 60)));
    }

    /// SHR-5, INV-2: a starting node must replay messages into the queue of a session that has
    /// disconnected with an expiry interval of 0. It must not create a queue for a session that had
    /// none: messages that the client has already received would go back to their shared groups.
    #[test]
    fn a_disconnect_with_an_expiry_of_0_keeps_the_queue() {
        for expiry_s in [0, 60] {
            let mut row = resolved(None, 10, claim(false, "a", expiry_s)).expect("a valid claim");
            let ending = SessionRow::new(10, 10, "a", ProtocolVersion::V5, 0, Some(5), None);
            for position in [11, 12] {
                let update = ending.row(&ClientId::new("c"));
                row = resolved(Some(&row), position, update).expect("it has the newest epoch");
                assert_eq!(read(&row).has_queue(), expiry_s > 0);
                assert_eq!(read(&row).version(), ProtocolVersion::V5);
            }
        }
    }

    /// CLU-1, SES-5: only the node that owns a session ends it. The clock of another node may be
    /// wrong, so a claim treats even a session that seems expired as existing: the same identity
    /// resumes it, and another identity is refused.
    #[test]
    fn a_claim_treats_a_session_that_seems_expired_as_existing() {
        let first = resolved(None, 10, claim(false, "a", 60)).expect("the claim is valid");
        let mut offline = read(&first).owned_by(Some("me".into()));
        offline.offline_since_ms = Some(clock::wall_ms() - 3 * 24 * 3600 * 1000);
        let offline = offline.row(&ClientId::new("c"));
        let claim_by = |owner: &str| {
            let row = read(&claim(false, "b", 60)).owned_by(Some(owner.into()));
            resolved(Some(&offline), 20, row.row(&ClientId::new("c")))
        };
        assert_eq!(read(&claim_by("me").expect("the claim is valid")).incarnation, 10);
        assert_eq!(claim_by("you"), None);
    }

    /// SEC-10: a claim by another identity has no effect while the session exists. Any client can
    /// claim a session without an owner.
    #[test]
    fn a_claim_cannot_take_a_session_of_another_identity() {
        let claim_by = |owner: Option<&str>| {
            let row = claim(true, "a", 60);
            read(&row).owned_by(owner.map(Arc::from)).row(&ClientId::new("c"))
        };
        let free = resolved(None, 10, claim_by(None)).expect("the claim is valid");
        let claimed =
            resolved(Some(&free), 20, claim_by(Some("me"))).expect("the session has no owner");
        assert_eq!(resolved(Some(&claimed), 30, claim_by(Some("you"))), None);
        assert_eq!(resolved(Some(&claimed), 30, claim_by(None)), None);
        assert!(resolved(Some(&claimed), 30, claim_by(Some("me"))).is_some());
    }

    /// MQTT-3.14.4-3, INV-2: a claim does not displace a connection that the claiming node does not
    /// know of. That connection may have received a DISCONNECT, or may be newer than the claim.
    #[test]
    fn a_claim_displaces_only_known_connections() {
        let expecting = |node: &str, epoch| {
            let row = read(&claim(false, node, 60)).expecting(epoch);
            row.row(&ClientId::new("c"))
        };
        let first = resolved(None, 10, expecting("a", None)).expect("there is no connection");
        assert_eq!(resolved(Some(&first), 20, expecting("b", None)), None);
        assert_eq!(resolved(Some(&first), 20, expecting("b", Some(9))), None);
        assert!(resolved(Some(&first), 20, expecting("b", Some(10))).is_some());
        let from_same_node = expecting("a", None);
        assert_eq!(resolved(Some(&first), 20, from_same_node), None);
        assert!(
            resolved(Some(&first), 20, claim(false, "b", 60)).is_some(),
            "the claim has no condition"
        );
        let mut offline = read(&first);
        offline.offline_since_ms = Some(5);
        let offline = offline.row(&ClientId::new("c"));
        assert_eq!(resolved(Some(&offline), 20, expecting("b", None)), None, "even if offline");
    }

    /// TKO-2, CLU-6: rows of an earlier connection have no effect after a newer claim.
    #[test]
    fn late_rows_of_an_earlier_connection_are_ignored() {
        let client = ClientId::new("c");
        let first = resolved(None, 10, claim(false, "a", 60)).expect("the claim is valid");
        let mut offline = read(&first);
        offline.offline_since_ms = Some(5);
        offline.node = "b".into();
        let offline = offline.row(&client);
        let updated =
            resolved(Some(&first), 15, offline.clone()).expect("it belongs to the newest claim");
        assert_eq!((&*read(&updated).node, read(&updated).offline_since_ms), ("a", Some(5)));
        assert_eq!(read(&updated).client, read(&first).client, "it is the same client");
        let second =
            resolved(Some(&updated), 20, claim(false, "b", 60)).expect("the claim is valid");
        assert_eq!(resolved(Some(&second), 21, offline), None);
        assert_eq!(resolved(Some(&second), 22, ended(&client, 10)), None);
        let end = resolved(Some(&second), 23, ended(&client, 20))
            .expect("it belongs to the newest claim");
        assert_eq!(end.value, None);
        assert_eq!(resolved(None, 24, ended(&client, 20)), None);
    }

    /// MQTT-3.14.4-3, SHR-5: the row of an UNSUBSCRIBE is in doubt, and reaches the log after the
    /// row of the DISCONNECT. The client stays offline, and its Will stays cancelled.
    #[test]
    fn a_late_row_does_not_undo_a_disconnect() {
        let client = ClientId::new("c");
        let will = WillRow {
            delay_s: 0,
            topic: "w".into(),
            payload: vec![1],
            qos: 1,
            retain: false,
            expiry_s: None,
            properties: vec![],
        };
        let first = resolved(None, 10, claim(false, "a", 60)).expect("the claim is valid");
        let late = SessionRow { will: Some(Box::new(will)), ..read(&first) }.with_left_group(true);
        let offline = SessionRow { offline_since_ms: Some(5), expiry_s: 90, ..read(&first) };
        let stored = resolved(Some(&first), 11, offline.row(&client)).expect("the epoch matches");
        let stored = resolved(Some(&stored), 12, late.row(&client)).expect("the epoch matches");
        assert_eq!(read(&stored), offline.with_left_group(true));
    }

    /// A command applies only to the newest claim, and is removed when the session's node writes
    /// the row again.
    #[test]
    fn a_command_applies_to_one_connection() {
        let client = ClientId::new("c");
        let first = resolved(None, 10, claim(false, "a", 60)).expect("the claim is valid");
        let remove = |epoch| command(&client, epoch, SessionCommand::Remove);
        assert_eq!(resolved(Some(&first), 11, remove(9)), None);
        assert_eq!(resolved(None, 11, remove(10)), None);
        let commanded =
            resolved(Some(&first), 11, remove(10)).expect("it belongs to the newest claim");
        let expected = SessionRow { command: Some(SessionCommand::Remove), ..read(&first) };
        assert_eq!(read(&commanded), expected);
        let done = resolved(Some(&commanded), 12, read(&first).row(&client))
            .expect("it belongs to the newest claim");
        assert_eq!(read(&done), read(&first));
    }

    #[derive(Clone, Copy)]
    enum ClientState {
        Connected,
        LongOffline,
        InGracePeriod,
    }

    /// WIL-1: the claim's row keeps the Will of the displaced connection until that Will is stored
    /// in the log.
    #[test]
    fn a_claim_keeps_the_will_of_the_displaced_connection() {
        use ClientState::{Connected, InGracePeriod, LongOffline};

        let version = ProtocolVersion::V5;
        let with_will = |delay_s, state: ClientState| {
            let will = WillRow {
                delay_s,
                topic: "w".into(),
                payload: vec![1],
                qos: 1,
                retain: false,
                expiry_s: None,
                properties: vec![],
            };
            let will = Some(Box::new(will));
            let since_ms = match state {
                Connected => None,
                LongOffline => Some(1),
                InGracePeriod => Some(clock::wall_ms() + 60_000),
            };
            SessionRow::new(10, 10, "a", version, NEVER, since_ms, will)
                .with_grace_period(matches!(state, InGracePeriod))
                .row(&ClientId::new("c"))
        };
        let pending_wills = |before: Row, clean_start| {
            let new_row = resolved(Some(&before), 20, claim(clean_start, "b", NEVER));
            let wills = read(&new_row.expect("the claim is valid")).pending_wills;
            assert!(wills.iter().all(|will| (will.incarnation, will.epoch) == (10, 10)));
            wills.len()
        };
        assert_eq!(pending_wills(with_will(0, Connected), false), 1, "the client was connected");
        assert_eq!(
            pending_wills(with_will(9, Connected), false),
            0,
            "the client is back before the delay is over"
        );
        assert_eq!(pending_wills(with_will(9, Connected), true), 1, "the session ends");
        assert_eq!(pending_wills(with_will(9, LongOffline), false), 1, "the delay is over");
        assert_eq!(pending_wills(with_will(NEVER, LongOffline), false), 0);
        assert_eq!(pending_wills(with_will(NEVER, LongOffline), true), 1, "the session ends");
        assert_eq!(
            pending_wills(with_will(0, InGracePeriod), true),
            0,
            "the grace period is not over"
        );
    }

    #[test]
    fn a_session_row_survives_encoding() {
        let will = WillRow {
            delay_s: 5,
            topic: "w".into(),
            payload: vec![0, 255],
            qos: 2,
            retain: true,
            expiry_s: Some(9),
            properties: vec![1, 1],
        };
        let version = ProtocolVersion::V5;
        let will = Box::new(will);
        let pending_wills = vec![PendingWill { incarnation: 1, epoch: 2, will: will.clone() }];
        let row = SessionRow::new(3, 4, "n", version, NEVER, Some(8), Some(will))
            .with_grace_period(true)
            .with_pending_wills(pending_wills);
        let stored = row.row(&ClientId::new("c")).value.expect("not a tombstone");
        assert_eq!(SessionRow::decode(&stored).expect("the row is valid"), row);
        assert_eq!(row.version(), version);
        // Rows of earlier builds end before the field `owner`.
        let earlier = SessionRow::decode(&stored[..stored.len() - 1]);
        assert_eq!(earlier.expect("the row is valid"), row);
        let owned = row.owned_by(Some("user:u".into()));
        let stored = owned.row(&ClientId::new("c")).value.expect("not a tombstone");
        assert_eq!(SessionRow::decode(&stored).expect("the row is valid"), owned);
    }
}
