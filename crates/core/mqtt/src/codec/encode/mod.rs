//! Encodes packets. Fields that the protocol version does not have are left out.

mod ack;
#[cfg(any(test, feature = "client"))]
mod client;
mod connack;
mod disconnect;
mod publish;

pub use ack::encode_ack;
pub use connack::connack_v3_code;
pub use publish::PublishHeader;

use super::frame::PacketType;
use super::writer::{put_packet, put_text_property, put_user_properties};
use super::{EncodeError, Packet, UserProperty, properties::id};
use crate::ProtocolVersion;

type Result<T> = std::result::Result<T, EncodeError>;

/// The receiver's limits for a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EncodeLimits {
    /// The receiver's Maximum Packet Size, or [`MAX_PACKET_SIZE`](super::frame::MAX_PACKET_SIZE) if
    /// it has none.
    pub maximum_packet_size: u32,
    /// The client's Request Problem Information. If it is `false`, only PUBLISH, CONNACK and
    /// DISCONNECT can contain a Reason String and User Properties (MQTT-3.1.2-29).
    pub problem_information: bool,
}

/// Selects which optional diagnostic properties are encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Diagnostics {
    /// Reason String and User Properties.
    All,
    ReasonString,
    None,
}

impl Diagnostics {
    fn put(
        self,
        out: &mut Vec<u8>,
        reason_string: Option<&str>,
        user_properties: &[UserProperty],
    ) -> Result<()> {
        match self {
            Diagnostics::All => {
                put_text_property(out, id::REASON_STRING, reason_string)?;
                put_user_properties(out, user_properties)
            }
            Diagnostics::ReasonString => put_text_property(out, id::REASON_STRING, reason_string),
            Diagnostics::None => Ok(()),
        }
    }
}

/// Appends `packet` to `out`. If it fails, `out` is not changed.
///
/// A CONNECT is encoded in the protocol version that it contains, regardless of `version`.
/// In MQTT 5, acknowledgements omit the reason code and the property length where that is allowed.
/// DISCONNECT and CONNACK always contain both, because some clients misread the short forms.
pub fn encode(packet: &Packet<'_>, version: ProtocolVersion, out: &mut Vec<u8>) -> Result<()> {
    encode_with(packet, version, Diagnostics::All, out)
}

/// Like [`encode`], but respects the receiver's limits.
///
/// If a response is too large, its User Properties and then its Reason String are left out (PRP-3).
/// If the client has set Request Problem Information to 0, they are left out of all responses
/// except CONNACK and DISCONNECT (PRP-10).
///
/// Fails if the packet is still too large. The caller must then drop it if it is a PUBLISH
/// (MQTT-3.1.2-25), and otherwise close the connection (MQTT-3.1.2-24).
pub fn encode_within(
    packet: &Packet<'_>,
    version: ProtocolVersion,
    limits: EncodeLimits,
    out: &mut Vec<u8>,
) -> Result<()> {
    let start = out.len();
    let limit = limits.maximum_packet_size;
    let candidates: &[Diagnostics] = match packet {
        Packet::Connack(_) | Packet::Disconnect(_) => {
            &[Diagnostics::All, Diagnostics::ReasonString, Diagnostics::None]
        }
        Packet::Ack(..) | Packet::Suback(_) | Packet::Unsuback(_) | Packet::Auth(_) => {
            match limits.problem_information {
                true => &[Diagnostics::All, Diagnostics::ReasonString, Diagnostics::None],
                false => &[Diagnostics::None],
            }
        }
        // The User Properties of these packets are application data, so they are never omitted.
        Packet::Connect(_)
        | Packet::Publish(_)
        | Packet::Subscribe(_)
        | Packet::Unsubscribe(_)
        | Packet::Pingreq
        | Packet::Pingresp => &[Diagnostics::All],
    };
    for diagnostics in candidates {
        encode_with(packet, version, *diagnostics, out)?;
        if out.len() - start <= limit as usize {
            return Ok(());
        }
        out.truncate(start);
    }
    Err(EncodeError::TooLarge { limit })
}

fn encode_with(
    packet: &Packet<'_>,
    version: ProtocolVersion,
    diagnostics: Diagnostics,
    out: &mut Vec<u8>,
) -> Result<()> {
    match packet {
        Packet::Connack(connack) => connack::encode(connack, version, diagnostics, out),
        Packet::Publish(publish) => {
            PublishHeader::of(publish, version).encode(out)?;
            out.extend_from_slice(publish.payload);
            Ok(())
        }
        Packet::Ack(kind, ack) => ack::encode(*kind, ack, version, diagnostics, out),
        Packet::Suback(suback) => ack::suback(suback, version, diagnostics, out),
        Packet::Unsuback(unsuback) => ack::unsuback(unsuback, version, diagnostics, out),
        Packet::Pingreq => put_packet(out, PacketType::Pingreq.first_byte(), |_| Ok(())),
        Packet::Pingresp => put_packet(out, PacketType::Pingresp.first_byte(), |_| Ok(())),
        Packet::Disconnect(disconnect) => {
            disconnect::disconnect(disconnect, version, diagnostics, out)
        }
        Packet::Auth(auth) => disconnect::auth(auth, version, diagnostics, out),
        #[cfg(any(test, feature = "client"))]
        Packet::Connect(_) | Packet::Subscribe(_) | Packet::Unsubscribe(_) => {
            client::encode(packet, version, out)
        }
        #[cfg(not(any(test, feature = "client")))]
        Packet::Connect(_) | Packet::Subscribe(_) | Packet::Unsubscribe(_) => {
            Err(EncodeError::NotInVersion)
        }
    }
}
