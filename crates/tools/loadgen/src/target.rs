//! Where and how clients connect: the arguments that `sluice bench` and `sluice verify` share.

use std::net::{Ipv6Addr, SocketAddr, ToSocketAddrs};

use clap::Args;

use super::transport::{TransportArgs, TransportConfig};

#[derive(Args, Clone, Debug, Default)]
pub struct ConnectionArgs {
    /// Host name or address of the broker.
    #[arg(long, default_value = "127.0.0.1")]
    pub host: String,
    /// Port of the broker [default: 1883, with --tls 8883, with --ws 8084, with --wss 8085].
    #[arg(long)]
    pub port: Option<u16>,
    /// Port for subscribers, if they connect to another node of the cluster.
    #[arg(long)]
    pub subs_port: Option<u16>,
    /// Ports of several nodes of a cluster, separated by commas. The clients are spread over them.
    #[arg(long, value_delimiter = ',', conflicts_with_all = ["port", "subs_port"])]
    pub ports: Vec<u16>,
    /// Nodes of a cluster on several machines, as HOST or HOST:PORT, separated by commas. The
    /// clients are spread over them.
    #[arg(long, value_delimiter = ',', conflicts_with_all = ["host", "ports", "subs_port"])]
    pub hosts: Vec<String>,
    #[command(flatten)]
    pub transport: TransportArgs,
    /// User name. `%i` is replaced by the number of the client.
    #[arg(long)]
    pub username: Option<String>,
    /// Password. `%i` is replaced by the number of the client.
    #[arg(long, requires = "username")]
    pub password: Option<String>,
    /// Keep Alive in seconds; 0 disables it, which some brokers reject.
    #[arg(long, default_value_t = 60)]
    pub keep_alive: u16,
    /// Maximum number of clients that connect at the same time (ignored for `bench churn`).
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..))]
    pub connecting: u16,
}

/// A node of the broker.
#[derive(Debug)]
pub(super) struct Target {
    pub(super) address: SocketAddr,
    pub(super) transport: TransportConfig,
}

impl ConnectionArgs {
    /// Returns at least one target. That of `--subs-port` is the second.
    pub(super) fn targets(&self) -> Result<Vec<Target>, String> {
        let port = self.port.unwrap_or(self.transport.default_port());
        let on_host = |port| self.target((&self.host, port));
        if !self.hosts.is_empty() {
            self.hosts.iter().map(|text| self.target(host_and_port(text, port)?)).collect()
        } else if !self.ports.is_empty() {
            self.ports.iter().copied().map(on_host).collect()
        } else {
            std::iter::once(port).chain(self.subs_port).map(on_host).collect()
        }
    }

    fn target(&self, (host, port): (&str, u16)) -> Result<Target, String> {
        let transport = self.transport.load(host)?;
        let address = (host, port)
            .to_socket_addrs()
            .map_err(|error| format!("{host}: {error}"))?
            .next()
            .ok_or_else(|| format!("{host} has no address"))?;
        Ok(Target { address, transport })
    }
}

fn host_and_port(text: &str, default_port: u16) -> Result<(&str, u16), String> {
    let is_ipv6 = text.trim_matches(['[', ']']).parse::<Ipv6Addr>().is_ok();
    let (host, port) = match text.rsplit_once(':').filter(|_| !is_ipv6) {
        Some((host, port)) => (host, port.parse().ok()),
        None => (text, Some(default_port)),
    };
    match port {
        Some(port) if !host.is_empty() && !host.contains('/') => {
            Ok((host.trim_matches(['[', ']']), port))
        }
        Some(_) | None => Err(format!("--hosts: expected HOST or HOST:PORT, found {text:?}")),
    }
}

#[test]
fn a_host_can_have_a_port() {
    let valid = [("a", "a", 7), ("a:1", "a", 1), ("::1", "::1", 7), ("[::1]:2", "::1", 2)];
    for (text, host, port) in valid {
        assert_eq!(host_and_port(text, 7), Ok((host, port)));
    }
    for text in ["", ":1", "a:", "a:65536", "mqtt://a:1"] {
        assert!(host_and_port(text, 7).is_err(), "{text}");
    }
}
