//! The transport of the connections: TCP, TLS, WebSocket, or WebSocket over TLS.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{
    ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    SupportedProtocolVersion, version,
};

use super::session_tickets::SessionTickets;

#[derive(Args, Clone, Debug)]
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
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&self.versions())
            .map_err(|error| error.to_string())?;
        let builder = if self.insecure {
            let verifier = Arc::new(AcceptAnyCertificate(provider));
            builder.dangerous().with_custom_certificate_verifier(verifier)
        } else {
            builder.with_root_certificates(self.roots()?)
        };
        let mut config = match (&self.cert_file, &self.key_file) {
            (Some(cert), Some(key)) => {
                let key =
                    PrivateKeyDer::from_pem_file(key).map_err(|error| pem_error(key, error))?;
                builder
                    .with_client_auth_cert(certificates(cert)?, key)
                    .map_err(|error| format!("{}: {error}", cert.display()))?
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

    fn roots(&self) -> Result<RootCertStore, String> {
        let mut roots = RootCertStore::empty();
        if let Some(path) = &self.ca_file {
            for certificate in certificates(path)? {
                let added = roots.add(certificate);
                added.map_err(|error| format!("{}: {error}", path.display()))?;
            }
        } else {
            let system = rustls_native_certs::load_native_certs().certs;
            let (added, _ignored) = roots.add_parsable_certificates(system);
            if added == 0 {
                return Err("found no trusted CA certificates: use --ca-file".to_owned());
            }
        }
        Ok(roots)
    }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let found = CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
    let found: Vec<_> = found.map_err(|error| pem_error(path, error))?;
    if found.is_empty() {
        return Err(format!("{}: no certificate in PEM format", path.display()));
    }
    Ok(found)
}

/// Describes an error without revealing secrets. The parser's own syntax errors quote a line, which
/// is the whole private key if the file has no line breaks.
fn pem_error(path: &Path, error: pem::Error) -> String {
    let reason = match error {
        pem::Error::Io(error) => error.to_string(),
        pem::Error::NoItemsFound => "no private key in PEM format".to_owned(),
        _ => "invalid PEM: check the line breaks and the END line".to_owned(),
    };
    format!("{}: {reason}", path.display())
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

/// The verifier for `--insecure`. It accepts any certificate, but still verifies the signature in
/// the handshake.
#[derive(Debug)]
struct AcceptAnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, signed, &self.0.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, signed, &self.0.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_do_not_quote_a_key_without_line_breaks() {
        let key = b"-----BEGIN PRIVATE KEY----- AAAA -----END PRIVATE KEY-----";
        let error = pem_error(Path::new("key"), PrivateKeyDer::from_pem_slice(key).unwrap_err());
        assert_eq!(error, "key: invalid PEM: check the line breaks and the END line");
    }
}
