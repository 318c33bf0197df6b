//! Properties that a server forwards from publisher to subscriber, unaltered and in order
//! (MQTT-3.3.2-4, -15, -16, -17, -18, -20). They are stored in encoded form.

use super::properties::id;
use super::reader::PacketReader;
use super::writer::{put_binary, put_text};
use super::{DecodeError, EncodeError};

/// A property from [`super::Publish::properties`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForwardedProperty<'a> {
    /// Payload Format Indicator: `true` for UTF-8 text.
    PayloadIsText(bool),
    ContentType(&'a str),
    ResponseTopic(&'a str),
    CorrelationData(&'a [u8]),
    /// A User Property: name and value.
    User(&'a str, &'a str),
}

/// Iterates over properties that a decoder has checked. Stops at invalid bytes.
pub fn forwarded_properties(encoded: &[u8]) -> impl Iterator<Item = ForwardedProperty<'_>> {
    let mut reader = PacketReader::new(encoded);
    std::iter::from_fn(move || read_property(&mut reader).ok().flatten())
}

fn read_property<'a>(
    reader: &mut PacketReader<'a>,
) -> Result<Option<ForwardedProperty<'a>>, DecodeError> {
    if reader.is_empty() {
        return Ok(None);
    }
    Ok(Some(match reader.u8()? {
        id::PAYLOAD_FORMAT => ForwardedProperty::PayloadIsText(reader.u8()? == 1),
        id::CONTENT_TYPE => ForwardedProperty::ContentType(reader.text()?),
        id::RESPONSE_TOPIC => ForwardedProperty::ResponseTopic(reader.text()?),
        id::CORRELATION_DATA => ForwardedProperty::CorrelationData(reader.binary()?),
        id::USER_PROPERTY => ForwardedProperty::User(reader.text()?, reader.text()?),
        _ => return Ok(None),
    }))
}

/// Whether `test` accepts one of the strings in the properties. Unlike [`forwarded_properties`], this
/// does not validate them, so it is faster, and does not stop at U+0000.
#[inline]
pub(crate) fn any_forwarded_text(encoded: &[u8], test: impl Fn(&[u8]) -> bool) -> bool {
    let mut reader = PacketReader::new(encoded);
    let mut test_next = || match reader.u8()? {
        id::PAYLOAD_FORMAT => reader.u8().map(|_| false),
        id::CORRELATION_DATA => reader.binary().map(|_| false),
        id::USER_PROPERTY => Ok(test(reader.binary()?) || test(reader.binary()?)),
        _ => reader.binary().map(&test),
    };
    std::iter::from_fn(|| test_next().ok()).any(|is_accepted| is_accepted)
}

/// Appends a property. Fails and changes nothing if a field is too long for MQTT. The caller must
/// ensure that only [`ForwardedProperty::User`] is repeated, that a response topic is a valid topic
/// name, and that no text contains U+0000.
pub fn put_forwarded_property(
    out: &mut Vec<u8>,
    property: ForwardedProperty<'_>,
) -> Result<(), EncodeError> {
    let start = out.len();
    let written = match property {
        ForwardedProperty::PayloadIsText(is_text) => {
            out.extend_from_slice(&[id::PAYLOAD_FORMAT, u8::from(is_text)]);
            Ok(())
        }
        ForwardedProperty::ContentType(text) => {
            out.push(id::CONTENT_TYPE);
            put_text(out, text)
        }
        ForwardedProperty::ResponseTopic(topic) => {
            out.push(id::RESPONSE_TOPIC);
            put_text(out, topic)
        }
        ForwardedProperty::CorrelationData(data) => {
            out.push(id::CORRELATION_DATA);
            put_binary(out, data)
        }
        ForwardedProperty::User(name, value) => {
            out.push(id::USER_PROPERTY);
            put_text(out, name).and_then(|()| put_text(out, value))
        }
    };
    if written.is_err() {
        out.truncate(start);
    }
    written
}
