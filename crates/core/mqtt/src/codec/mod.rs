//! Converts bytes to [`Packet`]s and back, for protocol levels 3, 4 and 5.
//!
//! [`frame_length`] returns the length of the next packet. A decoded packet borrows from its bytes.
//! An invalid packet results in a [`DecodeError`], which contains the reason code for the response.
//! Encoded packets are appended to the caller's buffer. The codec never allocates memory for a
//! length that a packet merely announces.
//!
//! Tags in comments, such as CON-7, refer to docs/requirements.md. Tags such as MQTT-3.1.2-8 refer
//! to the MQTT specification, in version 5.0 unless stated otherwise.

#![deny(clippy::cast_possible_truncation)]

mod decode;
mod describe;
mod encode;
mod error;
mod forwarded;
mod frame;
mod packet;
mod properties;
mod reader;
mod writer;

pub use decode::{MAX_FILTERS, decode};
pub use describe::{
    CONNECT_MARK_BYTES, Description, FieldValue, connect_starts, describe, hex, is_connect_of,
    packet_name, visible_bytes,
};
pub use encode::{EncodeLimits, PublishHeader, connack_v3_code, encode, encode_ack, encode_within};
pub use error::{DecodeError, DecodeErrorKind, EncodeError};
pub(crate) use forwarded::any_forwarded_text;
pub use forwarded::{ForwardedProperty, forwarded_properties, put_forwarded_property};
pub use frame::{
    FrameLength, MAX_PACKET_SIZE, Peer, frame_length, peek_protocol_level, peek_size_and_topic,
};
pub use packet::{
    Ack, AckKind, AckProperties, Auth, Connack, ConnackProperties, Connect, ConnectProperties,
    Disconnect, Packet, Publish, Suback, Subscribe, SubscribeFilter, Unsuback, Unsubscribe,
    UserProperty, Will,
};

#[cfg(test)]
mod tests;
