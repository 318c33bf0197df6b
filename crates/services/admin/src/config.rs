//! Settings of the HTTP server.

use std::net::SocketAddr;

use sluice_listener::{Networks, TlsConfig};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Port 0 selects any free port.
    pub bind: SocketAddr,
    /// If present, the server only accepts HTTPS.
    pub tls: Option<TlsConfig>,
    /// Whether to serve `/actuator/health`. Likewise for `info` and `prometheus`.
    pub health: bool,
    pub info: bool,
    pub prometheus: bool,
    /// Whether `/actuator/health` shows the status of each component.
    pub health_details: bool,
    pub dialect: Dialect,
    pub proxies: Proxies,
}

/// The proxies in front of the server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Proxies {
    pub trusted: Networks,
    /// The header in which they report a client's address. Only the operator knows it: a proxy that
    /// does not set a header passes on a forged one.
    pub header: Option<AddressHeader>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressHeader {
    ProxyProtocol,
    ForwardedFor,
}

impl AddressHeader {
    pub const CHOICES: [(&'static str, Option<Self>); 3] = [
        ("none", None),
        ("proxy-protocol", Some(Self::ProxyProtocol)),
        ("x-forwarded-for", Some(Self::ForwardedFor)),
    ];
}

/// Whose behaviour the REST API has where Sluice and TBMQ differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    Sluice,
    Tbmq,
}

impl Dialect {
    pub const CHOICES: [(&'static str, Self); 2] = [("sluice", Self::Sluice), ("tbmq", Self::Tbmq)];

    /// TBMQ writes a number such as 0 or -1 where Sluice writes null.
    pub(crate) fn or_in_tbmq<T>(self, value: Option<T>, missing: T) -> Option<T> {
        value.or((self == Self::Tbmq).then_some(missing))
    }
}

impl Config {
    /// The URL of the web console in a browser on this machine, if the server listens on `address`.
    pub fn console_url(&self, address: SocketAddr) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        if address.ip().is_unspecified() {
            return format!("{scheme}://localhost:{}/", address.port());
        }
        format!("{scheme}://{address}/")
    }
}
