//! PUBACK, PUBREC, PUBREL, PUBCOMP, SUBACK and UNSUBACK.

use super::{Diagnostics, Result};
use crate::codec::frame::PacketType;
use crate::codec::writer::{put_packet, put_property_list, put_u16};
use crate::codec::{Ack, AckKind, AckProperties, Suback, Unsuback};
use crate::{PacketId, ProtocolVersion, ReasonCode};

/// Appends an acknowledgement without properties. `reason` is ignored in v3.x, which has no reason
/// codes.
#[inline]
pub fn encode_ack(
    kind: AckKind,
    packet_id: PacketId,
    reason: ReasonCode,
    version: ProtocolVersion,
    out: &mut Vec<u8>,
) {
    let [high, low] = packet_id.get().to_be_bytes();
    let first_byte = kind.packet_type().first_byte();
    // The second byte is the Remaining Length. In v5, an omitted reason code means success.
    if version.is_v5() && reason != ReasonCode::Success {
        out.extend_from_slice(&[first_byte, 3, high, low, reason.byte()]);
    } else {
        out.extend_from_slice(&[first_byte, 2, high, low]);
    }
}

impl AckKind {
    fn packet_type(self) -> PacketType {
        match self {
            AckKind::Puback => PacketType::Puback,
            AckKind::Pubrec => PacketType::Pubrec,
            AckKind::Pubrel => PacketType::Pubrel,
            AckKind::Pubcomp => PacketType::Pubcomp,
        }
    }
}

pub(super) fn encode(
    kind: AckKind,
    ack: &Ack,
    version: ProtocolVersion,
    diagnostics: Diagnostics,
    out: &mut Vec<u8>,
) -> Result<()> {
    let properties = ack
        .properties
        .as_deref()
        .filter(|properties| version.is_v5() && properties.has_any(diagnostics));
    let Some(properties) = properties else {
        encode_ack(kind, ack.packet_id, ack.reason, version, out);
        return Ok(());
    };
    put_packet(out, kind.packet_type().first_byte(), |out| {
        put_u16(out, ack.packet_id.get());
        out.push(ack.reason.byte());
        put_properties(Some(properties), diagnostics, out)
    })
}

impl AckProperties {
    /// Whether any of the properties that `diagnostics` selects is set.
    fn has_any(&self, diagnostics: Diagnostics) -> bool {
        match diagnostics {
            Diagnostics::All => self.reason_string.is_some() || !self.user_properties.is_empty(),
            Diagnostics::ReasonString => self.reason_string.is_some(),
            Diagnostics::None => false,
        }
    }
}

fn put_properties(
    properties: Option<&AckProperties>,
    diagnostics: Diagnostics,
    out: &mut Vec<u8>,
) -> Result<()> {
    put_property_list(out, |out| match properties {
        Some(found) => diagnostics.put(out, found.reason_string.as_deref(), &found.user_properties),
        None => Ok(()),
    })
}

pub(super) fn suback(
    suback: &Suback,
    version: ProtocolVersion,
    diagnostics: Diagnostics,
    out: &mut Vec<u8>,
) -> Result<()> {
    put_packet(out, PacketType::Suback.first_byte(), |out| {
        put_u16(out, suback.packet_id.get());
        match version {
            ProtocolVersion::V5 => {
                put_properties(suback.properties.as_deref(), diagnostics, out)?;
                out.extend(suback.codes.iter().map(|code| code.byte()));
            }
            // v3.x has only one code for errors.
            ProtocolVersion::V31 | ProtocolVersion::V311 => {
                let failure = ReasonCode::UnspecifiedError;
                let to_v3 = |code: &ReasonCode| if code.is_error() { failure } else { *code };
                out.extend(suback.codes.iter().map(|code| to_v3(code).byte()));
            }
        }
        Ok(())
    })
}

pub(super) fn unsuback(
    unsuback: &Unsuback,
    version: ProtocolVersion,
    diagnostics: Diagnostics,
    out: &mut Vec<u8>,
) -> Result<()> {
    put_packet(out, PacketType::Unsuback.first_byte(), |out| {
        put_u16(out, unsuback.packet_id.get());
        if version.is_v5() {
            put_properties(unsuback.properties.as_deref(), diagnostics, out)?;
            out.extend(unsuback.codes.iter().map(|code| code.byte()));
        }
        Ok(())
    })
}
