//! Encodes and decodes packets on the hot path. The `mqttbytes` crate encodes each publisher's
//! PUBLISH once, as a template. Sending a message means copying it and filling in the packet ID and
//! the [`Stamp`]. Only the necessary fields of received packets are decoded. The tests check the
//! encoding and decoding against `mqttbytes`.

use super::plan::Version;

/// The size of an encoded [`Stamp`].
pub(super) const STAMP_BYTES: usize = 24;
pub(super) const PINGREQ: [u8; 2] = [0xC0, 0];
/// A DISCONNECT without a reason code, which is valid in MQTT 3.1.1 and 5.
pub(super) const DISCONNECT: [u8; 2] = [0xE0, 0];

/// The flag of a PUBLISH that is sent again.
pub(super) const DUP: u8 = 0x08;

// Packet types.
pub(super) const CONNACK: u8 = 2;
pub(super) const PUBLISH: u8 = 3;
pub(super) const PUBACK: u8 = 4;
pub(super) const PUBREC: u8 = 5;
pub(super) const PUBREL: u8 = 6;
pub(super) const PUBCOMP: u8 = 7;
pub(super) const SUBACK: u8 = 9;
pub(super) const PINGRESP: u8 = 13;
pub(super) const SERVER_DISCONNECT: u8 = 14;

/// The header at the start of each payload, which identifies the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stamp {
    /// Identifies this benchmark run.
    pub(super) run_tag: u32,
    pub(super) publisher: u32,
    pub(super) sequence: u64,
    /// The send time. With `--rate`, this is the scheduled time, even if the message was late.
    pub(super) sent_ns: u64,
}

/// An encoded PUBLISH of one publisher.
#[derive(Debug)]
pub(super) struct PublishTemplate {
    bytes: Vec<u8>,
    packet_id_at: usize,
    payload_at: usize,
}

impl PublishTemplate {
    /// `bytes` is a PUBLISH whose topic and payload have these lengths.
    pub(super) fn new(bytes: Vec<u8>, topic_bytes: usize, payload_bytes: usize) -> PublishTemplate {
        let length_bytes = bytes.iter().skip(1).take_while(|byte| **byte & 0x80 != 0).count() + 1;
        // The topic follows the first byte, the Remaining Length, and its own two-byte length.
        let topic_at = 1 + length_bytes + 2;
        let payload_at = bytes.len() - payload_bytes;
        PublishTemplate { packet_id_at: topic_at + topic_bytes, payload_at, bytes }
    }

    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Appends a message. `packet_id` must be `None` at QoS 0.
    #[inline]
    pub(super) fn append(&self, out: &mut Vec<u8>, packet_id: Option<u16>, stamp: Stamp) {
        let offset = out.len();
        out.extend_from_slice(&self.bytes);
        let packet = &mut out[offset..];
        if let Some(id) = packet_id {
            packet[self.packet_id_at..][..2].copy_from_slice(&id.to_be_bytes());
        }
        let payload = &mut packet[self.payload_at..][..STAMP_BYTES];
        payload[..4].copy_from_slice(&stamp.run_tag.to_be_bytes());
        payload[4..8].copy_from_slice(&stamp.publisher.to_be_bytes());
        payload[8..16].copy_from_slice(&stamp.sequence.to_be_bytes());
        payload[16..24].copy_from_slice(&stamp.sent_ns.to_be_bytes());
    }
}

/// The broker has sent an invalid packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Malformed {
    #[error("remaining length has more than four bytes")]
    Length,
    #[error("packet of type {0} is too short")]
    Short(u8),
}

/// A complete packet in the read buffer.
#[derive(Clone, Copy, Debug)]
pub(super) struct RawPacket<'a> {
    pub(super) type_and_flags: u8,
    pub(super) body: &'a [u8],
    /// The entire packet, including the fixed header.
    pub(super) frame: &'a [u8],
}

impl<'a> RawPacket<'a> {
    /// Returns the first packet in `bytes`, or `None` if it is incomplete.
    #[inline]
    pub(super) fn next(bytes: &'a [u8]) -> Result<Option<RawPacket<'a>>, Malformed> {
        let Some(&type_and_flags) = bytes.first() else { return Ok(None) };
        let mut length = 0_usize;
        for (index, &byte) in bytes[1..].iter().take(4).enumerate() {
            length |= usize::from(byte & 0x7F) << (7 * index);
            if byte & 0x80 == 0 {
                let end = 2 + index + length;
                let frame = bytes.get(..end);
                return Ok(frame.map(|frame| RawPacket {
                    type_and_flags,
                    body: &frame[2 + index..],
                    frame,
                }));
            }
        }
        if bytes.len() >= 5 { Err(Malformed::Length) } else { Ok(None) }
    }

    pub(super) fn kind(&self) -> u8 {
        self.type_and_flags >> 4
    }

    /// The packet ID of a PUBACK, PUBREC, PUBREL or PUBCOMP.
    #[inline]
    pub(super) fn packet_id(&self) -> Result<u16, Malformed> {
        match *self.body {
            [high, low, ..] => Ok(u16::from_be_bytes([high, low])),
            _ => Err(Malformed::Short(self.kind())),
        }
    }

    /// Whether a PUBACK or PUBREC rejects the message. Possible only in MQTT 5.
    #[inline]
    pub(super) fn is_rejection(&self) -> bool {
        self.body.get(2).is_some_and(|reason| *reason >= 0x80)
    }

    /// The Session Present flag of a CONNACK.
    pub(super) fn is_session_present(&self) -> bool {
        self.body.first().is_some_and(|flags| flags & 1 == 1)
    }

    /// Decodes a PUBLISH.
    #[inline]
    pub(super) fn publish(&self, version: Version) -> Result<ReceivedPublish<'a>, Malformed> {
        let short = Malformed::Short(PUBLISH);
        let [high, low, rest @ ..] = self.body else { return Err(short) };
        let topic_bytes = usize::from(u16::from_be_bytes([*high, *low]));
        let mut rest = rest.get(topic_bytes..).ok_or(short)?;
        let qos = (self.type_and_flags >> 1) & 3;
        let mut packet_id = 0;
        if qos > 0 {
            let [high, low, after @ ..] = rest else { return Err(short) };
            packet_id = u16::from_be_bytes([*high, *low]);
            rest = after;
        }
        if version == Version::V5 {
            rest = skip_properties(rest).ok_or(short)?;
        }
        Ok(ReceivedPublish { qos, dup: self.type_and_flags & DUP != 0, packet_id, payload: rest })
    }
}

fn skip_properties(bytes: &[u8]) -> Option<&[u8]> {
    let mut length = 0_usize;
    for (index, &byte) in bytes.iter().take(4).enumerate() {
        length |= usize::from(byte & 0x7F) << (7 * index);
        if byte & 0x80 == 0 {
            return bytes.get(1 + index + length..);
        }
    }
    None
}

#[derive(Clone, Copy, Debug)]
pub(super) struct ReceivedPublish<'a> {
    pub(super) qos: u8,
    pub(super) dup: bool,
    /// 0 at QoS 0.
    pub(super) packet_id: u16,
    pub(super) payload: &'a [u8],
}

impl ReceivedPublish<'_> {
    /// Reads the stamp at the start of the payload. `None` if the payload is too short for one.
    #[inline]
    pub(super) fn stamp(&self) -> Option<Stamp> {
        let head = self.payload.first_chunk::<STAMP_BYTES>()?;
        let u32_at = |offset: usize| {
            u32::from_be_bytes([head[offset], head[offset + 1], head[offset + 2], head[offset + 3]])
        };
        let u64_at =
            |offset: usize| (u64::from(u32_at(offset)) << 32) | u64::from(u32_at(offset + 4));
        let run_tag = u32_at(0);
        let publisher = u32_at(4);
        Some(Stamp { run_tag, publisher, sequence: u64_at(8), sent_ns: u64_at(16) })
    }
}

/// Appends a PUBACK, PUBREC, PUBREL or PUBCOMP without a reason code, which means success.
#[inline]
pub(super) fn append_ack(out: &mut Vec<u8>, kind: u8, packet_id: u16) {
    let [high, low] = packet_id.to_be_bytes();
    let flags = if kind == PUBREL { 2 } else { 0 };
    out.extend_from_slice(&[kind << 4 | flags, 2, high, low]);
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use mqttbytes::{QoS, v4, v5};

    use super::*;

    const TOPIC: &str = "bench/0000002a/7";
    const STAMP: Stamp =
        Stamp { run_tag: 42, publisher: 7, sequence: 1 << 40, sent_ns: u64::MAX - 1 };

    fn encode_publish_v4(level: QoS, payload: usize) -> Vec<u8> {
        let pkid = u16::from(level != QoS::AtMostOnce);
        let packet = v4::Publish { pkid, ..v4::Publish::new(TOPIC, level, vec![9; payload]) };
        let mut bytes = BytesMut::new();
        packet.write(&mut bytes).unwrap();
        bytes.to_vec()
    }

    fn encode_publish_v5(level: QoS, properties: Option<v5::PublishProperties>) -> Vec<u8> {
        let pkid = u16::from(level != QoS::AtMostOnce);
        let mut packet = v5::Publish { pkid, ..v5::Publish::new(TOPIC, level, vec![9; 300]) };
        packet.properties = properties;
        let mut bytes = BytesMut::new();
        packet.write(&mut bytes).unwrap();
        bytes.to_vec()
    }

    #[test]
    fn a_message_from_a_template_can_be_decoded() {
        for payload in [STAMP_BYTES, 100, 256, 20_000, 3_000_000] {
            let bytes = encode_publish_v4(QoS::AtLeastOnce, payload);
            let template = PublishTemplate::new(bytes, TOPIC.len(), payload);
            let mut out = Vec::new();
            template.append(&mut out, Some(0xBEEF), STAMP);
            assert_eq!(out.len(), template.len());
            let decoded = v4::read(&mut BytesMut::from(&out[..]), 4_000_000).unwrap();
            let v4::Packet::Publish(publish) = decoded else { panic!("{decoded:?}") };
            assert_eq!((publish.pkid, publish.topic.as_str()), (0xBEEF, TOPIC));
            assert_eq!(publish.payload.len(), payload);
            assert!(publish.payload[STAMP_BYTES..].iter().all(|byte| *byte == 9));
        }
    }

    #[test]
    fn a_template_for_qos_0_has_no_packet_id() {
        for (version, bytes) in [
            (Version::V4, encode_publish_v4(QoS::AtMostOnce, 300)),
            (Version::V5, encode_publish_v5(QoS::AtMostOnce, None)),
        ] {
            let template = PublishTemplate::new(bytes, TOPIC.len(), 300);
            let mut out = Vec::new();
            template.append(&mut out, None, STAMP);
            let packet = RawPacket::next(&out).unwrap().unwrap();
            assert_eq!(packet.publish(version).unwrap().stamp(), Some(STAMP));
        }
    }

    #[test]
    fn packets_from_mqttbytes_are_decoded_correctly() {
        let properties = v5::PublishProperties {
            payload_format_indicator: Some(1),
            message_expiry_interval: Some(60),
            topic_alias: None,
            response_topic: Some("r".repeat(200)),
            correlation_data: None,
            user_properties: vec![("k".to_owned(), "v".to_owned())],
            subscription_identifiers: Vec::new(),
            content_type: None,
        };
        let levels = [(QoS::AtMostOnce, 0), (QoS::AtLeastOnce, 1), (QoS::ExactlyOnce, 2)];
        for (level, qos) in levels {
            let cases = [
                (Version::V4, encode_publish_v4(level, 300)),
                (Version::V5, encode_publish_v5(level, None)),
                (Version::V5, encode_publish_v5(level, Some(properties.clone()))),
            ];
            for (version, mut bytes) in cases {
                bytes[0] |= 0x08;
                let packet = RawPacket::next(&bytes).unwrap().unwrap();
                let publish = packet.publish(version).unwrap();
                assert_eq!(packet.frame.len(), bytes.len());
                assert_eq!((publish.qos, publish.dup), (qos, true));
                assert_eq!(publish.packet_id, u16::from(qos > 0));
                assert_eq!(publish.payload, [9; 300]);
            }
        }
    }

    #[test]
    fn acknowledgements_are_valid_in_both_versions() {
        for kind in [PUBACK, PUBREC, PUBREL, PUBCOMP] {
            let mut out = Vec::new();
            append_ack(&mut out, kind, 0x1234);
            let id = match v4::read(&mut BytesMut::from(&out[..]), 100).unwrap() {
                v4::Packet::PubAck(ack) => ack.pkid,
                v4::Packet::PubRec(ack) => ack.pkid,
                v4::Packet::PubRel(ack) => ack.pkid,
                v4::Packet::PubComp(ack) => ack.pkid,
                other => panic!("{other:?}"),
            };
            assert_eq!(id, 0x1234);
            assert!(v5::read(&mut BytesMut::from(&out[..]), 100).is_ok());
            let packet = RawPacket::next(&out).unwrap().unwrap();
            assert_eq!((packet.kind(), packet.packet_id()), (kind, Ok(0x1234)));
            assert!(!packet.is_rejection());
        }
    }

    #[test]
    fn incomplete_packets_are_awaited_and_short_ones_are_malformed() {
        let bytes = encode_publish_v5(QoS::AtLeastOnce, None);
        for cut in 0..bytes.len() {
            assert!(RawPacket::next(&bytes[..cut]).unwrap().is_none(), "cut at {cut}");
        }
        assert_eq!(RawPacket::next(&[0x30, 0x80, 0x80, 0x80, 0x80]).err(), Some(Malformed::Length));
        for body in [&[0_u8][..], &[0, 9, 1], &[0, 1, b't', 0], &[0, 1, b't', 0, 1, 0x80]] {
            let packet = RawPacket { type_and_flags: 0x32, body, frame: body };
            assert!(packet.publish(Version::V5).is_err(), "{body:?}");
        }
    }

    #[test]
    fn rejections_are_recognized() {
        let is_rejection =
            |body: &[u8]| RawPacket { type_and_flags: 0x40, body, frame: body }.is_rejection();
        assert!(is_rejection(&[0, 1, 0x97]) && is_rejection(&[0, 1, 0x80, 0]));
        assert!(!is_rejection(&[0, 1, 0x10, 0]) && !is_rejection(&[0, 1]));
    }
}
