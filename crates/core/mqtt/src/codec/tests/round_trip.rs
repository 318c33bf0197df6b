//! Round trips: a decoded packet is equal to the one that was encoded, for all packets and
//! versions.

use std::assert_matches;

use proptest::prelude::{Just, Strategy, any, prop, prop_assert, prop_assert_eq, proptest};

use super::arbitrary::{Sample, any_packet, packet, publish, version};
use crate::codec::{
    DecodeError, EncodeError, EncodeLimits, ForwardedProperty, MAX_PACKET_SIZE, Packet, Peer,
    PublishHeader, decode, encode, encode_ack, encode_within, forwarded_properties, frame_length,
    put_forwarded_property,
};
use crate::{PacketId, ProtocolVersion, QoS, ReasonCode};

fn encoded(packet: &Packet<'_>, version: ProtocolVersion) -> Vec<u8> {
    let mut out = Vec::new();
    encode(packet, version, &mut out).unwrap();
    out
}

/// Decodes a stream that arrives in chunks. Returns the `Debug` text of each packet, and the error
/// that stopped the decoding, if any.
fn decode_stream(
    stream: &[u8],
    mut version: Option<ProtocolVersion>,
    from: Peer,
    mut next_chunk_size: impl FnMut() -> usize,
) -> (Vec<String>, Option<DecodeError>) {
    let (mut packets, mut offset, mut end) = (Vec::new(), 0, 0);
    loop {
        let length = match frame_length(&stream[offset..end], version, from, MAX_PACKET_SIZE) {
            Ok(length) => length,
            Err(error) => return (packets, Some(error)),
        };
        match length {
            Some(length) if offset + length.total <= end => {
                match decode(&stream[offset..offset + length.total], version, from) {
                    Ok(packet) => {
                        if let Packet::Connect(connect) = &packet {
                            version = Some(connect.version);
                        }
                        packets.push(format!("{packet:?}"));
                    }
                    Err(error) => return (packets, Some(error)),
                }
                offset += length.total;
            }
            Some(_) | None if end == stream.len() => return (packets, None),
            Some(_) | None => end = stream.len().min(end + next_chunk_size().max(1)),
        }
    }
}

proptest! {
    /// MQTT 5 chapter 3, v3.1.1 chapter 3.
    #[test]
    fn a_decoded_packet_is_equal_to_the_encoded_one((version, from, sample) in any_packet()) {
        let packet = sample.packet();
        let frame = encoded(&packet, version);
        let length = frame_length(&frame, sample.known_version(version), from, MAX_PACKET_SIZE);
        prop_assert_eq!(length.unwrap().unwrap().total, frame.len());
        let read = decode(&frame, sample.known_version(version), from);
        prop_assert_eq!(read.unwrap(), packet);
    }

    #[test]
    fn truncated_and_extended_packets_are_rejected(
        (version, from, sample) in any_packet(),
        cut in any::<u16>(),
    ) {
        let mut frame = encoded(&sample.packet(), version);
        let cut = usize::from(cut) % frame.len();
        prop_assert!(decode(&frame[..cut], sample.known_version(version), from).is_err());
        frame.push(0);
        prop_assert!(decode(&frame, sample.known_version(version), from).is_err());
    }

    #[test]
    fn the_result_does_not_depend_on_the_size_of_reads(
        (version, samples) in version().prop_flat_map(|version| {
            (Just(version), prop::collection::vec(packet(version, Peer::Client), 1..6))
        }),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..2),
        sizes in prop::collection::vec(1..40usize, 1..8),
    ) {
        let mut stream = Vec::new();
        // Leave out CONNECT, because the stream begins after it.
        for sample in samples.iter().filter(|sample| sample.known_version(version).is_some()) {
            stream.extend(encoded(&sample.packet(), version));
        }
        for (index, byte) in changes {
            if !stream.is_empty() {
                let offset = index.index(stream.len());
                stream[offset] = byte;
            }
        }
        let whole = decode_stream(&stream, Some(version), Peer::Client, || stream.len());
        let bytewise = decode_stream(&stream, Some(version), Peer::Client, || 1);
        let mut sizes = sizes.iter().cycle();
        let chunk = || *sizes.next().unwrap_or(&1);
        let chunked = decode_stream(&stream, Some(version), Peer::Client, chunk);
        prop_assert_eq!(&whole, &bytewise);
        prop_assert_eq!(&whole, &chunked);
    }

    /// PRP-1.
    #[test]
    fn the_size_of_a_publish_is_known_before_it_is_encoded(
        (version, sample) in version().prop_flat_map(|version| {
            (Just(version), publish(version, Peer::Server))
        }),
    ) {
        let packet = sample.packet();
        let Packet::Publish(publish) = &packet else { return Ok(()) };
        let header = PublishHeader::of(publish, version);
        // The header must also be correct if the buffer is not empty.
        let mut frame = vec![0xAA; 3];
        header.encode(&mut frame).unwrap();
        frame.drain(..3);
        frame.extend_from_slice(publish.payload);
        prop_assert_eq!(frame.len(), header.wire_len());
        let read = decode(&frame, Some(version), Peer::Server).unwrap();
        prop_assert_eq!(read, Packet::Publish(publish.clone()));
    }

    /// v3.x has no properties, so the rules for forwarding them (MQTT-3.3.2-4, -15 to -20) do not
    /// apply.
    #[test]
    fn a_publish_for_v3_has_no_v5_properties(
        sample in publish(ProtocolVersion::V5, Peer::Server),
    ) {
        let packet = sample.packet();
        let Packet::Publish(publish) = &packet else { return Ok(()) };
        if publish.topic.is_empty() {
            return Ok(());
        }
        let frame = encoded(&packet, ProtocolVersion::V311);
        let read = decode(&frame, Some(ProtocolVersion::V311), Peer::Server).unwrap();
        let mut expected = publish.clone();
        (expected.topic_alias, expected.expiry_s) = (None, None);
        expected.subscription_ids.clear();
        expected.properties = Vec::new().into();
        prop_assert_eq!(read, Packet::Publish(expected));
    }

    #[test]
    fn forwarded_properties_can_be_decoded_and_encoded(
        sample in publish(ProtocolVersion::V5, Peer::Client),
    ) {
        let Sample::Publish { rest, .. } = sample else { return Ok(()) };
        let mut encoded = Vec::new();
        for property in forwarded_properties(&rest.properties) {
            put_forwarded_property(&mut encoded, property).unwrap();
        }
        prop_assert_eq!(&encoded[..], &rest.properties[..]);
    }

    /// PRP-3, PRP-10, MQTT-3.2.2-19, -20, MQTT-3.4.2-2, MQTT-3.9.2-1: only diagnostic properties
    /// are left out.
    #[test]
    fn responses_respect_the_limits_of_the_receiver(
        (version, from, sample) in any_packet(),
        maximum_packet_size in 2..120u32,
        problem_information in any::<bool>(),
    ) {
        let packet = sample.packet();
        let limits = EncodeLimits { maximum_packet_size, problem_information };
        // The encoder must leave existing contents of the buffer alone.
        let mut out = vec![7];
        match encode_within(&packet, version, limits, &mut out) {
            Err(error) => {
                prop_assert_eq!(error, EncodeError::TooLarge { limit: maximum_packet_size });
                prop_assert_eq!(out, vec![7]);
            }
            Ok(()) => {
                prop_assert!(out.len() - 1 <= maximum_packet_size as usize);
                let read = decode(&out[1..], sample.known_version(version), from).unwrap();
                prop_assert_eq!(without_diagnostics(&read), without_diagnostics(&packet));
                let fits = encoded(&packet, version).len() <= maximum_packet_size as usize;
                let allows_diagnostics =
                    problem_information || !needs_problem_information(&packet);
                if fits && allows_diagnostics {
                    prop_assert_eq!(&read, &packet);
                }
                if !allows_diagnostics {
                    prop_assert_eq!(&read, &without_diagnostics(&packet));
                }
            }
        }
    }
}

/// Whether the packet may contain diagnostic properties only if the client's Request Problem
/// Information allows them (MQTT-3.1.2-29).
fn needs_problem_information(packet: &Packet<'_>) -> bool {
    matches!(packet, Packet::Ack(..) | Packet::Suback(_) | Packet::Unsuback(_) | Packet::Auth(_))
}

/// Removes Reason String and User Properties where they are purely diagnostic.
fn without_diagnostics<'a>(packet: &Packet<'a>) -> Packet<'a> {
    let mut packet = packet.clone();
    match &mut packet {
        Packet::Connack(connack) => {
            connack.properties.reason_string = None;
            connack.properties.user_properties.clear();
        }
        Packet::Ack(_, ack) => ack.properties = None,
        Packet::Suback(suback) => suback.properties = None,
        Packet::Unsuback(unsuback) => unsuback.properties = None,
        Packet::Disconnect(disconnect) => {
            disconnect.reason_string = None;
            disconnect.user_properties.clear();
        }
        Packet::Auth(auth) => {
            auth.reason_string = None;
            auth.user_properties.clear();
        }
        Packet::Connect(_)
        | Packet::Publish(_)
        | Packet::Subscribe(_)
        | Packet::Unsubscribe(_)
        | Packet::Pingreq
        | Packet::Pingresp => {}
    }
    packet
}

/// PRP-3.
#[test]
fn user_properties_are_left_out_before_the_reason_string() {
    use crate::codec::{Ack, AckKind, AckProperties};
    let mut ack = Ack::new(PacketId::MIN, ReasonCode::NotAuthorized);
    ack.properties = Some(Box::new(AckProperties {
        reason_string: Some("no".to_owned()),
        user_properties: vec![("name".to_owned(), "value".to_owned())],
    }));
    let packet = Packet::Ack(AckKind::Puback, ack);
    let encode_limited = |maximum_packet_size| {
        let limits = EncodeLimits { maximum_packet_size, problem_information: true };
        let mut out = Vec::new();
        encode_within(&packet, ProtocolVersion::V5, limits, &mut out).map(|()| out)
    };
    let complete = encode_limited(100).unwrap();
    assert_eq!(complete.len(), 25);
    assert_eq!(encode_limited(25).unwrap(), complete);
    let reason = [0x40, 9, 0, 1, 0x87, 5, 0x1f, 0, 2, b'n', b'o'];
    assert_eq!(encode_limited(24).unwrap(), reason);
    assert_eq!(encode_limited(10).unwrap(), [0x40, 3, 0, 1, 0x87]);
    assert_eq!(encode_limited(4), Err(EncodeError::TooLarge { limit: 4 }));
}

/// CON-14: reserved bits have the required values. In MQTT 5, acknowledgements omit the reason code
/// and the property length where that is allowed; DISCONNECT and CONNACK always include both.
#[test]
fn small_packets_are_encoded_as_the_expected_bytes() {
    use crate::codec::{AckKind, Connack, ConnackProperties, Disconnect};
    let ack = |kind, reason, version| {
        let mut out = Vec::new();
        encode_ack(kind, PacketId::MAX, reason, version, &mut out);
        out
    };
    let (v5, v311) = (ProtocolVersion::V5, ProtocolVersion::V311);
    let (ok, not_found) = (ReasonCode::Success, ReasonCode::PacketIdentifierNotFound);
    assert_eq!(ack(AckKind::Puback, ok, v5), [0x40, 2, 0xff, 0xff]);
    assert_eq!(ack(AckKind::Pubrec, ok, v311), [0x50, 2, 0xff, 0xff]);
    assert_eq!(ack(AckKind::Pubrel, not_found, v5), [0x62, 3, 0xff, 0xff, 0x92]);
    assert_eq!(ack(AckKind::Pubcomp, not_found, v311), [0x70, 2, 0xff, 0xff]);
    let taken_over = Packet::Disconnect(Disconnect::new(ReasonCode::SessionTakenOver));
    assert_eq!(encoded(&taken_over, v5), [0xe0, 2, 0x8e, 0]);
    let normal = Packet::Disconnect(Disconnect::new(ok));
    assert_eq!(encoded(&normal, v5), [0xe0, 2, 0, 0]);
    assert_eq!(encoded(&normal, v311), [0xe0, 0]);
    let connack = |code| {
        let properties = ConnackProperties::default();
        Packet::Connack(Box::new(Connack { session_present: false, code, properties }))
    };
    assert_eq!(encoded(&connack(0), v5), [0x20, 3, 0, 0, 0]);
    assert_eq!(encoded(&connack(0), v311), [0x20, 2, 0, 0]);
    assert_eq!(encoded(&connack(0x84), v311), [0x20, 2, 0, 1]);
    assert_eq!(encoded(&connack(0x87), v311), [0x20, 2, 0, 5]);
    assert_eq!(encoded(&connack(0x97), v311), [0x20, 2, 0, 3]);
}

/// Forwarded properties are copied only if other properties are between them.
#[test]
fn forwarded_properties_are_borrowed_if_they_are_contiguous() {
    let publish = |properties: &[u8]| {
        let mut frame = vec![0x30, 0, 0, 1, b't'];
        frame.push(u8::try_from(properties.len()).expect("fits in one byte"));
        frame.extend_from_slice(properties);
        frame[1] = u8::try_from(frame.len() - 2).expect("fits in one byte");
        frame
    };
    let user = |text: u8| [0x26, 0, 1, text, 0, 1, text];
    let expiry = [0x02, 0, 0, 0, 9];
    let alias = [0x23, 0, 1];
    let is_text = [0x01, 1];
    let scattered = [&user(b'a')[..], &expiry, &is_text, &user(b'b'), &alias, &user(b'c')].concat();
    let frame = publish(&scattered);
    let Ok(Packet::Publish(read)) = decode(&frame, Some(ProtocolVersion::V5), Peer::Client) else {
        panic!("not a PUBLISH");
    };
    assert_eq!(read.properties, [&user(b'a')[..], &is_text, &user(b'b'), &user(b'c')].concat());
    assert_eq!((read.expiry_s, read.topic_alias), (Some(9), Some(1)));
    let forwarded: Vec<_> = forwarded_properties(&read.properties).collect();
    assert_eq!(forwarded[1], ForwardedProperty::PayloadIsText(true));
    assert_eq!(forwarded[3], ForwardedProperty::User("c", "c"));

    let is_binary = [0x01, 0];
    let properties = [&expiry[..], &user(b'a'), &is_binary, &user(b'b'), &alias].concat();
    let frame = publish(&properties);
    let Ok(Packet::Publish(read)) = decode(&frame, Some(ProtocolVersion::V5), Peer::Client) else {
        panic!("not a PUBLISH");
    };
    assert_matches!(read.properties, std::borrow::Cow::Borrowed(_));
    assert_eq!(read.properties, [&user(b'a')[..], &is_binary, &user(b'b')].concat());
}

#[test]
fn a_failed_encoding_does_not_change_the_buffer() {
    use crate::codec::{Auth, Disconnect};
    let mut disconnect = Disconnect::new(ReasonCode::ProtocolError);
    disconnect.reason_string = Some("x".repeat(65_536));
    let auth = Auth {
        reason: ReasonCode::Success,
        authentication_method: None,
        authentication_data: None,
        reason_string: None,
        user_properties: Vec::new(),
    };
    let mut out = vec![1, 2, 3];
    let too_long = encode(&Packet::Disconnect(disconnect), ProtocolVersion::V5, &mut out);
    assert_eq!(too_long, Err(EncodeError::FieldTooLong));
    let no_auth = encode(&Packet::Auth(auth), ProtocolVersion::V311, &mut out);
    assert_eq!(no_auth, Err(EncodeError::NotInVersion));
    let mut header = PublishHeader {
        version: ProtocolVersion::V5,
        dup: false,
        qos: QoS::AtMostOnce,
        retain: false,
        topic: "t",
        packet_id: None,
        alias: None,
        expiry_s: None,
        subscription_ids: &[0],
        properties: &[],
        payload_len: 0,
    };
    assert_eq!(header.encode(&mut out), Err(EncodeError::SubscriptionId));
    header.subscription_ids = &[];
    // The largest payload: the maximum Remaining Length, minus three bytes for the topic and one
    // byte for the property length.
    header.payload_len = 268_435_455 - 4;
    header.encode(&mut out).unwrap();
    assert_eq!(out.len() - 3 + header.payload_len, MAX_PACKET_SIZE as usize);
    out.truncate(3);
    header.payload_len += 1;
    assert_eq!(header.encode(&mut out), Err(EncodeError::TooLarge { limit: MAX_PACKET_SIZE }));
    assert_eq!(out, [1, 2, 3]);
}
