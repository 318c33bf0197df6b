//! Reads properties (MQTT 5 section 2.2.2), and checks the rules for their values.
//!
//! The `match` in each packet's decoder lists the allowed properties. All others are errors
//! ([`PropertyReader::misplaced`]).

use std::borrow::Cow;
use std::ops::Range;

use super::reader::PacketReader;
use super::{DecodeError, UserProperty};
use crate::ReasonCode;

type Result<T> = std::result::Result<T, DecodeError>;

/// The limit per packet (PAR-5): an empty User Property needs ten times its encoded size in memory.
/// It does not apply to a PUBLISH or a Will, whose properties stay encoded.
const MAX_USER_PROPERTIES: usize = 1024;

/// Property identifiers (section 2.2.2.2).
pub(super) mod id {
    pub(in crate::codec) const PAYLOAD_FORMAT: u8 = 0x01;
    pub(in crate::codec) const MESSAGE_EXPIRY: u8 = 0x02;
    pub(in crate::codec) const CONTENT_TYPE: u8 = 0x03;
    pub(in crate::codec) const RESPONSE_TOPIC: u8 = 0x08;
    pub(in crate::codec) const CORRELATION_DATA: u8 = 0x09;
    pub(in crate::codec) const SUBSCRIPTION_ID: u8 = 0x0B;
    pub(in crate::codec) const SESSION_EXPIRY: u8 = 0x11;
    pub(in crate::codec) const ASSIGNED_CLIENT_ID: u8 = 0x12;
    pub(in crate::codec) const SERVER_KEEP_ALIVE: u8 = 0x13;
    pub(in crate::codec) const AUTHENTICATION_METHOD: u8 = 0x15;
    pub(in crate::codec) const AUTHENTICATION_DATA: u8 = 0x16;
    pub(in crate::codec) const REQUEST_PROBLEM_INFORMATION: u8 = 0x17;
    pub(in crate::codec) const WILL_DELAY: u8 = 0x18;
    pub(in crate::codec) const REQUEST_RESPONSE_INFORMATION: u8 = 0x19;
    pub(in crate::codec) const RESPONSE_INFORMATION: u8 = 0x1A;
    pub(in crate::codec) const SERVER_REFERENCE: u8 = 0x1C;
    pub(in crate::codec) const REASON_STRING: u8 = 0x1F;
    pub(in crate::codec) const RECEIVE_MAXIMUM: u8 = 0x21;
    pub(in crate::codec) const TOPIC_ALIAS_MAXIMUM: u8 = 0x22;
    pub(in crate::codec) const TOPIC_ALIAS: u8 = 0x23;
    pub(in crate::codec) const MAXIMUM_QOS: u8 = 0x24;
    pub(in crate::codec) const RETAIN_AVAILABLE: u8 = 0x25;
    pub(in crate::codec) const USER_PROPERTY: u8 = 0x26;
    pub(in crate::codec) const MAXIMUM_PACKET_SIZE: u8 = 0x27;
    pub(in crate::codec) const WILDCARD_SUBSCRIPTION_AVAILABLE: u8 = 0x28;
    pub(in crate::codec) const SUBSCRIPTION_IDS_AVAILABLE: u8 = 0x29;
    pub(in crate::codec) const SHARED_SUBSCRIPTION_AVAILABLE: u8 = 0x2A;
}

/// Reads a list of properties: call [`Self::next_id`], and then the method for the type of its
/// value.
#[derive(Debug)]
pub(super) struct PropertyReader<'a> {
    /// The whole list of properties, without its length.
    block: &'a [u8],
    /// The unread part of `block`.
    reader: PacketReader<'a>,
    /// One bit for each identifier, to find duplicates.
    seen: u64,
}

impl<'a> PropertyReader<'a> {
    /// Consumes the property length and the property block from `reader`.
    #[inline]
    pub(super) fn open(reader: &mut PacketReader<'a>) -> Result<Self> {
        let len = reader.varint()?;
        let block = reader.take(len as usize)?;
        Ok(Self { block, reader: PacketReader::new(block), seen: 0 })
    }

    /// Returns the identifier of the next property, or `None` at the end. Rejects duplicates,
    /// except for User Properties and Subscription Identifiers. Where only one Subscription
    /// Identifier is allowed, the caller must check this.
    #[inline]
    pub(super) fn next_id(&mut self) -> Result<Option<u8>> {
        if self.reader.is_empty() {
            return Ok(None);
        }
        let id = self.reader.u8()?;
        // MQTT defines no identifier that is too large for `seen`.
        if u32::from(id) >= u64::BITS {
            return Err(Self::misplaced());
        }
        let bit = 1u64 << id;
        if self.seen & bit != 0 && id != id::USER_PROPERTY && id != id::SUBSCRIPTION_ID {
            return Err(duplicate());
        }
        self.seen |= bit;
        Ok(Some(id))
    }

    /// The number of bytes that have been read.
    #[inline]
    fn position(&self) -> usize {
        self.block.len() - self.reader.len()
    }

    /// The error for a property that the packet does not allow.
    pub(super) fn misplaced() -> DecodeError {
        DecodeError::malformed(
            "property is unknown or not allowed in this packet (section 2.2.2.2)",
        )
    }

    pub(super) fn flag(&mut self) -> Result<bool> {
        match self.reader.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError::protocol("value of a property is neither 0 nor 1")),
        }
    }

    pub(super) fn u16(&mut self) -> Result<u16> {
        self.reader.u16()
    }

    pub(super) fn u32(&mut self) -> Result<u32> {
        self.reader.u32()
    }

    /// Receive Maximum (sections 3.1.2.11.3 and 3.2.2.3.3).
    pub(super) fn receive_maximum(&mut self) -> Result<u16> {
        match self.reader.u16()? {
            0 => Err(DecodeError::protocol("Receive Maximum is 0 (section 3.1.2.11.3)")),
            value => Ok(value),
        }
    }

    /// Maximum Packet Size (sections 3.1.2.11.4 and 3.2.2.3.6).
    pub(super) fn maximum_packet_size(&mut self) -> Result<u32> {
        match self.reader.u32()? {
            0 => Err(DecodeError::protocol("Maximum Packet Size is 0 (section 3.1.2.11.4)")),
            value => Ok(value),
        }
    }

    pub(super) fn subscription_id(&mut self) -> Result<u32> {
        match self.reader.varint()? {
            0 => Err(DecodeError::protocol("Subscription Identifier is 0 (section 3.8.2.1.2)")),
            value => Ok(value),
        }
    }

    pub(super) fn text(&mut self) -> Result<String> {
        self.reader.text().map(str::to_owned)
    }

    pub(super) fn binary(&mut self) -> Result<Vec<u8>> {
        self.reader.binary().map(<[u8]>::to_vec)
    }

    /// Reads a User Property, and adds it to `list`.
    pub(super) fn user_property(&mut self, list: &mut Vec<UserProperty>) -> Result<()> {
        if list.len() >= MAX_USER_PROPERTIES {
            return Err(DecodeError::protocol("more than 1024 User Properties in one packet")
                .with_reason(ReasonCode::QuotaExceeded));
        }
        list.push((self.text()?, self.text()?));
        Ok(())
    }

    /// If property `id` is one that a server forwards, checks its value, adds it to `forwarded`,
    /// and returns `true`. For PUBLISH and Will (sections 3.3.2.3 and 3.1.3.2).
    #[inline]
    pub(super) fn forward(
        &mut self,
        id: u8,
        forwarded: &mut ForwardedProperties<'a>,
    ) -> Result<bool> {
        // Include the identifier, which `next_id` has already read.
        let start = self.position() - 1;
        match id {
            id::PAYLOAD_FORMAT => {
                self.flag()?;
            }
            id::CONTENT_TYPE => self.reader.skip_text()?,
            id::RESPONSE_TOPIC => self.skip_response_topic()?,
            id::CORRELATION_DATA => {
                self.reader.binary()?;
            }
            id::USER_PROPERTY => {
                self.reader.skip_text()?;
                self.reader.skip_text()?;
            }
            _ => return Ok(false),
        }
        forwarded.add(self.block, start..self.position());
        Ok(true)
    }

    fn skip_response_topic(&mut self) -> Result<()> {
        let text = self.reader.text()?;
        if text.is_empty() || text.bytes().any(|byte| byte == b'+' || byte == b'#') {
            return Err(DecodeError::protocol("invalid Response Topic (MQTT-3.3.2-14)"));
        }
        Ok(())
    }
}

pub(super) fn duplicate() -> DecodeError {
    DecodeError::protocol("property is included more than once (section 2.2.2.2)")
}

/// Collects the properties that a server forwards. Borrows them as long as they are contiguous.
#[derive(Debug, Default)]
pub(super) struct ForwardedProperties<'a> {
    contiguous: &'a [u8],
    /// Where `contiguous` ends in the list of properties.
    end: usize,
    /// Replaces `contiguous` after the first gap between two forwarded properties.
    copied: Option<Vec<u8>>,
}

impl<'a> ForwardedProperties<'a> {
    #[inline]
    fn add(&mut self, block: &'a [u8], property: Range<usize>) {
        if let Some(copied) = &mut self.copied {
            copied.extend_from_slice(&block[property]);
        } else if self.contiguous.is_empty() {
            self.end = property.end;
            self.contiguous = &block[property];
        } else if self.end == property.start {
            let start = self.end - self.contiguous.len();
            self.end = property.end;
            self.contiguous = &block[start..self.end];
        } else {
            // Enough for the rest of the list.
            let capacity = self.contiguous.len() + block.len() - property.start;
            let mut copied = Vec::with_capacity(capacity);
            copied.extend_from_slice(self.contiguous);
            copied.extend_from_slice(&block[property]);
            self.copied = Some(copied);
        }
    }

    pub(super) fn finish(self) -> Cow<'a, [u8]> {
        match self.copied {
            Some(copied) => Cow::Owned(copied),
            None => Cow::Borrowed(self.contiguous),
        }
    }
}
