//! Helpers for the black-box tests: a broker process, an MQTT client, and a strict parser for the
//! packets that the broker sends. They do not use the broker's own codec, because a bug in it
//! could then go unnoticed.

mod barriers;
mod broker;
mod client;
mod folder;
mod matching;
mod packets;
mod parse;
mod ports;
mod properties;
mod random;
pub mod releases;
mod set_on_drop;
mod start;
mod transport;
mod wall_clock;

pub use broker::Broker;
pub use client::{Client, TIMEOUT, expect_not_authorized};
pub use matching::matches;
pub use packets::{Connect, Level, Will, hex, prop, wire};
pub use parse::{AckKind, Packet, Publish, parse};
pub use ports::free_port;
pub use random::Random;
pub use set_on_drop::SetOnDrop;
pub use start::Start;
pub use transport::{
    ClientStream, Transport, encrypt, server_certificate, tls_config, tls_config_builder,
};
pub use wall_clock::WallClock;
