//! Invalid and malicious input is rejected early, without a panic or a large allocation.

use std::borrow::Cow;

use proptest::collection::vec;
use proptest::prelude::{ProptestConfig, any, prop_assert, prop_assert_eq, prop_oneof, proptest};
use proptest::sample::Index;

use super::arbitrary::{any_packet, peer, version};
use crate::codec::{
    AckProperties, Connack, Connect, DecodeError, DecodeErrorKind, FrameLength, MAX_PACKET_SIZE,
    Packet, Peer, UserProperty, decode, encode, frame_length, peek_protocol_level,
    peek_size_and_topic,
};
use crate::{ProtocolVersion, ReasonCode, TopicFilter};

const V31: Option<ProtocolVersion> = Some(ProtocolVersion::V31);
const V311: Option<ProtocolVersion> = Some(ProtocolVersion::V311);
const V5: Option<ProtocolVersion> = Some(ProtocolVersion::V5);

// === heap memory of decoded packets, by capacity ===

fn text_size(text: &Option<String>) -> usize {
    text.as_ref().map_or(0, String::capacity)
}

fn data_size(data: &Option<Vec<u8>>) -> usize {
    data.as_ref().map_or(0, Vec::capacity)
}

fn user_properties_size(properties: &Vec<UserProperty>) -> usize {
    let strings = properties.iter().map(|(name, value)| name.capacity() + value.capacity());
    properties.capacity() * size_of::<UserProperty>() + strings.sum::<usize>()
}

fn ack_properties_size(properties: &Option<Box<AckProperties>>) -> usize {
    properties.as_ref().map_or(0, |properties| {
        size_of_val(&**properties)
            + text_size(&properties.reason_string)
            + user_properties_size(&properties.user_properties)
    })
}

fn connect_size(connect: &Connect) -> usize {
    let will = connect.will.as_ref().map_or(0, |will| {
        will.topic.capacity() + will.payload.capacity() + will.properties.capacity()
    });
    let properties = &connect.properties;
    size_of_val(connect)
        + will
        + connect.client_id.capacity()
        + text_size(&connect.username)
        + data_size(&connect.password)
        + user_properties_size(&properties.user_properties)
        + text_size(&properties.authentication_method)
        + data_size(&properties.authentication_data)
}

fn connack_size(connack: &Connack) -> usize {
    let properties = &connack.properties;
    size_of_val(connack)
        + text_size(&properties.assigned_client_id)
        + text_size(&properties.reason_string)
        + user_properties_size(&properties.user_properties)
        + text_size(&properties.response_information)
        + text_size(&properties.server_reference)
        + text_size(&properties.authentication_method)
        + data_size(&properties.authentication_data)
}

fn heap_size(packet: &Packet<'_>) -> usize {
    // The 16 bytes are the two reference counts of an `Arc<str>`.
    let filter_size = |filter: &TopicFilter| filter.as_str().len() + 16;
    match packet {
        Packet::Connect(connect) => connect_size(connect),
        Packet::Connack(connack) => connack_size(connack),
        Packet::Publish(publish) => {
            let properties = match &publish.properties {
                Cow::Borrowed(_) => 0,
                Cow::Owned(owned) => owned.capacity(),
            };
            properties + publish.subscription_ids.capacity() * size_of::<u32>()
        }
        Packet::Ack(_, ack) => ack_properties_size(&ack.properties),
        Packet::Subscribe(subscribe) => {
            let filters = &subscribe.filters;
            let texts = filters
                .iter()
                .filter_map(|subscription| subscription.filter.as_ref().ok().map(filter_size));
            filters.capacity() * size_of_val(&filters[0])
                + texts.sum::<usize>()
                + user_properties_size(&subscribe.user_properties)
        }
        Packet::Unsubscribe(unsubscribe) => {
            let filters = &unsubscribe.filters;
            let texts = filters.iter().filter_map(|filter| filter.as_ref().ok().map(filter_size));
            filters.capacity() * size_of_val(&filters[0])
                + texts.sum::<usize>()
                + user_properties_size(&unsubscribe.user_properties)
        }
        Packet::Suback(suback) => suback.codes.capacity() + ack_properties_size(&suback.properties),
        Packet::Unsuback(unsuback) => {
            unsuback.codes.capacity() + ack_properties_size(&unsuback.properties)
        }
        Packet::Pingreq | Packet::Pingresp => 0,
        Packet::Disconnect(disconnect) => {
            text_size(&disconnect.reason_string)
                + text_size(&disconnect.server_reference)
                + user_properties_size(&disconnect.user_properties)
        }
        Packet::Auth(auth) => {
            text_size(&auth.authentication_method)
                + data_size(&auth.authentication_data)
                + text_size(&auth.reason_string)
                + user_properties_size(&auth.user_properties)
        }
    }
}

/// PAR-5: the memory of a decoded packet grows at most linearly with its size. The worst cases are
/// many one-byte filters in a SUBSCRIBE and many empty User Properties, just after their `Vec` has
/// doubled its capacity.
const MAX_HEAP_PER_BYTE: usize = 32;
const MAX_FIXED_HEAP: usize = 1024;

/// Decodes `frame`. If it is valid, checks the size of the packet, and that it can be encoded and
/// decoded again.
fn check_frame(frame: &[u8], version: Option<ProtocolVersion>, from: Peer) {
    let Ok(packet) = decode(frame, version, from) else { return };
    let (size, limit) = (heap_size(&packet), MAX_FIXED_HEAP + MAX_HEAP_PER_BYTE * frame.len());
    assert!(size <= limit, "a packet with {} bytes needs {size} bytes of memory", frame.len());
    let packet_version = if let Packet::Connect(connect) = &packet {
        connect.version
    } else {
        version.expect("only CONNECT can be decoded without a version")
    };
    let mut encoded = Vec::new();
    // A packet with an invalid filter cannot be encoded.
    if encode(&packet, packet_version, &mut encoded).is_ok() {
        assert_eq!(decode(&encoded, version, from).as_ref(), Ok(&packet), "{frame:02x?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1024))]

    /// PAR-1, PAR-3, PAR-5.
    #[test]
    fn random_bytes_are_handled(
        first in any::<u8>(),
        body in vec(any::<u8>(), 0..120),
        version in proptest::option::of(version()),
        from in peer(),
    ) {
        let mut frame = vec![first, u8::try_from(body.len()).unwrap()];
        frame.extend(body);
        check_frame(&frame, version, from);
        check_frame(&frame[2..], version, from);
    }

    #[test]
    fn mutated_packets_are_handled(
        (version, from, sample) in any_packet(),
        changes in vec((any::<Index>(), any::<u8>()), 1..4),
    ) {
        let mut frame = Vec::new();
        encode(&sample.packet(), version, &mut frame).unwrap();
        for (index, byte) in changes {
            let index = index.index(frame.len());
            frame[index] = byte;
        }
        check_frame(&frame, sample.known_version(version), from);
        check_frame(&frame, Some(version), from);
    }

    /// PRP-4: the result of `frame_length` depends only on the fixed header. Once it returns an
    /// error, it also does so for any longer input.
    #[test]
    fn only_the_fixed_header_is_needed_to_check_a_packet(
        // Prefer bytes from 0x80 up, which continue the Remaining Length; the others end it.
        bytes in vec(prop_oneof![1 => 0..0x80_u8, 2 => 0x80..=0xff_u8], 0..6),
        more in vec(any::<u8>(), 1..20),
        version in proptest::option::of(version()),
        from in peer(),
        limit in 2..=MAX_PACKET_SIZE,
    ) {
        let early = frame_length(&bytes, version, from, limit);
        let whole = [&bytes[..], &more].concat();
        let late = frame_length(&whole, version, from, limit);
        match early {
            Ok(Some(_)) => prop_assert_eq!(early, late),
            Ok(None) => {}
            Err(_) => prop_assert!(late.is_err()),
        }
        let header = &whole[..whole.len().min(5)];
        prop_assert_eq!(frame_length(header, version, from, limit), late);
        if let Ok(Some(FrameLength { header, total })) = late {
            prop_assert!((2..=5).contains(&header));
            prop_assert!(total >= header && total <= limit as usize);
        }
    }
}

fn frame_error(
    bytes: &[u8],
    version: Option<ProtocolVersion>,
    limit: u32,
) -> (DecodeErrorKind, u8) {
    match frame_length(bytes, version, Peer::Client, limit) {
        Err(DecodeError { kind, reason, .. }) => (kind, reason.byte()),
        Ok(length) => panic!("{bytes:02x?} is accepted: {length:?}"),
    }
}

/// Prepends the length of `bytes` as a Variable Byte Integer.
fn with_length_prefix(bytes: &[u8]) -> Vec<u8> {
    let (mut out, mut length) = (Vec::new(), bytes.len());
    while length >= 128 {
        out.push(u8::try_from(length % 128 + 128).unwrap());
        length /= 128;
    }
    out.push(u8::try_from(length).unwrap());
    out.extend_from_slice(bytes);
    out
}

/// PAR-5: a short User Property or filter needs many times its size in memory, so the decoder
/// limits their number.
#[test]
fn the_number_of_user_properties_and_filters_is_limited() {
    let refusal = |first: u8, parts: &[&[u8]]| {
        let frame = [vec![first], with_length_prefix(&parts.concat())].concat();
        let version = if first == 0x10 { None } else { V5 };
        decode(&frame, version, Peer::Client).err().map(|error| error.reason)
    };
    for (excess, expected) in [(0, None), (1, Some(ReasonCode::QuotaExceeded))] {
        let list = [0x26_u8, 0, 0, 0, 0].repeat(1024 + excess);
        let properties = with_length_prefix(&list);
        let connect = [0, 4, b'M', b'Q', b'T', b'T', 5, 2, 0, 0];
        assert_eq!(refusal(0x10, &[&connect, &properties, &[0, 1, b'c']]), expected);
        for ack in [0x40, 0x50, 0x62, 0x70] {
            assert_eq!(refusal(ack, &[&[0, 1, 0], &properties]), expected);
        }
        assert_eq!(refusal(0x82, &[&[0, 1], &properties, &[0, 1, b'f', 0]]), expected);
        assert_eq!(refusal(0xa2, &[&[0, 1], &properties, &[0, 1, b'f']]), expected);
        assert_eq!(refusal(0xe0, &[&[0], &properties]), expected);
        let with_method = with_length_prefix(&[vec![0x15, 0, 1, b'm'], list].concat());
        assert_eq!(refusal(0xf0, &[&[0x18], &with_method]), expected);
        // A PUBLISH keeps its properties encoded, so it needs no limit.
        assert_eq!(refusal(0x30, &[&[0, 1, b't'], &properties]), None);

        let filters = [0, 1, b'f', 0].repeat(4096 + excess);
        assert_eq!(refusal(0x82, &[&[0, 1, 0], &filters]), expected);
        let filters = [0, 1, b'f'].repeat(4096 + excess);
        assert_eq!(refusal(0xa2, &[&[0, 1, 0], &filters]), expected);
    }
}

/// CON-7, CON-8, PAR-1, PAR-3, PRP-4.
#[test]
fn invalid_packets_are_rejected_before_their_body_arrives() {
    const MAX: u32 = MAX_PACKET_SIZE;
    let malformed = (DecodeErrorKind::Malformed, 0x81);
    let protocol = (DecodeErrorKind::ProtocolError, 0x82);
    let too_large = (DecodeErrorKind::ProtocolError, 0x95);
    for first in [0x00, 0x30, 0x40, 0x62, 0x82, 0xc0, 0xe0, 0xf0] {
        assert_eq!(frame_error(&[first], None, MAX), protocol, "{first:#04x} is not a CONNECT");
    }
    assert_eq!(frame_error(&[0x10], V5, MAX), protocol, "repeated CONNECT");
    for first in [0x20, 0x90, 0xb0, 0xd0] {
        assert_eq!(frame_error(&[first], V311, MAX), protocol, "{first:#04x} is server-only");
    }
    // PUBLISH with QoS 3 or with DUP at QoS 0, wrong reserved flags, and packet type 0.
    for first in [0x36, 0x3e, 0x38, 0x39, 0x41, 0x60, 0x80, 0xa0, 0xc1, 0xe2, 0x00, 0xf1] {
        assert_eq!(frame_error(&[first], V5, MAX), malformed, "{first:#04x}");
    }
    assert_eq!(frame_error(&[0xf0], V311, MAX), malformed, "AUTH before v5");
    assert_eq!(frame_error(&[0x6a], V311, MAX), malformed, "PUBREL with DUP");
    assert_eq!(frame_error(&[0x30, 0x80, 0x00], V5, MAX), malformed, "overlong length");
    assert_eq!(frame_error(&[0x30, 0xff, 0xff, 0xff, 0x80], V5, MAX), malformed, "5 length bytes");

    assert_eq!(frame_error(&[0x30, 0x7f], V5, 128), too_large);
    assert_eq!(frame_error(&[0x30, 0x80], V5, 127), too_large);
    assert_eq!(frame_error(&[0x30, 0x80, 0x80], V5, 16_383), too_large);
    assert_eq!(frame_error(&[0x10, 0xff, 0xff, 0xff], None, 1_000_000), too_large);
    let length = frame_length(&[0x30, 0x7e], V5, Peer::Client, 128).expect("fits");
    assert_eq!(length, Some(FrameLength { header: 2, total: 128 }));
    assert_eq!(frame_length(&[0x30, 0x80], V5, Peer::Client, 130), Ok(None));
    let largest = [0x30, 0xff, 0xff, 0xff, 0x7f];
    let largest = frame_length(&largest, V5, Peer::Client, MAX)
        .expect("fits")
        .expect("the fixed header is complete");
    assert_eq!(largest.total, MAX_PACKET_SIZE as usize);
}

/// A packet can be rejected before all of its bytes have arrived.
#[test]
fn protocol_level_and_size_can_be_read_from_an_incomplete_packet() {
    let v5 = b"\x10\x0f\x00\x04MQTT\x05\x02";
    assert_eq!(peek_protocol_level(v5), Some(5));
    assert_eq!(peek_protocol_level(&v5[..8]), None);
    assert_eq!(peek_protocol_level(b"\x10\xff\xff\x7f\x00\x06MQIsdp\x03"), Some(3));
    assert_eq!(peek_protocol_level(b"\x10\x0f\x00\x04MQTT\x07"), Some(7));
    assert_eq!(peek_protocol_level(b"\x10\x0f\x00\x04MQTT\x84"), Some(4), "a Mosquitto bridge");
    assert_eq!(peek_protocol_level(&[0x10, 0x05, 0xff, 0xff, b'M']), None);
    assert_eq!(peek_protocol_level(&[0x30, 0x05, 0x00, 0x00, 0x05]), None);
    assert_eq!(peek_protocol_level(&[]), None);
    assert_eq!(peek_size_and_topic(b"\x32\x80\x80\x40\0\x03a/bx"), (Some(1_048_580), Some("a/b")));
    assert_eq!(peek_size_and_topic(b"\x32\x80\x80\x40\0\x03a/"), (Some(1_048_580), None));
    assert_eq!(peek_size_and_topic(b"\x82\x05\0\x01\0\0\0"), (Some(7), None));
    assert_eq!(peek_size_and_topic(b"\x32\xff\xff"), (None, None));
    assert_eq!(peek_size_and_topic(&[]), (None, None));
}

/// v3.1 section 3.1: a CONNECT may end before the user name or password that its flags announce.
#[test]
fn v31_fields_can_be_missing_although_their_flag_is_set() {
    let connect = |flags: u8, rest: &[u8]| {
        let mut frame = b"\x10\x00\x00\x06MQIsdp\x03".to_vec();
        frame.extend([flags, 0, 60, 0, 1, b'c']);
        frame.extend(rest);
        frame[1] = u8::try_from(frame.len() - 2).expect("fits in one byte");
        match decode(&frame, None, Peer::Client) {
            Ok(Packet::Connect(connect)) => Ok((connect.username, connect.password)),
            Ok(other) => panic!("{other:?}"),
            Err(error) => Err(error.kind),
        }
    };
    let name = Some("u".to_owned());
    // The flags 0x82 announce a user name, and 0xc2 also a password.
    assert_eq!(connect(0x82, &[]), Ok((None, None)));
    assert_eq!(connect(0xc2, &[0, 1, b'u']), Ok((name.clone(), None)));
    assert_eq!(connect(0xc2, &[0, 1, b'u', 0, 1, 9]), Ok((name, Some(vec![9]))));
    assert_eq!(connect(0xc2, &[0, 1, b'u', 0]), Err(DecodeErrorKind::Malformed));
    // Will QoS and Will Retain are ignored without a Will.
    assert_eq!(connect(0x3a, &[]), Ok((None, None)));
    // v3.1 ignores bit 0, which later versions reserve.
    assert_eq!(connect(0x03, &[]), Ok((None, None)));
}

fn v3_publish(topic: &[u8]) -> Vec<u8> {
    let len = u8::try_from(topic.len()).expect("fits in one byte");
    [&[0x30, len + 2, 0, len], topic].concat()
}

/// TOP-6, MQTT-1.5.4-1, -2, -3.
#[test]
fn the_same_rules_apply_to_all_strings() {
    // Some strings have eight or more bytes, because `skip_text` checks eight bytes at a time.
    let good: [&[u8]; 8] = [
        b"a",
        b"\x01\x1f\x7f",
        "\u{80}\u{9f}".as_bytes(),
        "\u{feff}a".as_bytes(),
        "\u{fffe}\u{ffff}".as_bytes(),
        "\u{10ffff}".as_bytes(),
        "eight by".as_bytes(),
        "nine byte\u{e9}".as_bytes(),
    ];
    let bad: [&[u8]; 9] = [
        b"\0",
        b"0123456\x00",
        b"01234567\x00",
        b"0123456789\x00 \xc3\xa9",
        b"\x80",
        b"01234567\xff",
        b"\xc0\x80",
        b"\xed\xa0\x80",
        b"\xf4\x90\x80\x80",
    ];
    let user_property = |text: &[u8]| {
        let len = u8::try_from(text.len()).expect("fits in one byte");
        let block = [&[0x26, 0, len], text, &[0, 0]].concat();
        let block_len = u8::try_from(block.len()).expect("fits in one byte");
        [&[0x30, block_len + 4, 0, 1, b't', block_len], &block[..]].concat()
    };
    for text in good {
        assert!(decode(&v3_publish(text), V311, Peer::Client).is_ok(), "{text:02x?}");
        assert!(decode(&user_property(text), V5, Peer::Client).is_ok(), "{text:02x?}");
    }
    for text in bad {
        for (frame, version) in [(v3_publish(text), V311), (user_property(text), V5)] {
            let error = decode(&frame, version, Peer::Client).unwrap_err();
            assert_eq!(error.kind, DecodeErrorKind::Malformed, "{text:02x?}");
        }
    }
}

/// Errors that the test vectors in `vectors.csv` do not cover.
#[test]
fn invalid_v5_packets_are_rejected_with_the_expected_reason() {
    use DecodeErrorKind::{Malformed, ProtocolError};
    let rows: [(&str, Peer, &[u8], DecodeErrorKind, u8); 16] = [
        ("reserved option bits", Peer::Client, b"\x82\x07\0\x0a\0\0\x01a\x40", Malformed, 0x81),
        ("empty filter", Peer::Client, b"\x82\x06\0\x0a\0\0\0\0", Malformed, 0x81),
        (
            "invalid shared filter in unsubscribe",
            Peer::Client,
            b"\xa2\x0c\0\x01\0\0\x07$share/",
            Malformed,
            0x81,
        ),
        ("empty response topic", Peer::Client, b"\x30\x07\0\x01a\x03\x08\0\0", ProtocolError, 0x82),
        (
            "correlation twice",
            Peer::Client,
            b"\x30\x0a\0\x01a\x06\x09\0\0\x09\0\0",
            ProtocolError,
            0x82,
        ),
        ("unknown property", Peer::Client, b"\x30\x05\0\x01a\x01\x7f", Malformed, 0x81),
        ("property id of two bytes", Peer::Client, b"\x30\x06\0\x01a\x02\x81\0", Malformed, 0x81),
        ("server-only reason", Peer::Client, b"\xe0\x01\x8e", ProtocolError, 0x82),
        ("client-only reason", Peer::Server, b"\xe0\x01\x04", ProtocolError, 0x82),
        (
            "session expiry from a server",
            Peer::Server,
            b"\xe0\x07\0\x05\x11\0\0\0\0",
            ProtocolError,
            0x82,
        ),
        ("auth without method", Peer::Client, b"\xf0\x02\x18\0", ProtocolError, 0x82),
        ("auth data without method", Peer::Client, b"\xf0\x05\0\x03\x16\0\0", ProtocolError, 0x82),
        ("auth without properties", Peer::Client, b"\xf0\x01\0", Malformed, 0x81),
        ("invalid pubrel reason", Peer::Client, b"\x62\x03\0\x01\x10", Malformed, 0x81),
        ("suback without code", Peer::Server, b"\x90\x03\0\x01\0", Malformed, 0x81),
        ("session present with an error", Peer::Server, b"\x20\x03\x01\x87\0", ProtocolError, 0x82),
    ];
    for (name, from, frame, kind, reason) in rows {
        let error = decode(frame, V5, from).expect_err(name);
        assert_eq!((error.kind, error.reason.byte()), (kind, reason), "{name}: {error}");
    }
}

/// SUB-7: in v5, an invalid wildcard affects only its own filter. In v3.x, it makes the whole
/// packet malformed.
#[test]
fn an_invalid_wildcard_in_v5_rejects_only_one_filter() {
    let frame = b"\x82\x0e\0\x0a\0\0\x03a#x\x01\0\x02ok\x02";
    let Ok(Packet::Subscribe(subscribe)) = decode(frame, V5, Peer::Client) else {
        panic!("not a SUBSCRIBE");
    };
    assert!(subscribe.filters[0].filter.is_err());
    assert!(subscribe.filters[1].filter.is_ok());
    let frame = b"\x82\x08\0\x0a\0\x03a#x\x01";
    for version in [V31, V311] {
        let error = decode(frame, version, Peer::Client).unwrap_err();
        assert_eq!(error.reason, ReasonCode::MalformedPacket);
    }
}

/// PAR-5.
#[test]
fn large_packets_with_many_small_fields_need_limited_memory() {
    let frame = |first: u8, head: &[u8], entry: &[u8], count: usize| {
        let body = [head, &entry.repeat(count)].concat();
        let mut frame = vec![first];
        crate::codec::writer::put_varint(&mut frame, u32::try_from(body.len()).expect("fits"));
        [frame, body].concat()
    };
    let publish = frame(0x30, b"\0\x01t", b"payload", 9_000);
    let packet = decode(&publish, V311, Peer::Client).unwrap();
    assert_eq!(heap_size(&packet), 0);
    // The large counts are one more than a power of two, so the `Vec` has just doubled.
    for count in [1, 513, 2_049] {
        // SUBSCRIBE and UNSUBSCRIBE with one-byte filters, and SUBSCRIBE with invalid filters.
        check_frame(&frame(0x82, b"\0\x01", b"\0\x01a\0", count), V311, Peer::Client);
        check_frame(&frame(0xa2, b"\0\x01", b"\0\x01a", count), V311, Peer::Client);
        check_frame(&frame(0x82, b"\0\x01\0", b"\0\x03a#b\0", count), V5, Peer::Client);
        // PUBACK with empty User Properties of five bytes each.
        let mut block = Vec::new();
        let length = u32::try_from(count * 5).unwrap();
        crate::codec::writer::put_varint(&mut block, length);
        let head = [&[0, 1, 0][..], &block].concat();
        check_frame(&frame(0x40, &head, b"\x26\0\0\0\0", count), V5, Peer::Client);
    }
}
