//! The names for which the certificate of a discovered server may be issued.
//!
//! Redis Cluster and Sentinel announce IP addresses, but certificates often contain only the host
//! name that the operator has configured. A server with a certificate for that name is already
//! trusted to tell the node where its data is.

use std::net::{IpAddr, SocketAddr};

use redis::io::AsyncDNSResolver;
use redis::{RedisError, RedisFuture};

use crate::redis_settings::{RedisAddress, RedisKind};

/// Resolves every name to one IP address. The client verifies the certificate against the name.
#[derive(Clone, Copy)]
pub(super) struct FixedAddress(IpAddr);

impl AsyncDNSResolver for FixedAddress {
    fn resolve<'a, 'b: 'a>(
        &'a self,
        _host: &'b str,
        port: u16,
    ) -> RedisFuture<'a, Box<dyn Iterator<Item = SocketAddr> + Send + 'a>> {
        let addresses = std::iter::once(SocketAddr::new(self.0, port));
        Box::pin(async move { Ok(Box::new(addresses) as _) })
    }
}

/// The configured host names that may stand in for `address`. There are none unless it is an IP
/// address that a server has announced.
pub(super) fn alternatives<'a>(
    kind: &'a RedisKind,
    address: &RedisAddress,
) -> Vec<(&'a str, FixedAddress)> {
    let configured = match kind {
        RedisKind::Standalone(server) => std::slice::from_ref(server),
        RedisKind::Sentinel { sentinels, .. } => sentinels,
        RedisKind::Cluster { nodes, .. } => nodes,
    };
    let Some(ip) = address.host.parse().ok().filter(|_| !configured.contains(address)) else {
        return Vec::new();
    };
    let hosts = configured.iter().map(|server| server.host.as_str());
    let mut names: Vec<_> = hosts.filter(|host| host.parse::<IpAddr>().is_err()).collect();
    names.dedup();
    names.into_iter().map(|name| (name, FixedAddress(ip))).collect()
}

/// Whether a certificate was rejected because of its names. The client has no error kind for this.
pub(super) fn is_mismatch(error: &RedisError) -> bool {
    error.to_string().contains("certificate not valid for name")
}
