//! Decodes random bytes as packets of all versions, from clients and servers. The codec must not
//! panic, and must reject incomplete packets. Each decoded packet must survive a round trip through
//! the encoder and the decoder, unless it has an invalid topic filter, which cannot be encoded.
//! Describing the bytes for a packet trace must not panic either.

#![no_main]

use libfuzzer_sys::fuzz_target;
use sluice_mqtt::ProtocolVersion;
use sluice_mqtt::codec::{
    EncodeError, MAX_PACKET_SIZE, Packet, Peer, PublishHeader, decode, describe, encode,
    forwarded_properties, frame_length, is_connect_of, peek_protocol_level, visible_bytes,
};

fuzz_target!(|data: &[u8]| {
    let Some((&choice, frame)) = data.split_first() else { return };
    let negotiated = match choice & 3 {
        0 => None,
        1 => Some(ProtocolVersion::V31),
        2 => Some(ProtocolVersion::V311),
        _ => Some(ProtocolVersion::V5),
    };
    let from = if choice & 4 == 0 { Peer::Client } else { Peer::Server };
    let _ = peek_protocol_level(frame);
    let with_payloads = choice & 8 != 0;
    describe(frame, negotiated.unwrap_or(ProtocolVersion::V5), with_payloads);
    is_connect_of(frame, "c");
    assert!(frame.starts_with(visible_bytes(frame, "c", with_payloads)));
    let length = frame_length(frame, negotiated, from, MAX_PACKET_SIZE);
    let Ok(Some(length)) = length else {
        assert!(decode(frame, negotiated, from).is_err());
        return;
    };
    let Some(frame) = frame.get(..length.total) else { return };
    let Ok(packet) = decode(frame, negotiated, from) else { return };
    assert!(decode(&frame[..frame.len() - 1], negotiated, from).is_err());

    let version = match (&packet, negotiated) {
        (Packet::Connect(connect), _) => connect.version,
        (_, Some(version)) => version,
        (other, None) => panic!("the first packet must be a CONNECT, not {other:?}"),
    };
    let mut encoded = Vec::new();
    match encode(&packet, version, &mut encoded) {
        Ok(()) => assert_eq!(decode(&encoded, negotiated, from).as_ref(), Ok(&packet)),
        Err(error) => assert_eq!(error, EncodeError::InvalidFilter),
    }
    if let Packet::Publish(publish) = &packet {
        assert_eq!(PublishHeader::of(publish, version).wire_len(), encoded.len());
        let properties = forwarded_properties(&publish.properties).count();
        assert!((properties == 0) == publish.properties.is_empty());
    }
});
