//! Keeps Kafka clients from waiting for a failed broker (docs/decisions/047).
//!
//! Every librdkafka client is created through [`Watched::open`]. Two threads serve them all:
//!
//! * `sockets` closes the connections whose packets get no answer.
//! * `brokers` tells the clients when Kafka has given up a broker.

mod brokers;
mod owned;
mod sockets;
mod watched;

pub use self::owned::Owned;
pub use self::sockets::WatchedSocket;
pub use self::watched::{KafkaClient, Watched};
