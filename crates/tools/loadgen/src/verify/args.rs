//! Command line arguments of `sluice verify`.

use clap::{Args, value_parser};

use crate::args::{BenchArgs, Pattern, payload_range};
use crate::target::ConnectionArgs;

#[derive(Args, Clone, Debug)]
pub struct VerifyArgs {
    #[command(flatten)]
    connection: ConnectionArgs,
    /// How long to publish. Ctrl-C ends it earlier.
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    #[arg(value_parser = value_parser!(u32).range(1..))]
    pub(super) secs: u32,
    /// QoS of messages and subscriptions.
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u8).range(0..=2))]
    pub(super) qos: u8,
    /// Number of pairs of a publisher and a subscriber. With two or more, the subscribers take turns
    /// being offline.
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u32).range(1..=100_000))]
    pub(super) clients: u32,
    /// Messages per second from all publishers together. With 0, they send as fast as possible.
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u64).range(..=10_000_000))]
    rate: u64,
    /// Payload size in bytes.
    #[arg(long, default_value_t = 256, value_parser = payload_range())]
    pub(super) payload: u32,
    /// Maximum number of unacknowledged messages per publisher.
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u16).range(1..))]
    window: u16,
    /// MQTT version: 4 for MQTT 3.1.1, or 5.
    #[arg(long = "mqtt-version", default_value_t = 4, value_parser = value_parser!(u8).range(4..=5))]
    version: u8,
    /// At the end, missing messages count as lost once the broker has answered all clients for this
    /// long without delivering any.
    #[arg(long, value_name = "SECONDS", default_value_t = 20)]
    #[arg(value_parser = value_parser!(u16).range(1..))]
    pub(super) drain: u16,
    /// A client connects to the next address if the broker does not answer for this long.
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    #[arg(value_parser = value_parser!(u16).range(1..))]
    pub(super) timeout: u16,
    /// Prefix of topics and client IDs. A tag that identifies the run is appended.
    #[arg(long, default_value = "verify")]
    pub(super) topic_prefix: String,
    /// Print the results as JSON.
    #[arg(long)]
    pub(super) json: bool,
}

impl VerifyArgs {
    /// The load is a fleet, in which all clients have persistent sessions.
    pub(super) fn load(&self) -> BenchArgs {
        BenchArgs {
            pattern: Pattern::Fleet,
            connection: self.connection.clone(),
            qos: self.qos,
            clients: self.clients,
            rate: self.rate,
            payload: self.payload,
            window: self.window,
            version: self.version,
            topic_prefix: self.topic_prefix.clone(),
            threads: 1,
            ..BenchArgs::default()
        }
    }
}
