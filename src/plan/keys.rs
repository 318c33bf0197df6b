//! Ed25519 keys in the formats of `openssl genpkey -algorithm ed25519`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::signature::{Ed25519KeyPair, KeyPair};

use super::PlanError;

/// The DER bytes before the 32 bytes of a public key (RFC 8410 section 4).
const PUBLIC_PREFIX: [u8; 12] =
    [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];
/// The DER bytes before the 32 bytes of a private key (RFC 8410 section 7, version 1).
const PRIVATE_PREFIX: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublicKey(pub(super) [u8; 32]);

pub struct PrivateKey(pub(super) Ed25519KeyPair);

impl PublicKey {
    /// Parses a key in PEM format, or the base64 encoding of its DER format or of its 32 bytes.
    pub fn parse(text: &str) -> Result<Self, PlanError> {
        key_bytes(text, &PUBLIC_PREFIX).map(PublicKey)
    }

    /// The 32 bytes of the key in base64.
    pub fn text(&self) -> String {
        STANDARD.encode(self.0)
    }
}

impl PrivateKey {
    /// Parses a key in PEM format (PKCS #8), or the base64 encoding of its DER format or of its 32
    /// bytes.
    pub fn parse(text: &str) -> Result<Self, PlanError> {
        let seed = key_bytes(text, &PRIVATE_PREFIX)?;
        let key = Ed25519KeyPair::from_seed_unchecked(&seed);
        key.map(PrivateKey).map_err(|error| PlanError::InvalidKey(error.to_string()))
    }

    pub fn public(&self) -> PublicKey {
        let key = self.0.public_key().as_ref();
        PublicKey(key.try_into().expect("an Ed25519 key has 32 bytes"))
    }
}

/// Decodes PEM or base64, and removes the DER prefix if there is one.
fn key_bytes(text: &str, prefix: &[u8]) -> Result<[u8; 32], PlanError> {
    let lines = text.lines().filter(|line| !line.starts_with("-----"));
    let base64: String = lines.flat_map(str::chars).filter(|c| !c.is_whitespace()).collect();
    let bytes =
        STANDARD.decode(base64).map_err(|error| PlanError::InvalidKey(error.to_string()))?;
    let key = bytes.strip_prefix(prefix).unwrap_or(&bytes);
    key.try_into().map_err(|_| PlanError::InvalidKey("expected 32 bytes".into()))
}
