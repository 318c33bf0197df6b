//! SUBSCRIBE and UNSUBSCRIBE (MQTT 5 sections 3.8 and 3.10).

use super::Result;
use crate::codec::properties::{PropertyReader, duplicate, id};
use crate::codec::reader::PacketReader;
use crate::codec::{DecodeError, Subscribe, SubscribeFilter, Unsubscribe};
use crate::{ProtocolVersion, QoS, ReasonCode, SubscriptionOptions, TopicError, TopicFilter};

/// Filters in one SUBSCRIBE or UNSUBSCRIBE (PAR-5). The decoder enforces this limit, because a
/// short filter needs many times its size in memory.
pub const MAX_FILTERS: usize = 4096;

const TOO_MANY_FILTERS: DecodeError =
    DecodeError::protocol("more than 4096 topic filters in one packet")
        .with_reason(ReasonCode::QuotaExceeded);

pub(super) fn subscribe(
    reader: &mut PacketReader<'_>,
    version: ProtocolVersion,
) -> Result<Subscribe> {
    let packet_id = reader.packet_id()?;
    let mut user_properties = Vec::new();
    let mut subscription_id = None;
    if version.is_v5() {
        let mut block = PropertyReader::open(reader)?;
        while let Some(id) = block.next_id()? {
            match id {
                id::SUBSCRIPTION_ID if subscription_id.is_some() => return Err(duplicate()),
                id::SUBSCRIPTION_ID => subscription_id = Some(block.subscription_id()?),
                id::USER_PROPERTY => block.user_property(&mut user_properties)?,
                _ => return Err(PropertyReader::misplaced()),
            }
        }
    }
    if reader.is_empty() {
        return Err(DecodeError::protocol("SUBSCRIBE without a filter (MQTT-3.8.3-2)"));
    }
    let mut filters = Vec::new();
    while !reader.is_empty() {
        if filters.len() >= MAX_FILTERS {
            return Err(TOO_MANY_FILTERS);
        }
        let text = reader.text()?;
        let filter = topic_filter(text, version)?;
        let options = match version {
            ProtocolVersion::V5 => options(reader.u8()?, text, subscription_id)?,
            ProtocolVersion::V31 | ProtocolVersion::V311 => {
                let qos = QoS::from_bits(reader.u8()?);
                SubscriptionOptions::v3(qos.ok_or(DecodeError::malformed(
                    "requested QoS is above 2 (v3.1.1 MQTT-3.8.3-4)",
                ))?)
            }
        };
        filters.push(SubscribeFilter { filter, options });
    }
    Ok(Subscribe { packet_id, user_properties, filters })
}

/// Decodes and validates the Subscription Options byte (section 3.8.3.1).
fn options(byte: u8, filter: &str, subscription_id: Option<u32>) -> Result<SubscriptionOptions> {
    if byte & 0b1100_0000 != 0 {
        return Err(DecodeError::malformed("reserved subscription options are set (MQTT-3.8.3-5)"));
    }
    let options = SubscriptionOptions::from_byte(byte, subscription_id).ok_or(
        DecodeError::protocol("QoS 3 or Retain Handling 3 in SUBSCRIBE (section 3.8.3.1)"),
    )?;
    if options.no_local && filter.starts_with("$share/") {
        return Err(DecodeError::protocol("No Local on a shared subscription (MQTT-3.8.3-4)"));
    }
    Ok(options)
}

pub(super) fn unsubscribe(
    reader: &mut PacketReader<'_>,
    version: ProtocolVersion,
) -> Result<Unsubscribe> {
    let packet_id = reader.packet_id()?;
    let mut user_properties = Vec::new();
    if version.is_v5() {
        let mut block = PropertyReader::open(reader)?;
        while let Some(id) = block.next_id()? {
            match id {
                id::USER_PROPERTY => block.user_property(&mut user_properties)?,
                _ => return Err(PropertyReader::misplaced()),
            }
        }
    }
    if reader.is_empty() {
        return Err(DecodeError::protocol("UNSUBSCRIBE without a filter (MQTT-3.10.3-2)"));
    }
    let mut filters = Vec::new();
    while !reader.is_empty() {
        if filters.len() >= MAX_FILTERS {
            return Err(TOO_MANY_FILTERS);
        }
        filters.push(topic_filter(reader.text()?, version)?);
    }
    Ok(Unsubscribe { packet_id, user_properties, filters })
}

/// Validates a filter. The outer error closes the connection. The inner one only rejects this
/// filter, with the reason code Topic Filter Invalid (SUB-7).
fn topic_filter(
    text: &str,
    version: ProtocolVersion,
) -> Result<std::result::Result<TopicFilter, TopicError>> {
    let error = match TopicFilter::new(text) {
        Ok(filter) => return Ok(Ok(filter)),
        Err(error) => error,
    };
    Err(DecodeError::malformed(match error {
        TopicError::MultiLevel | TopicError::SingleLevel if version.is_v5() => {
            return Ok(Err(error));
        }
        // Only v3.x reaches the next two arms, so they cite the rule numbers of v3.1.1.
        TopicError::MultiLevel => "invalid position of '#' in a topic filter (MQTT-4.7.1-2)",
        TopicError::SingleLevel => "invalid position of '+' in a topic filter (MQTT-4.7.1-3)",
        TopicError::Empty => "topic filter is empty (MQTT-4.7.3-1)",
        TopicError::Share => "invalid shared subscription (MQTT-4.8.2-1, -2)",
        TopicError::Nul | TopicError::TooLong | TopicError::Wildcard => {
            "invalid topic filter (MQTT-4.7.3-2)"
        }
    }))
}
