//! DISCONNECT (MQTT 5 section 3.14). In v3.x, only clients send it, and it has no body.

use super::Result;
use crate::codec::properties::{PropertyReader, id};
use crate::codec::reader::PacketReader;
use crate::codec::{DecodeError, Disconnect, Peer};
use crate::{ProtocolVersion, ReasonCode};

pub(super) fn decode(
    reader: &mut PacketReader<'_>,
    version: ProtocolVersion,
    from: Peer,
) -> Result<Disconnect> {
    let mut disconnect = Disconnect::new(ReasonCode::Success);
    // An omitted reason code means 0x00, and an omitted property length means no properties.
    if version.is_v5() && !reader.is_empty() {
        disconnect.reason = reason(reader.u8()?, from)?;
        if !reader.is_empty() {
            properties(&mut disconnect, reader, from)?;
        }
    }
    reader.end()?;
    Ok(disconnect)
}

/// Checks the reason code and its sender against the table in section 3.14.2.1. A server may also
/// send 0x8C (Bad authentication method), which only section 2.4 lists for DISCONNECT.
fn reason(byte: u8, from: Peer) -> Result<ReasonCode> {
    let not_allowed =
        DecodeError::malformed("reason code is not allowed in DISCONNECT (section 3.14.2.1)");
    let code = ReasonCode::from_byte(byte).ok_or(not_allowed)?;
    let (by_client, by_server) = match code {
        ReasonCode::DisconnectWithWill => (true, false),
        ReasonCode::Success
        | ReasonCode::UnspecifiedError
        | ReasonCode::MalformedPacket
        | ReasonCode::ProtocolError
        | ReasonCode::ImplementationSpecificError
        | ReasonCode::TopicNameInvalid
        | ReasonCode::ReceiveMaximumExceeded
        | ReasonCode::TopicAliasInvalid
        | ReasonCode::PacketTooLarge
        | ReasonCode::MessageRateTooHigh
        | ReasonCode::QuotaExceeded
        | ReasonCode::AdministrativeAction
        | ReasonCode::PayloadFormatInvalid => (true, true),
        ReasonCode::NotAuthorized
        | ReasonCode::ServerBusy
        | ReasonCode::ServerShuttingDown
        | ReasonCode::BadAuthenticationMethod
        | ReasonCode::KeepAliveTimeout
        | ReasonCode::SessionTakenOver
        | ReasonCode::TopicFilterInvalid
        | ReasonCode::RetainNotSupported
        | ReasonCode::QoSNotSupported
        | ReasonCode::UseAnotherServer
        | ReasonCode::ServerMoved
        | ReasonCode::SharedSubscriptionsNotSupported
        | ReasonCode::ConnectionRateExceeded
        | ReasonCode::MaximumConnectTime
        | ReasonCode::SubscriptionIdentifiersNotSupported
        | ReasonCode::WildcardSubscriptionsNotSupported => (false, true),
        ReasonCode::GrantedQoS1
        | ReasonCode::GrantedQoS2
        | ReasonCode::NoMatchingSubscribers
        | ReasonCode::NoSubscriptionExisted
        | ReasonCode::ContinueAuthentication
        | ReasonCode::ReAuthenticate
        | ReasonCode::UnsupportedProtocolVersion
        | ReasonCode::ClientIdentifierNotValid
        | ReasonCode::BadUserNameOrPassword
        | ReasonCode::ServerUnavailable
        | ReasonCode::Banned
        | ReasonCode::PacketIdentifierInUse
        | ReasonCode::PacketIdentifierNotFound => return Err(not_allowed),
    };
    let is_allowed = match from {
        Peer::Client => by_client,
        Peer::Server => by_server,
    };
    if is_allowed {
        Ok(code)
    } else {
        Err(DecodeError::protocol("this peer must not send this reason code (section 3.14.2.1)"))
    }
}

fn properties(
    disconnect: &mut Disconnect,
    reader: &mut PacketReader<'_>,
    from: Peer,
) -> Result<()> {
    let mut block = PropertyReader::open(reader)?;
    while let Some(id) = block.next_id()? {
        match (id, from) {
            (id::SESSION_EXPIRY, Peer::Client) => {
                disconnect.session_expiry_s = Some(block.u32()?);
            }
            (id::SESSION_EXPIRY, Peer::Server) => {
                return Err(DecodeError::protocol(
                    "a server must not send Session Expiry in DISCONNECT (MQTT-3.14.2-2)",
                ));
            }
            (id::SERVER_REFERENCE, _) => disconnect.server_reference = Some(block.text()?),
            (id::REASON_STRING, _) => disconnect.reason_string = Some(block.text()?),
            (id::USER_PROPERTY, _) => block.user_property(&mut disconnect.user_properties)?,
            _ => return Err(PropertyReader::misplaced()),
        }
    }
    Ok(())
}
