//! Command line arguments of `sluice bench`.

use clap::{Args, ValueEnum};

use super::target::ConnectionArgs;

/// The kind of load.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Pattern {
    /// Pairs of one publisher and one subscriber, each with its own topic.
    #[default]
    P2p,
    /// Many publishers, each with its own topic. All subscribers (default 1) receive all messages.
    FanIn,
    /// One topic, whose messages go from the publishers (default 1) to all subscribers.
    FanOut,
    /// Connections that send no messages.
    Idle,
    /// Clients that connect and disconnect repeatedly.
    Churn,
    /// Small devices, in pairs as for p2p: each has a persistent MQTT 5 session and one message in
    /// flight. By default, there are 5000 pairs.
    Fleet,
}

impl Pattern {
    /// The name on the command line.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::P2p => "p2p",
            Self::FanIn => "fan-in",
            Self::FanOut => "fan-out",
            Self::Idle => "idle",
            Self::Churn => "churn",
            Self::Fleet => "fleet",
        }
    }
}

/// Generate load for any MQTT broker, measure throughput and latency, and check that no message is
/// lost, duplicated or out of order.
#[derive(Args, Clone, Debug, Default)]
pub struct BenchArgs {
    /// The kind of load.
    #[arg(value_enum, default_value = "p2p")]
    pub pattern: Pattern,
    #[command(flatten)]
    pub connection: ConnectionArgs,
    /// QoS of messages and subscriptions.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(0..=2))]
    pub qos: u8,
    /// Payload size in bytes.
    #[arg(long, default_value_t = 256, value_parser = payload_range())]
    pub payload: u32,
    /// Messages per second from all publishers together (churn: connections per second). With 0,
    /// clients send as fast as possible.
    #[arg(long, default_value_t = 0)]
    pub rate: u64,
    /// Maximum number of unacknowledged messages per publisher, for QoS 1 and 2. With MQTT 5, the
    /// broker's Receive Maximum can reduce it.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..))]
    #[arg(default_value_if("pattern", "fleet", "1"))]
    pub window: u16,
    /// MQTT version: 4 for MQTT 3.1.1, or 5.
    #[arg(long = "mqtt-version", default_value_t = 4, value_parser = clap::value_parser!(u8).range(4..=5))]
    #[arg(default_value_if("pattern", "fleet", "5"))]
    pub version: u8,
    /// Use persistent sessions for subscribers and idle connections. They are deleted after the
    /// run.
    #[arg(long)]
    pub persistent: bool,
    /// Seconds of load before the measurement.
    #[arg(long, value_name = "SECONDS", default_value_t = 2)]
    pub warm: u64,
    /// Duration of the measurement, in seconds.
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    pub secs: u64,
    /// Maximum number of seconds to wait for messages after the measurement. Those that arrive
    /// later count as lost.
    #[arg(long, value_name = "SECONDS", default_value_t = 20)]
    pub drain: u64,
    /// Number of pairs (p2p, fleet), publishers (fan-in), subscribers (fan-out) or connections
    /// (idle, churn).
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    #[arg(default_value_if("pattern", "fleet", "5000"))]
    pub clients: u32,
    /// Number of publishers (for p2p, the number of pairs) [default: 1 for fan-out, otherwise --clients].
    #[arg(long)]
    pub pubs: Option<u32>,
    /// Number of subscribers (for p2p, the number of pairs) [default: 1 for fan-in, otherwise --clients].
    #[arg(long)]
    pub subs: Option<u32>,
    /// For churn: disconnect after the TLS or WebSocket handshake, without MQTT.
    #[arg(long)]
    pub no_mqtt: bool,
    /// For idle: create one subscription for each connection.
    #[arg(long)]
    pub subscribe: bool,
    /// Prefix of topics and client IDs. A tag that identifies the run is appended.
    #[arg(long, default_value = "bench")]
    pub topic_prefix: String,
    /// Print the results as JSON.
    #[arg(long)]
    pub json: bool,
    /// ID of a process whose CPU time and memory are measured (can be repeated).
    #[arg(long = "pid", value_name = "PID")]
    pub pids: Vec<u32>,
    /// Number of threads of the load generator.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub threads: u16,
    /// Exit with code 1 if a message was lost, duplicated or out of order, or if a connection
    /// failed or was lost.
    #[arg(long)]
    pub strict: bool,
}

/// Each payload starts with a 24-byte header that identifies the message.
pub(super) fn payload_range() -> impl clap::builder::TypedValueParser<Value = u32> {
    clap::value_parser!(u32).range(24..=16_777_216)
}

impl BenchArgs {
    /// Checks combinations of arguments. Returns an error message, or `None`.
    pub(super) fn error(&self) -> Option<String> {
        let is_invalid = |c: char| matches!(c, '+' | '#' | '\0');
        if self.topic_prefix.is_empty() || self.topic_prefix.contains(is_invalid) {
            return Some("--topic-prefix must be a valid topic name".to_owned());
        }
        if self.connection.username.as_deref() == Some("") {
            return Some("--username must not be empty".to_owned());
        }
        if self.pubs == Some(0) || self.subs == Some(0) {
            return Some("--pubs and --subs must be at least 1".to_owned());
        }
        match self.pattern {
            Pattern::P2p | Pattern::Fleet if self.pair_count().is_none() => Some(format!(
                "{} needs the same number of publishers and subscribers (--clients)",
                self.pattern.name()
            )),
            Pattern::P2p | Pattern::Fleet | Pattern::FanIn | Pattern::FanOut | Pattern::Idle
                if self.no_mqtt =>
            {
                Some("--no-mqtt can be used only with churn".to_owned())
            }
            Pattern::Churn if self.no_mqtt && self.connection.transport.name() == "tcp" => {
                Some("--no-mqtt needs --tls, --ws or --wss".to_owned())
            }
            Pattern::Idle | Pattern::Churn if self.pubs.is_some() || self.subs.is_some() => {
                Some("idle and churn use --clients instead of --pubs and --subs".to_owned())
            }
            Pattern::P2p
            | Pattern::Fleet
            | Pattern::FanIn
            | Pattern::FanOut
            | Pattern::Idle
            | Pattern::Churn => None,
        }
    }

    /// `None` if the numbers of publishers and subscribers are different.
    fn pair_count(&self) -> Option<u32> {
        let pubs = self.pubs.or(self.subs).unwrap_or(self.clients);
        let subs = self.subs.unwrap_or(pubs);
        (pubs == subs).then_some(pubs)
    }

    /// The numbers of publishers and of subscribers.
    pub(super) fn client_counts(&self) -> (u32, u32) {
        match self.pattern {
            Pattern::P2p | Pattern::Fleet => {
                let pairs = self.pair_count().unwrap_or(self.clients);
                (pairs, pairs)
            }
            Pattern::FanIn => (self.pubs.unwrap_or(self.clients), self.subs.unwrap_or(1)),
            Pattern::FanOut => (self.pubs.unwrap_or(1), self.subs.unwrap_or(self.clients)),
            Pattern::Idle | Pattern::Churn => (0, 0),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        bench: BenchArgs,
    }

    fn parse(words: &[&str]) -> Result<BenchArgs, clap::Error> {
        let words = std::iter::once("bench").chain(words.iter().copied());
        CommandLine::try_parse_from(words).map(|line| line.bench)
    }

    #[test]
    fn the_number_of_clients_depends_on_the_pattern() {
        let counts = |words: &[&str]| parse(words).unwrap().client_counts();
        assert_eq!(counts(&["p2p", "--clients", "7"]), (7, 7));
        assert_eq!(counts(&["fan-in", "--clients", "7"]), (7, 1));
        assert_eq!(counts(&["fan-out", "--clients", "7"]), (1, 7));
        assert_eq!(counts(&["fan-out", "--pubs", "2", "--subs", "5"]), (2, 5));
    }

    #[test]
    fn a_fleet_has_ten_thousand_devices_with_one_message_in_flight() {
        let fleet = parse(&["fleet"]).unwrap();
        assert_eq!((fleet.client_counts(), fleet.window, fleet.version), ((5000, 5000), 1, 5));
        assert_eq!(parse(&["fleet", "--clients", "7"]).unwrap().client_counts(), (7, 7));
    }

    #[test]
    fn contradictory_arguments_are_rejected() {
        assert!(parse(&["p2p", "--pubs", "2", "--subs", "3"]).unwrap().error().is_some());
        assert!(parse(&["idle", "--subs", "3"]).unwrap().error().is_some());
        assert!(parse(&["--topic-prefix", "a/#"]).unwrap().error().is_some());
        assert!(parse(&["p2p", "--tls", "--no-mqtt"]).unwrap().error().is_some());
        assert!(parse(&["churn", "--no-mqtt"]).unwrap().error().is_some());
        assert!(parse(&["churn", "--tls", "--no-mqtt"]).unwrap().error().is_none());
        assert!(parse(&["--password", "x"]).is_err());
        assert!(parse(&["--payload", "23"]).is_err());
        assert!(parse(&["--mqtt-version", "3"]).is_err());
        assert!(parse(&["--tls", "--ws"]).is_err() && parse(&["--ws", "--wss"]).is_err());
        assert!(parse(&["--tls", "--cert-file", "x"]).is_err());
        assert!(parse(&[]).unwrap().error().is_none());
    }
}
