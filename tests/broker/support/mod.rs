//! Helpers for the black-box tests: a broker process, an MQTT client, and a strict parser for the
//! packets that the broker sends. They do not use the broker's own codec, because a bug in it
//! could then go unnoticed.

mod client;
mod harness;
mod matching;
mod packets;
mod parse;
mod ports;
mod properties;
mod random;
pub(crate) mod releases;
mod set_on_drop;
mod transport;
mod wall_clock;

pub(crate) use client::{Client, TIMEOUT};
pub(crate) use harness::{Broker, Start};
pub(crate) use matching::matches;
pub(crate) use packets::{Connect, Level, Will, hex, prop, wire};
pub(crate) use parse::{AckKind, Packet, Publish, parse};
pub(crate) use ports::free_port;
pub(crate) use random::Random;
pub(crate) use set_on_drop::SetOnDrop;
pub(crate) use transport::{
    ClientStream, Transport, encrypt, server_certificate, tls_config, tls_config_builder,
};
pub(crate) use wall_clock::WallClock;
