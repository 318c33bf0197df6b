//! The TLS configuration for connections that Sluice opens to other servers.

use std::sync::Arc;

use rustls::ClientConfig;
use sluice_tls::{Pem, any_name, any_server, client_identity, server_verifier};

use crate::InvalidSetting;

/// Which servers to trust, and how to authenticate to them.
#[derive(Clone, Default)]
pub struct OutboundTlsConfig {
    /// The CA certificates to trust. If `None`, the system's CA certificates are used.
    pub ca: Option<Pem>,
    /// The client certificate with its chain, and its key.
    pub client_certificate: Option<(Pem, Pem)>,
}

/// What the server's certificate must prove.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Verification {
    /// A trusted CA has issued it for this server.
    #[default]
    Full,
    /// The configured CA has issued it, for any name.
    Ca,
    None,
}

impl OutboundTlsConfig {
    /// Reads the certificates. This function reads files, so it blocks.
    pub fn load(&self) -> Result<Arc<ClientConfig>, InvalidSetting> {
        self.load_with(Verification::Full)
    }

    pub fn load_with(&self, check: Verification) -> Result<Arc<ClientConfig>, InvalidSetting> {
        let provider = Arc::new(sluice_tls::provider());
        let verifier = match (check, &self.ca) {
            (Verification::Full, ca) => server_verifier(ca.as_ref()),
            (Verification::Ca, Some(ca)) => any_name(ca),
            (Verification::Ca, None) => Err("required, because the name is not verified".into()),
            (Verification::None, _) => Ok(any_server()),
        };
        let verifier = verifier.map_err(InvalidSetting::CaCertificates)?;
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
