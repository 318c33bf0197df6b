//! CONNACK.

use super::{Diagnostics, Result};
use crate::codec::frame::PacketType;
use crate::codec::properties::id;
use crate::codec::writer::{
    put_binary_property, put_packet, put_property_list, put_text_property, put_u8_property,
    put_u16_property, put_u32_property,
};
use crate::codec::{Connack, ConnackProperties};
use crate::{ProtocolVersion, QoS, ReasonCode};

/// The CONNACK return codes of v3.x (v3.1.1 section 3.2.2.3).
mod v3 {
    pub(super) const ACCEPTED: u8 = 0;
    pub(super) const UNACCEPTABLE_VERSION: u8 = 1;
    pub(super) const IDENTIFIER_REJECTED: u8 = 2;
    pub(super) const SERVER_UNAVAILABLE: u8 = 3;
    pub(super) const BAD_USER_NAME_OR_PASSWORD: u8 = 4;
    pub(super) const NOT_AUTHORIZED: u8 = 5;
    pub(super) const HIGHEST_CODE: u8 = NOT_AUTHORIZED;
}

pub(super) fn encode(
    connack: &Connack,
    version: ProtocolVersion,
    diagnostics: Diagnostics,
    out: &mut Vec<u8>,
) -> Result<()> {
    put_packet(out, PacketType::Connack.first_byte(), |out| {
        // v3.1 has no Session Present flag.
        let session_present = connack.session_present && version != ProtocolVersion::V31;
        out.push(u8::from(session_present));
        if version.is_v5() {
            out.push(connack.code);
            return put_property_list(out, |out| {
                put_properties(&connack.properties, diagnostics, out)
            });
        }
        // Convert v5 reason codes, so that the client never gets a code that v3.x does not have.
        let code = match ReasonCode::from_byte(connack.code) {
            Some(reason) if connack.code > v3::HIGHEST_CODE => connack_v3_code(reason),
            Some(_) | None => connack.code,
        };
        out.push(code);
        Ok(())
    })
}

fn put_properties(
    properties: &ConnackProperties,
    diagnostics: Diagnostics,
    out: &mut Vec<u8>,
) -> Result<()> {
    put_u32_property(out, id::SESSION_EXPIRY, properties.session_expiry_s);
    put_u16_property(out, id::RECEIVE_MAXIMUM, properties.receive_maximum);
    // The property can only be 0 or 1. Omitting it means that QoS 2 is supported.
    let maximum_qos = properties.maximum_qos.filter(|qos| *qos != QoS::ExactlyOnce);
    put_u8_property(out, id::MAXIMUM_QOS, maximum_qos.map(QoS::bits));
    let flag = |out: &mut Vec<u8>, id, value: Option<bool>| {
        put_u8_property(out, id, value.map(u8::from));
    };
    flag(out, id::RETAIN_AVAILABLE, properties.retain_available);
    put_u32_property(out, id::MAXIMUM_PACKET_SIZE, properties.maximum_packet_size);
    put_text_property(out, id::ASSIGNED_CLIENT_ID, properties.assigned_client_id.as_deref())?;
    put_u16_property(out, id::TOPIC_ALIAS_MAXIMUM, properties.topic_alias_maximum);
    diagnostics.put(out, properties.reason_string.as_deref(), &properties.user_properties)?;
    flag(out, id::WILDCARD_SUBSCRIPTION_AVAILABLE, properties.wildcard_subscription_available);
    flag(out, id::SUBSCRIPTION_IDS_AVAILABLE, properties.subscription_ids_available);
    flag(out, id::SHARED_SUBSCRIPTION_AVAILABLE, properties.shared_subscription_available);
    put_u16_property(out, id::SERVER_KEEP_ALIVE, properties.server_keep_alive_s);
    put_text_property(out, id::RESPONSE_INFORMATION, properties.response_information.as_deref())?;
    put_text_property(out, id::SERVER_REFERENCE, properties.server_reference.as_deref())?;
    let method = properties.authentication_method.as_deref();
    put_text_property(out, id::AUTHENTICATION_METHOD, method)?;
    put_binary_property(out, id::AUTHENTICATION_DATA, properties.authentication_data.as_deref())
}

/// Returns the v3.x return code for a v5 reason code. If there is no equivalent, returns 3 (server
/// unavailable).
pub fn connack_v3_code(reason: ReasonCode) -> u8 {
    if !reason.is_error() {
        return v3::ACCEPTED;
    }
    if reason == ReasonCode::UnsupportedProtocolVersion {
        v3::UNACCEPTABLE_VERSION
    } else if reason == ReasonCode::ClientIdentifierNotValid {
        v3::IDENTIFIER_REJECTED
    } else if matches!(
        reason,
        ReasonCode::BadUserNameOrPassword | ReasonCode::BadAuthenticationMethod
    ) {
        v3::BAD_USER_NAME_OR_PASSWORD
    } else if matches!(reason, ReasonCode::NotAuthorized | ReasonCode::Banned) {
        v3::NOT_AUTHORIZED
    } else {
        v3::SERVER_UNAVAILABLE
    }
}
