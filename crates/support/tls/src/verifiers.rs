//! The certificate verifiers for rustls.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};

use crate::algorithms::ALGORITHMS;
use crate::rewrite::Rewritten;
use crate::source::Pem;
use crate::trust::{Peer, Trust, parse, verify_name};

/// A longer list of CA names is not sent, because small devices cannot receive it.
const MAX_HINT_BYTES: usize = 8192;

/// Trusts the certificates in `ca`. Without them, it trusts the CAs of the system, under the
/// stricter rules of the public web. Performs blocking I/O.
pub fn server_verifier(ca: Option<&Pem>) -> Result<Arc<dyn ServerCertVerifier>, String> {
    if let Some(ca) = ca {
        return Ok(Arc::new(ServerVerifier::Trusted(Trust::read(ca)?)));
    }
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let mut provider = crate::provider();
    provider.signature_verification_algorithms = *ALGORITHMS;
    let provider = Arc::new(provider);
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build();
    Ok(verifier.map_err(|_| "the system has no trusted certificates: configure a CA file")?)
}

/// Trusts the certificates in `ca`, whichever server they name. Performs blocking I/O.
pub fn any_name(ca: &Pem) -> Result<Arc<dyn ServerCertVerifier>, String> {
    Ok(Arc::new(ServerVerifier::AnyName(Trust::read(ca)?)))
}

/// Accepts every certificate, so the server is not authenticated.
pub fn any_server() -> Arc<dyn ServerCertVerifier> {
    Arc::new(ServerVerifier::Any)
}

/// Refuses clients with an invalid certificate, and if `is_required`, those without one.
pub fn client_verifier(trust: Arc<Trust>, is_required: bool) -> Arc<dyn ClientCertVerifier> {
    let mut hints = trust.issuer_names();
    if hints.iter().map(|name| name.as_ref().len()).sum::<usize>() > MAX_HINT_BYTES {
        hints.clear();
    }
    Arc::new(ClientVerifier { trust, hints, is_required })
}

/// A copy from which rustls can read the public key.
fn readable(certificate: &[u8]) -> Result<CertificateDer<'static>, Error> {
    Ok(Rewritten::end_entity(&parse(certificate)?).der().to_vec().into())
}

#[derive(Debug)]
enum ServerVerifier {
    Trusted(Trust),
    AnyName(Trust),
    Any,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match self {
            Self::Trusted(trust) => {
                trust.verify(Peer::Server, own, others, now)?;
                verify_name(own, name)?;
            }
            Self::AnyName(trust) => {
                trust.verify(Peer::Server, own, others, now)?;
            }
            Self::Any => {}
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, &readable(certificate)?, signature, &ALGORITHMS)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, &readable(certificate)?, signature, &ALGORITHMS)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }
}

#[derive(Debug)]
struct ClientVerifier {
    trust: Arc<Trust>,
    /// Helps a client to choose among its certificates. If this is empty, it may send any.
    hints: Vec<DistinguishedName>,
    is_required: bool,
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.is_required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.trust.verify(Peer::Client, own, others, now).map(|_| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, &readable(certificate)?, signature, &ALGORITHMS)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, &readable(certificate)?, signature, &ALGORITHMS)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }
}
