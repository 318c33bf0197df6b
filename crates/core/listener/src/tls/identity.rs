//! Loads a listener's certificates and keys, and selects the certificate for each client.

use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use sluice_tls::{Certificate, Pem, certified_key, verify_name};

use super::files::{TlsConfigError, setting};
use crate::{Secret, TlsIdentity};

/// Selects a certificate by the host name that the client requests (SNI).
#[derive(Debug)]
pub(super) struct CertificateResolver {
    /// Only certificates whose key type the client supports are considered. If the client requests
    /// no host name, or a name that none of them matches, it gets the first of them.
    pub(super) identities: Vec<Arc<CertifiedKey>>,
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if let [only] = &self.identities[..] {
            return Some(Arc::clone(only));
        }
        let name = hello.server_name().and_then(|name| ServerName::try_from(name).ok());
        let is_supported = |identity: &&Arc<CertifiedKey>| {
            identity.key.choose_scheme(hello.signature_schemes()).is_some()
        };
        let matches_name = |identity: &&Arc<CertifiedKey>| {
            name.as_ref().is_some_and(|name| verify_name(&identity.cert[0], name).is_ok())
        };
        let mut supported = self.identities.iter().filter(is_supported);
        let selected = supported.clone().find(matches_name).or_else(|| supported.next());
        // With an unsuitable certificate, rustls goes on to report what the client lacks.
        selected.or(self.identities.first()).cloned()
    }
}

/// The settings that name the certificate and the key of the identity at `index`.
pub(super) fn settings(index: usize) -> [&'static str; 2] {
    if index == 0 { [setting::CERT, setting::KEY] } else { [setting::MORE_CERTS; 2] }
}

/// Reads a certificate chain and its key. Adds all errors to `errors`.
pub(super) fn load(
    identity: &TlsIdentity,
    index: usize,
    ca_file: Option<&Path>,
    errors: &mut Vec<TlsConfigError>,
) -> Option<Arc<CertifiedKey>> {
    let TlsIdentity { cert_file, key_file, key_password } = identity;
    let [cert_setting, key_setting] = settings(index);
    let mut report = |setting, text| errors.push(TlsConfigError { setting, text });
    let chain = Pem::File(cert_file.clone()).certificates();
    let chain = chain.map_err(|text| report(cert_setting, text));
    let password = key_password.as_ref().map(|Secret(text)| text.as_str());
    let key = Pem::File(key_file.clone()).private_key(password);
    let key = key.map_err(|text| report(key_setting, text));
    let (mut chain, key) = (chain.ok()?, key.ok()?);
    // An invalid `ca_file` is an error only if client certificates are verified.
    if let ([_], Some(path)) = (&chain[..], ca_file) {
        complete_chain(&mut chain, Pem::File(path.to_owned()).certificates().unwrap_or_default());
    }
    let certified = certified_key(chain, key).map_err(|text| {
        report(key_setting, format!("{} for {}: {text}", key_file.display(), cert_file.display()));
    });
    certified.ok().map(Arc::new)
}

/// Appends the intermediate CAs among `candidates`, as servers that use OpenSSL do.
fn complete_chain<'a>(
    chain: &mut Vec<CertificateDer<'a>>,
    mut candidates: Vec<CertificateDer<'a>>,
) {
    while let Some(last) = chain.last().and_then(|der| Certificate::parse(der)) {
        let is_next = |ca: Certificate<'_>| {
            last.names_as_issuer(&ca) && ca.is_ca() && !ca.is_self_issued() && defect(&ca).is_none()
        };
        match candidates.iter().position(|der| Certificate::parse(der).is_some_and(is_next)) {
            Some(index) => chain.push(candidates.remove(index)),
            None => break,
        }
    }
}

/// Why clients would refuse a certificate now, even if they trust its CA.
pub(super) fn defect(certificate: &Certificate<'_>) -> Option<String> {
    let now = UnixTime::now().as_secs();
    match certificate.validity() {
        Some(period) if now > *period.end() => Some("has expired".to_owned()),
        Some(period) if now < *period.start() => Some("is not valid yet".to_owned()),
        Some(_) | None => certificate.check_algorithms().err().map(|error| error.to_string()),
    }
}
