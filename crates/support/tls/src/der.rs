//! Splits and joins DER values. Unlike a typed decoder, this keeps their exact bytes, which
//! signatures depend on.

use pkcs8::der::asn1::AnyRef;
use pkcs8::der::{Decode, Reader, SliceReader};

pub(crate) mod tag {
    pub(crate) const BOOLEAN: u8 = 0x01;
    pub(crate) const INTEGER: u8 = 0x02;
    pub(crate) const BIT_STRING: u8 = 0x03;
    pub(crate) const OCTET_STRING: u8 = 0x04;
    pub(crate) const OID: u8 = 0x06;
    pub(crate) const UTC_TIME: u8 = 0x17;
    pub(crate) const SEQUENCE: u8 = 0x30;
    /// UTF8String, NumericString, PrintableString and IA5String.
    pub(crate) const UTF8_COMPATIBLE: [u8; 4] = [0x0C, 0x12, 0x13, 0x16];
    pub(crate) const TELETEX_STRING: u8 = 0x14;

    /// The tag of the field `[number] EXPLICIT`.
    pub(crate) const fn explicit(number: u8) -> u8 {
        0xA0 | number
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Value<'a> {
    pub(crate) tag: u8,
    pub(crate) content: &'a [u8],
    /// The tag, the length and the content.
    pub(crate) encoded: &'a [u8],
}

impl<'a> Value<'a> {
    /// Reads exactly one value.
    pub(crate) fn parse(encoded: &'a [u8]) -> Option<Self> {
        let content = AnyRef::from_der(encoded).ok()?.value();
        Some(Self { tag: *encoded.first()?, content, encoded })
    }

    pub(crate) fn children(self) -> Option<Vec<Self>> {
        split(self.content)
    }
}

/// Reads consecutive values.
pub(crate) fn split(bytes: &[u8]) -> Option<Vec<Value<'_>>> {
    let mut reader = SliceReader::new(bytes).ok()?;
    let mut values = Vec::new();
    while !reader.is_finished() {
        values.push(Value::parse(reader.tlv_bytes().ok()?)?);
    }
    Some(values)
}

/// Encodes a value whose content is the concatenation of `parts`.
pub(crate) fn encode(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let length = content.len();
    if length < 0x80 {
        return [&[tag, length as u8], &content[..]].concat();
    }
    let digits = &length.to_be_bytes()[length.leading_zeros() as usize / 8..];
    [&[tag, 0x80 | digits.len() as u8], digits, &content].concat()
}

/// The outer structure of a certificate or a revocation list.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Signed<'a> {
    pub(crate) body: Value<'a>,
    pub(crate) algorithm: Value<'a>,
    pub(crate) signature: Value<'a>,
}

impl<'a> Signed<'a> {
    pub(crate) fn parse(bytes: &'a [u8]) -> Option<Self> {
        let outer = Value::parse(bytes)?;
        let [body, algorithm, signature] = outer.children()?[..] else { return None };
        let is_valid = outer.tag == tag::SEQUENCE && body.tag == tag::SEQUENCE;
        is_valid.then_some(Self { body, algorithm, signature })
    }
}
