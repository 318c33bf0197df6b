//! What a login can learn from a client's verified certificate chain.

use sluice_tls::{Certificate, Lineage};

/// The common names in a client's verified certificate chain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientCertificate {
    /// The common names of the client's certificate, then of the other certificates in the chain.
    pub common_names: Vec<String>,
    /// The first common name of the client's own certificate, if it has one.
    pub(crate) own_name: Option<String>,
    /// The fields O and OU of the client's own certificate.
    pub(crate) organizations: Vec<String>,
    pub(crate) units: Vec<String>,
    pub(crate) lineage: Lineage,
}

impl ClientCertificate {
    /// Reads the common names of a verified certificate chain in DER, which begins with the
    /// client's certificate. `None`: there is no chain.
    pub fn of_chain(chain: &[Vec<u8>], lineage: &Lineage) -> Option<Self> {
        let mut common_names: Vec<String> = Vec::new();
        let mut own_name = None;
        let (mut organizations, mut units) = (Vec::new(), Vec::new());
        for (index, certificate) in chain.iter().enumerate() {
            let Some(certificate) = Certificate::parse(certificate) else { continue };
            common_names.extend(certificate.common_names().into_iter().map(str::to_owned));
            if index == 0 {
                own_name = common_names.first().filter(|name| !name.is_empty()).cloned();
                organizations.extend(certificate.organizations().into_iter().map(str::to_owned));
                units.extend(certificate.organizational_units().into_iter().map(str::to_owned));
            }
        }
        let lineage = lineage.clone();
        (!chain.is_empty()).then_some(Self {
            common_names,
            own_name,
            organizations,
            units,
            lineage,
        })
    }

    pub(crate) fn named(common_name: &str) -> Self {
        Self {
            common_names: vec![common_name.to_owned()],
            own_name: Some(common_name.to_owned()),
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rcgen::string::BmpString;
    use rcgen::{CertificateParams, DistinguishedName, DnType, DnValue, KeyPair};

    use super::*;
    use crate::credentials::identity::PeerIdentity;

    fn certificate(subject: &[(DnType, DnValue)]) -> Vec<u8> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        for (kind, value) in subject {
            params.distinguished_name.push(kind.clone(), value.clone());
        }
        let key = KeyPair::generate().expect("a new key");
        params.self_signed(&key).expect("a certificate").der().to_vec()
    }

    #[test]
    fn common_names_are_read_from_the_whole_chain() {
        let text = |text: &str| DnValue::Utf8String(text.to_owned());
        let printable = DnValue::PrintableString("plant 7".try_into().expect("printable"));
        let utf_16 = DnValue::BmpString(BmpString::try_from("other").expect("UTF-16"));
        let chain = [
            certificate(&[
                (DnType::OrganizationName, text("Sluice")),
                (DnType::CommonName, text("Gerät 1")),
                (DnType::CountryName, text("DE")),
            ]),
            certificate(&[]),
            certificate(&[(DnType::CommonName, utf_16)]),
            certificate(&[(DnType::CommonName, printable)]),
            b"no certificate".to_vec(),
        ];
        let certificate =
            ClientCertificate::of_chain(&chain, &Lineage::default()).expect("there is a chain");
        assert_eq!(certificate.common_names, ["Gerät 1", "plant 7"]);
        let certificate = ClientCertificate::of_chain(&chain[1..3], &Lineage::default());
        let peer = PeerIdentity { certificate: certificate.map(Arc::new), ..Default::default() };
        assert_eq!(peer.named_certificate(), None);
    }
}
