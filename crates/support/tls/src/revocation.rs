//! Reads certificate revocation lists.

use std::path::Path;

use webpki::{BorrowedCertRevocationList, CertRevocationList, OwnedCertRevocationList};

use crate::der::Signed;
use crate::rewrite::Rewritten;
use crate::source::Pem;
use crate::standing::digest;

/// The revocation lists of any number of CAs.
#[derive(Debug, Default)]
pub struct RevocationLists {
    lists: Vec<CertRevocationList<'static>>,
    copies: Vec<Rewritten>,
    /// A digest of the issuer and the serial number of each revoked certificate.
    digests: Vec<u64>,
}

impl RevocationLists {
    /// Reads lists in PEM format, or one list in DER format. Performs blocking I/O.
    pub fn read(path: &Path) -> Result<Self, String> {
        let file = Pem::File(path.to_owned());
        let bytes = path.is_file().then(|| std::fs::read(path).ok()).flatten();
        let encoded = match bytes.filter(|bytes| Signed::parse(bytes).is_some()) {
            Some(der) => vec![der],
            None => {
                let lists = file.sections()?.into_iter().filter(|list| list.tag() == "X509 CRL");
                lists.map(pem::Pem::into_contents).collect()
            }
        };
        if encoded.is_empty() {
            return Err(file.error("no certificate revocation list"));
        }
        let mut lists = Self::default();
        for der in encoded {
            lists.add(&der).map_err(|error| file.error(error))?;
        }
        Ok(lists)
    }

    fn add(&mut self, der: &[u8]) -> Result<(), String> {
        let copy = Rewritten::revocation_list(der);
        let der = copy.as_ref().map_or(der, Rewritten::der);
        let invalid = |error| format!("invalid revocation list: {error}");
        let list =
            CertRevocationList::from(OwnedCertRevocationList::from_der(der).map_err(invalid)?);
        for entry in &BorrowedCertRevocationList::from_der(der).map_err(invalid)? {
            self.digests.push(digest([list.issuer(), entry.map_err(invalid)?.serial_number]));
        }
        // webpki uses only the first list that applies, so it would accept a certificate that only a
        // later list revokes.
        if self.lists.iter().any(|earlier| have_same_scope(earlier, &list)) {
            return Err(
                "several revocation lists from the same CA; keep only the newest one".into()
            );
        }
        self.lists.push(list);
        self.copies.extend(copy);
        Ok(())
    }

    pub(crate) fn lists(&self) -> Vec<&CertRevocationList<'static>> {
        self.lists.iter().collect()
    }

    pub(crate) fn digests(&self) -> &[u64] {
        &self.digests
    }

    pub(crate) fn copies(&self) -> &[Rewritten] {
        &self.copies
    }
}

/// A list without a distribution point applies to all certificates of its CA.
fn have_same_scope(a: &CertRevocationList<'_>, b: &CertRevocationList<'_>) -> bool {
    let points = a.issuing_distribution_point().zip(b.issuing_distribution_point());
    a.issuer() == b.issuer() && points.is_none_or(|(a, b)| a == b)
}
