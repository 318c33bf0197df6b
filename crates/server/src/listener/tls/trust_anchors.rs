//! Finds the certificates that link a client's certificate to a trusted authority. A client can
//! also send unrelated certificates, which nobody has verified.

use std::sync::Arc;

use rustls::RootCertStore;
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

/// The authorities that are trusted to sign client certificates. By default, there are none.
#[derive(Clone, Debug, Default)]
pub(super) struct TrustAnchors(Option<(Arc<RootCertStore>, WebPkiSupportedAlgorithms)>);

impl TrustAnchors {
    pub(super) fn new(roots: &Arc<RootCertStore>, provider: &CryptoProvider) -> Self {
        Self(Some((Arc::clone(roots), provider.signature_verification_algorithms)))
    }

    /// Returns the client's certificate, which the handshake has verified, and the intermediate
    /// certificates between it and a trusted authority, in DER format.
    pub(super) fn verified_chain(&self, sent: &[CertificateDer<'_>]) -> Vec<Vec<u8>> {
        let (Some((roots, algorithms)), Some((client, others))) = (&self.0, sent.split_first())
        else {
            return Vec::new();
        };
        let mut chain = vec![client.to_vec()];
        if others.is_empty() {
            return chain;
        }
        let Ok(client) = EndEntityCert::try_from(client) else { return chain };
        // Only the handshake checks for revoked certificates. If the client's certificates form
        // several paths, this call may choose a different one than the handshake did.
        let verified = client.verify_for_usage(
            algorithms.all,
            &roots.roots,
            others,
            UnixTime::now(),
            KeyUsage::client_auth(),
            None,
            None,
        );
        if let Ok(verified) = verified {
            chain.extend(verified.intermediate_certificates().map(|cert| cert.der().to_vec()));
        }
        chain
    }
}
