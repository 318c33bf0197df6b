//! Decodes all test vectors in `vectors.csv`, and compares the errors and reason codes.

use crate::ProtocolVersion;
use crate::codec::frame::PacketType;
use crate::codec::{
    DecodeError, DecodeErrorKind, MAX_PACKET_SIZE, Packet, Peer, SubscribeFilter, decode, encode,
    frame_length,
};

const VECTORS: &str = include_str!("vectors.csv");

pub(super) struct Vector {
    pub(super) name: &'static str,
    pub(super) version: ProtocolVersion,
    pub(super) from: Peer,
    pub(super) frame: Vec<u8>,
    /// `ok`, `malformed` or `protocol-error`.
    pub(super) expected: &'static str,
    /// For an invalid packet: the code in the response, or `close` if the connection is closed
    /// without a response. For a valid packet, see `check_code_of_valid_packet`.
    code: &'static str,
}

impl Vector {
    /// The version that the decoder must know. `None` for CONNECT.
    pub(super) fn known_version(&self) -> Option<ProtocolVersion> {
        (PacketType::of(self.frame[0]) != Some(PacketType::Connect)).then_some(self.version)
    }

    /// Decodes the fixed header, and then the whole packet, as a session task does.
    pub(super) fn decode(&self) -> Result<Packet<'_>, DecodeError> {
        let length = frame_length(&self.frame, self.known_version(), self.from, MAX_PACKET_SIZE)?;
        let length = length.expect("incomplete fixed header");
        assert_eq!(length.total, self.frame.len(), "{}: not exactly one packet", self.name);
        decode(&self.frame, self.known_version(), self.from)
    }
}

pub(super) fn all() -> Vec<Vector> {
    VECTORS.lines().skip(1).map(parse).collect()
}

fn parse(line: &'static str) -> Vector {
    let fields: Vec<&str> = line.split(',').collect();
    let [name, level, direction, hex, expected, code] = fields[..] else {
        panic!("expected six fields: {line}");
    };
    let level = level.parse().expect("a level");
    Vector {
        name,
        version: ProtocolVersion::from_level(level).expect("a known level"),
        from: match direction {
            "c2s" => Peer::Client,
            "s2c" => Peer::Server,
            other => panic!("{name}: direction {other}"),
        },
        frame: from_hex(hex),
        expected,
        code,
    }
}

fn from_hex(hex: &str) -> Vec<u8> {
    let byte = |offset: usize| u8::from_str_radix(&hex[offset..offset + 2], 16).expect("hex");
    (0..hex.len()).step_by(2).map(byte).collect()
}

/// CON-1, CON-4, CON-5, CON-9, CON-12, PAR-1, PAR-3, PAR-8, SUB-10, SUB-11.
#[test]
fn all_vectors_have_the_expected_result() {
    let vectors = all();
    assert!(vectors.len() >= 126, "only {} vectors", vectors.len());
    for vector in &vectors {
        let name = vector.name;
        match (vector.decode(), vector.expected) {
            (Ok(packet), "ok") => check_code_of_valid_packet(vector, &packet),
            (Err(error), "malformed") => {
                assert_eq!(error.kind, DecodeErrorKind::Malformed, "{name}: {error}");
                check_reason(vector, &error);
            }
            (Err(error), "protocol-error") => {
                assert_eq!(error.kind, DecodeErrorKind::ProtocolError, "{name}: {error}");
                check_reason(vector, &error);
            }
            (result, expected) => panic!("{name}: expected {expected}, got {result:?}"),
        }
    }
}

/// Checks the vector's code, if it has one, against a valid packet. The code is the QoS of the
/// first filter for SUBSCRIBE, the reason code for AUTH, and 0 for all other packets.
fn check_code_of_valid_packet(vector: &Vector, packet: &Packet<'_>) {
    let code = if let Packet::Subscribe(subscribe) = packet {
        let SubscribeFilter { filter, options } = &subscribe.filters[0];
        assert!(filter.is_ok(), "{}: {filter:?}", vector.name);
        options.qos.bits()
    } else if let Packet::Auth(auth) = packet {
        auth.reason.byte()
    } else {
        0
    };
    if !vector.code.is_empty() {
        assert_eq!(format!("0x{code:02x}"), vector.code, "{}", vector.name);
    }
}

fn check_reason(vector: &Vector, error: &DecodeError) {
    let name = vector.name;
    let code = match (vector.version.is_v5(), error.connack_v3) {
        (true, _) => format!("0x{:02x}", error.reason.byte()),
        (false, Some(code)) => format!("0x{code:02x}"),
        (false, None) => "close".to_owned(),
    };
    assert_eq!(code, vector.code, "{name}: {error}");
}

#[test]
fn valid_vectors_can_be_encoded_and_decoded_again() {
    for vector in all().iter().filter(|vector| vector.expected == "ok") {
        let packet = vector.decode().expect(vector.name);
        let mut encoded = Vec::new();
        encode(&packet, vector.version, &mut encoded).expect(vector.name);
        let decoded = decode(&encoded, vector.known_version(), vector.from).expect(vector.name);
        assert_eq!(decoded, packet, "{}: {encoded:02x?}", vector.name);
    }
}
