//! Reads certificate revocation lists.

use std::path::Path;

use webpki::{CertRevocationList, OwnedCertRevocationList};

use crate::der::Signed;
use crate::rewrite::Rewritten;
use crate::source::Pem;

/// The revocation lists of any number of CAs.
#[derive(Debug, Default)]
pub struct RevocationLists {
    lists: Vec<CertRevocationList<'static>>,
    copies: Vec<Rewritten>,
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
        let list = OwnedCertRevocationList::from_der(copy.as_ref().map_or(der, Rewritten::der));
        let list = list.map_err(|error| format!("invalid revocation list: {error}"))?.into();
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

    pub(crate) fn copies(&self) -> &[Rewritten] {
        &self.copies
    }
}

/// A list without a distribution point applies to all certificates of its CA.
fn have_same_scope(a: &CertRevocationList<'_>, b: &CertRevocationList<'_>) -> bool {
    let points = a.issuing_distribution_point().zip(b.issuing_distribution_point());
    a.issuer() == b.issuer() && points.is_none_or(|(a, b)| a == b)
}
