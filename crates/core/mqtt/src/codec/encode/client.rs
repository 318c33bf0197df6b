//! Packets that only a client sends: CONNECT, SUBSCRIBE and UNSUBSCRIBE.

use super::Result;
use crate::codec::frame::{BRIDGE_BIT, MAX_VARINT, PacketType};
use crate::codec::properties::id;
use crate::codec::writer::{
    put_binary, put_binary_property, put_packet, put_property_list, put_text, put_text_property,
    put_u8_property, put_u16, put_u16_property, put_u32_property, put_user_properties, put_varint,
};
use crate::codec::{Connect, ConnectProperties, EncodeError, Packet, Subscribe, Unsubscribe, Will};
use crate::{ProtocolVersion, TopicError, TopicFilter};

pub(super) fn encode(
    packet: &Packet<'_>,
    version: ProtocolVersion,
    out: &mut Vec<u8>,
) -> Result<()> {
    match packet {
        Packet::Connect(packet) => connect(packet, out),
        Packet::Subscribe(packet) => subscribe(packet, version, out),
        Packet::Unsubscribe(packet) => unsubscribe(packet, version, out),
        // Not reached: the caller encodes all other packets itself.
        _ => Err(EncodeError::NotInVersion),
    }
}

fn connect(connect: &Connect, out: &mut Vec<u8>) -> Result<()> {
    put_packet(out, PacketType::Connect.first_byte(), |out| {
        let name = match connect.version {
            ProtocolVersion::V31 => "MQIsdp",
            ProtocolVersion::V311 | ProtocolVersion::V5 => "MQTT",
        };
        put_text(out, name)?;
        out.push(connect.version.level() | if connect.is_bridge { BRIDGE_BIT } else { 0 });
        out.push(flags(connect));
        put_u16(out, connect.keep_alive_s);
        if connect.version.is_v5() {
            put_property_list(out, |out| put_properties(&connect.properties, out))?;
        }
        put_text(out, &connect.client_id)?;
        if let Some(will) = &connect.will {
            put_will(will, connect.version, out)?;
        }
        if let Some(username) = &connect.username {
            put_text(out, username)?;
        }
        if let Some(password) = &connect.password {
            put_binary(out, password)?;
        }
        Ok(())
    })
}

/// Returns the Connect Flags byte (section 3.1.2.3).
fn flags(connect: &Connect) -> u8 {
    let will = connect
        .will
        .as_ref()
        .map_or(0, |will| 0b0000_0100 | will.qos.bits() << 3 | u8::from(will.retain) << 5);
    u8::from(connect.clean_start) << 1
        | will
        | u8::from(connect.password.is_some()) << 6
        | u8::from(connect.username.is_some()) << 7
}

fn put_properties(properties: &ConnectProperties, out: &mut Vec<u8>) -> Result<()> {
    put_u32_property(out, id::SESSION_EXPIRY, properties.session_expiry_s);
    put_u16_property(out, id::RECEIVE_MAXIMUM, properties.receive_maximum);
    put_u32_property(out, id::MAXIMUM_PACKET_SIZE, properties.maximum_packet_size);
    put_u16_property(out, id::TOPIC_ALIAS_MAXIMUM, properties.topic_alias_maximum);
    let response = properties.request_response_information.map(u8::from);
    put_u8_property(out, id::REQUEST_RESPONSE_INFORMATION, response);
    let problem = properties.request_problem_information.map(u8::from);
    put_u8_property(out, id::REQUEST_PROBLEM_INFORMATION, problem);
    put_user_properties(out, &properties.user_properties)?;
    let method = properties.authentication_method.as_deref();
    put_text_property(out, id::AUTHENTICATION_METHOD, method)?;
    put_binary_property(out, id::AUTHENTICATION_DATA, properties.authentication_data.as_deref())
}

fn put_will(will: &Will, version: ProtocolVersion, out: &mut Vec<u8>) -> Result<()> {
    if version.is_v5() {
        put_property_list(out, |out| {
            put_u32_property(out, id::WILL_DELAY, Some(will.delay_s).filter(|delay| *delay > 0));
            put_u32_property(out, id::MESSAGE_EXPIRY, will.expiry_s);
            out.extend_from_slice(&will.properties);
            Ok(())
        })?;
    }
    put_text(out, &will.topic)?;
    put_binary(out, &will.payload)
}

fn subscribe(subscribe: &Subscribe, version: ProtocolVersion, out: &mut Vec<u8>) -> Result<()> {
    put_packet(out, PacketType::Subscribe.first_byte(), |out| {
        put_u16(out, subscribe.packet_id.get());
        if version.is_v5() {
            let subscription_id = subscription_id(subscribe)?;
            put_property_list(out, |out| {
                if let Some(subscription_id) = subscription_id {
                    out.push(id::SUBSCRIPTION_ID);
                    put_varint(out, subscription_id);
                }
                put_user_properties(out, &subscribe.user_properties)
            })?;
        }
        for filter in &subscribe.filters {
            put_text(out, filter_text(&filter.filter)?)?;
            out.push(match version {
                ProtocolVersion::V5 => filter.options.to_byte(),
                ProtocolVersion::V31 | ProtocolVersion::V311 => filter.options.qos.bits(),
            });
        }
        Ok(())
    })
}

/// A SUBSCRIBE has only one Subscription Identifier, so all its filters must have the same one.
fn subscription_id(subscribe: &Subscribe) -> Result<Option<u32>> {
    let mut ids = subscribe.filters.iter().map(|filter| filter.options.subscription_id);
    let first = ids.next().flatten();
    let in_range = first.is_none_or(|id| (1..=MAX_VARINT).contains(&id));
    if in_range && ids.all(|id| id == first) { Ok(first) } else { Err(EncodeError::SubscriptionId) }
}

fn unsubscribe(
    unsubscribe: &Unsubscribe,
    version: ProtocolVersion,
    out: &mut Vec<u8>,
) -> Result<()> {
    put_packet(out, PacketType::Unsubscribe.first_byte(), |out| {
        put_u16(out, unsubscribe.packet_id.get());
        if version.is_v5() {
            put_property_list(out, |out| put_user_properties(out, &unsubscribe.user_properties))?;
        }
        for filter in &unsubscribe.filters {
            put_text(out, filter_text(filter)?)?;
        }
        Ok(())
    })
}

fn filter_text(filter: &std::result::Result<TopicFilter, TopicError>) -> Result<&str> {
    filter.as_ref().map(TopicFilter::as_str).map_err(|_| EncodeError::InvalidFilter)
}
