//! Packets that only a server sends: CONNACK, SUBACK and UNSUBACK (MQTT 5 sections 3.2, 3.9 and
//! 3.11).

use super::Result;
use super::ack::{BAD_REASON, properties};
use crate::codec::frame::PacketType;
use crate::codec::properties::{PropertyReader, id};
use crate::codec::reader::PacketReader;
use crate::codec::{Connack, ConnackProperties, DecodeError, Packet, Suback, Unsuback};
use crate::{ProtocolVersion, QoS, ReasonCode};

/// `kind` must be CONNACK, SUBACK or UNSUBACK.
pub(super) fn decode<'a>(
    kind: PacketType,
    reader: &mut PacketReader<'_>,
    version: ProtocolVersion,
) -> Result<Packet<'a>> {
    match kind {
        PacketType::Connack => Ok(Packet::Connack(Box::new(connack(reader, version)?))),
        PacketType::Suback => suback(reader, version).map(Packet::Suback),
        _ => unsuback(reader, version).map(Packet::Unsuback),
    }
}

fn connack(reader: &mut PacketReader<'_>, version: ProtocolVersion) -> Result<Connack> {
    let flags = reader.u8()?;
    // Only bit 0, Session Present, is defined, and v3.1 does not have it.
    if flags > 1 || (flags == 1 && version == ProtocolVersion::V31) {
        return Err(DecodeError::malformed("reserved CONNACK flags are set (MQTT-3.2.2-1)"));
    }
    let session_present = flags == 1;
    let code = reader.u8()?;
    let is_allowed = match version {
        ProtocolVersion::V5 => ReasonCode::from_byte(code).is_some_and(connack_allows),
        // The return codes of v3.1.1 section 3.2.2.3.
        ProtocolVersion::V31 | ProtocolVersion::V311 => code <= 5,
    };
    if !is_allowed {
        return Err(DecodeError::malformed("code is not allowed in CONNACK (MQTT-3.2.2-8)"));
    }
    if session_present && code != 0 {
        return Err(DecodeError::protocol("Session Present is set in a refusal (MQTT-3.2.2-6)"));
    }
    let properties = match version {
        ProtocolVersion::V5 => connack_properties(reader)?,
        ProtocolVersion::V31 | ProtocolVersion::V311 => ConnackProperties::default(),
    };
    reader.end()?;
    Ok(Connack { session_present, code, properties })
}

/// Whether a CONNACK may carry this reason code (section 3.2.2.2).
fn connack_allows(code: ReasonCode) -> bool {
    matches!(
        code,
        ReasonCode::Success
            | ReasonCode::UnspecifiedError
            | ReasonCode::MalformedPacket
            | ReasonCode::ProtocolError
            | ReasonCode::ImplementationSpecificError
            | ReasonCode::UnsupportedProtocolVersion
            | ReasonCode::ClientIdentifierNotValid
            | ReasonCode::BadUserNameOrPassword
            | ReasonCode::NotAuthorized
            | ReasonCode::ServerUnavailable
            | ReasonCode::ServerBusy
            | ReasonCode::Banned
            | ReasonCode::BadAuthenticationMethod
            | ReasonCode::TopicNameInvalid
            | ReasonCode::PacketTooLarge
            | ReasonCode::QuotaExceeded
            | ReasonCode::PayloadFormatInvalid
            | ReasonCode::RetainNotSupported
            | ReasonCode::QoSNotSupported
            | ReasonCode::UseAnotherServer
            | ReasonCode::ServerMoved
            | ReasonCode::ConnectionRateExceeded
    )
}

fn connack_properties(reader: &mut PacketReader<'_>) -> Result<ConnackProperties> {
    let mut block = PropertyReader::open(reader)?;
    let mut found = ConnackProperties::default();
    while let Some(id) = block.next_id()? {
        match id {
            id::SESSION_EXPIRY => found.session_expiry_s = Some(block.u32()?),
            id::RECEIVE_MAXIMUM => found.receive_maximum = Some(block.receive_maximum()?),
            id::MAXIMUM_QOS => {
                let qos = if block.flag()? { QoS::AtLeastOnce } else { QoS::AtMostOnce };
                found.maximum_qos = Some(qos);
            }
            id::RETAIN_AVAILABLE => found.retain_available = Some(block.flag()?),
            id::MAXIMUM_PACKET_SIZE => {
                found.maximum_packet_size = Some(block.maximum_packet_size()?);
            }
            id::ASSIGNED_CLIENT_ID => found.assigned_client_id = Some(block.text()?),
            id::TOPIC_ALIAS_MAXIMUM => found.topic_alias_maximum = Some(block.u16()?),
            id::REASON_STRING => found.reason_string = Some(block.text()?),
            id::USER_PROPERTY => block.user_property(&mut found.user_properties)?,
            id::WILDCARD_SUBSCRIPTION_AVAILABLE => {
                found.wildcard_subscription_available = Some(block.flag()?);
            }
            id::SUBSCRIPTION_IDS_AVAILABLE => {
                found.subscription_ids_available = Some(block.flag()?);
            }
            id::SHARED_SUBSCRIPTION_AVAILABLE => {
                found.shared_subscription_available = Some(block.flag()?);
            }
            id::SERVER_KEEP_ALIVE => found.server_keep_alive_s = Some(block.u16()?),
            id::RESPONSE_INFORMATION => found.response_information = Some(block.text()?),
            id::SERVER_REFERENCE => found.server_reference = Some(block.text()?),
            id::AUTHENTICATION_METHOD => found.authentication_method = Some(block.text()?),
            id::AUTHENTICATION_DATA => found.authentication_data = Some(block.binary()?),
            _ => return Err(PropertyReader::misplaced()),
        }
    }
    Ok(found)
}

fn suback(reader: &mut PacketReader<'_>, version: ProtocolVersion) -> Result<Suback> {
    let packet_id = reader.packet_id()?;
    let properties = if version.is_v5() { properties(reader)? } else { None };
    let allowed = |code: ReasonCode| match version {
        ProtocolVersion::V5 => suback_allows(code),
        // The granted QoS, or 0x80 for a failure.
        ProtocolVersion::V31 | ProtocolVersion::V311 => matches!(code.byte(), 0 | 1 | 2 | 0x80),
    };
    Ok(Suback { packet_id, codes: codes(reader, allowed)?, properties })
}

/// Whether a SUBACK may carry this reason code (section 3.9.3).
fn suback_allows(code: ReasonCode) -> bool {
    matches!(
        code,
        ReasonCode::Success
            | ReasonCode::GrantedQoS1
            | ReasonCode::GrantedQoS2
            | ReasonCode::UnspecifiedError
            | ReasonCode::ImplementationSpecificError
            | ReasonCode::NotAuthorized
            | ReasonCode::TopicFilterInvalid
            | ReasonCode::PacketIdentifierInUse
            | ReasonCode::QuotaExceeded
            | ReasonCode::SharedSubscriptionsNotSupported
            | ReasonCode::SubscriptionIdentifiersNotSupported
            | ReasonCode::WildcardSubscriptionsNotSupported
    )
}

fn unsuback(reader: &mut PacketReader<'_>, version: ProtocolVersion) -> Result<Unsuback> {
    let packet_id = reader.packet_id()?;
    if !version.is_v5() {
        reader.end()?;
        return Ok(Unsuback { packet_id, codes: Vec::new(), properties: None });
    }
    let properties = properties(reader)?;
    // Section 3.11.3.
    let allowed = |code: ReasonCode| {
        matches!(
            code,
            ReasonCode::Success
                | ReasonCode::NoSubscriptionExisted
                | ReasonCode::UnspecifiedError
                | ReasonCode::ImplementationSpecificError
                | ReasonCode::NotAuthorized
                | ReasonCode::TopicFilterInvalid
                | ReasonCode::PacketIdentifierInUse
        )
    };
    Ok(Unsuback { packet_id, codes: codes(reader, allowed)?, properties })
}

/// Reads the reason codes until the end of the packet. There is one per filter, so the list cannot
/// be empty.
fn codes(
    reader: &mut PacketReader<'_>,
    is_allowed: impl Fn(ReasonCode) -> bool,
) -> Result<Vec<ReasonCode>> {
    let bytes = reader.take(reader.len())?;
    if bytes.is_empty() {
        return Err(DecodeError::malformed("no reason code (MQTT-3.9.3-1)"));
    }
    let code = |byte: &u8| ReasonCode::from_byte(*byte).filter(|code| is_allowed(*code));
    bytes.iter().map(|byte| code(byte).ok_or(BAD_REASON)).collect()
}
