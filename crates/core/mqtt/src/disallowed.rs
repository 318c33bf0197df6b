//! Control characters and non-characters: the Disallowed Unicode code points of MQTT 5 section
//! 1.5.4.
//!
//! A receiver may treat a packet with one of them as malformed, and Mosquitto's clients do. One
//! publisher could thus disconnect all subscribers (section 5.4.9). So every source of messages
//! calls [`check_message`], and delivery [escapes](escape) the messages that were stored without
//! that check.
//!
//! The codec and [`check_topic_name`](crate::check_topic_name) accept these characters. Otherwise,
//! such stored messages could not be read or deleted, and a bridge could not get past one.

use std::borrow::Cow;
use std::fmt::Write;

use crate::ReasonCode;
use crate::codec::{
    DecodeError, EncodeError, ForwardedProperty, any_forwarded_text, forwarded_properties,
    put_forwarded_property,
};

/// The part of a message that contains a disallowed character.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.as_decode_error())]
pub enum DisallowedText {
    Topic,
    Property,
}

impl DisallowedText {
    /// The error that ends the sender's connection.
    pub const fn as_decode_error(self) -> DecodeError {
        match self {
            Self::Topic => {
                DecodeError::malformed("the topic contains a control character or a non-character")
                    .with_reason(ReasonCode::TopicNameInvalid)
            }
            Self::Property => {
                DecodeError::malformed("a property contains a control character or a non-character")
            }
        }
    }
}

/// Decides whether a message may be published. `properties` are encoded as in
/// [`Publish::properties`](crate::codec::Publish::properties).
#[inline]
pub fn check_message(topic: &str, properties: &[u8]) -> Result<(), DisallowedText> {
    if is_disallowed(topic) {
        Err(DisallowedText::Topic)
    } else if has_disallowed_property(properties) {
        Err(DisallowedText::Property)
    } else {
        Ok(())
    }
}

/// Whether the text contains a disallowed character.
#[inline]
pub fn is_disallowed(text: &str) -> bool {
    !is_printable_ascii(text.as_bytes()) && text.contains(is_disallowed_char)
}

#[inline]
fn has_disallowed_property(properties: &[u8]) -> bool {
    let is_bad = |text: &[u8]| {
        !is_printable_ascii(text) && String::from_utf8_lossy(text).contains(is_disallowed_char)
    };
    !properties.is_empty() && any_forwarded_text(properties, is_bad)
}

fn is_disallowed_char(char: char) -> bool {
    char.is_control()
        || matches!(char, '\u{fdd0}'..='\u{fdef}')
        || u32::from(char) & 0xfffe == 0xfffe
}

/// Whether all bytes are between 0x20 and 0x7e. Checks eight at a time.
#[inline]
fn is_printable_ascii(bytes: &[u8]) -> bool {
    const ONES: u64 = 0x0101_0101_0101_0101;
    // The high bit of a byte is set by the subtraction if it is below 0x20 or is 0xff, and by the
    // addition if it is from 0x7f to 0xfe. Only such a byte can carry into its neighbour.
    let is_printable = |word: &[u8; 8]| {
        let word = u64::from_ne_bytes(*word);
        (word.wrapping_sub(ONES * 0x20) | word.wrapping_add(ONES)) & (ONES * 0x80) == 0
    };
    match bytes.last_chunk() {
        Some(last) => is_printable(last) && bytes.as_chunks().0.iter().all(is_printable),
        None => bytes.iter().all(|byte| (0x20..0x7f).contains(byte)),
    }
}

/// Percent-encodes the disallowed characters, so that a carriage return becomes `%0D`.
#[inline]
pub fn escape(text: &str) -> Cow<'_, str> {
    if is_disallowed(text) { percent_encode(text).into() } else { text.into() }
}

#[cold]
fn percent_encode(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len() + 8);
    for char in text.chars() {
        if is_disallowed_char(char) {
            for byte in char.encode_utf8(&mut [0; 4]).bytes() {
                let _never_fails = write!(escaped, "%{byte:02X}");
            }
        } else {
            escaped.push(char);
        }
    }
    escaped
}

/// Applies [`escape`] to the texts in encoded properties. Fails if one becomes too long.
pub fn escape_properties(properties: &[u8]) -> Result<Vec<u8>, EncodeError> {
    use ForwardedProperty::{ContentType, CorrelationData, PayloadIsText, ResponseTopic, User};
    let mut escaped = Vec::with_capacity(properties.len() + 8);
    let mut put = |property: ForwardedProperty<'_>| put_forwarded_property(&mut escaped, property);
    forwarded_properties(properties).try_for_each(|property| match property {
        ContentType(text) => put(ContentType(&escape(text))),
        ResponseTopic(topic) => put(ResponseTopic(&escape(topic))),
        User(name, value) => put(User(&escape(name), &escape(value))),
        PayloadIsText(_) | CorrelationData(_) => put(property),
    })?;
    Ok(escaped)
}

#[cfg(test)]
mod tests {
    use super::ForwardedProperty::{
        ContentType, CorrelationData, PayloadIsText, ResponseTopic, User,
    };
    use super::*;

    fn encoded(properties: &[ForwardedProperty<'_>]) -> Vec<u8> {
        let mut out = Vec::new();
        properties.iter().for_each(|property| put_forwarded_property(&mut out, *property).unwrap());
        out
    }

    #[test]
    fn exactly_the_code_points_of_section_1_5_4_are_disallowed() {
        let last_of_planes = (1..=17).flat_map(|plane| [(plane << 16) - 2, (plane << 16) - 1]);
        let listed = (0..=0x1f).chain(0x7f..=0x9f).chain(0xfdd0..=0xfdef).chain(last_of_planes);
        let found = ('\0'..=char::MAX).filter(|char| is_disallowed(char.encode_utf8(&mut [0; 4])));
        assert_eq!(Vec::from_iter(found.map(u32::from)), Vec::from_iter(listed));
    }

    #[test]
    fn the_fast_path_sees_every_byte_at_every_position() {
        for (len, filler) in (1..=25).flat_map(|len| [(len, b' '), (len, b'~')]) {
            for (position, byte) in (0..len).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
                let mut bytes = vec![filler; len];
                bytes[position] = byte;
                assert_eq!(is_printable_ascii(&bytes), (b' '..=b'~').contains(&byte), "{bytes:?}");
            }
        }
    }

    #[test]
    fn every_text_of_a_message_is_checked_and_escaped() {
        let message = |[kind, reply, name, value]: [&str; 4]| {
            let binary = CorrelationData(b"\0\r\xff");
            let text = [ContentType(kind), ResponseTopic(reply), User(name, value)];
            encoded(&[&[PayloadIsText(true), binary], &text[..]].concat())
        };
        assert_eq!(check_message("é/t", &message(["é"; 4])), Ok(()));
        assert_eq!(check_message("t\r", &[]), Err(DisallowedText::Topic));
        assert_eq!(check_message("t", &encoded(&[User("a", "\0")])), Err(DisallowedText::Property));
        for field in 0..4 {
            let with =
                |text| message(std::array::from_fn(|at| if at == field { text } else { "é" }));
            let (bad, escaped) = (with("é\r\u{85}\u{ffff}%"), with("é%0D%C2%85%EF%BF%BF%"));
            assert_eq!(check_message("t", &bad), Err(DisallowedText::Property));
            assert_eq!(escape_properties(&bad), Ok(escaped));
        }
        let long = encoded(&[ContentType(&"\n".repeat(30_000))]);
        assert_eq!(escape_properties(&long), Err(EncodeError::FieldTooLong));
    }
}
