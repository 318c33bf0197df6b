//! Limits the rate of new connections, per node and per source (client address). The limit applies
//! before the TLS handshake, so a client that reconnects in a loop costs only an accept and a close
//! (QTA-2). If an HTTP proxy reports the address, the limit applies after the WebSocket upgrade.

use std::net::IpAddr;
use std::sync::atomic::{AtomicU32, Ordering};

use sluice_limits::{RateTable, RateWindows};
use sluice_telemetry::{Throttle, metrics};

/// The number of connections between two sweeps. Each sweep removes the idle sources from one part
/// of the per-source table.
const SWEEP_INTERVAL: u32 = 64;

/// A [`RateTable`] can also limit bytes, but a connection has no size.
const NO_BYTES: usize = 0;

/// The table for the per-node limit has a single entry, which all connections share.
const NODE_KEY: &str = "";

static LOG_THROTTLE: Throttle = Throttle::per_minute();

/// The settings under `listener.connection-rate`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConnectionRateConfig {
    /// The limit for all connections to this node, if any.
    pub node: Option<RateWindows>,
    /// The limit for connections from one IPv4 address or one IPv6 /64 network, if any.
    pub source: Option<RateWindows>,
}

/// The state of both limits. Its size is bounded by the number of sources that connect within the
/// longest period of the per-source limit.
#[derive(Debug, Default)]
pub(crate) struct ConnectionRate {
    node: RateTable,
    source: RateTable,
    /// Counts connections, to sweep after every [`SWEEP_INTERVAL`] of them.
    connections: AtomicU32,
}

impl ConnectionRate {
    pub(crate) fn update(&self, config: &ConnectionRateConfig) {
        self.node.set(config.node.as_ref());
        self.source.set(config.source.as_ref());
    }

    /// Whether a new connection from this address is within the limits. Connections above the limit
    /// of their source do not count towards the limit of the node.
    pub(crate) fn allows(&self, address: IpAddr) -> bool {
        if let Some(source) = self.source.enabled() {
            let connections = self.connections.fetch_add(1, Ordering::Relaxed);
            if connections.is_multiple_of(SWEEP_INTERVAL) {
                source.sweep();
            }
            if !source.take(source.key_of_source(address), NO_BYTES) {
                log_limited("source", address);
                return false;
            }
        }
        if let Some(node) = self.node.enabled()
            && !node.take(node.key(NODE_KEY), NO_BYTES)
        {
            log_limited("node", address);
            return false;
        }
        true
    }
}

fn log_limited(limit: &'static str, address: IpAddr) {
    metrics::LIMITED_CONNECTIONS.inc();
    if let Some(suppressed) = LOG_THROTTLE.ready() {
        tracing::info!(%address, limit, suppressed, "connection rate limit exceeded");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A source above its own limit does not use up the limit of the node.
    #[tokio::test(start_paused = true)]
    async fn one_source_cannot_use_up_the_limit_of_the_node() {
        let windows = |text| RateWindows::parse_counts(text);
        // 10 connections per second for the node, and 4 for each source.
        let config = ConnectionRateConfig { node: windows("10:1"), source: windows("4:1") };
        let rate = ConnectionRate::default();
        rate.update(&config);
        let allowed = |last_byte: u8, attempts: usize| {
            let address = IpAddr::from([10, 0, 0, last_byte]);
            (0..attempts).filter(|_| rate.allows(address)).count()
        };
        assert_eq!((allowed(1, 100), allowed(2, 100), allowed(3, 100)), (4, 4, 2));
        tokio::time::advance(std::time::Duration::from_secs(1)).await;
        assert_eq!(allowed(3, 100), 4);
        let unlimited = ConnectionRate::default();
        assert!((0..1000).all(|_| unlimited.allows(IpAddr::from([10, 0, 0, 1]))));
    }
}
