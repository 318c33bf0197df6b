//! Compares the codec with `rmqtt-codec`, for all packet types of v3.1, v3.1.1 and v5.

use bytes::BytesMut;
use proptest::prelude::{ProptestConfig, proptest};
use rmqtt_codec::{v3, v5};
use tokio_util::codec::{Decoder, Encoder};

use super::arbitrary::any_packet;
use super::differential::check;
use crate::codec::Packet;
use crate::{ProtocolVersion, QoS};

/// In `rmqtt-codec`, a maximum packet size of 0 means no limit.
const NO_SIZE_LIMIT: u32 = 0;
const CONNECT_FIRST_BYTE: u8 = 0x10;

fn reencode_v3(frame: &[u8]) -> Result<Vec<u8>, String> {
    let mut codec = v3::Codec::new(NO_SIZE_LIMIT);
    let (packet, _) = read(&mut codec, frame)?;
    let mut out = BytesMut::new();
    codec.encode(packet, &mut out).map_err(|error| format!("{error:?}"))?;
    // `rmqtt-codec` decodes level 3, but encodes level 4 after the protocol name of v3.1. Change
    // the level back to 3.
    let v31_name = out.windows(7).position(|window| window == b"MQIsdp\x04");
    if let (CONNECT_FIRST_BYTE, Some(offset)) = (frame[0], v31_name) {
        out[offset + 6] = 3;
    }
    Ok(out.to_vec())
}

fn reencode_v5(frame: &[u8]) -> Result<Vec<u8>, String> {
    let new_codec = || v5::Codec::new(NO_SIZE_LIMIT, NO_SIZE_LIMIT);
    let (packet, _) = read(&mut new_codec(), frame)?;
    // Use a new codec: after decoding a CONNECT, the first one would apply its Request Problem
    // Information to everything that it encodes.
    let mut out = BytesMut::new();
    new_codec().encode(packet, &mut out).map_err(|error| format!("{error:?}"))?;
    Ok(out.to_vec())
}

fn read<D: Decoder>(codec: &mut D, frame: &[u8]) -> Result<D::Item, String>
where
    D::Error: std::fmt::Debug,
{
    let mut bytes = BytesMut::from(frame);
    let packet = codec.decode(&mut bytes).map_err(|error| format!("{error:?}"))?;
    if !bytes.is_empty() {
        return Err(format!("{} bytes left", bytes.len()));
    }
    packet.ok_or_else(|| "incomplete packet".to_owned())
}

/// Whether `rmqtt-codec` 0.3 rejects this valid packet.
fn is_unsupported(packet: &Packet<'_>) -> bool {
    match packet {
        // It rejects an expiry of 0 seconds, and an empty client ID without Clean Start.
        Packet::Publish(publish) => publish.expiry_s == Some(0),
        Packet::Connect(connect) => {
            let expired = connect.will.as_ref().is_some_and(|will| will.expiry_s == Some(0));
            expired || (connect.client_id.is_empty() && !connect.clean_start)
        }
        Packet::Connack(_)
        | Packet::Ack(..)
        | Packet::Subscribe(_)
        | Packet::Suback(_)
        | Packet::Unsubscribe(_)
        | Packet::Unsuback(_)
        | Packet::Pingreq
        | Packet::Pingresp
        | Packet::Disconnect(_)
        | Packet::Auth(_) => false,
    }
}

/// `rmqtt-codec` leaves out properties that have their default value.
fn remove_defaults(packet: &mut Packet<'_>) {
    fn clear<T: PartialEq>(value: &mut Option<T>, default: T) {
        if *value == Some(default) {
            *value = None;
        }
    }
    match packet {
        Packet::Connect(connect) => {
            let properties = &mut connect.properties;
            clear(&mut properties.session_expiry_s, 0);
            clear(&mut properties.topic_alias_maximum, 0);
            clear(&mut properties.request_problem_information, true);
            clear(&mut properties.request_response_information, false);
        }
        Packet::Connack(connack) => {
            let properties = &mut connack.properties;
            clear(&mut properties.receive_maximum, u16::MAX);
            clear(&mut properties.maximum_qos, QoS::ExactlyOnce);
            clear(&mut properties.topic_alias_maximum, 0);
            clear(&mut properties.retain_available, true);
            clear(&mut properties.wildcard_subscription_available, true);
            clear(&mut properties.subscription_ids_available, true);
            clear(&mut properties.shared_subscription_available, true);
        }
        Packet::Publish(_)
        | Packet::Ack(..)
        | Packet::Subscribe(_)
        | Packet::Suback(_)
        | Packet::Unsubscribe(_)
        | Packet::Unsuback(_)
        | Packet::Pingreq
        | Packet::Pingresp
        | Packet::Disconnect(_)
        | Packet::Auth(_) => {}
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1024))]

    #[test]
    fn packets_survive_rmqtt_codec((version, from, sample) in any_packet()) {
        if is_unsupported(&sample.packet()) {
            return Ok(());
        }
        match version {
            ProtocolVersion::V5 => check(&sample, version, from, reencode_v5, remove_defaults),
            ProtocolVersion::V31 | ProtocolVersion::V311 => {
                check(&sample, version, from, reencode_v3, remove_defaults);
            }
        }
    }
}
