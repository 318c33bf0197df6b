//! Reads the fields of an encoded message, without allocating and without recursion.

use prost_reflect::prost::encoding::{WireType, decode_key, decode_varint};

pub(crate) enum Field<'a> {
    Varint(u64),
    Fixed,
    Bytes(&'a [u8]),
    StartGroup,
    EndGroup,
}

/// Takes the next field and its number. Returns `None` if there is no valid one.
pub(crate) fn take_field<'a>(rest: &mut &'a [u8]) -> Option<(u32, Field<'a>)> {
    let (number, wire_type) = decode_key(rest).ok()?;
    let field = match wire_type {
        WireType::Varint => Field::Varint(decode_varint(rest).ok()?),
        WireType::ThirtyTwoBit => rest.split_off(..4).map(|_| Field::Fixed)?,
        WireType::SixtyFourBit => rest.split_off(..8).map(|_| Field::Fixed)?,
        WireType::LengthDelimited => {
            let length = usize::try_from(decode_varint(rest).ok()?).ok()?;
            Field::Bytes(rest.split_off(..length)?)
        }
        WireType::StartGroup => Field::StartGroup,
        WireType::EndGroup => Field::EndGroup,
    };
    Some((number, field))
}

/// Ends at the first invalid field or group.
pub(crate) fn fields(mut rest: &[u8]) -> impl Iterator<Item = (u32, Field<'_>)> {
    std::iter::from_fn(move || if rest.is_empty() { None } else { take_field(&mut rest) })
        .take_while(|(_, field)| !matches!(field, Field::StartGroup | Field::EndGroup))
}
