//! Compares the codec with `mqttbytes` 0.6, for packets that `mqttbytes` handles correctly. This
//! excludes any CONNECT with an empty user name, or with an empty or binary password. In v4
//! (MQTT 3.1.1), all other valid packets are tested. In v5, the tests cover CONNECT without Will
//! properties, PUBLISH with at most one Subscription Identifier, PUBACK, PUBREC, PUBREL, PUBCOMP,
//! SUBSCRIBE, SUBACK, UNSUBACK and pings. CONNACK and DISCONNECT are tested in one direction:
//! `mqttbytes` encodes them with properties, and our codec decodes them.

use bytes::{Bytes, BytesMut};
use mqttbytes::{v4, v5};
use proptest::prelude::{Just, ProptestConfig, Strategy, prop_assert_eq, proptest};

use super::arbitrary::{connack, packet, peer, publish};
use super::differential::check;
use crate::codec::{
    Connack, Connect, Disconnect, ForwardedProperty, Packet, Peer, Publish, decode, encode,
    forwarded_properties,
};
use crate::{ProtocolVersion, QoS, ReasonCode};

const MAX_PACKET_BYTES: usize = 268_435_455;

fn reencode_v4(frame: &[u8]) -> Result<Vec<u8>, String> {
    let mut bytes = BytesMut::from(frame);
    let packet = v4::read(&mut bytes, MAX_PACKET_BYTES).map_err(|error| format!("{error:?}"))?;
    let mut out = BytesMut::new();
    let written = match packet {
        v4::Packet::Connect(packet) => packet.write(&mut out),
        v4::Packet::ConnAck(packet) => packet.write(&mut out),
        v4::Packet::Publish(packet) => packet.write(&mut out),
        v4::Packet::PubAck(packet) => packet.write(&mut out),
        v4::Packet::PubRec(packet) => packet.write(&mut out),
        v4::Packet::PubRel(packet) => packet.write(&mut out),
        v4::Packet::PubComp(packet) => packet.write(&mut out),
        v4::Packet::Subscribe(packet) => packet.write(&mut out),
        v4::Packet::SubAck(packet) => packet.write(&mut out),
        v4::Packet::Unsubscribe(packet) => packet.write(&mut out),
        v4::Packet::UnsubAck(packet) => packet.write(&mut out),
        v4::Packet::PingReq => v4::PingReq.write(&mut out),
        v4::Packet::PingResp => v4::PingResp.write(&mut out),
        v4::Packet::Disconnect => v4::Disconnect.write(&mut out),
    };
    written.map_err(|error| format!("{error:?}"))?;
    Ok(out.to_vec())
}

fn reencode_v5(frame: &[u8]) -> Result<Vec<u8>, String> {
    let mut bytes = BytesMut::from(frame);
    let packet = v5::read(&mut bytes, MAX_PACKET_BYTES).map_err(|error| format!("{error:?}"))?;
    let mut out = BytesMut::new();
    let written = match packet {
        v5::Packet::Connect(packet) => packet.write(&mut out),
        v5::Packet::ConnAck(packet) => packet.write(&mut out),
        v5::Packet::Publish(packet) => packet.write(&mut out),
        v5::Packet::PubAck(packet) => packet.write(&mut out),
        v5::Packet::PubRec(packet) => packet.write(&mut out),
        v5::Packet::PubRel(packet) => packet.write(&mut out),
        v5::Packet::PubComp(packet) => packet.write(&mut out),
        v5::Packet::Subscribe(packet) => packet.write(&mut out),
        v5::Packet::SubAck(packet) => packet.write(&mut out),
        v5::Packet::Unsubscribe(packet) => packet.write(&mut out),
        v5::Packet::UnsubAck(packet) => packet.write(&mut out),
        v5::Packet::PingReq => v5::PingReq.write(&mut out),
        v5::Packet::PingResp => v5::PingResp.write(&mut out),
        v5::Packet::Disconnect(packet) => packet.write(&mut out),
    };
    written.map_err(|error| format!("{error:?}"))?;
    Ok(out.to_vec())
}

/// `mqttbytes` stores user name and password as text, and treats empty ones as absent.
fn has_supported_login(connect: &Connect) -> bool {
    let is_name_supported = connect.username.as_ref().is_none_or(|name| !name.is_empty());
    let password = connect.password.as_ref();
    is_name_supported
        && password
            .is_none_or(|password| !password.is_empty() && std::str::from_utf8(password).is_ok())
}

fn is_supported_in_v5(packet: &Packet<'_>) -> bool {
    match packet {
        Packet::Connect(connect) => {
            let plain_will = connect.will.as_ref().is_none_or(|will| {
                will.properties.is_empty() && will.delay_s == 0 && will.expiry_s.is_none()
            });
            plain_will && has_supported_login(connect)
        }
        Packet::Publish(publish) => publish.subscription_ids.len() <= 1,
        Packet::Ack(..)
        | Packet::Subscribe(_)
        | Packet::Suback(_)
        | Packet::Unsuback(_)
        | Packet::Pingreq
        | Packet::Pingresp => true,
        Packet::Connack(_) | Packet::Unsubscribe(_) | Packet::Disconnect(_) | Packet::Auth(_) => {
            false
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn packets_survive_mqttbytes_v4(
        (from, sample) in peer().prop_flat_map(|from| {
            (Just(from), packet(ProtocolVersion::V311, from))
        }),
    ) {
        if let Packet::Connect(connect) = sample.packet() && !has_supported_login(&connect) {
            return Ok(());
        }
        check(&sample, ProtocolVersion::V311, from, reencode_v4, |_| {});
    }

    #[test]
    fn packets_survive_mqttbytes_v5(
        (from, sample) in peer().prop_flat_map(|from| {
            (Just(from), packet(ProtocolVersion::V5, from))
        }),
    ) {
        if is_supported_in_v5(&sample.packet()) {
            check(&sample, ProtocolVersion::V5, from, reencode_v5, |_| {});
        }
    }

    /// Compares properties by name. A round trip would not detect two swapped identifiers.
    #[test]
    fn connect_properties_have_the_same_meaning_in_mqttbytes(
        packet in super::arbitrary::connect(ProtocolVersion::V5),
    ) {
        let Packet::Connect(connect) = &packet else { return Ok(()) };
        if !has_supported_login(connect) {
            return Ok(());
        }
        let mut out = BytesMut::new();
        mqttbytes_connect(connect).write(&mut out).unwrap();
        let mut expected = connect.clone();
        if let Some(will) = &mut expected.will {
            (will.delay_s, will.expiry_s, will.properties) = (0, None, Vec::new());
        }
        let read = decode(&out, None, Peer::Client).unwrap();
        prop_assert_eq!(read, Packet::Connect(expected));
    }

    #[test]
    fn connack_properties_have_the_same_meaning_in_mqttbytes(
        packet in connack(ProtocolVersion::V5),
    ) {
        let Packet::Connack(connack) = &packet else { return Ok(()) };
        let mut out = BytesMut::new();
        mqttbytes_connack(connack).write(&mut out).unwrap();
        let read = decode(&out, Some(ProtocolVersion::V5), Peer::Server).unwrap();
        prop_assert_eq!(read, packet);
    }

    #[test]
    fn publish_properties_have_the_same_meaning_in_mqttbytes(
        sample in publish(ProtocolVersion::V5, Peer::Server),
    ) {
        let packet = sample.packet();
        let Packet::Publish(publish) = &packet else { return Ok(()) };
        let mut out = BytesMut::new();
        mqttbytes_publish(publish).write(&mut out).unwrap();
        let read = decode(&out, Some(ProtocolVersion::V5), Peer::Server).unwrap();
        let Packet::Publish(read) = read else { panic!("not a PUBLISH: {read:?}") };
        prop_assert_eq!(mqttbytes_publish(&read), mqttbytes_publish(publish));
        let mut encoded = Vec::new();
        encode(&packet, ProtocolVersion::V5, &mut encoded).unwrap();
        prop_assert_eq!(encoded.len(), out.len());
    }
}

fn qos(qos: QoS) -> mqttbytes::QoS {
    mqttbytes::qos(qos.bits()).expect("0, 1 or 2")
}

fn mqttbytes_connect(connect: &Connect) -> v5::Connect {
    let properties = &connect.properties;
    v5::Connect {
        protocol: mqttbytes::Protocol::V5,
        keep_alive: connect.keep_alive_s,
        client_id: connect.client_id.clone(),
        clean_session: connect.clean_start,
        last_will: connect.will.as_ref().map(|will| v5::LastWill {
            topic: will.topic.clone(),
            message: Bytes::copy_from_slice(&will.payload),
            qos: qos(will.qos),
            retain: will.retain,
            properties: None,
        }),
        login: (connect.username.is_some() || connect.password.is_some()).then(|| v5::Login {
            username: connect.username.clone().unwrap_or_default(),
            password: String::from_utf8(connect.password.clone().unwrap_or_default())
                .expect("text"),
        }),
        properties: Some(v5::ConnectProperties {
            session_expiry_interval: properties.session_expiry_s,
            receive_maximum: properties.receive_maximum,
            max_packet_size: properties.maximum_packet_size,
            topic_alias_max: properties.topic_alias_maximum,
            request_response_info: properties.request_response_information.map(u8::from),
            request_problem_info: properties.request_problem_information.map(u8::from),
            user_properties: properties.user_properties.clone(),
            authentication_method: properties.authentication_method.clone(),
            authentication_data: properties.authentication_data.clone().map(Bytes::from),
        }),
    }
}

fn mqttbytes_connack(connack: &Connack) -> v5::ConnAck {
    let properties = &connack.properties;
    v5::ConnAck {
        session_present: connack.session_present,
        code: connack_code(connack.code),
        properties: Some(v5::ConnAckProperties {
            session_expiry_interval: properties.session_expiry_s,
            receive_max: properties.receive_maximum,
            max_qos: properties.maximum_qos.map(QoS::bits),
            retain_available: properties.retain_available.map(u8::from),
            max_packet_size: properties.maximum_packet_size,
            assigned_client_identifier: properties.assigned_client_id.clone(),
            topic_alias_max: properties.topic_alias_maximum,
            reason_string: properties.reason_string.clone(),
            user_properties: properties.user_properties.clone(),
            wildcard_subscription_available: properties
                .wildcard_subscription_available
                .map(u8::from),
            subscription_identifiers_available: properties.subscription_ids_available.map(u8::from),
            shared_subscription_available: properties.shared_subscription_available.map(u8::from),
            server_keep_alive: properties.server_keep_alive_s,
            response_information: properties.response_information.clone(),
            server_reference: properties.server_reference.clone(),
            authentication_method: properties.authentication_method.clone(),
            authentication_data: properties.authentication_data.clone().map(Bytes::from),
        }),
    }
}

fn connack_code(code: u8) -> v5::ConnectReturnCode {
    use v5::ConnectReturnCode as Code;
    let codes = [
        Code::Success,
        Code::UnspecifiedError,
        Code::MalformedPacket,
        Code::ProtocolError,
        Code::ImplementationSpecificError,
        Code::UnsupportedProtocolVersion,
        Code::ClientIdentifierNotValid,
        Code::BadUserNamePassword,
        Code::NotAuthorized,
        Code::ServerUnavailable,
        Code::ServerBusy,
        Code::Banned,
        Code::BadAuthenticationMethod,
        Code::TopicNameInvalid,
        Code::PacketTooLarge,
        Code::QuotaExceeded,
        Code::PayloadFormatInvalid,
        Code::RetainNotSupported,
        Code::QoSNotSupported,
        Code::UseAnotherServer,
        Code::ServerMoved,
        Code::ConnectionRateExceeded,
    ];
    codes.into_iter().find(|candidate| *candidate as u8 == code).expect("a CONNACK reason code")
}

fn mqttbytes_publish(publish: &Publish<'_>) -> v5::Publish {
    let mut properties = v5::PublishProperties {
        payload_format_indicator: None,
        message_expiry_interval: publish.expiry_s,
        topic_alias: publish.topic_alias,
        response_topic: None,
        correlation_data: None,
        user_properties: Vec::new(),
        subscription_identifiers: publish.subscription_ids.iter().map(|id| *id as usize).collect(),
        content_type: None,
    };
    for property in forwarded_properties(&publish.properties) {
        match property {
            ForwardedProperty::PayloadIsText(is_text) => {
                properties.payload_format_indicator = Some(u8::from(is_text));
            }
            ForwardedProperty::ContentType(text) => properties.content_type = Some(text.to_owned()),
            ForwardedProperty::ResponseTopic(topic) => {
                properties.response_topic = Some(topic.to_owned());
            }
            ForwardedProperty::CorrelationData(data) => {
                properties.correlation_data = Some(Bytes::copy_from_slice(data));
            }
            ForwardedProperty::User(name, value) => {
                properties.user_properties.push((name.to_owned(), value.to_owned()));
            }
        }
    }
    v5::Publish {
        dup: publish.dup,
        qos: qos(publish.qos),
        retain: publish.retain,
        topic: publish.topic.to_owned(),
        pkid: publish.packet_id.map_or(0, |id| id.get()),
        properties: Some(properties),
        payload: Bytes::copy_from_slice(publish.payload),
    }
}

/// Covers DISCONNECT, which `packets_survive_mqttbytes_v5` skips.
#[test]
fn a_disconnect_from_mqttbytes_is_decoded() {
    let disconnect = v5::Disconnect {
        reason_code: v5::DisconnectReasonCode::DisconnectWithWillMessage,
        properties: Some(v5::DisconnectProperties {
            session_expiry_interval: Some(9),
            reason_string: Some("bye".to_owned()),
            user_properties: vec![("a".to_owned(), "b".to_owned())],
            server_reference: None,
        }),
    };
    let mut out = BytesMut::new();
    disconnect.write(&mut out).expect("mqttbytes encodes the packet");
    let mut expected = Disconnect::new(ReasonCode::DisconnectWithWill);
    expected.session_expiry_s = Some(9);
    expected.reason_string = Some("bye".to_owned());
    expected.user_properties = vec![("a".to_owned(), "b".to_owned())];
    let read = decode(&out, Some(ProtocolVersion::V5), Peer::Client);
    assert_eq!(read, Ok(Packet::Disconnect(expected)));
}
