//! Opens connections to a server, with or without TLS.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use sluice_tls::{Peer, explain};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, lookup_host};
use tokio_rustls::TlsConnector;

/// After this time without traffic, a pooled connection expires, and any other one sends TCP
/// keepalives. NAT gateways and firewalls silently drop connections that are idle for minutes.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The address of a server, and how to connect to it.
#[derive(Clone)]
pub struct Endpoint {
    pub host: String,
    pub port: u16,
    pub tls: Option<Arc<ClientConfig>>,
    /// Refuses loopback and private addresses.
    pub only_public_addresses: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("cannot resolve {0:?}: {1}")]
    Resolve(String, io::Error),
    #[error("{0:?} is in a private network, and the operator allows only public addresses")]
    PrivateAddress(String),
    #[error("cannot connect: {0}")]
    Connect(io::Error),
    #[error("cannot use the proxy: {0}")]
    Proxy(String),
    #[error("the host is not a valid TLS server name")]
    ServerName,
    #[error("TLS handshake failed: {cause} ({0})", cause = explain(.0, Peer::Server))]
    Tls(rustls::Error),
    #[error("TLS handshake failed: {0}; check that this port uses TLS")]
    NotTls(io::Error),
    #[error("the server does not support TLS")]
    TlsDeclined,
}

impl ConnectError {
    fn from_handshake(error: io::Error) -> Self {
        match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            // The server has answered in another protocol, or has closed the connection.
            Some(rustls::Error::InvalidMessage(_)) | None => Self::NotTls(error),
            Some(error) => Self::Tls(error.clone()),
        }
    }
}

/// A connection, encrypted or not.
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Connection for T {}

impl Endpoint {
    /// Connects, and completes the TLS handshake if TLS is configured. There is no timeout.
    /// Cancel safe: yes.
    pub async fn connect(&self) -> Result<Box<dyn Connection>, ConnectError> {
        self.start_tls(self.connect_tcp().await?).await
    }

    pub async fn connect_tcp(&self) -> Result<TcpStream, ConnectError> {
        let addresses = self.resolve().await?;
        let connected = TcpStream::connect(addresses.as_slice()).await;
        let stream = connected.map_err(ConnectError::Connect)?;
        // Ignore errors: the connection works without these options.
        stream.set_nodelay(true).ok();
        SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(IDLE_TIMEOUT)).ok();
        Ok(stream)
    }

    /// Performs the TLS handshake. Returns `stream` unchanged if TLS is not configured.
    pub async fn start_tls(
        &self,
        stream: impl Connection + 'static,
    ) -> Result<Box<dyn Connection>, ConnectError> {
        let Some(config) = &self.tls else { return Ok(Box::new(stream)) };
        let name = ServerName::try_from(self.host.clone()).map_err(|_| ConnectError::ServerName)?;
        let encrypted = TlsConnector::from(Arc::clone(config)).connect(name, stream).await;
        Ok(Box::new(encrypted.map_err(ConnectError::from_handshake)?))
    }

    /// Like [`Self::start_tls`], but first asks the server for TLS, as PostgreSQL requires.
    pub async fn start_postgresql_tls(
        &self,
        mut stream: TcpStream,
    ) -> Result<Box<dyn Connection>, ConnectError> {
        const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];
        const SSL_ACCEPTED: u8 = b'S';
        if self.tls.is_some() {
            stream.write_all(&SSL_REQUEST).await.map_err(ConnectError::Connect)?;
            if stream.read_u8().await.map_err(ConnectError::Connect)? != SSL_ACCEPTED {
                return Err(ConnectError::TlsDeclined);
            }
        }
        self.start_tls(stream).await
    }

    /// Returns the addresses of the server. Private addresses are filtered out here rather than
    /// when the host is configured, because a public name can resolve to a private address at any
    /// time.
    pub async fn resolve(&self) -> Result<Vec<SocketAddr>, ConnectError> {
        let resolved = lookup_host((self.host.as_str(), self.port)).await;
        let mut addresses: Vec<_> =
            resolved.map_err(|error| ConnectError::Resolve(self.host.clone(), error))?.collect();
        if self.only_public_addresses {
            addresses.retain(|address| is_public(address.ip()));
            if addresses.is_empty() {
                return Err(ConnectError::PrivateAddress(self.host.clone()));
            }
        }
        Ok(addresses)
    }
}

fn is_public(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => is_public_v4(v4),
        IpAddr::V6(v6) => match embedded_v4(v6) {
            Some(v4) => is_public_v4(v4),
            None => {
                let is_site_local = v6.segments()[0] & 0xffc0 == 0xfec0;
                let is_local_nat64 = v6.segments()[..3] == [0x64, 0xff9b, 1];
                !(v6.is_loopback()
                    || v6.is_unspecified()
                    || v6.is_unique_local()
                    || v6.is_unicast_link_local()
                    || v6.is_multicast()
                    || is_site_local
                    || is_local_nat64)
            }
        },
    }
}

fn is_public_v4(address: Ipv4Addr) -> bool {
    let [first, second, ..] = address.octets();
    let is_this_network = first == 0;
    let is_carrier_grade_nat = first == 100 && (64..128).contains(&second);
    // Some private networks and VPNs use the next two ranges, because the internet does not.
    let is_for_benchmarks = first == 198 && (18..20).contains(&second);
    let is_reserved = first >= 240;
    !(address.is_loopback()
        || address.is_private()
        || address.is_link_local()
        || address.is_multicast()
        || is_this_network
        || is_carrier_grade_nat
        || is_for_benchmarks
        || is_reserved)
}

/// The IPv4 address that an IPv6 packet to this address reaches: `::ffff:a.b.c.d`, NAT64
/// (RFC 6052) and 6to4 (RFC 3056).
fn embedded_v4(address: Ipv6Addr) -> Option<Ipv4Addr> {
    let to_v4 = |high: u16, low: u16| {
        let ([a, b], [c, d]) = (high.to_be_bytes(), low.to_be_bytes());
        Some(Ipv4Addr::new(a, b, c, d))
    };
    match address.segments() {
        [0, 0, 0, 0, 0, 0xffff, high, low] | [0x64, 0xff9b, 0, 0, 0, 0, high, low] => {
            to_v4(high, low)
        }
        [0x2002, high, low, ..] => to_v4(high, low),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_addresses_are_recognized() {
        let private = [
            "127.0.0.1",
            "10.1.2.3",
            "172.16.0.1",
            "192.168.1.1",
            "169.254.169.254",
            "0.0.0.0",
            "100.64.0.1",
            "224.0.0.1",
            "::1",
            "::",
            "fe80::1",
            "198.19.0.1",
            "240.0.0.1",
            "64:ff9b:1::a00:1",
            "fc00::1",
            "fec0::1",
            "ff02::1",
            "::ffff:127.0.0.1",
            "64:ff9b::10.0.0.1",
            "2002:7f00:1::",
        ];
        for address in private {
            assert!(!is_public(address.parse().expect("an address")), "{address}");
        }
        for address in ["1.1.1.1", "172.32.0.1", "100.128.0.1", "2606:4700::1", "::ffff:1.1.1.1"] {
            assert!(is_public(address.parse().expect("an address")), "{address}");
        }
    }

    #[tokio::test]
    async fn the_address_is_checked_after_the_name_is_resolved() {
        let only_public_addresses = true;
        let endpoint =
            Endpoint { host: "localhost".into(), port: 1, tls: None, only_public_addresses };
        let result = endpoint.resolve().await;
        assert!(matches!(result, Err(ConnectError::PrivateAddress(_))), "{result:?}");
    }
}
