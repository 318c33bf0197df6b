//! Encodes PUBLISH for delivery. The header is encoded separately from the payload, so that
//! subscribers can share a large payload instead of copying it.

use crate::codec::frame::{MAX_PACKET_SIZE, MAX_VARINT, PacketType};
use crate::codec::properties::id;
use crate::codec::writer::{put_u16, put_u16_property, put_u32_property, put_varint, varint_len};
use crate::codec::{EncodeError, Publish};
use crate::{PacketId, ProtocolVersion, QoS};

const DUP: u8 = 0b1000;

/// All fields of a PUBLISH before the payload. v3.x has no alias, expiry, subscription identifiers
/// or properties, so they are left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublishHeader<'a> {
    pub version: ProtocolVersion,
    /// Ignored at QoS 0 (MQTT-3.3.1-2).
    pub dup: bool,
    pub qos: QoS,
    pub retain: bool,
    /// Can be empty only in v5 with an alias.
    pub topic: &'a str,
    /// Ignored at QoS 0. At QoS 1 and 2, `None` is encoded as 0, which is not a valid ID.
    pub packet_id: Option<PacketId>,
    pub alias: Option<u16>,
    /// The remaining Message Expiry Interval.
    pub expiry_s: Option<u32>,
    /// Each identifier must be between 1 and 268,435,455.
    pub subscription_ids: &'a [u32],
    /// All other properties, already encoded and validated, like [`Publish::properties`].
    pub properties: &'a [u8],
    pub payload_len: usize,
}

struct Lengths {
    properties: usize,
    /// The value of Remaining Length.
    remaining: usize,
    /// The size of the fixed header: the first byte and Remaining Length.
    fixed_header: usize,
}

impl<'a> PublishHeader<'a> {
    /// The header of `publish` in `version`.
    pub fn of(publish: &'a Publish<'_>, version: ProtocolVersion) -> Self {
        Self {
            version,
            dup: publish.dup,
            qos: publish.qos,
            retain: publish.retain,
            topic: publish.topic,
            packet_id: publish.packet_id,
            alias: publish.topic_alias,
            expiry_s: publish.expiry_s,
            subscription_ids: &publish.subscription_ids,
            properties: &publish.properties,
            payload_len: publish.payload.len(),
        }
    }

    /// The size of the packet including the payload, to compare it with a client's Maximum Packet
    /// Size (PRP-1). Does not encode anything.
    #[inline]
    pub fn wire_len(&self) -> usize {
        let lengths = self.lengths();
        lengths.fixed_header + lengths.remaining
    }

    /// Appends the header. The caller appends `payload_len` bytes.
    ///
    /// If it fails, `out` is not changed. It never fails for a decoded packet that is encoded
    /// unchanged, in the same version.
    #[inline]
    pub fn encode(&self, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let topic_len = u16::try_from(self.topic.len()).map_err(|_| EncodeError::FieldTooLong)?;
        if self.subscription_ids.iter().any(|id| *id == 0 || *id > MAX_VARINT) {
            return Err(EncodeError::SubscriptionId);
        }
        let lengths = self.lengths();
        let too_large = EncodeError::TooLarge { limit: MAX_PACKET_SIZE };
        let remaining = u32::try_from(lengths.remaining).map_err(|_| too_large)?;
        // The properties are a part of the packet, so their length fits whenever the packet's does.
        let properties = u32::try_from(lengths.properties).map_err(|_| too_large)?;
        if remaining > MAX_VARINT {
            return Err(too_large);
        }
        out.reserve(lengths.fixed_header + lengths.remaining - self.payload_len);
        out.push(self.first_byte());
        put_varint(out, remaining);
        put_u16(out, topic_len);
        out.extend_from_slice(self.topic.as_bytes());
        if self.qos.is_acknowledged() {
            put_u16(out, self.packet_id.map_or(0, PacketId::get));
        }
        if self.version.is_v5() {
            put_varint(out, properties);
            put_u32_property(out, id::MESSAGE_EXPIRY, self.expiry_s);
            put_u16_property(out, id::TOPIC_ALIAS, self.alias);
            for subscription_id in self.subscription_ids {
                out.push(id::SUBSCRIPTION_ID);
                put_varint(out, *subscription_id);
            }
            out.extend_from_slice(self.properties);
        }
        Ok(())
    }

    fn first_byte(&self) -> u8 {
        let dup = if self.dup && self.qos.is_acknowledged() { DUP } else { 0 };
        PacketType::Publish.first_byte() | dup | self.qos.bits() << 1 | u8::from(self.retain)
    }

    #[inline]
    fn lengths(&self) -> Lengths {
        // The topic has a two-byte length prefix.
        let mut remaining = 2 + self.topic.len() + self.payload_len;
        if self.qos.is_acknowledged() {
            remaining += size_of::<u16>(); // the Packet Identifier
        }
        let mut properties = 0;
        if self.version.is_v5() {
            properties = self.properties.len();
            // Each property has a one-byte identifier before its value.
            properties += if self.expiry_s.is_some() { 1 + size_of::<u32>() } else { 0 };
            properties += if self.alias.is_some() { 1 + size_of::<u16>() } else { 0 };
            for subscription_id in self.subscription_ids {
                properties += 1 + varint_len(*subscription_id);
            }
            remaining += length_prefix_size(properties) + properties;
        }
        Lengths { properties, remaining, fixed_header: 1 + length_prefix_size(remaining) }
    }
}

/// The size of `len` as a Variable Byte Integer. Returns 4 for lengths that MQTT cannot encode,
/// which [`PublishHeader::encode`] rejects.
fn length_prefix_size(len: usize) -> usize {
    u32::try_from(len).map_or(4, varint_len)
}
