//! Reads the name and validity period of a certificate, for administrators.

use std::path::{Path, PathBuf};

use pkcs8::der::asn1::{AnyRef, GeneralizedTime, UtcTime};
use pkcs8::der::{self, Decode, Tag, Tagged};
use sluice_security::ClientCertificate;

/// A certificate of a listener or of the HTTP server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateInfo {
    /// The section of the configuration, for example `listener.ssl.config`.
    pub section: &'static str,
    pub file: PathBuf,
    /// The common names, separated by commas.
    pub subject: String,
    /// In seconds since 1970-01-01 UTC.
    pub not_before: u64,
    pub not_after: u64,
}

impl CertificateInfo {
    /// `certificate` is in DER format. Returns `None` if its validity period cannot be read.
    pub(super) fn new(section: &'static str, file: &Path, certificate: &[u8]) -> Option<Self> {
        let names = ClientCertificate::of_chain(&[certificate.to_vec()]);
        let subject = names.map(|names| names.common_names.join(", ")).unwrap_or_default();
        let (not_before, not_after) = validity(certificate).ok()?;
        Some(Self { section, file: file.to_owned(), subject, not_before, not_after })
    }
}

/// Returns `not_before` and `not_after` of a certificate (RFC 5280 section 4.1).
fn validity(certificate: &[u8]) -> der::Result<(u64, u64)> {
    let parts = Vec::<AnyRef<'_>>::from_der(certificate)?;
    let missing = || der::Error::from(der::ErrorKind::Failed);
    let content = parts.first().ok_or_else(missing)?.decode_as::<Vec<AnyRef<'_>>>()?;
    // Version (optional), serial number, signature algorithm, issuer, validity.
    let has_version = content.first().is_some_and(|first| first.tag() != Tag::Integer);
    let validity = content.get(if has_version { 4 } else { 3 }).ok_or_else(missing)?;
    match validity.decode_as::<Vec<AnyRef<'_>>>()?[..] {
        [not_before, not_after] => Ok((unix_seconds(not_before)?, unix_seconds(not_after)?)),
        _ => Err(missing()),
    }
}

fn unix_seconds(time: AnyRef<'_>) -> der::Result<u64> {
    let since_1970 = match time.tag() {
        Tag::UtcTime => time.decode_as::<UtcTime>()?.to_unix_duration(),
        _ => time.decode_as::<GeneralizedTime>()?.to_unix_duration(),
    };
    Ok(since_1970.as_secs())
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
