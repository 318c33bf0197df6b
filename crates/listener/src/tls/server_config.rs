//! Builds the TLS configuration of a listener from its settings and files.

use std::path::Path;
use std::sync::Arc;

use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::CertificateRevocationListDer;
use rustls::pki_types::pem::PemObject;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{
    RootCertStore, ServerConfig, SupportedCipherSuite, SupportedProtocolVersion, version,
};
use webpki::{BorrowedCertRevocationList, CertRevocationList};

use super::files::{TlsConfigError, read_certificates, setting};
use super::identity::{self, CertificateResolver};
use super::ticket_keys::TicketKeys;
use super::trust_anchors::TrustAnchors;
use crate::{ClientAuth, TlsConfig, TlsVersion};

/// Everything that a TLS handshake needs.
#[derive(Clone, Debug)]
pub(crate) struct LoadedTls {
    pub(super) config: Arc<ServerConfig>,
    pub(super) anchors: TrustAnchors,
    pub(super) ticket_keys: Arc<TicketKeys>,
    /// The certificates that `config` presents, in the order of [`TlsConfig::identities`].
    pub(super) resolver: Arc<CertificateResolver>,
}

/// Reads all files. Returns all errors, not only the first. Performs blocking I/O.
pub(crate) fn load(config: &TlsConfig) -> Result<LoadedTls, Vec<TlsConfigError>> {
    let mut errors = Vec::new();
    let mut provider = ring::default_provider();
    match cipher_suites(config, &provider) {
        Ok(suites) => provider.cipher_suites = suites,
        Err(text) => errors.push(TlsConfigError { setting: setting::SUITES, text }),
    }
    let provider = Arc::new(provider);
    let mut identities = Vec::new();
    for (index, identity) in config.identities.iter().enumerate() {
        identities.extend(identity::load(identity, index == 0, &provider, &mut errors));
    }
    let (verifier, anchors) = client_verifier(config, &provider, &mut errors).unzip();
    if !errors.is_empty() {
        return Err(errors);
    }
    let suites_error = |error: rustls::Error| {
        vec![TlsConfigError { setting: setting::SUITES, text: error.to_string() }]
    };
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&protocol_versions(config, &provider))
        .map_err(suites_error)?;
    let builder = match verifier {
        Some(verifier) => builder.with_client_cert_verifier(verifier),
        None => builder.with_no_client_auth(),
    };
    let resolver = Arc::new(CertificateResolver { identities });
    let mut server = builder.with_cert_resolver(Arc::<CertificateResolver>::clone(&resolver));
    // Sessions are resumed with tickets, which need no memory on the server. Each reload creates a
    // new ticket key, so a client cannot bypass a new revocation list by resuming a session.
    server.session_storage = Arc::new(NoServerSessionStorage {});
    let ticket_keys = Arc::new(TicketKeys::new().map_err(suites_error)?);
    server.ticketer = Arc::<TicketKeys>::clone(&ticket_keys);
    let anchors = anchors.unwrap_or_default();
    Ok(LoadedTls { config: Arc::new(server), anchors, ticket_keys, resolver })
}

/// The standard name, such as `TLS_AES_128_GCM_SHA256`, which the TBMQ broker also uses.
fn suite_name(suite: &SupportedCipherSuite) -> String {
    let name = suite.suite().as_str().unwrap_or_default();
    name.replacen("TLS13_", "TLS_", 1)
}

fn cipher_suites(
    config: &TlsConfig,
    provider: &CryptoProvider,
) -> Result<Vec<SupportedCipherSuite>, String> {
    if config.cipher_suites.is_empty() {
        return Ok(provider.cipher_suites.clone());
    }
    let names: Vec<String> = provider.cipher_suites.iter().map(suite_name).collect();
    let find = |name: &String| {
        let index = names.iter().position(|known| known == name);
        index
            .map(|index| provider.cipher_suites[index])
            .ok_or_else(|| format!("{name} is not supported; choose from {}", names.join(", ")))
    };
    let suites: Vec<SupportedCipherSuite> =
        config.cipher_suites.iter().map(find).collect::<Result<_, _>>()?;
    let is_usable = |suite: &SupportedCipherSuite| {
        config.min_version == TlsVersion::V12 || suite.version() == &version::TLS13
    };
    if suites.iter().any(is_usable) {
        Ok(suites)
    } else {
        Err("no cipher suite supports the minimum TLS version or a later one".to_owned())
    }
}

/// The allowed versions for which a cipher suite is enabled.
fn protocol_versions(
    config: &TlsConfig,
    provider: &CryptoProvider,
) -> Vec<&'static SupportedProtocolVersion> {
    let mut versions = vec![&version::TLS13];
    if config.min_version == TlsVersion::V12 {
        versions.push(&version::TLS12);
    }
    versions
        .retain(|version| provider.cipher_suites.iter().any(|suite| suite.version() == *version));
    versions
}

fn client_verifier(
    config: &TlsConfig,
    provider: &Arc<CryptoProvider>,
    errors: &mut Vec<TlsConfigError>,
) -> Option<(Arc<dyn ClientCertVerifier>, TrustAnchors)> {
    let ca_file = match (config.client_auth, &config.ca_file) {
        (ClientAuth::Off, _) => return None,
        (ClientAuth::Requested | ClientAuth::Required, Some(file)) => file,
        (ClientAuth::Requested | ClientAuth::Required, None) => {
            let text = "client certificates need a file with trusted CA certificates".to_owned();
            errors.push(TlsConfigError { setting: setting::CA, text });
            return None;
        }
    };
    let roots = read_roots(ca_file).map_err(|text| TlsConfigError { setting: setting::CA, text });
    let crls = config.crl_file.as_deref().map_or(Ok(Vec::new()), read_revocation_lists);
    let crls = crls.map_err(|text| TlsConfigError { setting: setting::CRL, text });
    let (roots, crls) = match (roots, crls) {
        (Ok(roots), Ok(crls)) => (roots, crls),
        (roots, crls) => {
            errors.extend(roots.err().into_iter().chain(crls.err()));
            return None;
        }
    };
    let roots = Arc::new(roots);
    let anchors = TrustAnchors::new(&roots, &crls, provider);
    let builder = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(provider))
        .with_crls(crls)
        // Accept a certificate if the file contains no revocation list from its issuer.
        .allow_unknown_revocation_status();
    let built = match config.client_auth {
        ClientAuth::Requested => builder.allow_unauthenticated().build(),
        ClientAuth::Required | ClientAuth::Off => builder.build(),
    };
    match built {
        Ok(verifier) => Some((verifier, anchors)),
        Err(error) => {
            errors.push(TlsConfigError { setting: setting::CRL, text: error.to_string() });
            None
        }
    }
}

fn read_roots(path: &Path) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for certificate in read_certificates(path)? {
        roots
            .add(certificate)
            .map_err(|error| format!("{}: not a valid CA certificate: {error}", path.display()))?;
    }
    Ok(roots)
}

/// Reads revocation lists in PEM or DER format.
fn read_revocation_lists(
    path: &Path,
) -> Result<Vec<CertificateRevocationListDer<'static>>, String> {
    let bytes = std::fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
    let lists: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(&bytes).collect();
    match lists {
        Ok(lists) if have_overlapping_scopes(&lists) => Err(format!(
            "{}: several revocation lists from the same CA; keep only the newest one",
            path.display()
        )),
        Ok(lists) if !lists.is_empty() => Ok(lists),
        // The file is not PEM, so treat it as one list in DER format.
        Ok(_) if !bytes.is_empty() && !bytes.starts_with(b"-----") => Ok(vec![bytes.into()]),
        Ok(_) | Err(_) => Err(format!("{}: no certificate revocation list", path.display())),
    }
}

/// Whether two lists apply to the same certificates. The verifier uses only the first list that
/// applies, so it would accept a certificate that only a later list revokes. Invalid lists are
/// skipped, because the verifier reports them.
fn have_overlapping_scopes(lists: &[CertificateRevocationListDer<'_>]) -> bool {
    let parsed = lists.iter().flat_map(|der| BorrowedCertRevocationList::from_der(der));
    let parsed: Vec<CertRevocationList<'_>> = parsed.map(CertRevocationList::from).collect();
    parsed.iter().enumerate().any(|(index, list)| {
        parsed[..index].iter().filter(|earlier| earlier.issuer() == list.issuer()).any(|earlier| {
            // A list without a distribution point applies to all certificates of its CA.
            let points =
                earlier.issuing_distribution_point().zip(list.issuing_distribution_point());
            points.is_none_or(|(first, second)| first == second)
        })
    })
}
