//! Opens a connection to the other broker, reads its packets, and keeps it alive.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::{Buf, BytesMut};
use sluice_mqtt::codec::{
    self, AckKind, Connack, Connect, FrameLength, MAX_PACKET_SIZE, Packet, Peer, Publish,
    frame_length,
};
use sluice_mqtt::{PacketId, ProtocolVersion, QoS, ReasonCode};
use sluice_telemetry::task;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, ReadHalf};
use tokio::time::{Instant, timeout_at};

use super::connection::{Connection, Responses, Stream, Terms, encode, with_timeout};
use super::error::BridgeError;

/// The largest packet that is accepted from the broker.
pub(super) const MAX_PACKET_BYTES: u32 = 16 << 20;

/// The minimum free space in the buffer before each read.
const READ_BYTES: usize = 64 << 10;

/// A packet for the receiver.
pub(super) enum Incoming<'a> {
    Publish(Publish<'a>),
    /// A PUBLISH above [`MAX_PACKET_BYTES`]. MQTT 3.x cannot tell the broker about this limit.
    TooLarge {
        topic: &'a str,
        qos: QoS,
        packet_id: Option<PacketId>,
    },
    Pubrel(PacketId),
    /// This is also a response. The retained messages of its subscriptions follow it.
    Suback(PacketId, Vec<ReasonCode>),
}

/// Dropping the reader ends its connection.
pub(super) struct Reader {
    connection: Arc<Connection>,
    stream: ReadHalf<Stream>,
    buffer: BytesMut,
    /// The remaining bytes of the last packet that was handled.
    to_skip: usize,
    /// Which of the bridge's addresses it is connected to.
    pub(super) address: usize,
}

impl Reader {
    /// Sends CONNECT, and waits for CONNACK. There is no timeout.
    pub(super) async fn open(mut stream: Stream, connect: &Connect) -> Result<Self, BridgeError> {
        let mut bytes = Vec::new();
        encode(&Packet::Connect(Box::new(connect.clone())), connect.version, &mut bytes)?;
        stream.write_all(&bytes).await?;
        stream.flush().await?;
        let mut buffer = BytesMut::new();
        let frame = loop {
            match frame_length(&buffer, Some(connect.version), Peer::Server, MAX_PACKET_BYTES)? {
                Some(frame) if frame.total <= buffer.len() => break frame,
                _ => read_into(&mut buffer, &mut stream).await?,
            }
        };
        let terms = Terms::new(connect, &accepted_connack(&buffer[..frame.total], connect)?);
        let (stream, writer) = tokio::io::split(stream);
        let connection = Arc::new(Connection::new(writer, terms));
        Ok(Self { connection, stream, buffer, to_skip: frame.total, address: 0 })
    }

    pub(super) fn connection(&self) -> &Arc<Connection> {
        &self.connection
    }

    /// Reads only responses, until the connection ends. Messages are not acknowledged, so a
    /// persistent session keeps them for the receiver.
    pub(super) async fn read_responses(mut self) {
        let error = loop {
            if let Err(error) = self.handle_buffered(|_| ControlFlow::Continue(())) {
                break error;
            }
            if let Err(error) = self.read().await {
                break error;
            }
        };
        self.connection.fail(error);
    }

    pub(super) fn read_responses_in_background(self) {
        task::spawn("MQTT bridge reader", self.read_responses());
    }

    /// Waits for data, and sends a PINGREQ when one is due.
    pub(super) async fn read(&mut self) -> Result<(), BridgeError> {
        let Self { connection, stream, buffer, .. } = self;
        let read = async {
            while Instant::now() < connection.ping_due() {
                let due = connection.ping_due();
                if let Ok(read) = timeout_at(due, read_into(buffer, stream)).await {
                    return read;
                }
            }
            connection.start_ping().await?;
            with_timeout(read_into(buffer, stream)).await?
        };
        tokio::select! {
            biased;
            error = connection.closed() => Err(error),
            read = read => read,
        }
    }

    /// Passes the buffered responses to the connection, and the other packets to `handle`. If
    /// that breaks off, the next call begins with the same packet.
    pub(super) fn handle_buffered(
        &mut self,
        handle: impl FnMut(Incoming<'_>) -> ControlFlow<()>,
    ) -> Result<(), BridgeError> {
        let mut responses = Responses::default();
        let result = self.decode(&mut responses, handle);
        self.connection.add_responses(responses);
        result
    }

    fn decode(
        &mut self,
        responses: &mut Responses,
        mut handle: impl FnMut(Incoming<'_>) -> ControlFlow<()>,
    ) -> Result<(), BridgeError> {
        let version = Some(self.connection.terms().version);
        loop {
            let skipped = self.to_skip.min(self.buffer.len());
            self.buffer.advance(skipped);
            self.to_skip -= skipped;
            let frame = frame_length(&self.buffer, version, Peer::Server, MAX_PACKET_SIZE)?;
            let Some(frame) = frame else { return Ok(()) };
            if self.buffer.len() < frame.total.min(MAX_PACKET_BYTES as usize) {
                return Ok(());
            }
            self.to_skip = frame.total;
            let incoming = if frame.total > MAX_PACKET_BYTES as usize {
                let publish = too_large_publish(&self.buffer, &frame);
                Some(publish.ok_or_else(|| BridgeError::Invalid("packet too large".into()))?)
            } else {
                let packet = codec::decode(&self.buffer[..frame.total], version, Peer::Server)?;
                match packet {
                    Packet::Publish(publish) if self.connection.questions().answer(&publish) => {
                        None
                    }
                    packet => take_response(packet, responses)?,
                }
            };
            if incoming.is_some_and(|incoming| handle(incoming).is_break()) {
                self.to_skip = 0;
                return Ok(());
            }
        }
    }
}

/// Returns the packet if it is for the receiver.
fn take_response<'a>(
    packet: Packet<'a>,
    responses: &mut Responses,
) -> Result<Option<Incoming<'a>>, BridgeError> {
    match packet {
        Packet::Publish(publish) => return Ok(Some(Incoming::Publish(publish))),
        Packet::Ack(AckKind::Pubrel, ack) => return Ok(Some(Incoming::Pubrel(ack.packet_id))),
        Packet::Ack(kind, ack) => responses.acks.push((kind, ack)),
        Packet::Suback(ack) => {
            responses.subscription = Some((ack.packet_id, ack.codes.clone()));
            return Ok(Some(Incoming::Suback(ack.packet_id, ack.codes)));
        }
        Packet::Unsuback(ack) => responses.subscription = Some((ack.packet_id, ack.codes)),
        Packet::Pingresp => responses.pongs += 1,
        Packet::Disconnect(end) => return Err(BridgeError::of_disconnect(end.reason)),
        other => return Err(BridgeError::Invalid(format!("unexpected {}", other.name()))),
    }
    Ok(None)
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.connection.fail(BridgeError::Abandoned);
    }
}

/// Cancel safe: yes.
async fn read_into(
    buffer: &mut BytesMut,
    stream: &mut (impl AsyncRead + Unpin),
) -> Result<(), BridgeError> {
    buffer.reserve(READ_BYTES);
    match stream.read_buf(buffer).await? {
        0 => Err(BridgeError::ClosedAmbiguously("no reason given")),
        _ => Ok(()),
    }
}

/// Reads what is needed to acknowledge a PUBLISH from the start of the packet.
fn too_large_publish<'a>(start: &'a [u8], frame: &FrameLength) -> Option<Incoming<'a>> {
    let topic = codec::peek_size_and_topic(start).1?;
    let qos = QoS::from_bits(start.first()? >> 1 & 0b11)?;
    let id = start.get(frame.header + 2 + topic.len()..)?.first_chunk()?;
    let packet_id = PacketId::new(u16::from_be_bytes(*id)).filter(|_| qos != QoS::AtMostOnce);
    Some(Incoming::TooLarge { topic, qos, packet_id })
}

fn accepted_connack(packet: &[u8], connect: &Connect) -> Result<Connack, BridgeError> {
    /// A broker without MQTT 5 answers in the format of MQTT 3.x.
    const UNACCEPTABLE_VERSION: &[u8] = &[0x20, 2, 0, 1];
    let version =
        if packet == UNACCEPTABLE_VERSION { ProtocolVersion::V311 } else { connect.version };
    let connack = match codec::decode(packet, Some(version), Peer::Server)? {
        Packet::Connack(connack) => *connack,
        other => {
            return Err(BridgeError::Invalid(format!("expected CONNACK, got {}", other.name())));
        }
    };
    // The codes below 0x80 are those of MQTT 3.1.1 (section 3.2.2.3).
    let reason = match connack.code {
        0 => return Ok(connack),
        1 => ReasonCode::UnsupportedProtocolVersion,
        2 => ReasonCode::ClientIdentifierNotValid,
        3 => ReasonCode::ServerUnavailable,
        4 => ReasonCode::BadUserNameOrPassword,
        5 => ReasonCode::NotAuthorized,
        code => ReasonCode::from_byte(code).unwrap_or(ReasonCode::UnspecifiedError),
    };
    Err(BridgeError::Refused { reason, client_id: connect.client_id.clone() })
}
