//! Reads PEM files, and names the setting that an error belongs to.

use std::path::Path;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

/// Names of settings, relative to `listener.ssl.config`, `listener.wss.config` or `server.ssl`.
pub(super) mod setting {
    pub(crate) const CERT: &str = "credentials.pem.cert_file";
    pub(crate) const KEY: &str = "credentials.pem.key_file";
    pub(crate) const MORE_CERTS: &str = "credentials.pem.more_certs";
    pub(crate) const CA: &str = "credentials.pem.ca_file";
    pub(crate) const CRL: &str = "credentials.pem.crl_file";
    pub(crate) const SUITES: &str = "enabled_cipher_suites";
}

/// An invalid TLS setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsConfigError {
    /// Relative to `listener.ssl.config`, `listener.wss.config` or `server.ssl`.
    pub setting: &'static str,
    pub text: String,
}

pub(super) fn read_text(path: &Path) -> Result<String, String> {
    std::fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))
}

/// Returns at least one certificate.
pub(super) fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let text = read_text(path)?;
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) => Err(format!("{}: no certificate in PEM format", path.display())),
        // Omit the parser's error: it quotes a line, which may contain the private key.
        Err(_) => {
            Err(format!("{}: invalid PEM: check the line breaks and the END line", path.display()))
        }
    }
}
