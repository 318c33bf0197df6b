//! Reads a public key from a PEM file.

use jsonwebtoken::{Algorithm, DecodingKey};
use pkcs8::ObjectIdentifier;
use pkcs8::der::Decode;
use pkcs8::der::asn1::UintRef;
use pkcs8::spki::SubjectPublicKeyInfoRef;
use sluice_tls::Certificate;

use super::header::{EDDSA, RSA};

const RSA_OID: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.1.1");
const EC_OID: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.2.1");
const ED25519_OID: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.101.112");

// The length of an uncompressed point identifies its curve.
const P256_POINT_BYTES: usize = 65;
const P384_POINT_BYTES: usize = 97;

/// RFC 7518 does not allow smaller keys.
const MIN_RSA_BITS: usize = 2048;

const UNSUPPORTED: &str = "contains no RSA, EC or Ed25519 public key in PEM format";

/// The algorithms that a key can verify, and the key.
pub(super) type KeyWithAlgorithms = (&'static [Algorithm], DecodingKey);

/// Reads a public key, or the one in a certificate.
pub(super) fn from_pem(pem: &[u8]) -> Result<KeyWithAlgorithms, &'static str> {
    let pem = pem::parse(pem).map_err(|_| UNSUPPORTED)?;
    let der = pem.contents();
    match pem.tag() {
        "PUBLIC KEY" => from_spki(der),
        "RSA PUBLIC KEY" => from_pkcs1(der),
        "CERTIFICATE" => from_spki(Certificate::parse(der).ok_or(UNSUPPORTED)?.public_key()),
        _ => Err(UNSUPPORTED),
    }
}

fn from_spki(der: &[u8]) -> Result<KeyWithAlgorithms, &'static str> {
    let info = SubjectPublicKeyInfoRef::from_der(der).map_err(|_| UNSUPPORTED)?;
    let key = info.subject_public_key.raw_bytes();
    match (info.algorithm.oid, key.len()) {
        (RSA_OID, _) => from_pkcs1(key),
        (EC_OID, P256_POINT_BYTES) => Ok((&[Algorithm::ES256], DecodingKey::from_ec_der(key))),
        (EC_OID, P384_POINT_BYTES) => Ok((&[Algorithm::ES384], DecodingKey::from_ec_der(key))),
        (ED25519_OID, _) => Ok((EDDSA, DecodingKey::from_ed_der(key))),
        _ => Err(UNSUPPORTED),
    }
}

/// Reads an RSA key.
fn from_pkcs1(der: &[u8]) -> Result<KeyWithAlgorithms, &'static str> {
    let numbers = Vec::<UintRef<'_>>::from_der(der).map_err(|_| UNSUPPORTED)?;
    let [modulus, exponent] = numbers[..] else { return Err(UNSUPPORTED) };
    if modulus.as_bytes().len() * 8 < MIN_RSA_BITS {
        return Err("contains an RSA key with fewer than 2048 bits");
    }
    Ok((RSA, DecodingKey::from_rsa_raw_components(modulus.as_bytes(), exponent.as_bytes())))
}

#[cfg(test)]
mod tests {
    use jsonwebtoken::DecodingKeyKind;
    use pem::Pem;
    use rcgen::KeyPair;

    use super::*;

    const RSA_KEY: &str = include_str!("../../../../../../tests/data/tls/rsa_pkcs8.key");
    const RSA_1024: &str = "-----BEGIN PUBLIC KEY-----
MIGfMA0GCSqGSIb3DQEBAQUAA4GNADCBiQKBgQDYALiPaHFxZQDI9pTijNcXfwJ7
X9j51vIZ0IvpY+/hZU2AGQMzoL8qxf/uVEnWbUTN04YvNzqa45Fz+gJbdssvKllZ
oCcfrmz8S6/xXwTdqFiwI6xBT3RJ6H6taLBZ/d8P/VX8Sk9M1Edvw7DoQOxH98wf
Zd2GF5Cge5A9cHPlzwIDAQAB
-----END PUBLIC KEY-----";

    /// The modulus of an RSA key, or the point of an elliptic-curve key.
    fn key_bytes(pem: &str) -> Result<Vec<u8>, &'static str> {
        let (_, key) = from_pem(pem.as_bytes())?;
        Ok(match key.kind() {
            DecodingKeyKind::RsaModulusExponent { n, .. } => n.clone(),
            DecodingKeyKind::SecretOrDer(point) => point.clone(),
        })
    }

    #[test]
    fn a_key_is_read_in_all_formats() {
        let rsa = KeyPair::from_pem(RSA_KEY).expect("an RSA key");
        let modulus = key_bytes(&rsa.public_key_pem()).expect("a public key");
        assert_eq!(modulus.len(), 256);
        let pkcs1 = pem::encode(&Pem::new("RSA PUBLIC KEY", rsa.public_key_raw()));
        assert_eq!(key_bytes(&pkcs1).as_ref(), Ok(&modulus));
        let certificate = include_str!("../../../../../../tests/data/tls/rsa.pem");
        assert_eq!(key_bytes(certificate).map(|modulus| modulus.len()), Ok(256));
        let certificate = include_str!("../../../../../../tests/data/tls/ec.pem");
        assert_eq!(key_bytes(certificate).map(|point| point.len()), Ok(65));
    }

    #[test]
    fn other_files_are_refused() {
        for text in ["", "text", RSA_KEY] {
            assert_eq!(key_bytes(text), Err(UNSUPPORTED));
        }
        assert!(key_bytes(RSA_1024).is_err_and(|error| error.contains("2048")));
    }
}
