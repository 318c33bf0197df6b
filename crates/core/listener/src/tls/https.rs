//! TLS for the admin HTTP server, and for `sluice health`, which connects to it.

use std::io;
use std::net::TcpStream;
use std::sync::Arc;

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};

use super::handshake;
use super::reload::{Certificates, ReloadableTls};
use crate::config::TlsConfig;
use crate::transport::Transport;

/// Accepts TLS connections, always with the current certificates.
#[derive(Clone, Debug)]
pub struct TlsServer(Arc<ReloadableTls>);

impl TlsServer {
    /// Reads the files configured under `section`, and adds them to `certificates`, so that they
    /// are reloaded when they change. Performs blocking I/O.
    pub fn load(
        section: &str,
        config: &TlsConfig,
        certificates: &Certificates,
    ) -> Result<Self, String> {
        certificates.load(section, config).map(Self)
    }

    pub(crate) async fn accept(self, stream: Box<dyn Transport>) -> io::Result<Box<dyn Transport>> {
        let accepted = handshake::perform(stream, self.0.current().config, || {}).await;
        if let Some(cause) = accepted.as_ref().err().and_then(handshake::failure_cause) {
            tracing::debug!(cause, "HTTPS handshake failed");
        }
        Ok(Box::new(accepted?))
    }
}

/// Starts a TLS session with this node's HTTP server, for a request without secrets. The certificate
/// is not verified: it is for a public name, and differs from its file after a refused renewal.
pub fn connect_to_own_server(stream: TcpStream) -> io::Result<impl io::Read + io::Write> {
    let client = ClientConfig::builder_with_provider(Arc::new(sluice_tls::provider()))
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(sluice_tls::any_server())
        .with_no_client_auth();
    let name = ServerName::try_from("localhost").map_err(io::Error::other)?;
    let client = ClientConnection::new(Arc::new(client), name).map_err(io::Error::other)?;
    Ok(StreamOwned::new(client, stream))
}
