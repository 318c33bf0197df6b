//! CONNECT (MQTT 5 section 3.1), the only packet that contains its protocol version.

use super::Result;
use crate::codec::frame::{BRIDGE_BIT, check_connect_flags};
use crate::codec::properties::{ForwardedProperties, PropertyReader, id};
use crate::codec::reader::PacketReader;
use crate::codec::{Connect, ConnectProperties, DecodeError, Will};
use crate::{ProtocolVersion, QoS, ReasonCode};

const RESERVED: u8 = 0b0000_0001;
const CLEAN_START: u8 = 0b0000_0010;
const WILL: u8 = 0b0000_0100;
const WILL_QOS: u8 = 0b0001_1000;
const WILL_RETAIN: u8 = 0b0010_0000;
const PASSWORD: u8 = 0b0100_0000;
const USERNAME: u8 = 0b1000_0000;
const WILL_QOS_AND_RETAIN: u8 = WILL_QOS | WILL_RETAIN;

/// CONNACK return codes of v3.x.
const UNACCEPTABLE_VERSION: u8 = 0x01;
const IDENTIFIER_REJECTED: u8 = 0x02;

pub(super) fn decode(first_byte: u8, body: &[u8]) -> Result<Connect> {
    let mut reader = PacketReader::new(body);
    let reader = &mut reader;
    let (version, is_bridge) = version(reader)?;
    check_connect_flags(first_byte, version)?;
    let flags = reader.u8()?;
    check_flags(flags, version)?;
    let keep_alive_s = reader.u16()?;
    let properties = match version {
        ProtocolVersion::V5 => properties(reader)?,
        ProtocolVersion::V31 | ProtocolVersion::V311 => ConnectProperties::default(),
    };
    let clean_start = flags & CLEAN_START != 0;
    let client_id = reader.text()?.to_owned();
    check_client_id(&client_id, clean_start, version)?;
    let will = if flags & WILL == 0 { None } else { Some(will(reader, flags, version)?) };
    // In v3.1 (section 3.1), a field can be missing at the end of the packet although its flag is
    // set.
    let absent = |reader: &PacketReader<'_>| version == ProtocolVersion::V31 && reader.is_empty();
    let mut username = None;
    if flags & USERNAME != 0 && !absent(reader) {
        username = Some(reader.text()?.to_owned());
    }
    let mut password = None;
    if flags & PASSWORD != 0 && !absent(reader) {
        password = Some(reader.binary()?.to_vec());
    }
    reader.end()?;
    Ok(Connect {
        version,
        is_bridge,
        clean_start,
        keep_alive_s,
        client_id,
        will,
        username,
        password,
        properties,
    })
}

/// Returns the version, and whether the client is a bridge.
fn version(reader: &mut PacketReader<'_>) -> Result<(ProtocolVersion, bool)> {
    let name = reader.binary()?;
    let level = reader.u8()?;
    let unsupported = DecodeError::protocol("unsupported protocol level (MQTT-3.1.2-2)")
        .with_reason(ReasonCode::UnsupportedProtocolVersion);
    let is_bridge = level & BRIDGE_BIT != 0;
    match (name, level & !BRIDGE_BIT) {
        (b"MQIsdp", 3) => Ok((ProtocolVersion::V31, is_bridge)),
        (b"MQTT", 4) => Ok((ProtocolVersion::V311, is_bridge)),
        (b"MQTT", 5) if !is_bridge => Ok((ProtocolVersion::V5, false)),
        // The caller chooses the format of the CONNACK with `peek_protocol_level`.
        (b"MQTT" | b"MQIsdp", _) => Err(unsupported.with_connack_v3(UNACCEPTABLE_VERSION)),
        _ => Err(DecodeError::protocol("unknown protocol name (MQTT-3.1.2-1)")
            .with_reason(ReasonCode::UnsupportedProtocolVersion)),
    }
}

fn check_flags(flags: u8, version: ProtocolVersion) -> Result<()> {
    let v31 = version == ProtocolVersion::V31;
    // v3.1 does not use this flag.
    if flags & RESERVED != 0 && !v31 {
        return Err(DecodeError::malformed("reserved CONNECT flag is set (MQTT-3.1.2-3)"));
    }
    // v3.1 ignores Will QoS and Will Retain if there is no Will.
    if flags & WILL == 0 && flags & WILL_QOS_AND_RETAIN != 0 && !v31 {
        return Err(DecodeError::malformed(
            "Will QoS or Will Retain without a Will (MQTT-3.1.2-11, -13)",
        ));
    }
    if flags & (USERNAME | PASSWORD) == PASSWORD && !version.is_v5() {
        return Err(DecodeError::malformed("password without user name (v3.1.1 MQTT-3.1.2-22)"));
    }
    Ok(())
}

/// Accepts long client IDs in all versions (CON-3). An empty one is accepted only if the version
/// allows it, and the server then assigns an ID (CON-1).
fn check_client_id(client_id: &str, clean_start: bool, version: ProtocolVersion) -> Result<()> {
    let may_be_empty = match version {
        ProtocolVersion::V31 => false,
        ProtocolVersion::V311 => clean_start,
        ProtocolVersion::V5 => true,
    };
    if !client_id.is_empty() || may_be_empty {
        return Ok(());
    }
    Err(DecodeError::protocol("client id is empty (v3.1.1 MQTT-3.1.3-8)")
        .with_reason(ReasonCode::ClientIdentifierNotValid)
        .with_connack_v3(IDENTIFIER_REJECTED))
}

fn properties(reader: &mut PacketReader<'_>) -> Result<ConnectProperties> {
    let mut block = PropertyReader::open(reader)?;
    let mut found = ConnectProperties::default();
    while let Some(id) = block.next_id()? {
        match id {
            id::SESSION_EXPIRY => found.session_expiry_s = Some(block.u32()?),
            id::RECEIVE_MAXIMUM => found.receive_maximum = Some(block.receive_maximum()?),
            id::MAXIMUM_PACKET_SIZE => {
                found.maximum_packet_size = Some(block.maximum_packet_size()?);
            }
            id::TOPIC_ALIAS_MAXIMUM => found.topic_alias_maximum = Some(block.u16()?),
            id::REQUEST_RESPONSE_INFORMATION => {
                found.request_response_information = Some(block.flag()?);
            }
            id::REQUEST_PROBLEM_INFORMATION => {
                found.request_problem_information = Some(block.flag()?);
            }
            id::USER_PROPERTY => block.user_property(&mut found.user_properties)?,
            id::AUTHENTICATION_METHOD => found.authentication_method = Some(block.text()?),
            id::AUTHENTICATION_DATA => found.authentication_data = Some(block.binary()?),
            _ => return Err(PropertyReader::misplaced()),
        }
    }
    if found.authentication_data.is_some() && found.authentication_method.is_none() {
        return Err(DecodeError::protocol(
            "Authentication Data without a method (section 3.1.2.11.10)",
        ));
    }
    Ok(found)
}

fn will(reader: &mut PacketReader<'_>, flags: u8, version: ProtocolVersion) -> Result<Will> {
    let qos = QoS::from_bits((flags & WILL_QOS) >> WILL_QOS.trailing_zeros())
        .ok_or(DecodeError::malformed("Will QoS is 3 (MQTT-3.1.2-12)"))?;
    let mut delay_s = 0;
    let mut expiry_s = None;
    let mut forwarded = ForwardedProperties::default();
    if version.is_v5() {
        let mut block = PropertyReader::open(reader)?;
        while let Some(id) = block.next_id()? {
            if block.forward(id, &mut forwarded)? {
                continue;
            }
            match id {
                id::WILL_DELAY => delay_s = block.u32()?,
                id::MESSAGE_EXPIRY => expiry_s = Some(block.u32()?),
                _ => return Err(PropertyReader::misplaced()),
            }
        }
    }
    let topic = reader.topic()?;
    if topic.is_empty() {
        return Err(DecodeError::malformed("Will topic is empty (MQTT-4.7.3-1)"));
    }
    Ok(Will {
        topic: topic.to_owned(),
        payload: reader.binary()?.to_vec(),
        qos,
        retain: flags & WILL_RETAIN != 0,
        delay_s,
        expiry_s,
        properties: forwarded.finish().into_owned(),
    })
}
