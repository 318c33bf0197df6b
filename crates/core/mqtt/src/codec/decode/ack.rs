//! PUBACK, PUBREC, PUBREL and PUBCOMP (MQTT 5 sections 3.4 to 3.7).

use super::Result;
use crate::codec::properties::{PropertyReader, id};
use crate::codec::reader::PacketReader;
use crate::codec::{Ack, AckKind, AckProperties, DecodeError};
use crate::{ProtocolVersion, ReasonCode};

pub(super) fn decode(
    kind: AckKind,
    reader: &mut PacketReader<'_>,
    version: ProtocolVersion,
) -> Result<Ack> {
    let mut ack = Ack::new(reader.packet_id()?, ReasonCode::Success);
    // v5 allows short forms: an omitted reason code means 0x00, and an omitted property length
    // means no properties.
    if version.is_v5() && !reader.is_empty() {
        let reason = ReasonCode::from_byte(reader.u8()?).filter(|code| is_allowed(kind, *code));
        ack.reason = reason.ok_or(BAD_REASON)?;
        if !reader.is_empty() {
            ack.properties = properties(reader)?;
        }
    }
    reader.end()?;
    Ok(ack)
}

pub(super) const BAD_REASON: DecodeError =
    DecodeError::malformed("reason code is not allowed in this packet (section 2.4)");

fn is_allowed(kind: AckKind, code: ReasonCode) -> bool {
    match kind {
        AckKind::Puback | AckKind::Pubrec => matches!(
            code,
            ReasonCode::Success
                | ReasonCode::NoMatchingSubscribers
                | ReasonCode::UnspecifiedError
                | ReasonCode::ImplementationSpecificError
                | ReasonCode::NotAuthorized
                | ReasonCode::TopicNameInvalid
                | ReasonCode::PacketIdentifierInUse
                | ReasonCode::QuotaExceeded
                | ReasonCode::PayloadFormatInvalid
        ),
        AckKind::Pubrel | AckKind::Pubcomp => {
            matches!(code, ReasonCode::Success | ReasonCode::PacketIdentifierNotFound)
        }
    }
}

/// Reads the Reason String and the User Properties. Returns `None` if there are no properties.
pub(super) fn properties(reader: &mut PacketReader<'_>) -> Result<Option<Box<AckProperties>>> {
    let mut block = PropertyReader::open(reader)?;
    let mut found: Option<Box<AckProperties>> = None;
    while let Some(id) = block.next_id()? {
        let found = found.get_or_insert_default();
        match id {
            id::REASON_STRING => found.reason_string = Some(block.text()?),
            id::USER_PROPERTY => block.user_property(&mut found.user_properties)?,
            _ => return Err(PropertyReader::misplaced()),
        }
    }
    Ok(found)
}
