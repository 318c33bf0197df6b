//! The fixed header (MQTT 5 section 2.1). It is checked as soon as its first bytes arrive, so that
//! invalid or oversized packets are rejected before their body is buffered (PRP-4, CON-7).

use super::DecodeError;
use crate::{ProtocolVersion, ReasonCode};

/// The largest possible packet: five bytes of fixed header, and the largest Remaining Length.
pub const MAX_PACKET_SIZE: u32 = 5 + MAX_VARINT;

/// The largest Variable Byte Integer (section 1.5.5).
pub(super) const MAX_VARINT: u32 = 268_435_455;

/// The sender of a packet. The broker decodes packets from clients. MQTT integrations, tests and
/// tools decode packets from servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Peer {
    Client,
    Server,
}

/// The length of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameLength {
    /// Length of the fixed header, from 2 to 5.
    pub header: usize,
    /// Length of the whole packet, including the fixed header.
    pub total: usize,
}

/// Packet types, from the upper four bits of the first byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum PacketType {
    Connect = 1,
    Connack = 2,
    Publish = 3,
    Puback = 4,
    Pubrec = 5,
    Pubrel = 6,
    Pubcomp = 7,
    Subscribe = 8,
    Suback = 9,
    Unsubscribe = 10,
    Unsuback = 11,
    Pingreq = 12,
    Pingresp = 13,
    Disconnect = 14,
    Auth = 15,
}

/// Returns the length of the packet that starts at `buf[0]`, or `None` if `buf` does not contain
/// the whole fixed header yet.
///
/// Reads at most five bytes, so that calling it after each small read is cheap. `version` is `None`
/// before CONNECT.
///
/// Invalid packets are rejected as early as possible:
///
/// * After the first byte: a first packet that is not a CONNECT (CON-7), a repeated CONNECT
///   (CON-8), a packet that this peer must not send (PAR-3), and invalid flags (except in a
///   CONNECT, whose version is still unknown).
/// * After the next bytes: a length that is malformed (PAR-1) or larger than `max_packet_size`.
#[inline]
pub fn frame_length(
    buf: &[u8],
    version: Option<ProtocolVersion>,
    from: Peer,
    max_packet_size: u32,
) -> Result<Option<FrameLength>, DecodeError> {
    let Some((&first, rest)) = buf.split_first() else { return Ok(None) };
    check_first_byte(first, version, from)?;
    let mut remaining = 0u32;
    let mut min_remaining = 0u32;
    for (index, &byte) in rest.iter().take(4).enumerate() {
        remaining |= u32::from(byte & 0x7f) << (7 * index);
        if byte & 0x80 == 0 {
            if byte == 0 && index > 0 {
                return Err(DecodeError::malformed("overlong Remaining Length (MQTT-1.5.5-1)"));
            }
            let header = index + 2;
            let total = header + remaining as usize;
            if total > max_packet_size as usize {
                return Err(too_large());
            }
            return Ok(Some(FrameLength { header, total }));
        }
        if index == 3 {
            return Err(DecodeError::malformed(
                "Remaining Length has more than four bytes (MQTT-1.5.5-1)",
            ));
        }
        // Another byte follows. The final byte of the Remaining Length cannot be 0, so the length
        // is at least this value.
        min_remaining = 128 << (7 * index);
    }
    if min_remaining > max_packet_size { Err(too_large()) } else { Ok(None) }
}

fn too_large() -> DecodeError {
    DecodeError::protocol("packet exceeds the Maximum Packet Size (MQTT 5 section 3.2.2.3.6)")
        .with_reason(ReasonCode::PacketTooLarge)
}

#[inline]
fn check_first_byte(
    first: u8,
    version: Option<ProtocolVersion>,
    from: Peer,
) -> Result<(), DecodeError> {
    let flags = first & 0x0f;
    // Fast path: most packets are PUBLISH, which both peers may send.
    if first >> 4 == PacketType::Publish as u8 && version.is_some() {
        return check_publish_flags(flags);
    }
    check_other_first_byte(first, version, from)
}

#[inline]
fn check_publish_flags(flags: u8) -> Result<(), DecodeError> {
    let dup = flags & 0b1000 != 0;
    let qos = flags >> 1 & 0b11;
    if qos == 3 {
        return Err(DecodeError::malformed("PUBLISH with QoS 3 (MQTT-3.3.1-4)"));
    }
    if dup && qos == 0 {
        return Err(DecodeError::malformed("DUP on a QoS 0 PUBLISH (MQTT-3.3.1-2)"));
    }
    Ok(())
}

fn check_other_first_byte(
    first: u8,
    version: Option<ProtocolVersion>,
    from: Peer,
) -> Result<(), DecodeError> {
    let flags = first & 0x0f;
    let Some(kind) = PacketType::of(first) else {
        return Err(match version {
            None => DecodeError::protocol("the first packet is not a CONNECT (MQTT-3.1.0-1)"),
            Some(_) => DecodeError::malformed("packet type 0 is reserved (MQTT 5 section 2.1.2)"),
        });
    };
    check_sender(kind, version, from)?;
    // In v3.1, all packets have DUP, QoS and RETAIN flags, which most packets ignore.
    let v31 = version == Some(ProtocolVersion::V31);
    let is_valid = match kind {
        PacketType::Publish => return check_publish_flags(flags),
        // In v3.1, these packets have QoS 1, and can have a DUP flag.
        PacketType::Pubrel | PacketType::Subscribe | PacketType::Unsubscribe => {
            flags == 0b0010 || (v31 && flags & 0b0110 == 0b0010)
        }
        // `check_connect_flags` checks the flags once the version is known.
        PacketType::Connect => true,
        PacketType::Connack
        | PacketType::Puback
        | PacketType::Pubrec
        | PacketType::Pubcomp
        | PacketType::Suback
        | PacketType::Unsuback
        | PacketType::Pingreq
        | PacketType::Pingresp
        | PacketType::Disconnect
        | PacketType::Auth => flags == 0 || v31,
    };
    if is_valid { Ok(()) } else { Err(reserved_flags()) }
}

fn reserved_flags() -> DecodeError {
    DecodeError::malformed("invalid reserved flags in the fixed header (MQTT-2.1.3-1)")
}

/// Checks the flags in the fixed header of a CONNECT. v3.1 does not use them.
pub(super) fn check_connect_flags(first: u8, version: ProtocolVersion) -> Result<(), DecodeError> {
    if first & 0x0f == 0 || version == ProtocolVersion::V31 {
        Ok(())
    } else {
        Err(reserved_flags())
    }
}

fn check_sender(
    kind: PacketType,
    version: Option<ProtocolVersion>,
    from: Peer,
) -> Result<(), DecodeError> {
    let Some(version) = version else {
        if kind == PacketType::Connect && from == Peer::Client {
            return Ok(());
        }
        return Err(DecodeError::protocol("the first packet is not a CONNECT (MQTT-3.1.0-1)"));
    };
    let client_only = || match from {
        Peer::Client => Ok(()),
        Peer::Server => Err(DecodeError::protocol("a server must not send this packet")),
    };
    let server_only = || match from {
        Peer::Server => Ok(()),
        Peer::Client => Err(DecodeError::protocol("a client must not send this packet")),
    };
    match kind {
        PacketType::Publish
        | PacketType::Puback
        | PacketType::Pubrec
        | PacketType::Pubrel
        | PacketType::Pubcomp => Ok(()),
        PacketType::Connect => {
            client_only()?;
            Err(DecodeError::protocol("repeated CONNECT (MQTT-3.1.0-2)"))
        }
        PacketType::Subscribe | PacketType::Unsubscribe | PacketType::Pingreq => client_only(),
        PacketType::Connack | PacketType::Suback | PacketType::Unsuback | PacketType::Pingresp => {
            server_only()
        }
        PacketType::Disconnect if version.is_v5() => Ok(()),
        PacketType::Disconnect => client_only(),
        PacketType::Auth if version.is_v5() => Ok(()),
        PacketType::Auth => {
            Err(DecodeError::malformed("packet type 15 is reserved (v3.1.1 section 2.2.1)"))
        }
    }
}

/// Bridges set this bit in the protocol level of v3.x (Mosquitto's option `try_private`).
pub(super) const BRIDGE_BIT: u8 = 0x80;

/// Returns the protocol level of a rejected CONNECT, without the high bit that Mosquitto bridges
/// set. If the level is 5 or more, the CONNACK must use the MQTT 5 format, and otherwise the v3.x
/// format. Returns `None` if `buf` does not contain the level.
pub fn peek_protocol_level(buf: &[u8]) -> Option<u8> {
    let (&first, rest) = buf.split_first()?;
    if PacketType::of(first) != Some(PacketType::Connect) {
        return None;
    }
    let body_start = rest.iter().take(4).position(|byte| byte & 0x80 == 0)? + 1;
    let name_len = rest.get(body_start..body_start + 2)?;
    let name_len = usize::from(u16::from_be_bytes([name_len[0], name_len[1]]));
    rest.get(body_start + 2 + name_len).map(|level| level & !BRIDGE_BIT)
}

/// Returns the size of a packet if `buf` contains its fixed header, and the topic of a PUBLISH if
/// `buf` contains the whole topic. Used to log packets that are too large.
pub fn peek_size_and_topic(buf: &[u8]) -> (Option<usize>, Option<&str>) {
    let Some((&first, rest)) = buf.split_first() else { return (None, None) };
    let Some(last) = rest.iter().take(4).position(|byte| byte & 0x80 == 0) else {
        return (None, None);
    };
    let (length, body) = rest.split_at(last + 1);
    let remaining = length.iter().rev().fold(0, |sum, byte| sum << 7 | usize::from(byte & 0x7f));
    let topic = || {
        let (len, text) = body.split_first_chunk::<2>()?;
        std::str::from_utf8(text.get(..usize::from(u16::from_be_bytes(*len)))?).ok()
    };
    let is_publish = first >> 4 == PacketType::Publish as u8;
    (Some(1 + length.len() + remaining), is_publish.then(topic).flatten())
}

impl PacketType {
    #[inline]
    pub(super) fn of(first: u8) -> Option<Self> {
        Some(match first >> 4 {
            1 => PacketType::Connect,
            2 => PacketType::Connack,
            3 => PacketType::Publish,
            4 => PacketType::Puback,
            5 => PacketType::Pubrec,
            6 => PacketType::Pubrel,
            7 => PacketType::Pubcomp,
            8 => PacketType::Subscribe,
            9 => PacketType::Suback,
            10 => PacketType::Unsubscribe,
            11 => PacketType::Unsuback,
            12 => PacketType::Pingreq,
            13 => PacketType::Pingresp,
            14 => PacketType::Disconnect,
            15 => PacketType::Auth,
            _ => return None,
        })
    }

    /// The first byte of a packet, with the flags that section 2.1.3 requires.
    pub(super) fn first_byte(self) -> u8 {
        let flags = match self {
            PacketType::Pubrel | PacketType::Subscribe | PacketType::Unsubscribe => 0b0010,
            PacketType::Connect
            | PacketType::Connack
            | PacketType::Publish
            | PacketType::Puback
            | PacketType::Pubrec
            | PacketType::Pubcomp
            | PacketType::Suback
            | PacketType::Unsuback
            | PacketType::Pingreq
            | PacketType::Pingresp
            | PacketType::Disconnect
            | PacketType::Auth => 0,
        };
        (self as u8) << 4 | flags
    }
}
