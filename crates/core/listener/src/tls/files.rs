//! Names the setting that an error in a TLS file belongs to.

/// Names of settings, relative to `listener.NAME.config` or `server.ssl`.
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
    /// Relative to `listener.NAME.config` or `server.ssl`.
    pub setting: &'static str,
    pub text: String,
}
