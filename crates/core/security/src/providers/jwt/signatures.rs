//! Signs and verifies JSON Web Tokens. `jsonwebtoken` needs a cryptography provider; this one is
//! based on ring, which Sluice also uses for TLS.

use jsonwebtoken::crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{ErrorKind, Result};
use jsonwebtoken::signature::{Error, Signer, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind, EncodingKey};
use ring::hmac;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P384_SHA384_FIXED, ED25519, RSA_PKCS1_2048_8192_SHA256,
    RSA_PKCS1_2048_8192_SHA384, RSA_PKCS1_2048_8192_SHA512, RSA_PSS_2048_8192_SHA256,
    RSA_PSS_2048_8192_SHA384, RSA_PSS_2048_8192_SHA512, RsaParameters, RsaPublicKeyComponents,
    UnparsedPublicKey, VerificationAlgorithm,
};

static RING: CryptoProvider = CryptoProvider {
    signer_factory: signer,
    verifier_factory: verifier,
    key_utils: KeyUtils::new_unimplemented(),
};

/// Makes `jsonwebtoken` use ring in this process.
pub(crate) fn use_ring() {
    // An error means that a provider is already installed.
    RING.install_default().ok();
}

/// Supports only HMAC, because Sluice signs its own tokens with a shared secret.
fn signer(algorithm: &Algorithm, key: &EncodingKey) -> Result<Box<dyn JwtSigner>> {
    let hash = hmac_algorithm(*algorithm).filter(|_| key.family().algorithms().contains(algorithm));
    let hash = hash.ok_or(ErrorKind::InvalidKeyFormat)?;
    Ok(Box::new(HmacKey { algorithm: *algorithm, key: hmac::Key::new(hash, key.as_bytes()) }))
}

fn verifier(algorithm: &Algorithm, key: &DecodingKey) -> Result<Box<dyn JwtVerifier>> {
    // A public key must never be mistaken for a shared secret.
    if !key.family().algorithms().contains(algorithm) {
        return Err(ErrorKind::InvalidKeyFormat.into());
    }
    Ok(match hmac_algorithm(*algorithm) {
        Some(hash) => {
            let key = hmac::Key::new(hash, key.try_get_as_bytes()?);
            Box::new(HmacKey { algorithm: *algorithm, key })
        }
        None => Box::new(SignatureVerifier { algorithm: *algorithm, key: key.clone() }),
    })
}

/// Returns the HMAC algorithm, or `None` if `algorithm` uses a public key instead of a shared
/// secret.
fn hmac_algorithm(algorithm: Algorithm) -> Option<hmac::Algorithm> {
    match algorithm {
        Algorithm::HS256 => Some(hmac::HMAC_SHA256),
        Algorithm::HS384 => Some(hmac::HMAC_SHA384),
        Algorithm::HS512 => Some(hmac::HMAC_SHA512),
        _ => None,
    }
}

struct HmacKey {
    algorithm: Algorithm,
    key: hmac::Key,
}

impl Signer<Vec<u8>> for HmacKey {
    fn try_sign(&self, message: &[u8]) -> std::result::Result<Vec<u8>, Error> {
        Ok(hmac::sign(&self.key, message).as_ref().to_vec())
    }
}

impl JwtSigner for HmacKey {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

impl Verifier<Vec<u8>> for HmacKey {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> std::result::Result<(), Error> {
        hmac::verify(&self.key, message, signature).map_err(|_| Error::new())
    }
}

impl JwtVerifier for HmacKey {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

struct SignatureVerifier {
    algorithm: Algorithm,
    key: DecodingKey,
}

impl Verifier<Vec<u8>> for SignatureVerifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> std::result::Result<(), Error> {
        let rsa = |parameters: &'static RsaParameters| match self.key.kind() {
            DecodingKeyKind::RsaModulusExponent { n, e } => {
                let n = without_leading_zeros(n);
                let e = without_leading_zeros(e);
                RsaPublicKeyComponents { n, e }.verify(parameters, message, signature)
            }
            DecodingKeyKind::SecretOrDer(der) => {
                UnparsedPublicKey::new(parameters, der).verify(message, signature)
            }
        };
        let curve = |algorithm: &'static dyn VerificationAlgorithm| {
            let point = self.key.try_get_as_bytes().map_err(|_| ring::error::Unspecified)?;
            UnparsedPublicKey::new(algorithm, point).verify(message, signature)
        };
        let verified = match self.algorithm {
            Algorithm::RS256 => rsa(&RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => rsa(&RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => rsa(&RSA_PKCS1_2048_8192_SHA512),
            Algorithm::PS256 => rsa(&RSA_PSS_2048_8192_SHA256),
            Algorithm::PS384 => rsa(&RSA_PSS_2048_8192_SHA384),
            Algorithm::PS512 => rsa(&RSA_PSS_2048_8192_SHA512),
            Algorithm::ES256 => curve(&ECDSA_P256_SHA256_FIXED),
            Algorithm::ES384 => curve(&ECDSA_P384_SHA384_FIXED),
            Algorithm::EdDSA => curve(&ED25519),
            _ => Err(ring::error::Unspecified),
        };
        verified.map_err(|_| Error::new())
    }
}

impl JwtVerifier for SignatureVerifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

/// Some issuers encode the RSA modulus as a signed number, with a leading zero byte. ring rejects
/// such a modulus.
fn without_leading_zeros(number: &[u8]) -> &[u8] {
    let zeros = number.iter().take_while(|byte| **byte == 0).count();
    &number[zeros..]
}

#[cfg(test)]
mod tests {
    use jsonwebtoken::AlgorithmFamily;
    use jsonwebtoken::crypto::rust_crypto::DEFAULT_PROVIDER as OTHER_LIBRARY;
    use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519};

    use super::*;

    fn keys(algorithm: Algorithm) -> (EncodingKey, DecodingKey) {
        let generate = |kind| KeyPair::generate_for(kind).expect("a new key");
        let key_pair = match algorithm {
            Algorithm::ES256 => generate(&PKCS_ECDSA_P256_SHA256),
            Algorithm::ES384 => generate(&PKCS_ECDSA_P384_SHA384),
            Algorithm::EdDSA => generate(&PKCS_ED25519),
            Algorithm::HS256 | Algorithm::HS384 | Algorithm::HS512 => {
                let secret = crate::random::<32>();
                let key = (EncodingKey::from_secret(&secret), DecodingKey::from_secret(&secret));
                return (key.0.expect("a secret"), key.1.expect("a secret"));
            }
            _ => {
                let pem = include_str!("../../../../../../tests/data/tls/rsa_pkcs8.key");
                let public = KeyPair::from_pem(pem).expect("an RSA key");
                let private = EncodingKey::from_rsa_pem(pem.as_bytes()).expect("an RSA key");
                return (private, DecodingKey::from_rsa_der(public.public_key_raw()));
            }
        };
        let (private, public) = (key_pair.serialize_der(), key_pair.public_key_raw());
        if algorithm == Algorithm::EdDSA {
            (EncodingKey::from_ed_der(&private), DecodingKey::from_ed_der(public))
        } else {
            (EncodingKey::from_ec_der(&private), DecodingKey::from_ec_der(public))
        }
    }

    /// ring accepts the signatures of another library, but only with the right key, message and
    /// algorithm.
    #[test]
    fn signatures_of_all_algorithms_are_verified() {
        let families =
            [AlgorithmFamily::Hmac, AlgorithmFamily::Rsa, AlgorithmFamily::Ec, AlgorithmFamily::Ed];
        let algorithms = families.iter().flat_map(AlgorithmFamily::algorithms).copied();
        let algorithms: Vec<Algorithm> = algorithms.collect();
        for &algorithm in &algorithms {
            let (private, public) = keys(algorithm);
            let signer = (OTHER_LIBRARY.signer_factory)(&algorithm, &private).expect("a signer");
            let signature = signer.sign(b"message");
            let verify = |algorithm: Algorithm, key: &DecodingKey, message: &[u8]| {
                verifier(&algorithm, key).is_ok_and(|key| key.verify(message, &signature).is_ok())
            };
            assert!(verify(algorithm, &public, b"message"), "{algorithm:?}");
            assert!(!verify(algorithm, &public, b"massage"), "{algorithm:?}");
            for &other in algorithms.iter().filter(|other| **other != algorithm) {
                assert!(!verify(other, &public, b"message"), "{algorithm:?} as {other:?}");
                assert!(
                    !verify(algorithm, &keys(other).1, b"message")
                        || both_use_rsa(algorithm, other)
                );
            }
        }
    }

    /// `keys` returns the same key for all RSA algorithms, so the key of another RSA algorithm is
    /// not a wrong key.
    fn both_use_rsa(algorithm: Algorithm, other: Algorithm) -> bool {
        let rsa = AlgorithmFamily::Rsa;
        rsa.algorithms().contains(&algorithm) && rsa.algorithms().contains(&other)
    }
}
