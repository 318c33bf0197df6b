//! Reads the name and validity period of a certificate, for administrators.

use std::path::{Path, PathBuf};

use sluice_tls::Certificate;

/// A certificate of a listener or of the HTTP server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateInfo {
    /// The section of the configuration, for example `listener.ssl.config`.
    pub section: String,
    pub file: PathBuf,
    /// The common names, separated by commas.
    pub subject: String,
    /// In seconds since 1970-01-01 UTC.
    pub not_before: u64,
    pub not_after: u64,
}

impl CertificateInfo {
    /// `certificate` is in DER format. Returns `None` if its validity period cannot be read.
    pub(super) fn new(section: &str, file: &Path, certificate: &[u8]) -> Option<Self> {
        let certificate = Certificate::parse(certificate)?;
        let subject = certificate.common_names().join(", ");
        let (not_before, not_after) = certificate.validity()?.into_inner();
        Some(Self { section: section.into(), file: file.into(), subject, not_before, not_after })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_validity_are_read() {
        let mut params = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, "broker");
        params.not_before = rcgen::date_time_ymd(2026, 1, 1);
        params.not_after = rcgen::date_time_ymd(2060, 1, 1);
        let certificate = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
        let info = CertificateInfo::new("test", Path::new("a.pem"), certificate.der()).unwrap();
        assert_eq!(info.subject, "broker");
        assert_eq!((info.not_before, info.not_after), (1_767_225_600, 2_840_140_800));
    }
}
