//! Where a driver connects, and which certificate it expects there.

use sluice_outbound::{ConnectError, Endpoint, InvalidSetting};

use crate::config::{ConfigError, DatabaseConfig};
use crate::query::Fault;

pub(super) type Stream = Box<dyn sluice_outbound::Connection>;

pub(super) struct Address {
    /// Opens the TCP connection.
    pub(super) host: Endpoint,
    /// Starts TLS on it, possibly with another name.
    pub(super) peer: Endpoint,
}

impl Address {
    pub(super) fn new(config: &DatabaseConfig) -> Result<Self, ConfigError> {
        let DatabaseConfig { port, only_public_addresses, .. } = *config;
        let host = Endpoint { host: config.host.clone(), port, tls: None, only_public_addresses };
        let mut peer = host.clone();
        if let Some(tls) = &config.tls {
            peer.tls = Some(tls.certificates.load_with(tls.verification)?);
            peer.host = tls.server_name.clone().unwrap_or(peer.host);
        }
        Ok(Self { host, peer })
    }
}

impl From<InvalidSetting> for ConfigError {
    fn from(error: InvalidSetting) -> Self {
        match error {
            InvalidSetting::CaCertificates(reason) => Self::CaCertificates(reason),
            InvalidSetting::ClientCertificate(reason) => Self::ClientCertificate(reason),
            InvalidSetting::Url(reason) | InvalidSetting::Header(reason) => Self::Database(reason),
        }
    }
}

impl From<ConnectError> for Fault {
    fn from(error: ConnectError) -> Self {
        Self::disconnected(error)
    }
}
