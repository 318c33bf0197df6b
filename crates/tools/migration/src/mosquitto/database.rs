//! Reads `mosquitto.db`, in the formats 5 and 6 (Mosquitto 1.6 and later).
//!
//! The file consists of chunks: a type, a length, fields of fixed size, and then strings. Numbers
//! with up to 4 bytes are big endian. Those with 8 bytes are written as they are in memory, so this
//! module expects files written on little endian machines.

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use sluice_mqtt::codec::{self, Packet, Peer, Publish};
use sluice_mqtt::{ClientId, PacketId, ProtocolVersion, QoS, SubscriptionOptions, TopicFilter};

use super::users::Users;
use crate::{
    Import, ImportError, ImportedInFlight, ImportedMessage, ImportedQueuedMessage, ImportedSession,
};

const MAGIC: &[u8] = b"\0\xB5\0mosquitto db";
/// The expiry interval of a session that never expires.
const NEVER: u32 = u32::MAX;
pub(crate) const STILL_RUNNING: &str = "Mosquitto wrote this file while it was running, so the \
    latest changes may be missing; stop Mosquitto before the import, unless you use --via-bridge";

/// Types of chunks.
mod chunk {
    pub(super) const CONFIGURATION: u32 = 1;
    pub(super) const MESSAGE: u32 = 2;
    pub(super) const CLIENT_MESSAGE: u32 = 3;
    pub(super) const RETAINED: u32 = 4;
    pub(super) const SUBSCRIPTION: u32 = 5;
    pub(super) const CLIENT: u32 = 6;
}

/// Delivery states in a `CLIENT_MESSAGE` chunk, which links a stored message to a client.
mod state {
    pub(super) const WAIT_FOR_PUBACK: u8 = 3;
    pub(super) const WAIT_FOR_PUBREC: u8 = 5;
    pub(super) const RESEND_PUBREL: u8 = 6;
    pub(super) const WAIT_FOR_PUBCOMP: u8 = 9;
}

/// The direction of a message from a client to the broker.
const FROM_CLIENT: u8 = 0;

/// Mosquitto stores the retain flag of a client's message in the high four bits of one byte, and
/// the DUP flag in the low four bits.
const RETAIN_MASK: u8 = 0xF0;
const DUP_MASK: u8 = 0x0F;

/// The first byte of a PUBLISH packet with QoS 0 and no flags.
const PUBLISH_FIRST_BYTE: u8 = 0x30;

/// Adds the sessions and the retained messages to `import`. Leaves out queued QoS 0 messages, and
/// everything that has expired at `now_s`, except for messages in an open QoS 2 delivery.
pub(super) fn read(
    path: &Path,
    now_s: u64,
    users: &Users,
    is_bridge: IsBridge<'_>,
    import: &mut Import,
) -> Result<(), ImportError> {
    let bytes = match std::fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            import.notes.push(format!(
                "{}: no sessions or messages, because the file does not exist; Mosquitto writes it \
                 when it stops",
                path.display()
            ));
            return Ok(());
        }
        Err(error) => return Err(ImportError::Read { path: path.into(), error }),
    };
    let file_error = |problem| ImportError::File { path: path.into(), problem };
    let database = MosquittoDatabase::parse(&bytes, now_s, users, is_bridge).map_err(file_error)?;
    database.add_to(path, import);
    Ok(())
}

/// Whether a client ID is that of a bridge's local session.
type IsBridge<'a> = &'a dyn Fn(&str) -> bool;

/// Reads the fields of a chunk.
#[derive(Clone, Copy)]
struct ChunkReader<'a>(&'a [u8]);

type Result<T, E = String> = std::result::Result<T, E>;

impl<'a> ChunkReader<'a> {
    fn take(&mut self, len: usize) -> Result<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(len).ok_or("a record is truncated")?;
        self.0 = rest;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        self.take(N)?.try_into().map_err(|_| "a record is truncated".into())
    }

    fn u8(&mut self) -> Result<u8> {
        self.array().map(|[byte]| byte)
    }

    fn u16(&mut self) -> Result<u16> {
        self.array().map(u16::from_be_bytes)
    }

    fn u32(&mut self) -> Result<u32> {
        self.array().map(u32::from_be_bytes)
    }

    fn u64(&mut self) -> Result<u64> {
        self.array().map(u64::from_le_bytes)
    }

    fn text(&mut self, len: u16) -> Result<&'a str> {
        let bytes = self.take(usize::from(len))?;
        std::str::from_utf8(bytes).map_err(|_| "a string is not UTF-8".into())
    }
}

#[derive(Default)]
struct MosquittoDatabase {
    /// Messages, by their Mosquitto store ID, which other chunks refer to.
    messages: HashMap<u64, Arc<ImportedMessage>>,
    /// The store IDs of the expired messages.
    expired: HashSet<u64>,
    /// The store IDs of the retained messages.
    retained: Vec<u64>,
    /// The sessions, in the order in which they appear in the file.
    sessions: Vec<ImportedSession>,
    /// Maps a client ID to an index into `sessions`.
    session_by_client: HashMap<String, usize>,
    /// `false` if Mosquitto saved the file while it was still running, as it does periodically.
    written_at_shutdown: bool,
    expired_sessions: usize,
    /// The number of skipped QoS 0 messages. Sluice does not queue them for offline clients.
    skipped_qos0: usize,
}

impl MosquittoDatabase {
    fn parse(bytes: &[u8], now_s: u64, users: &Users, is_bridge: IsBridge<'_>) -> Result<Self> {
        let mut file = ChunkReader(bytes);
        if file.take(MAGIC.len()).ok() != Some(MAGIC) {
            return Err("this is not a Mosquitto database".into());
        }
        let _unused_checksum = file.u32()?;
        let version = file.u32()?;
        if !(5..=6).contains(&version) {
            return Err(format!(
                "format {version} is not supported, only 5 and 6; to convert an older file, start \
                 and stop Mosquitto 2 with it"
            ));
        }
        let mut database = Self::default();
        while !file.0.is_empty() {
            let kind = file.u32()?;
            let len = file.u32()?;
            let mut fields = ChunkReader(file.take(len as usize)?);
            match kind {
                chunk::CONFIGURATION => database.add_configuration(fields)?,
                chunk::MESSAGE => database.add_message(fields, now_s)?,
                chunk::CLIENT => database.add_client(fields, version, now_s, users, is_bridge)?,
                chunk::CLIENT_MESSAGE => database.add_client_message(fields)?,
                chunk::SUBSCRIPTION => database.add_subscription(fields)?,
                chunk::RETAINED => database.retained.push(fields.u64()?),
                _ => {}
            }
        }
        Ok(database)
    }

    fn add_configuration(&mut self, mut fields: ChunkReader<'_>) -> Result<()> {
        let _last_store_id = fields.u64()?;
        self.written_at_shutdown = fields.u8()? == 1;
        match fields.u8()? {
            8 => Ok(()),
            size => Err(format!("store IDs have {size} bytes instead of 8")),
        }
    }

    fn add_message(&mut self, mut fields: ChunkReader<'_>, now_s: u64) -> Result<()> {
        let store_id = fields.u64()?;
        let expires_at_s = fields.u64()?;
        let payload_len = fields.u32()?;
        let _packet_id = fields.u16()?;
        let client_id_len = fields.u16()?;
        let username_len = fields.u16()?;
        let topic_len = fields.u16()?;
        let _port = fields.u16()?;
        let qos = qos(fields.u8()?)?;
        let retain = fields.u8()? != 0;
        let publisher = ClientId::new(fields.text(client_id_len)?);
        let _username = fields.text(username_len)?;
        let topic = fields.text(topic_len)?;
        let payload = fields.take(payload_len as usize)?;
        let expires_at_s = Some(expires_at_s).filter(|at_s| *at_s != 0);
        if expires_at_s.is_some_and(|at_s| at_s <= now_s) {
            self.expired.insert(store_id);
        }
        let properties = with_properties(topic, fields.0, |publish| publish.properties.to_vec())?;
        let message = ImportedMessage {
            publisher,
            topic: topic.to_owned(),
            payload: Bytes::copy_from_slice(payload),
            qos,
            retain,
            expires_at_s,
            properties,
        };
        self.messages.insert(store_id, Arc::new(message));
        Ok(())
    }

    fn add_client(
        &mut self,
        mut fields: ChunkReader<'_>,
        version: u32,
        now_s: u64,
        users: &Users,
        is_bridge: IsBridge<'_>,
    ) -> Result<()> {
        let expires_at_s = fields.u64()?;
        let expiry_s = fields.u32()?;
        let _last_packet_id = fields.u16()?;
        let client_id_len = fields.u16()?;
        let mut username_len = 0;
        if version >= 6 {
            let _port = fields.u16()?;
            username_len = fields.u16()?;
            // Padding of the structure.
            fields.take(4)?;
        }
        let client_id = fields.text(client_id_len)?;
        // For an anonymous client, Mosquitto 2.0.11 can write arbitrary memory as the user name.
        let username = fields.take(usize::from(username_len))?;
        let username = std::str::from_utf8(username).unwrap_or_default();
        // The local session of a bridge is stored with the interval 0, but does not expire.
        let expiry_s = if is_bridge(client_id) { NEVER } else { expiry_s };
        let expires = expiry_s != NEVER;
        // The expiry time is 0 if the client was still connected when Mosquitto wrote the file.
        let expires_at_s = Some(expires_at_s).filter(|at_s| expires && *at_s != 0);
        if expiry_s == 0 || expires_at_s.is_some_and(|at_s| at_s <= now_s) {
            self.expired_sessions += 1;
            return Ok(());
        }
        self.session_by_client.insert(client_id.to_owned(), self.sessions.len());
        self.sessions.push(ImportedSession {
            client_id: ClientId::new(client_id),
            owner: users.session_owner(username),
            is_application: false,
            expiry_s: expires.then_some(expiry_s),
            offline_since_s: expires_at_s.map(|at_s| at_s.saturating_sub(u64::from(expiry_s))),
            subscriptions: Vec::new(),
            queue: Vec::new(),
            unreleased: Vec::new(),
        });
        Ok(())
    }

    /// Returns `None` if `add_client` skipped the session because it had expired.
    fn session(&mut self, client_id: &str) -> Option<&mut ImportedSession> {
        self.session_by_client.get(client_id).map(|index| &mut self.sessions[*index])
    }

    fn add_client_message(&mut self, mut fields: ChunkReader<'_>) -> Result<()> {
        let store_id = fields.u64()?;
        let packet_id = fields.u16()?;
        let client_id_len = fields.u16()?;
        let qos = qos(fields.u8()?)?;
        let state = fields.u8()?;
        let retain_and_dup = fields.u8()?;
        let direction = fields.u8()?;
        let client_id = fields.text(client_id_len)?;
        let has_pubrec = matches!(state, state::RESEND_PUBREL | state::WAIT_FOR_PUBCOMP);
        let is_sent = has_pubrec
            || matches!(state, state::WAIT_FOR_PUBACK | state::WAIT_FOR_PUBREC)
            || retain_and_dup & DUP_MASK != 0;
        // An open QoS 2 delivery continues even if its message has expired. Otherwise, the client
        // would mistake the next message with this packet ID for a duplicate (QOS-8).
        let must_continue = direction != FROM_CLIENT && qos == QoS::ExactlyOnce && is_sent;
        if self.expired.contains(&store_id) && !must_continue {
            return Ok(());
        }
        let Some(message) = self.messages.get(&store_id).cloned() else { return Ok(()) };
        let subscription_ids =
            with_properties(&message.topic, fields.0, |publish| publish.subscription_ids.clone())?;
        let Some(session) = self.session(client_id) else { return Ok(()) };
        let packet_id = PacketId::new(packet_id);
        if direction == FROM_CLIENT {
            session.unreleased.extend(packet_id.map(|packet_id| (packet_id, message)));
            return Ok(());
        }
        if !qos.is_acknowledged() {
            self.skipped_qos0 += 1;
            return Ok(());
        }
        session.queue.push(ImportedQueuedMessage {
            message,
            qos,
            retain: retain_and_dup & RETAIN_MASK != 0,
            subscription_id: subscription_ids.first().copied(),
            in_flight: packet_id
                .filter(|_| is_sent)
                .map(|packet_id| ImportedInFlight { packet_id, has_pubrec }),
        });
        Ok(())
    }

    fn add_subscription(&mut self, mut fields: ChunkReader<'_>) -> Result<()> {
        let identifier = fields.u32()?;
        let client_id_len = fields.u16()?;
        let filter_len = fields.u16()?;
        // Mosquitto stores the QoS separately from the other bits of the options byte.
        let qos_bits = fields.u8()?;
        let options = qos_bits | fields.u8()?;
        // Padding of the structure.
        fields.take(2)?;
        let client_id = fields.text(client_id_len)?;
        let filter = fields.text(filter_len)?;
        let identifier = Some(identifier).filter(|identifier| *identifier != 0);
        let options = SubscriptionOptions::from_byte(options, identifier)
            .ok_or_else(|| format!("the subscription to {filter:?} has invalid options"))?;
        let filter = TopicFilter::new(filter).map_err(|error| format!("{filter:?} {error}"))?;
        if let Some(session) = self.session(client_id) {
            session.subscriptions.push((filter, options));
        }
        Ok(())
    }

    fn add_to(mut self, path: &Path, import: &mut Import) {
        for session in &mut self.sessions {
            // Move the in-flight messages to the front, as `ImportedSession::queue` requires.
            session.queue.sort_by_key(|queued| queued.in_flight.is_none());
        }
        self.retained.retain(|store_id| !self.expired.contains(store_id));
        let retained = self.retained.iter().filter_map(|store_id| self.messages.get(store_id));
        import.retained.extend(retained.cloned());
        import.sessions.append(&mut self.sessions);
        let mut note = |text: String| import.notes.push(format!("{}: {text}", path.display()));
        if !self.written_at_shutdown {
            note(STILL_RUNNING.into());
        }
        if self.expired_sessions > 0 {
            note(format!("expired sessions, not imported: {}", self.expired_sessions));
        }
        if self.skipped_qos0 > 0 {
            note(format!(
                "QoS 0 messages for offline clients, which Sluice does not keep: {}",
                self.skipped_qos0
            ));
        }
    }
}

fn qos(bits: u8) -> Result<QoS> {
    QoS::from_bits(bits).ok_or_else(|| format!("invalid QoS {bits}"))
}

/// Decodes and validates the properties at the end of a chunk. The codec only decodes whole
/// packets, so this builds a PUBLISH around them, and passes the decoded packet to `read`.
fn with_properties<T: Default>(
    topic: &str,
    properties: &[u8],
    read: impl FnOnce(&Publish<'_>) -> T,
) -> Result<T> {
    if properties.is_empty() {
        return Ok(T::default());
    }
    let mut body = (topic.len() as u16).to_be_bytes().to_vec();
    body.extend_from_slice(topic.as_bytes());
    body.extend_from_slice(properties);
    let mut frame = vec![PUBLISH_FIRST_BYTE];
    // The Remaining Length, as a Variable Byte Integer.
    let mut rest = body.len();
    while rest >= 0x80 {
        frame.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    frame.push(rest as u8);
    frame.extend_from_slice(&body);
    match codec::decode(&frame, Some(ProtocolVersion::V5), Peer::Server) {
        Ok(Packet::Publish(publish)) => Ok(read(&publish)),
        Ok(_) => Ok(T::default()),
        Err(error) => Err(format!("a message to {topic:?} has invalid properties: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Written by Mosquitto 2.0.11: the sessions `screen`, `five` and `shared`, five QoS 2
    /// messages, a sixth message with properties, and a retained message.
    const FILE: &[u8] = include_bytes!("testdata/mosquitto.db");

    fn parse(bytes: &[u8], now_s: u64) -> Import {
        let mut import = Import::default();
        MosquittoDatabase::parse(bytes, now_s, &Users::default(), &|_| false)
            .expect("the file is valid")
            .add_to("db".as_ref(), &mut import);
        import
    }

    #[test]
    fn sessions_and_messages_are_read() {
        let import = parse(FILE, 0);
        let ids: Vec<&str> =
            import.sessions.iter().map(|session| session.client_id.as_str()).collect();
        assert_eq!(ids, ["screen", "five", "shared"]);
        let [screen, five, _] = &import.sessions[..] else { unreachable!("there are three") };
        assert_eq!(screen.expiry_s, None);
        assert_eq!((five.expiry_s, five.offline_since_s.is_some()), (Some(3600), true));
        assert_eq!(screen.subscriptions[0].0.as_str(), "plant/#");
        assert_eq!(five.subscriptions[0].1.subscription_id, Some(7));

        let payloads: Vec<&[u8]> =
            screen.queue.iter().map(|queued| &*queued.message.payload).collect();
        assert_eq!(payloads, [&b"m1"[..], b"m2", b"m3", b"m4", b"m5", b"props", b"retained"]);
        let with_properties = &five.queue[5];
        assert_eq!(with_properties.subscription_id, Some(7));
        assert!(with_properties.message.expires_at_s.is_some());
        let properties: Vec<_> =
            codec::forwarded_properties(&with_properties.message.properties).collect();
        let expected = [
            codec::ForwardedProperty::User("k", "v"),
            codec::ForwardedProperty::ContentType("text"),
        ];
        assert_eq!(properties, expected);

        assert_eq!(import.retained.len(), 1);
        assert_eq!(import.retained[0].topic, "plant/r");
        assert_eq!(import.notes, Vec::<String>::new());
    }

    #[test]
    fn expired_sessions_and_messages_are_left_out() {
        let import = parse(FILE, u64::from(u32::MAX));
        assert_eq!(import.sessions.len(), 1);
        assert_eq!(import.sessions[0].queue.len(), 6);
        assert!(
            import.notes[0].contains("expired sessions, not imported: 2"),
            "{:?}",
            import.notes
        );
    }

    /// QOS-8: the client may remember the packet ID of an open QoS 2 exchange.
    #[test]
    fn an_expired_message_is_kept_only_in_an_open_qos2_exchange() {
        let record = |kind: u32, fields: &[&[u8]]| {
            let fields = fields.concat();
            [[kind, fields.len() as u32].map(u32::to_be_bytes).concat(), fields].concat()
        };
        let (store_id, expires_at_s) = (900_u64.to_le_bytes(), 1_u64.to_le_bytes());
        // The end of a message chunk: the topic length, port, QoS 2, retain flag and topic `t`. The
        // ten zeros before it give the message no payload, packet ID, client ID or user name.
        let rest = b"\0\x01\0\0\x02\0t";
        let mut file = FILE.to_vec();
        file.extend(record(chunk::MESSAGE, &[&store_id, &expires_at_s, &[0; 10], rest]));
        file.extend(record(chunk::RETAINED, &[&store_id]));
        for (id, qos, state) in [
            (1, 2, state::WAIT_FOR_PUBCOMP),
            (2, 2, state::WAIT_FOR_PUBREC),
            (3, 1, state::WAIT_FOR_PUBACK),
            // State 11: queued, and not sent yet.
            (4, 2, 11),
        ] {
            // Packet ID, length of the client ID, QoS, state, flags, and direction (to the client).
            let fields = [0, id, 0, 6, qos, state, 0, 1];
            file.extend(record(chunk::CLIENT_MESSAGE, &[&store_id, &fields, b"screen"]));
        }
        let import = parse(&file, 2);
        let kept: Vec<_> = import.sessions[0]
            .queue
            .iter()
            .filter(|queued| queued.message.topic == "t")
            .map(|queued| queued.in_flight.map(|sent| (sent.packet_id.get(), sent.has_pubrec)))
            .collect();
        assert_eq!(kept, [Some((1, true)), Some((2, false))]);
        assert_eq!(import.retained.len(), 1);
    }

    /// Mosquitto 2.0.11 writes this chunk for an anonymous session that comes after a session of
    /// the user `a`. The user name is `a`, followed by arbitrary memory.
    #[test]
    fn an_anonymous_session_with_a_garbled_user_name_is_read() {
        let mut fields = b"\0\0\0\0\0\0\0\0\xff\xff\xff\xff\0\x01\0\x04".to_vec();
        fields.extend_from_slice(b"\x07\x5b\x01\0\0\0\0\0anona\0");
        fields.extend_from_slice(&[0xe0; 254]);
        let header = [chunk::CLIENT, fields.len() as u32].map(u32::to_be_bytes).concat();
        let import = parse(&[FILE, &header[..], &fields[..]].concat(), 0);
        assert_eq!(import.sessions[3].client_id.as_str(), "anon");
        assert_eq!(import.sessions[3].owner, None);
    }

    #[test]
    fn damaged_files_are_refused() {
        for len in 0..FILE.len() {
            // A file that is cut off between two chunks is still valid.
            let Err(error) =
                MosquittoDatabase::parse(&FILE[..len], 0, &Users::default(), &|_| false)
            else {
                continue;
            };
            assert!(error.contains("truncated") || error.contains("not a Mosquitto"), "{error}");
        }
        let mut old = FILE.to_vec();
        // The last byte of the format version, which follows the checksum.
        old[MAGIC.len() + 7] = 4;
        let error = MosquittoDatabase::parse(&old, 0, &Users::default(), &|_| false)
            .err()
            .expect("the format is too old");
        assert!(error.contains("format 4 is not supported"), "{error}");
    }
}
