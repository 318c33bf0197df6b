//! Pairs a private key with its certificate.

use std::sync::Arc;

use pkcs8::PrivateKeyInfoRef;
use pkcs8::der::{Decode, Encode};
use pkcs8::spki::SubjectPublicKeyInfoRef;
use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SigningKey, SingleCertAndKey};

use crate::algorithms::P521Key;
use crate::certificate::Certificate;
use crate::der::{Value, encode, tag};
use crate::source::Pem;

/// Checks that `key` belongs to the first certificate of `chain`.
pub fn certified_key(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<CertifiedKey, String> {
    let own = chain.first().and_then(|der| Certificate::parse(der)).ok_or("no certificate")?;
    own.check_key().map_err(|error| format!("the certificate {error}"))?;
    let key = add_public_key(&key, &own).unwrap_or(key);
    let key = any_supported_type(&key).ok().or_else(|| p521_key(&key)).ok_or(
        "unsupported private key; use RSA with 2048, 3072 or 4096 bits, P-256, P-384, P-521 or \
         Ed25519",
    )?;
    if key.public_key().as_deref() != Some(own.public_key()) {
        return Err("the private key does not belong to the certificate".to_owned());
    }
    Ok(CertifiedKey::new(chain, key))
}

/// Reads the certificate chain and the key that a TLS client presents.
pub fn client_identity(chain: &Pem, key: &Pem) -> Result<Arc<SingleCertAndKey>, String> {
    let certified = certified_key(chain.certificates()?, key.private_key(None)?);
    Ok(Arc::new(certified.map_err(|error| chain.error(error))?.into()))
}

/// Reads an ECPrivateKey (RFC 5915). A key for another curve will not match its certificate.
fn p521_key(key: &PrivateKeyDer<'_>) -> Option<Arc<dyn SigningKey>> {
    let wrapped = PrivateKeyInfoRef::try_from(key.secret_der());
    let der = wrapped.map_or(key.secret_der(), |info| info.private_key.as_bytes());
    let secret = *Value::parse(der)?.children()?.get(1)?;
    let key = p521::ecdsa::SigningKey::from_slice(secret.content).ok()?;
    Some(Arc::new(P521Key(key)))
}

/// Keys exported from Java key stores lack the public key, which the `ring` crate requires for
/// elliptic curves. This function adds the public key from the certificate. Returns `None` unless
/// `key` is an elliptic curve key in PKCS #8 format that lacks its public key.
fn add_public_key(
    key: &PrivateKeyDer<'_>,
    certificate: &Certificate<'_>,
) -> Option<PrivateKeyDer<'static>> {
    let PrivateKeyDer::Pkcs8(key) = key else { return None };
    let info = PrivateKeyInfoRef::try_from(key.secret_pkcs8_der()).ok()?;
    let spki = SubjectPublicKeyInfoRef::from_der(certificate.public_key()).ok()?;
    // An ECPrivateKey (RFC 5915) that contains only the version and the private key.
    let short = Value::parse(info.private_key.as_bytes())?;
    if short.tag != tag::SEQUENCE
        || short.children()?.len() != 2
        || spki.algorithm != info.algorithm
    {
        return None;
    }
    // A bit string starts with the number of unused bits in its last byte.
    let public_key = encode(tag::BIT_STRING, &[&[0], spki.subject_public_key.raw_bytes()]);
    let full = encode(tag::SEQUENCE, &[short.content, &encode(tag::explicit(1), &[&public_key])]);
    let version = encode(tag::INTEGER, &[&[0]]);
    let algorithm = info.algorithm.to_der().ok()?;
    let private_key = encode(tag::OCTET_STRING, &[&full]);
    Some(PrivateKeyDer::Pkcs8(encode(tag::SEQUENCE, &[&version, &algorithm, &private_key]).into()))
}
