use proptest::prelude::*;

use super::*;

/// Encodes a masked frame, as a client does.
fn frame(first: u8, mask: [u8; 4], payload: &[u8]) -> Vec<u8> {
    let mut bytes = vec![first];
    match payload.len() {
        short @ 0..126 => bytes.push(0x80 | short as u8),
        middle @ 126..65_536 => {
            bytes.push(0x80 | 126);
            bytes.extend((middle as u16).to_be_bytes());
        }
        long => {
            bytes.push(0x80 | 127);
            bytes.extend((long as u64).to_be_bytes());
        }
    }
    bytes.extend(mask);
    bytes.extend(payload.iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask));
    bytes
}

/// Decodes `bytes` in pieces. Returns the payload, the pings, and why the stream ended, if it did.
fn decode(
    decoder: &mut Decoder,
    bytes: &[u8],
    piece_len: usize,
) -> (Vec<u8>, Vec<Vec<u8>>, Option<CloseCause>) {
    let (mut payload, mut pings) = (Vec::new(), Vec::new());
    for piece in bytes.chunks(piece_len) {
        let mut piece = piece.to_vec();
        let decoded = decoder.decode(&mut piece);
        payload.extend_from_slice(&piece[..decoded.payload_len]);
        pings.extend(decoded.ping);
        if decoded.close_cause.is_some() {
            return (payload, pings, decoded.close_cause);
        }
    }
    (payload, pings, None)
}

const MASK: [u8; 4] = [0x37, 0xFA, 0x21, 0x3D];

proptest! {
    /// The payload does not depend on the boundaries of frames, fragments and reads, or on pings
    /// between them.
    #[test]
    fn the_payload_survives_any_fragmentation(
        parts in prop::collection::vec((0usize..70_000, any::<[u8; 4]>(), any::<bool>()), 0..6),
        piece in 1usize..100_000,
    ) {
        let (mut bytes, mut expected, mut open) = (Vec::new(), Vec::new(), false);
        let mut pings = 0;
        for (length, mask, last) in parts {
            let payload: Vec<u8> = (0..length).map(|n| (n * 31 % 251) as u8).collect();
            let opcode = if open { opcode::CONTINUATION } else { opcode::BINARY };
            bytes.extend(frame(if last { FINAL_BIT } else { 0 } | opcode, mask, &payload));
            open = !last;
            bytes.extend(frame(FINAL_BIT | opcode::PING, mask, b"ping"));
            bytes.extend(frame(FINAL_BIT | opcode::PONG, mask, b""));
            pings += 1;
            expected.extend(payload);
        }
        let mut decoder = Decoder::new(70_000);
        let (payload, answered, close_cause) = decode(&mut decoder, &bytes, piece);
        prop_assert_eq!(payload, expected);
        prop_assert!(answered.len() <= pings && (pings == 0 || !answered.is_empty()));
        prop_assert!(answered.iter().all(|ping| ping == b"ping"));
        prop_assert_eq!(close_cause, None);
    }

    #[test]
    fn any_input_can_be_decoded_without_a_panic(
        bytes in prop::collection::vec(any::<u8>(), 0..400),
        piece in 1usize..100,
    ) {
        decode(&mut Decoder::new(1000), &bytes, piece);
    }
}

/// WSS-2, WSS-4, MQTT-6.0.0-1.
#[test]
fn each_protocol_violation_has_its_close_code() {
    let protocol = code::PROTOCOL;
    let masked = |first: u8, payload: &[u8]| frame(first, MASK, payload);
    let cases: Vec<(&str, Vec<u8>, u16)> = vec![
        ("text", masked(0x81, b"hello"), code::UNSUPPORTED),
        ("not masked", vec![0x82, 0x01, 0x00], protocol),
        ("extension bit", masked(0xC2, b"x"), protocol),
        ("continuation without a message", masked(0x80, b"x"), protocol),
        ("message inside a message", [masked(0x02, b"x"), masked(0x82, b"y")].concat(), protocol),
        ("fragmented ping", masked(0x09, b"x"), protocol),
        ("oversized ping", masked(0x89, &[0; 126]), protocol),
        ("unknown opcode", masked(0x83, b"x"), protocol),
        ("unknown control frame", masked(0x8B, b"x"), protocol),
        ("overlong 16-bit length", vec![0x82, 0xFE, 0, 5], protocol),
        ("overlong 64-bit length", vec![0x82, 0xFF, 0, 0, 0, 0, 0, 0, 1, 0], protocol),
        ("negative length", vec![0x82, 0xFF, 0x80, 0, 0, 0, 0, 0, 0, 0], protocol),
        ("64 MB", vec![0x82, 0xFF, 0, 0, 0, 0, 4, 0, 0, 0], code::TOO_BIG),
        ("half a close code", masked(0x88, &[3]), protocol),
        ("reserved close code", masked(0x88, &1005_u16.to_be_bytes()), protocol),
        ("close reason that is not UTF-8", masked(0x88, &[3, 0xE8, 0xFF]), protocol),
    ];
    for (name, bytes, code) in cases {
        for piece in [1, bytes.len()] {
            let (_, _, close_cause) = decode(&mut Decoder::new(1 << 20), &bytes, piece);
            assert_eq!(close_cause, Some(CloseCause::Error(code)), "{name}");
        }
    }
}

#[test]
fn nothing_is_decoded_after_a_close_frame() {
    let bytes = [frame(0x88, MASK, b"\x03\xE9bye"), frame(0x82, MASK, b"late")].concat();
    let (payload, _, close_cause) = decode(&mut Decoder::new(1000), &bytes, 1000);
    assert_eq!((payload, close_cause), (Vec::new(), Some(CloseCause::Closed(vec![3, 0xE9]))));
    let (_, _, close_cause) = decode(&mut Decoder::new(1000), &frame(0x88, MASK, b""), 1);
    assert_eq!(close_cause, Some(CloseCause::Closed(Vec::new())));
}

/// The masked example in RFC 6455 section 5.7, as a binary frame instead of a text frame, and
/// headers with each form of the length.
#[test]
fn headers_follow_the_specification() {
    let hello = [0x82, 0x85, 0x37, 0xfa, 0x21, 0x3d, 0x7f, 0x9f, 0x4d, 0x51, 0x58];
    assert_eq!(decode(&mut Decoder::new(5), &hello, 3).0, b"Hello");
    assert_eq!(binary_head(125), ([0x82, 125, 0, 0, 0, 0, 0, 0, 0, 0], 2));
    assert_eq!(binary_head(126), ([0x82, 126, 0, 126, 0, 0, 0, 0, 0, 0], 4));
    assert_eq!(binary_head(65_536), ([0x82, 127, 0, 0, 0, 0, 0, 1, 0, 0], 10));
    assert_eq!(pong(b"x"), [0x8A, 1, b'x']);
    assert_eq!(close(&code::NORMAL.to_be_bytes()), [0x88, 2, 3, 0xE8]);
}
