//! A client connection to another broker.

use std::collections::HashMap;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use sluice_mqtt::codec::{
    self, Ack, AckKind, Connack, Connect, Disconnect, Packet, Peer, Publish, frame_length,
};
use sluice_mqtt::{PacketId, ProtocolVersion, QoS, ReasonCode};
use sluice_outbound::{ConnectError, Connection};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout, timeout_at};

use super::denials::Denials;
use crate::Outcome;

/// The timeout for each read from the broker and each write to it.
const IO_TIMEOUT: Duration = Duration::from_secs(30);

/// The largest packet that is accepted from the broker.
pub(super) const MAX_PACKET_BYTES: u32 = 16 << 20;

/// The minimum free space in the read buffer before each read.
const READ_BYTES: usize = 64 << 10;

/// Limits the unacknowledged messages, so that neither side has to buffer many acknowledgements.
const MAX_IN_FLIGHT: usize = 1000;

/// The in-flight limit for MQTT 3.x, where a broker cannot announce its own. By default, Mosquitto
/// closes a connection that exceeds this number.
const MAX_IN_FLIGHT_V3: usize = 20;

/// An idle connection sends a PINGREQ at least this often, regardless of the Keep Alive.
const MAX_PING_INTERVAL: Duration = Duration::from_secs(20);

#[derive(Debug, thiserror::Error)]
pub(super) enum BridgeError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("the broker refused the connection: {0}")]
    Refused(String),
    #[error("the broker closed the connection: {0}")]
    Closed(String),
    /// The broker gave no reason, or one that may or may not refer to a message.
    #[error("the broker closed the connection: {0}")]
    ClosedAmbiguously(&'static str),
    /// A message was the likely cause, but the broker does not say which one.
    #[error("the broker closed the connection: {0}")]
    ClosedByMessage(&'static str),
    #[error("connection failed: {0}")]
    Io(#[from] std::io::Error),
    #[error("the broker sent an invalid packet: {0}")]
    Invalid(String),
    #[error("cannot encode {0}: {1}")]
    Encode(&'static str, codec::EncodeError),
    #[error("the broker did not respond in time")]
    Timeout,
    /// The broker may accept the message later.
    #[error("the broker did not accept a message: {0}")]
    NotAccepted(&'static str),
    #[error("the broker did not accept the subscriptions: {0}")]
    NotSubscribed(&'static str),
    #[error("cannot store a received message: {0}")]
    NotStored(String),
}

/// A message in the form in which it is published.
pub(super) struct Publication {
    pub(super) topic: String,
    pub(super) qos: QoS,
    pub(super) retain: bool,
    pub(super) expiry_s: Option<u32>,
    /// The encoded properties of MQTT 5.
    pub(super) properties: Vec<u8>,
    pub(super) payload: Bytes,
}

pub(super) struct BridgeSession {
    /// Whether the broker resumed an existing session.
    pub(super) session_present: bool,
    /// After this time without a write, a PINGREQ is due.
    pub(super) ping_interval: Duration,
    last_write: Instant,
    stream: Box<dyn Connection>,
    version: ProtocolVersion,
    read_buffer: BytesMut,
    // The next four fields are the broker's limits, from its CONNACK.
    max_in_flight: usize,
    max_packet_bytes: usize,
    pub(super) max_qos: QoS,
    retain_available: bool,
    next_id: PacketId,
    /// The topics for which the broker has answered "not authorized".
    denials: Denials,
}

/// An acknowledgement, or the answer to a PINGREQ.
enum Response {
    Ack(AckKind, Ack),
    Pong,
}

impl BridgeSession {
    fn new(stream: Box<dyn Connection>, version: ProtocolVersion) -> Self {
        Self {
            session_present: false,
            ping_interval: MAX_PING_INTERVAL,
            last_write: Instant::now(),
            stream,
            version,
            read_buffer: BytesMut::new(),
            max_in_flight: MAX_IN_FLIGHT,
            max_packet_bytes: usize::MAX,
            max_qos: QoS::ExactlyOnce,
            retain_available: true,
            next_id: PacketId::MIN,
            denials: Denials::default(),
        }
    }

    pub(super) async fn open(
        stream: Box<dyn Connection>,
        connect: &Connect,
    ) -> Result<Self, BridgeError> {
        let mut session = Self::new(stream, connect.version);
        session.write(&[Packet::Connect(Box::new(connect.clone()))]).await?;
        let connack = loop {
            if let Some(connack) = session.next_packet(|packet| match packet {
                Packet::Connack(connack) => Ok(*connack),
                other => {
                    Err(BridgeError::Invalid(format!("expected CONNACK, got {}", other.name())))
                }
            })? {
                break connack;
            }
            session.read().await?;
        };
        session.apply_connack(&connack)?;
        let keep_alive_s = connack.properties.server_keep_alive_s.unwrap_or(connect.keep_alive_s);
        if keep_alive_s > 0 {
            let keep_alive = Duration::from_secs(keep_alive_s.into());
            session.ping_interval = MAX_PING_INTERVAL.min(keep_alive / 2);
        }
        Ok(session)
    }

    fn apply_connack(&mut self, connack: &Connack) -> Result<(), BridgeError> {
        if connack.code != 0 {
            return Err(BridgeError::Refused(match ReasonCode::from_byte(connack.code) {
                Some(reason) if self.version.is_v5() => reason.text().to_owned(),
                _ => v3_refusal_text(connack.code).to_owned(),
            }));
        }
        self.session_present = connack.session_present;
        let properties = &connack.properties;
        let receive_maximum = properties.receive_maximum.map_or(usize::MAX, usize::from);
        let limit = if self.version.is_v5() { MAX_IN_FLIGHT } else { MAX_IN_FLIGHT_V3 };
        self.max_in_flight = limit.min(receive_maximum);
        self.max_packet_bytes =
            properties.maximum_packet_size.map_or(usize::MAX, |max| max as usize);
        self.max_qos = properties.maximum_qos.unwrap_or(QoS::ExactlyOnce);
        self.retain_available = properties.retain_available.unwrap_or(true);
        Ok(())
    }

    /// Publishes the messages that have no outcome yet, and sets each outcome when it is known.
    pub(super) async fn publish(
        &mut self,
        messages: &[&Publication],
        outcomes: &mut [Option<Outcome>],
    ) -> Result<(), BridgeError> {
        let mut next = 0;
        // Maps packet IDs to indexes in `messages`.
        let mut in_flight = HashMap::new();
        // Maps a topic to the index of its last QoS 2 message, until the PUBREC for it arrives.
        let mut awaiting_pubrec = HashMap::new();
        let mut packets = Vec::new();
        let mut retry_reason = None;
        let mut sent_at_qos_0 = Vec::new();
        let mut denied = Vec::new();
        loop {
            while next < messages.len() && in_flight.len() < self.max_in_flight {
                if outcomes[next].is_none() {
                    let Publication { topic, qos, .. } = messages[next];
                    let is_qos_2 = self.max_qos.min(*qos) == QoS::ExactlyOnce;
                    // A broker may hold a QoS 2 message until its PUBREL, so a message with a lower
                    // QoS could overtake it.
                    if !is_qos_2 && awaiting_pubrec.contains_key(topic) {
                        break;
                    }
                    match self.encode(messages[next], &mut packets) {
                        Ok(Some(id)) => {
                            in_flight.insert(id, next);
                            awaiting_pubrec.extend(is_qos_2.then_some((topic, next)));
                        }
                        Ok(None) => sent_at_qos_0.push(next),
                        Err(reason) => outcomes[next] = Some(Outcome::Rejected(reason)),
                    }
                }
                next += 1;
            }
            let Some(response) = self.next_response()? else {
                self.write_bytes(&packets).await?;
                packets.clear();
                if in_flight.is_empty() {
                    break;
                }
                self.read().await?;
                continue;
            };
            let Response::Ack(kind, ack) = response else { continue };
            let Some(index) = in_flight.get(&ack.packet_id).copied() else { continue };
            if awaiting_pubrec.get(&messages[index].topic) == Some(&index) {
                awaiting_pubrec.remove(&messages[index].topic);
            }
            // A PUBCOMP does not show that the broker still accepts messages, because the broker
            // checked the permissions earlier, before it sent PUBREC.
            if kind != AckKind::Pubcomp && !is_error(ack.reason) {
                self.denials.record_accepted(&messages[index].topic);
            }
            if kind == AckKind::Pubrec && !is_error(ack.reason) {
                let release = Ack::new(ack.packet_id, ReasonCode::Success);
                self.append(&Packet::Ack(AckKind::Pubrel, release), &mut packets)?;
                continue;
            }
            in_flight.remove(&ack.packet_id);
            match ack.reason {
                reason if !is_error(reason) => outcomes[index] = Some(Outcome::Delivered),
                ReasonCode::NotAuthorized => {
                    self.denials.record_denied(&messages[index].topic);
                    denied.push(index);
                }
                reason if is_rejection(reason) => {
                    outcomes[index] = Some(Outcome::Rejected(reason.text().into()));
                }
                reason => retry_reason = retry_reason.or(Some(reason.text())),
            }
        }
        if !sent_at_qos_0.is_empty() {
            // There are no acknowledgements at QoS 0. But a broker handles packets in order, so
            // when it answers a PINGREQ, it has received all earlier messages.
            self.ping().await?;
            sent_at_qos_0.into_iter().for_each(|index| outcomes[index] = Some(Outcome::Delivered));
        }
        // If the broker has accepted another message since it first denied this topic, only the
        // topic is forbidden, so reject the message. Otherwise, the broker may be denying all
        // messages, so retry later.
        for index in denied {
            let reason = ReasonCode::NotAuthorized.text();
            match self.denials.has_accepted_since_denying(&messages[index].topic) {
                true => outcomes[index] = Some(Outcome::Rejected(reason.into())),
                false => retry_reason = retry_reason.or(Some(reason)),
            }
        }
        retry_reason.map_or(Ok(()), |reason| Err(BridgeError::NotAccepted(reason)))
    }

    /// Appends a PUBLISH to `packets`. Returns its packet ID, or `None` at QoS 0. Fails if
    /// the message cannot be encoded, or if the broker would close the connection because of it.
    fn encode(
        &mut self,
        message: &Publication,
        packets: &mut Vec<u8>,
    ) -> Result<Option<PacketId>, String> {
        if message.retain && !self.retain_available {
            return Err("the broker does not support retained messages".into());
        }
        let qos = message.qos.min(self.max_qos);
        let packet_id = (qos != QoS::AtMostOnce).then_some(self.next_id);
        let publish = Publish {
            dup: false,
            qos,
            retain: message.retain,
            topic: &message.topic,
            packet_id,
            topic_alias: None,
            expiry_s: message.expiry_s,
            subscription_ids: Vec::new(),
            properties: message.properties.as_slice().into(),
            payload: &message.payload,
        };
        let start = packets.len();
        codec::encode(&Packet::Publish(publish), self.version, packets)
            .map_err(|error| error.to_string())?;
        if packets.len() - start > self.max_packet_bytes {
            packets.truncate(start);
            return Err(format!(
                "the broker accepts only packets of up to {} bytes",
                self.max_packet_bytes
            ));
        }
        self.next_id = self.next_id.next();
        Ok(packet_id)
    }

    pub(super) async fn ping(&mut self) -> Result<(), BridgeError> {
        self.write(&[Packet::Pingreq]).await?;
        loop {
            match self.next_response()? {
                Some(Response::Pong) => return Ok(()),
                Some(Response::Ack(..)) => {}
                None => self.read().await?,
            }
        }
    }

    pub(super) async fn close(mut self) {
        // The connection is closed in any case.
        self.write(&[Packet::Disconnect(Disconnect::new(ReasonCode::Success))]).await.ok();
    }

    fn next_response(&mut self) -> Result<Option<Response>, BridgeError> {
        self.next_packet(|packet| match packet {
            Packet::Ack(kind, ack) => Ok(Response::Ack(kind, ack)),
            Packet::Pingresp => Ok(Response::Pong),
            Packet::Disconnect(disconnect) if is_rejection(disconnect.reason) => {
                Err(BridgeError::ClosedByMessage(disconnect.reason.text()))
            }
            Packet::Disconnect(disconnect) if is_ambiguous(disconnect.reason) => {
                Err(BridgeError::ClosedAmbiguously(disconnect.reason.text()))
            }
            Packet::Disconnect(disconnect) => {
                Err(BridgeError::Closed(disconnect.reason.text().into()))
            }
            other => Err(BridgeError::Invalid(format!("unexpected {}", other.name()))),
        })
    }

    pub(super) async fn write(&mut self, packets: &[Packet<'_>]) -> Result<(), BridgeError> {
        let mut bytes = Vec::new();
        for packet in packets {
            self.append(packet, &mut bytes)?;
        }
        self.write_bytes(&bytes).await
    }

    /// The timeout starts again after each write, so a large batch can cross a slow network.
    async fn write_bytes(&mut self, mut bytes: &[u8]) -> Result<(), BridgeError> {
        while !bytes.is_empty() {
            if with_timeout(self.stream.write_buf(&mut bytes)).await?? == 0 {
                return Err(BridgeError::Io(std::io::ErrorKind::WriteZero.into()));
            }
            self.last_write = Instant::now();
        }
        // The TLS layer may have buffered the last bytes.
        Ok(with_timeout(self.stream.flush()).await??)
    }

    fn append(&self, packet: &Packet<'_>, bytes: &mut Vec<u8>) -> Result<(), BridgeError> {
        codec::encode(packet, self.version, bytes)
            .map_err(|error| BridgeError::Encode(packet.name(), error))
    }

    pub(super) async fn read(&mut self) -> Result<(), BridgeError> {
        with_timeout(self.read_next()).await?
    }

    /// Waits for data, and sends a PINGREQ when one is due. Incoming data does not postpone the
    /// PINGREQ, because only packets from the client reset the Keep Alive timer (MQTT-3.1.2-20).
    pub(super) async fn read_or_ping(&mut self) -> Result<(), BridgeError> {
        let due = self.last_write + self.ping_interval;
        if Instant::now() < due
            && let Ok(read) = timeout_at(due, self.read_next()).await
        {
            return read;
        }
        self.write(&[Packet::Pingreq]).await?;
        self.read().await
    }

    /// Cancel safe: yes.
    async fn read_next(&mut self) -> Result<(), BridgeError> {
        self.read_buffer.reserve(READ_BYTES);
        match self.stream.read_buf(&mut self.read_buffer).await? {
            0 => Err(BridgeError::ClosedAmbiguously("no reason given")),
            _ => Ok(()),
        }
    }

    /// Passes the next packet in the read buffer to `handle`. Returns `None` if the buffer holds no
    /// complete packet.
    pub(super) fn next_packet<T>(
        &mut self,
        handle: impl FnOnce(Packet<'_>) -> Result<T, BridgeError>,
    ) -> Result<Option<T>, BridgeError> {
        let invalid = |error: codec::DecodeError| BridgeError::Invalid(error.to_string());
        let version = Some(self.version);
        let length = frame_length(&self.read_buffer, version, Peer::Server, MAX_PACKET_BYTES);
        let length =
            length.map_err(invalid)?.filter(|length| length.total <= self.read_buffer.len());
        let Some(length) = length else { return Ok(None) };
        let packet = codec::decode(&self.read_buffer[..length.total], version, Peer::Server);
        let handled = handle(packet.map_err(invalid)?)?;
        self.read_buffer.advance(length.total);
        Ok(Some(handled))
    }
}

async fn with_timeout<T>(operation: impl Future<Output = T>) -> Result<T, BridgeError> {
    timeout(IO_TIMEOUT, operation).await.map_err(|_| BridgeError::Timeout)
}

pub(super) fn is_error(reason: ReasonCode) -> bool {
    reason as u8 >= 0x80
}

/// Whether the failure is caused by the message rather than by the broker or its settings.
fn is_rejection(reason: ReasonCode) -> bool {
    matches!(
        reason,
        ReasonCode::TopicNameInvalid
            | ReasonCode::PacketTooLarge
            | ReasonCode::PayloadFormatInvalid
            | ReasonCode::RetainNotSupported
            | ReasonCode::QoSNotSupported
    )
}

/// Whether the failure can be caused by one message, but also by a fault that affects all of them.
fn is_ambiguous(reason: ReasonCode) -> bool {
    matches!(reason, ReasonCode::MalformedPacket | ReasonCode::ProtocolError)
}

/// Describes a CONNACK return code of MQTT 3.1.1 (section 3.2.2.3).
fn v3_refusal_text(code: u8) -> &'static str {
    match code {
        1 => "unacceptable protocol version",
        2 => "client identifier rejected",
        3 => "server unavailable",
        4 => "bad user name or password",
        5 => "not authorized",
        _ => "unknown return code",
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{BufWriter, DuplexStream, duplex};

    use super::*;

    /// A session on a stream that buffers writes as TLS does, and the broker's end of that stream.
    fn session() -> (BridgeSession, DuplexStream) {
        let (client, broker) = duplex(1024);
        (BridgeSession::new(Box::new(BufWriter::new(client)), ProtocolVersion::V311), broker)
    }

    async fn publish(session: &mut BridgeSession, payload_len: usize) -> Result<(), BridgeError> {
        let message = Publication {
            topic: "t".into(),
            qos: QoS::AtLeastOnce,
            retain: false,
            expiry_s: None,
            properties: Vec::new(),
            payload: vec![0; payload_len].into(),
        };
        session.publish(&[&message], &mut [None]).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_broker_receives_the_whole_message() {
        const PUBACK: [u8; 4] = [0x40, 2, 0, 1];
        let (mut session, mut broker) = session();
        let acknowledge = async {
            // Read the whole packet of 100,000 bytes: 9 bytes of headers, and the payload.
            for _ in 0..100 {
                tokio::time::sleep(IO_TIMEOUT / 20).await;
                broker.read_exact(&mut [0; 1000]).await.expect("the connection is open");
            }
            broker.write_all(&PUBACK).await.expect("the connection is open");
            std::future::pending().await
        };
        tokio::select! {
            published = publish(&mut session, 100_000 - 9) => published.expect("a PUBACK"),
            () = acknowledge => {}
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_broker_that_stops_reading_causes_a_timeout() {
        let (mut session, _broker) = session();
        let published = timeout(2 * IO_TIMEOUT, publish(&mut session, 100_000)).await;
        assert!(matches!(published, Ok(Err(BridgeError::Timeout))), "{published:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn incoming_messages_do_not_postpone_the_ping() {
        // The Server Keep Alive is 4 seconds.
        const CONNACK: [u8; 8] = [0x20, 6, 0, 0, 3, 0x13, 0, 4];
        const PUBLISH: [u8; 6] = [0x30, 4, 0, 1, b't', 0];
        let connect = Connect {
            version: ProtocolVersion::V5,
            clean_start: true,
            keep_alive_s: 60,
            client_id: "c".into(),
            will: None,
            username: None,
            password: None,
            properties: codec::ConnectProperties::default(),
        };
        let (client, mut broker) = duplex(1024);
        broker.write_all(&CONNACK).await.expect("the connection is open");
        let mut session = BridgeSession::open(Box::new(client), &connect).await.expect("a CONNACK");
        for _ in 0..3 {
            tokio::time::sleep(Duration::from_secs(1)).await;
            broker.write_all(&PUBLISH).await.expect("the connection is open");
            session.write(&[]).await.expect("there is nothing to acknowledge");
            session.read_or_ping().await.expect("a message arrives");
        }
        drop(session);
        let mut sent = Vec::new();
        broker.read_to_end(&mut sent).await.expect("the connection is closed");
        assert!(sent.ends_with(&[b'c', 0xc0, 0]), "expected CONNECT and one PINGREQ: {sent:?}");
    }

    /// The broker revokes all permissions between two QoS 2 messages. The PUBCOMP of the first one
    /// does not show that the broker still accepts messages, so the second must not be rejected.
    #[tokio::test(start_paused = true)]
    async fn a_pubcomp_does_not_make_a_denial_final() {
        const PUBREC: &[u8] = &[0x50, 2, 0, 1];
        const NOT_AUTHORIZED: &[u8] = &[0x50, 3, 0, 2, 0x87];
        const PUBCOMP: &[u8] = &[0x70, 2, 0, 1];
        let (client, mut broker) = duplex(1024);
        let mut session = BridgeSession::new(Box::new(client), ProtocolVersion::V5);
        let responses = [PUBREC, NOT_AUTHORIZED, PUBCOMP].concat();
        broker.write_all(&responses).await.expect("the connection is open");
        let [first, second] = ["a", "b"].map(|topic| Publication {
            topic: topic.into(),
            qos: QoS::ExactlyOnce,
            retain: false,
            expiry_s: None,
            properties: Vec::new(),
            payload: Bytes::new(),
        });
        let mut outcomes = [None, None];
        let published = session.publish(&[&first, &second], &mut outcomes).await;
        assert_eq!(outcomes, [Some(Outcome::Delivered), None]);
        assert!(matches!(published, Err(BridgeError::NotAccepted(_))), "{published:?}");
    }
}
