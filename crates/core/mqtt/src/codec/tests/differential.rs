//! Differential tests: another codec decodes our packets and encodes them again, and the result
//! must be the same packet.
//!
//! The other codecs are `mqttbytes`, for the packets that it handles correctly, and `rmqtt-codec`,
//! which the RMQTT broker uses. Each test skips the valid packets that the other codec does not
//! support.

use std::borrow::Cow;

use super::arbitrary::Sample;
use crate::ProtocolVersion;
use crate::codec::{
    ForwardedProperty, Packet, Peer, decode, encode, forwarded_properties, put_forwarded_property,
};

/// Encodes `sample`, passes it to `reencode`, which decodes and encodes it with the other codec,
/// and compares the result. `normalize` removes differences that are known and allowed.
pub(super) fn check(
    sample: &Sample,
    version: ProtocolVersion,
    from: Peer,
    reencode: impl FnOnce(&[u8]) -> Result<Vec<u8>, String>,
    normalize: impl Fn(&mut Packet<'_>),
) {
    let mut packet = sample.packet();
    let mut encoded = Vec::new();
    encode(&packet, version, &mut encoded).unwrap();
    let reencoded = reencode(&encoded).unwrap_or_else(|error| {
        panic!("the other codec rejects {packet:?} = {encoded:02x?}: {error}");
    });
    let mut decoded = decode(&reencoded, sample.known_version(version), from)
        .unwrap_or_else(|error| panic!("Sluice rejects {reencoded:02x?} for {packet:?}: {error}"));
    for packet in [&mut packet, &mut decoded] {
        sort_properties(packet);
        normalize(packet);
    }
    assert_eq!(decoded, packet, "{encoded:02x?} was changed to {reencoded:02x?}");
}

/// Sorts the properties, because their order matters only among User Properties (MQTT-3.3.2-18).
fn sort_properties(packet: &mut Packet<'_>) {
    match packet {
        Packet::Publish(publish) => publish.properties = Cow::Owned(sorted(&publish.properties)),
        Packet::Connect(connect) => {
            if let Some(will) = &mut connect.will {
                will.properties = sorted(&will.properties);
            }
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
        | Packet::Auth(_) => {}
    }
}

/// Sorts the properties by type. Also removes a Payload Format Indicator of 0, because the other
/// codecs sometimes omit it.
fn sorted(encoded: &[u8]) -> Vec<u8> {
    let mut properties: Vec<_> = forwarded_properties(encoded)
        .filter(|property| *property != ForwardedProperty::PayloadIsText(false))
        .collect();
    properties.sort_by_key(|property| match property {
        ForwardedProperty::PayloadIsText(_) => 0,
        ForwardedProperty::ContentType(_) => 1,
        ForwardedProperty::ResponseTopic(_) => 2,
        ForwardedProperty::CorrelationData(_) => 3,
        ForwardedProperty::User(..) => 4,
    });
    let mut sorted = Vec::new();
    for property in properties {
        put_forwarded_property(&mut sorted, property).expect("the property is not too long");
    }
    sorted
}
