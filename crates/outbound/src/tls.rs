//! The TLS configuration for connections that Sluice opens to other servers.

use std::path::PathBuf;
use std::sync::Arc;

use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};

use crate::InvalidSetting;

/// Certificates or a key, in PEM format.
#[derive(Clone)]
pub enum Pem {
    File(PathBuf),
    Text(String),
}

/// Which servers to trust, and how to authenticate to them.
#[derive(Clone, Default)]
pub struct OutboundTlsConfig {
    /// The CA certificates to trust. If `None`, the system's CA certificates are used.
    pub ca: Option<Pem>,
    /// The client certificate with its chain, and its key.
    pub client_certificate: Option<(Pem, Pem)>,
}

impl Pem {
    fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, String> {
        let found: Result<Vec<_>, _> = match self {
            Pem::File(path) => CertificateDer::pem_file_iter(path)
                .map_err(|error| self.read_error(error))?
                .collect(),
            Pem::Text(text) => CertificateDer::pem_slice_iter(text.as_bytes()).collect(),
        };
        let found = found.map_err(|error| self.read_error(error))?;
        if found.is_empty() {
            Err(self.error_message(&"found no PEM certificate"))
        } else {
            Ok(found)
        }
    }

    fn private_key(&self) -> Result<PrivateKeyDer<'static>, String> {
        let key = match self {
            Pem::File(path) => PrivateKeyDer::from_pem_file(path),
            Pem::Text(text) => PrivateKeyDer::from_pem_slice(text.as_bytes()),
        };
        key.map_err(|error| self.read_error(error))
    }

    /// Formats an error of the PEM parser. Syntax errors get a fixed message, because the parser
    /// quotes the invalid line, which would reveal a key that has no line breaks.
    fn read_error(&self, error: pem::Error) -> String {
        match error {
            pem::Error::Io(error) => self.error_message(&error),
            pem::Error::NoItemsFound => self.error_message(&"found no PEM private key"),
            _ => self.error_message(&"invalid PEM: check the line breaks and the END line"),
        }
    }

    /// Formats an error message, prefixed with the path if this is a file. Errors never contain the
    /// PEM text, which may be a secret.
    fn error_message(&self, error: &dyn std::fmt::Display) -> String {
        match self {
            Pem::File(path) => format!("{}: {error}", path.display()),
            Pem::Text(_) => error.to_string(),
        }
    }
}

impl OutboundTlsConfig {
    /// Reads the certificates. This function reads files, so it blocks.
    pub fn load(&self) -> Result<Arc<ClientConfig>, InvalidSetting> {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let roots = roots(self.ca.as_ref()).map_err(InvalidSetting::CaCertificates)?;
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| InvalidSetting::CaCertificates(error.to_string()))?
            .with_root_certificates(roots);
        let Some((certificate, key)) = &self.client_certificate else {
            return Ok(Arc::new(builder.with_no_client_auth()));
        };
        let chain = certificate.certificates().map_err(InvalidSetting::ClientCertificate)?;
        let private_key = key.private_key().map_err(InvalidSetting::ClientCertificate)?;
        let config = builder.with_client_auth_cert(chain, private_key);
        let invalid = |error| InvalidSetting::ClientCertificate(certificate.error_message(&error));
        Ok(Arc::new(config.map_err(invalid)?))
    }
}

fn roots(ca: Option<&Pem>) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    match ca {
        Some(pem) => {
            for certificate in pem.certificates()? {
                roots.add(certificate).map_err(|error| pem.error_message(&error))?;
            }
        }
        None => {
            let (added, _) =
                roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            if added == 0 {
                return Err("the system has no trusted certificates: configure a CA file".into());
            }
        }
    }
    Ok(roots)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_do_not_quote_a_key_without_line_breaks() {
        for end in ["-----END PRIVATE KEY-----", ""] {
            let pem = Pem::Text(format!("-----BEGIN PRIVATE KEY----- AAAA {end}"));
            for error in [pem.private_key().unwrap_err(), pem.certificates().unwrap_err()] {
                assert_eq!(error, "invalid PEM: check the line breaks and the END line");
            }
        }
    }
}
