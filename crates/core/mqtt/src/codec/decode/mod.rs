//! Decodes packets. Each module handles one group of packets and the properties that they allow.

mod ack;
mod auth;
mod connect;
mod disconnect;
mod publish;
#[cfg(any(test, feature = "client"))]
mod server;
mod subscribe;

use super::frame::{MAX_PACKET_SIZE, PacketType, Peer, frame_length};
use super::reader::PacketReader;
use super::{AckKind, DecodeError, Packet};
use crate::ProtocolVersion;

pub use subscribe::MAX_FILTERS;

type Result<T> = std::result::Result<T, DecodeError>;

/// Decodes one complete packet, whose length [`frame_length`] has returned.
///
/// `version` is the protocol version of the connection, or `None` before CONNECT. The packet
/// borrows from `frame`. Decoding a PUBLISH allocates only if the properties that are forwarded to
/// subscribers are not contiguous, or if a server sends Subscription Identifiers.
#[inline]
pub fn decode(frame: &[u8], version: Option<ProtocolVersion>, from: Peer) -> Result<Packet<'_>> {
    let length = frame_length(frame, version, from, MAX_PACKET_SIZE)?;
    let body = match length {
        Some(length) if length.total == frame.len() => &frame[length.header..],
        Some(_) | None => return Err(DecodeError::malformed("not exactly one packet")),
    };
    let first_byte = frame[0];
    let Some(version) = version else {
        return connect::decode(first_byte, body).map(|connect| Packet::Connect(Box::new(connect)));
    };
    if PacketType::of(first_byte) == Some(PacketType::Publish) {
        return publish::decode(first_byte, body, version, from).map(Packet::Publish);
    }
    decode_other(first_byte, body, version, from)
}

/// Separate from [`decode`], so that the inlined path for PUBLISH stays small.
fn decode_other<'a>(
    first_byte: u8,
    body: &'a [u8],
    version: ProtocolVersion,
    from: Peer,
) -> Result<Packet<'a>> {
    let Some(kind) = PacketType::of(first_byte) else {
        return Err(DecodeError::malformed("packet type 0 is reserved (section 2.1.2)"));
    };
    let mut reader = PacketReader::new(body);
    let reader = &mut reader;
    let ack = |kind, reader| ack::decode(kind, reader, version).map(|ack| Packet::Ack(kind, ack));
    let packet = match kind {
        // The first two arms are not reached: `decode` has handled or rejected these packets.
        PacketType::Connect => {
            connect::decode(first_byte, body).map(|connect| Packet::Connect(Box::new(connect)))?
        }
        PacketType::Publish => {
            publish::decode(first_byte, body, version, from).map(Packet::Publish)?
        }
        PacketType::Puback => ack(AckKind::Puback, reader)?,
        PacketType::Pubrec => ack(AckKind::Pubrec, reader)?,
        PacketType::Pubrel => ack(AckKind::Pubrel, reader)?,
        PacketType::Pubcomp => ack(AckKind::Pubcomp, reader)?,
        PacketType::Subscribe => subscribe::subscribe(reader, version).map(Packet::Subscribe)?,
        PacketType::Unsubscribe => {
            subscribe::unsubscribe(reader, version).map(Packet::Unsubscribe)?
        }
        PacketType::Pingreq => empty(reader, Packet::Pingreq)?,
        PacketType::Pingresp => empty(reader, Packet::Pingresp)?,
        PacketType::Disconnect => {
            disconnect::decode(reader, version, from).map(Packet::Disconnect)?
        }
        PacketType::Auth => auth::decode(reader).map(Packet::Auth)?,
        #[cfg(any(test, feature = "client"))]
        PacketType::Connack | PacketType::Suback | PacketType::Unsuback => {
            server::decode(kind, reader, version)?
        }
        #[cfg(not(any(test, feature = "client")))]
        PacketType::Connack | PacketType::Suback | PacketType::Unsuback => {
            return Err(DecodeError::protocol("only a server sends this packet"));
        }
    };
    Ok(packet)
}

/// Returns `packet` if its body is empty.
fn empty<'a>(reader: &PacketReader<'a>, packet: Packet<'a>) -> Result<Packet<'a>> {
    reader.end()?;
    Ok(packet)
}
