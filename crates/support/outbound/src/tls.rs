//! The TLS configuration for connections that Sluice opens to other servers.

use std::sync::Arc;

use rustls::ClientConfig;
use sluice_tls::{Pem, client_identity, server_verifier};

use crate::InvalidSetting;

/// Which servers to trust, and how to authenticate to them.
#[derive(Clone, Default)]
pub struct OutboundTlsConfig {
    /// The CA certificates to trust. If `None`, the system's CA certificates are used.
    pub ca: Option<Pem>,
    /// The client certificate with its chain, and its key.
    pub client_certificate: Option<(Pem, Pem)>,
}

impl OutboundTlsConfig {
    /// Reads the certificates. This function reads files, so it blocks.
    pub fn load(&self) -> Result<Arc<ClientConfig>, InvalidSetting> {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let verifier = server_verifier(self.ca.as_ref()).map_err(InvalidSetting::CaCertificates)?;
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| InvalidSetting::CaCertificates(error.to_string()))?
            .dangerous()
            .with_custom_certificate_verifier(verifier);
        let Some((certificate, key)) = &self.client_certificate else {
            return Ok(Arc::new(builder.with_no_client_auth()));
        };
        let identity =
            client_identity(certificate, key).map_err(InvalidSetting::ClientCertificate)?;
        Ok(Arc::new(builder.with_client_cert_resolver(identity)))
    }
}
