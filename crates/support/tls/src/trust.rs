//! Verifies a peer's certificate against the certificates that the operator has named.

use std::sync::Arc;

use rustls::client::verify_server_name;
use rustls::pki_types::{
    CertificateDer, ServerName, SignatureVerificationAlgorithm, TrustAnchor, UnixTime,
};
use rustls::server::ParsedCertificate;
use rustls::{CertRevocationListError, CertificateError, DistinguishedName, Error, OtherError};
use webpki::{EndEntityCert, KeyUsage, RevocationOptionsBuilder, UnknownStatusPolicy};

use crate::algorithms::ALGORITHMS;
use crate::certificate::{Certificate, UnacceptedAlgorithm};
use crate::revocation::RevocationLists;
use crate::rewrite::{OverOriginals, Rewritten};
use crate::source::Pem;
use crate::standing::{Lineage, Standing, digest};

/// The role of the other end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Peer {
    Client,
    Server,
}

#[derive(Debug, thiserror::Error)]
#[error("depends on a CA certificate that {0}")]
pub(crate) struct UnacceptedIssuer(UnacceptedAlgorithm);

/// Trusted certificates. Each identifies its own holder, and those of CAs also vouch for others.
#[derive(Debug)]
pub struct Trust {
    named: Vec<CertificateDer<'static>>,
    authorities: Vec<TrustAnchor<'static>>,
    revoked: RevocationLists,
}

/// What links a certificate to a trusted CA.
struct Path {
    intermediates: Vec<Vec<u8>>,
    root: u64,
}

fn digest_of_ca(ca: &TrustAnchor<'_>) -> u64 {
    digest([&ca.subject[..], &ca.subject_public_key_info[..]])
}

impl Trust {
    /// Performs blocking I/O.
    pub fn read(source: &Pem) -> Result<Self, String> {
        let named = source.certificates()?;
        let mut authorities = Vec::new();
        for der in &named {
            if Certificate::parse(der).is_some_and(|certificate| certificate.is_ca()) {
                let invalid = |error| source.error(format!("not a valid CA certificate: {error}"));
                let anchor = webpki::anchor_from_trusted_cert(der).map_err(invalid)?;
                authorities.push(anchor.to_owned());
            }
        }
        Ok(Self { named, authorities, revoked: RevocationLists::default() })
    }

    pub fn except(self, revoked: RevocationLists) -> Self {
        Self { revoked, ..self }
    }

    pub fn standing(&self) -> Standing {
        let named = self.named.iter().map(|der| digest([&der[..]]));
        Standing {
            roots: self.authorities.iter().map(digest_of_ca).chain(named).collect(),
            revoked: self.revoked.digests().iter().copied().collect(),
        }
    }

    /// `chain` is a client's verified certificate, followed by the result of [`Self::verify`].
    pub fn lineage(&self, chain: &[Vec<u8>], now: UnixTime) -> Result<Lineage, Error> {
        let parsed = chain.iter().map(|der| parse(der)).collect::<Result<Vec<_>, _>>()?;
        let (Some(own), Some(top)) = (parsed.first(), parsed.last()) else {
            return Ok(Lineage::default());
        };
        let [issuer, _] = top.issuer_and_serial();
        let mut issuers = self.authorities.iter().filter(|ca| *ca.subject == *issuer);
        let root = if self.named.iter().any(|der| **der == *chain[0]) {
            digest([&chain[0][..]])
        } else if let (Some(only), None) = (issuers.next(), issuers.next()) {
            digest_of_ca(only)
        } else {
            // A renewed CA can have the name of the old one. Only the signature tells them apart.
            let others =
                Vec::from_iter(chain[1..].iter().map(|der| CertificateDer::from(&der[..])));
            let own = Rewritten::end_entity(own);
            self.find_path(&own, &others, KeyUsage::client_auth(), now).map_err(convert)?.root
        };
        Ok(Lineage::new(root, &parsed))
    }

    /// The issuers of all acceptable certificates. Empty if some of them have no trusted issuer.
    pub(crate) fn issuer_names(&self) -> Vec<DistinguishedName> {
        if self.authorities.len() < self.named.len() {
            return Vec::new();
        }
        self.authorities.iter().map(|ca| DistinguishedName::in_sequence(&ca.subject)).collect()
    }

    /// Verifies everything except the host name. Returns the certificates that link `own` to a
    /// trusted CA: the `others` that a peer has sent may include unrelated ones.
    pub fn verify(
        &self,
        peer: Peer,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Vec<Vec<u8>>, Error> {
        let certificate = parse(own)?;
        certificate.check_algorithms().map_err(other)?;
        let (copy, usage) = match peer {
            Peer::Client => (Rewritten::end_entity(&certificate), KeyUsage::client_auth()),
            Peer::Server => (Rewritten::server(&certificate), KeyUsage::server_auth()),
        };
        match self.find_path(&copy, others, usage, now).map_err(convert) {
            // webpki checks the dates and the purpose before it looks for the issuer.
            Err(Error::InvalidCertificate(CertificateError::UnknownIssuer))
                if self.named.contains(own) =>
            {
                self.check_listed(&copy).map(|()| Vec::new()).map_err(convert)
            }
            Err(Error::InvalidCertificate(CertificateError::UnknownIssuer))
                if !certificate.is_self_issued()
                    && self.parsed().any(|named| certificate.names_as_issuer(&named)) =>
            {
                Err(other(webpki::Error::EndEntityUsedAsCa))
            }
            Err(error @ Error::InvalidCertificate(CertificateError::BadSignature)) => {
                Err(self.unaccepted_issuer(certificate, others).map_or(error, other))
            }
            result => result.map(|path| path.intermediates),
        }
    }

    fn parsed(&self) -> impl Iterator<Item = Certificate<'_>> {
        self.named.iter().filter_map(|der| Certificate::parse(der))
    }

    fn find_path(
        &self,
        own: &Rewritten,
        others: &[CertificateDer<'_>],
        usage: KeyUsage,
        now: UnixTime,
    ) -> Result<Path, webpki::Error> {
        let copies: Vec<_> = [own].into_iter().chain(self.revoked.copies()).collect();
        let wrap = |&algorithm| OverOriginals { algorithm, copies: &copies };
        let wrapped: Vec<_> = ALGORITHMS.all.iter().map(wrap).collect();
        let algorithms: Vec<&dyn SignatureVerificationAlgorithm> =
            wrapped.iter().map(|algorithm| algorithm as _).collect();
        let lists = self.revoked.lists();
        // Accept a certificate if there is no revocation list from its issuer.
        let revocation = RevocationOptionsBuilder::new(&lists)
            .map(|options| options.with_status_policy(UnknownStatusPolicy::Allow).build());
        // An error about a certificate that cannot be an issuer would hide the actual cause.
        let mut others = others.to_vec();
        others.retain(|der| EndEntityCert::try_from(der).is_ok());
        let der = CertificateDer::from(own.der());
        let own = EndEntityCert::try_from(&der)?;
        let roots = &self.authorities;
        let path =
            own.verify_for_usage(&algorithms, roots, &others, now, usage, revocation.ok(), None)?;
        let intermediates = path.intermediate_certificates().map(|issuer| issuer.der().to_vec());
        Ok(Path { intermediates: intermediates.collect(), root: digest_of_ca(path.anchor()) })
    }

    /// Checks the revocation of a certificate that is trusted without its issuer.
    fn check_listed(&self, own: &Rewritten) -> Result<(), webpki::Error> {
        let der = CertificateDer::from(own.der());
        let own = EndEntityCert::try_from(&der)?;
        for list in self.revoked.lists() {
            if list.issuer() == own.issuer() && list.find_serial(own.serial())?.is_some() {
                return Err(webpki::Error::CertRevoked);
            }
        }
        Ok(())
    }

    /// Looks for an algorithm that explains why a signature could not be verified.
    fn unaccepted_issuer<'a>(
        &self,
        own: Certificate<'a>,
        others: &'a [CertificateDer<'_>],
    ) -> Option<UnacceptedIssuer> {
        let others = others.iter().filter_map(|der| Certificate::parse(der));
        let sent: Vec<_> = others.filter(|other| !other.is_self_issued()).chain([own]).collect();
        let roots = self.parsed().filter(|root| sent.iter().any(|sent| sent.names_as_issuer(root)));
        let checks = sent.iter().map(Certificate::check_algorithms);
        checks.chain(roots.map(|root| root.check_key())).find_map(Result::err).map(UnacceptedIssuer)
    }
}

/// Checks that a server's certificate was issued for `name`.
pub fn verify_name(certificate: &[u8], name: &ServerName<'_>) -> Result<(), Error> {
    let copy = Rewritten::server(&parse(certificate)?);
    verify_server_name(&ParsedCertificate::try_from(&CertificateDer::from(copy.der()))?, name)
}

pub(crate) fn parse(der: &[u8]) -> Result<Certificate<'_>, Error> {
    Certificate::parse(der).ok_or(CertificateError::BadEncoding.into())
}

fn other(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    CertificateError::Other(OtherError(Arc::new(error))).into()
}

/// rustls chooses the alert for the peer by the variant. Its own conversion is private.
fn convert(error: webpki::Error) -> Error {
    use webpki::Error as Pki;
    Error::InvalidCertificate(match error {
        Pki::BadDer | Pki::BadDerTime | Pki::TrailingData(_) => CertificateError::BadEncoding,
        Pki::CertExpired { .. } | Pki::InvalidCertValidity => CertificateError::Expired,
        Pki::CertNotValidYet { .. } => CertificateError::NotValidYet,
        Pki::CertRevoked => CertificateError::Revoked,
        Pki::UnknownIssuer => CertificateError::UnknownIssuer,
        Pki::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        Pki::InvalidSignatureForPublicKey
        | Pki::UnsupportedSignatureAlgorithmContext(_)
        | Pki::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => {
            CertificateError::BadSignature
        }
        Pki::InvalidCrlSignatureForPublicKey
        | Pki::UnsupportedCrlSignatureAlgorithmContext(_)
        | Pki::UnsupportedCrlSignatureAlgorithmForPublicKeyContext(_) => {
            return CertRevocationListError::BadSignature.into();
        }
        error => return other(error),
    })
}
