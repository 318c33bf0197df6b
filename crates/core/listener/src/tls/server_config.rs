//! Builds the TLS configuration of a listener from its settings and files.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::{ServerConfig, SupportedCipherSuite, SupportedProtocolVersion, version};
use sluice_tls::{Certificate, Lineage, Peer, Pem, RevocationLists, Trust, client_verifier};

use super::files::{TlsConfigError, setting};
use super::identity::{self, CertificateResolver};
use super::ticket_keys::TicketKeys;
use crate::{ClientAuth, TlsConfig, TlsVersion};

/// Everything that a TLS handshake needs.
#[derive(Clone, Debug)]
pub(crate) struct LoadedTls {
    pub(super) config: Arc<ServerConfig>,
    /// `None` if clients are not asked for certificates.
    pub(super) trust: Option<Arc<Trust>>,
    pub(super) ticket_keys: Arc<TicketKeys>,
    /// The certificates that `config` presents, in the order of [`TlsConfig::identities`].
    pub(super) resolver: Arc<CertificateResolver>,
}

impl LoadedTls {
    /// Returns the client's certificate and the intermediate certificates between it and a trusted
    /// authority, in DER format. A full handshake has verified the client's certificate. A resumed
    /// one only restores the certificates from the ticket, so this fails if they have expired.
    pub(super) fn verified_chain(
        &self,
        sent: &[CertificateDer<'_>],
        resumed: bool,
    ) -> Result<(Vec<Vec<u8>>, Lineage), rustls::Error> {
        let (Some(trust), [own, others @ ..]) = (&self.trust, sent) else {
            return Ok(Default::default());
        };
        let mut chain = vec![own.to_vec()];
        if resumed || !others.is_empty() {
            chain.extend(trust.verify(Peer::Client, own, others, UnixTime::now())?);
        }
        let lineage = trust.lineage(&chain, UnixTime::now())?;
        Ok((chain, lineage))
    }

    /// For each of the listener's certificates, the reason why clients would refuse it now, if any.
    pub(super) fn defects(&self, config: &TlsConfig) -> Vec<Option<TlsConfigError>> {
        let identities = self.resolver.identities.iter().zip(&config.identities).enumerate();
        let defects = identities.map(|(index, (loaded, files))| {
            let defect = identity::defect(&Certificate::parse(loaded.cert.first()?)?)?;
            let [setting, _] = identity::settings(index);
            let text = format!("{}: the certificate {defect}", files.cert_file.display());
            Some(TlsConfigError { setting, text })
        });
        defects.collect()
    }
}

/// Reads all files. Returns all errors, not only the first. Performs blocking I/O.
pub(crate) fn load(config: &TlsConfig) -> Result<LoadedTls, Vec<TlsConfigError>> {
    let mut errors = Vec::new();
    let mut provider = sluice_tls::provider();
    match cipher_suites(config, &provider) {
        Ok(suites) => provider.cipher_suites = suites,
        Err(text) => errors.push(TlsConfigError { setting: setting::SUITES, text }),
    }
    let provider = Arc::new(provider);
    let mut identities = Vec::new();
    for (index, identity) in config.identities.iter().enumerate() {
        identities.extend(identity::load(identity, index, config.ca_file.as_deref(), &mut errors));
    }
    let trust = trusted_clients(config, &mut errors).map(Arc::new);
    if !errors.is_empty() {
        return Err(errors);
    }
    let suites_error = |error: rustls::Error| {
        vec![TlsConfigError { setting: setting::SUITES, text: error.to_string() }]
    };
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&protocol_versions(config, &provider))
        .map_err(suites_error)?;
    let is_required = config.client_auth == ClientAuth::Required;
    let builder = match trust.clone() {
        Some(trust) => builder.with_client_cert_verifier(client_verifier(trust, is_required)),
        None => builder.with_no_client_auth(),
    };
    let resolver = Arc::new(CertificateResolver { identities });
    let mut server = builder.with_cert_resolver(Arc::<CertificateResolver>::clone(&resolver));
    // Sessions are resumed with tickets, which need no memory on the server. Each reload creates a
    // new ticket key, so a client cannot bypass a new revocation list by resuming a session.
    server.session_storage = Arc::new(NoServerSessionStorage {});
    let ticket_keys = Arc::new(TicketKeys::new().map_err(suites_error)?);
    server.ticketer = Arc::<TicketKeys>::clone(&ticket_keys);
    Ok(LoadedTls { config: Arc::new(server), trust, ticket_keys, resolver })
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

fn trusted_clients(config: &TlsConfig, errors: &mut Vec<TlsConfigError>) -> Option<Trust> {
    let ca_file = match (config.client_auth, &config.ca_file) {
        (ClientAuth::Off, _) => return None,
        (ClientAuth::Requested | ClientAuth::Required, Some(file)) => file,
        (ClientAuth::Requested | ClientAuth::Required, None) => {
            let text = "client certificates need a file with trusted CA certificates".to_owned();
            errors.push(TlsConfigError { setting: setting::CA, text });
            return None;
        }
    };
    let mut report = |setting, text| errors.push(TlsConfigError { setting, text });
    let trust = Trust::read(&Pem::File(ca_file.clone())).map_err(|text| report(setting::CA, text));
    let revoked = config.crl_file.as_deref().map(RevocationLists::read).transpose();
    let revoked = revoked.map_err(|text| report(setting::CRL, text));
    Some(trust.ok()?.except(revoked.ok()?.unwrap_or_default()))
}
