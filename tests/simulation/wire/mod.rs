//! Encodes and parses packets with the helpers of the black-box tests in `tests/broker`. These
//! helpers do not use the broker's codec.

#[path = "../../broker/support/packets.rs"]
#[allow(dead_code, reason = "the simulation does not need all of it")]
mod packets;
#[path = "../../broker/support/parse.rs"]
#[allow(dead_code, reason = "the simulation does not need all of it")]
mod parse;
#[path = "../../broker/support/properties.rs"]
#[allow(dead_code, reason = "the simulation does not need all of it")]
mod properties;

pub(crate) use packets::{Connect, Level, Will, prop, wire};
pub(crate) use parse::{AckKind, Packet, Publish, parse};
