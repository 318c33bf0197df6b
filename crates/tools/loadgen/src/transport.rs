//! The transport of the connections: TCP, TLS, WebSocket, or WebSocket over TLS.

use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, SupportedProtocolVersion, version};
use sluice_tls::{Pem, any_server, client_identity, server_verifier};

use super::session_tickets::SessionTickets;

#[derive(Args, Clone, Debug, Default)]
pub struct TransportArgs {
    /// Use MQTT over TLS.
    #[arg(long, conflicts_with_all = ["ws", "wss"])]
    pub tls: bool,
    /// Use MQTT over WebSocket.
    #[arg(long, conflicts_with = "wss")]
    pub ws: bool,
    /// Use MQTT over WebSocket over TLS.
    #[arg(long)]
    pub wss: bool,
    /// Path for WebSocket connections.
    #[arg(long, default_value = "/mqtt")]
    pub ws_path: String,
    /// PEM file with the CA certificates to trust [default: those of the operating system].
    #[arg(long)]
    pub ca_file: Option<PathBuf>,
    /// PEM file with a client certificate and its chain.
    #[arg(long, requires = "key_file")]
    pub cert_file: Option<PathBuf>,
    /// PEM file with the private key of --cert-file.
    #[arg(long, requires = "cert_file")]
    pub key_file: Option<PathBuf>,
    /// Host name to request (SNI) and to verify [default: --host].
    #[arg(long)]
    pub server_name: Option<String>,
    /// Do not verify the broker's certificate.
    #[arg(long, conflicts_with = "ca_file")]
    pub insecure: bool,
    /// Use only this TLS version.
    #[arg(long, value_parser = ["1.2", "1.3"])]
    pub tls_version: Option<String>,
    /// Resume TLS sessions if the broker supports it. By default, each connection does a full
    /// handshake.
    #[arg(long)]
    pub resume: bool,
}

/// The settings of the layers between TCP and MQTT, which all connections share.
#[derive(Clone, Debug, Default)]
pub(super) struct TransportConfig {
    pub(super) tls: Option<(Arc<ClientConfig>, ServerName<'static>)>,
    /// The HTTP request that upgrades the connection to WebSocket. `None` without WebSocket.
    pub(super) upgrade_request: Option<Arc<str>>,
}

impl TransportArgs {
    /// The name of the transport, as reports show it.
    pub(super) fn name(&self) -> &'static str {
        match (self.tls, self.ws, self.wss) {
            (true, _, _) => "tls",
            (_, true, _) => "ws",
            (_, _, true) => "wss",
            (false, false, false) => "tcp",
        }
    }

    /// Sluice's default port for this transport.
    pub(super) fn default_port(&self) -> u16 {
        match self.name() {
            "tls" => 8883,
            "ws" => 8084,
            "wss" => 8085,
            _ => 1883,
        }
    }

    /// Builds the configuration, and loads any certificate and key files.
    pub(super) fn load(&self, host: &str) -> Result<TransportConfig, String> {
        let encrypted = self.tls || self.wss;
        if !encrypted && (self.ca_file.is_some() || self.cert_file.is_some() || self.resume) {
            return Err("--ca-file, --cert-file and --resume need --tls or --wss".to_owned());
        }
        let tls = encrypted.then(|| self.tls_client(host)).transpose()?;
        let upgrade_request =
            (self.ws || self.wss).then(|| upgrade_request(&self.ws_path, host).into());
        Ok(TransportConfig { tls, upgrade_request })
    }

    fn tls_client(&self, host: &str) -> Result<(Arc<ClientConfig>, ServerName<'static>), String> {
        let name = self.server_name.as_deref().unwrap_or(host).to_owned();
        let name = ServerName::try_from(name).map_err(|error| error.to_string())?;
        let provider = Arc::new(sluice_tls::provider());
        let builder = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&self.versions())
            .map_err(|error| error.to_string())?;
        let [ca, cert, key] = [&self.ca_file, &self.cert_file, &self.key_file]
            .map(|path| path.clone().map(Pem::File));
        let verifier = if self.insecure { any_server() } else { server_verifier(ca.as_ref())? };
        let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
        let mut config = match (&cert, &key) {
            (Some(cert), Some(key)) => {
                builder.with_client_cert_resolver(client_identity(cert, key)?)
            }
            (None, _) | (_, None) => builder.with_no_client_auth(),
        };
        config.resumption = if self.resume {
            Resumption::store(Arc::new(SessionTickets::default()))
        } else {
            Resumption::disabled()
        };
        Ok((Arc::new(config), name))
    }

    fn versions(&self) -> Vec<&'static SupportedProtocolVersion> {
        match self.tls_version.as_deref() {
            Some("1.2") => vec![&version::TLS12],
            Some("1.3") => vec![&version::TLS13],
            Some(_) | None => rustls::DEFAULT_VERSIONS.to_vec(),
        }
    }
}

/// Builds the WebSocket upgrade request. `Sec-WebSocket-Key` is constant, because a unique key
/// matters only if a proxy caches responses.
fn upgrade_request(path: &str, host: &str) -> String {
    format!(
        "GET {path} HTTP/1.1\r\nHost: {host}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Key: c2x1aWNlIGJlbmNoIGtleQ==\r\nSec-WebSocket-Version: 13\r\n\
         Sec-WebSocket-Protocol: mqtt\r\n\r\n"
    )
}
