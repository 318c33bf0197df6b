//! Finds the certificates that link a client's certificate to a trusted certificate authority. The
//! list that the client has sent cannot be used as it is: it may include unrelated certificates,
//! which the handshake does not verify.

use std::sync::Arc;

use rustls::RootCertStore;
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use webpki::{
    CertRevocationList, EndEntityCert, KeyUsage, OwnedCertRevocationList, RevocationOptionsBuilder,
    UnknownStatusPolicy,
};

/// The authorities that are trusted to sign client certificates. By default, there are none.
#[derive(Clone, Debug, Default)]
pub(super) struct TrustAnchors(Option<Arc<Authorities>>);

#[derive(Debug)]
struct Authorities {
    roots: Arc<RootCertStore>,
    revocation_lists: Vec<CertRevocationList<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl TrustAnchors {
    /// Skips invalid revocation lists: the handshake's verifier reports them.
    pub(super) fn new(
        roots: &Arc<RootCertStore>,
        revocation_lists: &[CertificateRevocationListDer<'_>],
        provider: &CryptoProvider,
    ) -> Self {
        let parsed = revocation_lists.iter().flat_map(|der| OwnedCertRevocationList::from_der(der));
        Self(Some(Arc::new(Authorities {
            roots: Arc::clone(roots),
            revocation_lists: parsed.map(CertRevocationList::from).collect(),
            algorithms: provider.signature_verification_algorithms,
        })))
    }

    /// Returns the client's certificate and the intermediate certificates between it and a trusted
    /// authority, in DER format. A full handshake has verified the client's certificate. A resumed
    /// one only restores the certificates from the ticket, so this fails if they have expired.
    pub(super) fn verified_chain(
        &self,
        sent: &[CertificateDer<'_>],
        resumed: bool,
    ) -> Result<Vec<Vec<u8>>, webpki::Error> {
        let (Some(authorities), Some((client, others))) = (&self.0, sent.split_first()) else {
            return Ok(Vec::new());
        };
        let mut chain = vec![client.to_vec()];
        if others.is_empty() && !resumed {
            return Ok(chain);
        }
        let client = EndEntityCert::try_from(client)?;
        // The certificates can form several paths to an authority. Apply the same checks as the
        // handshake, so that a path through a revoked certificate is not chosen.
        let lists: Vec<_> = authorities.revocation_lists.iter().collect();
        let revocation = RevocationOptionsBuilder::new(&lists)
            .map(|options| options.with_status_policy(UnknownStatusPolicy::Allow).build());
        let verified = client.verify_for_usage(
            authorities.algorithms.all,
            &authorities.roots.roots,
            others,
            UnixTime::now(),
            KeyUsage::client_auth(),
            revocation.ok(),
            None,
        )?;
        chain.extend(verified.intermediate_certificates().map(|cert| cert.der().to_vec()));
        Ok(chain)
    }
}
