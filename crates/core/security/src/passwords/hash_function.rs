//! The hash functions that other brokers apply to passwords.

use std::num::NonZeroU32;

use md5::Md5;
use ring::{digest, pbkdf2 as derivation};
use serde::Deserialize;
use sha2::{Digest, Sha224};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum HashFunction {
    Md5,
    /// SHA-1, under EMQX's name.
    Sha,
    Sha224,
    Sha256,
    Sha384,
    Sha512,
}

impl HashFunction {
    pub(crate) const ALL: [Self; 6] =
        [Self::Md5, Self::Sha, Self::Sha224, Self::Sha256, Self::Sha384, Self::Sha512];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Md5 => "md5",
            Self::Sha => "sha",
            Self::Sha224 => "sha224",
            Self::Sha256 => "sha256",
            Self::Sha384 => "sha384",
            Self::Sha512 => "sha512",
        }
    }

    pub(crate) fn output_bytes(self) -> usize {
        match self {
            Self::Md5 => 16,
            Self::Sha => 20,
            Self::Sha224 => 28,
            Self::Sha256 => 32,
            Self::Sha384 => 48,
            Self::Sha512 => 64,
        }
    }

    pub(crate) fn digest(self, data: &[u8]) -> Vec<u8> {
        let algorithm = match self {
            Self::Md5 => return Md5::digest(data).to_vec(),
            Self::Sha224 => return Sha224::digest(data).to_vec(),
            Self::Sha => &digest::SHA1_FOR_LEGACY_USE_ONLY,
            Self::Sha256 => &digest::SHA256,
            Self::Sha384 => &digest::SHA384,
            Self::Sha512 => &digest::SHA512,
        };
        digest::digest(algorithm, data).as_ref().to_vec()
    }

    /// Returns the first block of the derived key.
    pub(crate) fn pbkdf2(self, password: &[u8], salt: &[u8], iterations: NonZeroU32) -> Vec<u8> {
        let mut key = vec![0; self.output_bytes()];
        let mut derive = |mac| derivation::derive(mac, iterations, salt, password, &mut key);
        match self {
            Self::Sha => derive(derivation::PBKDF2_HMAC_SHA1),
            Self::Sha256 => derive(derivation::PBKDF2_HMAC_SHA256),
            Self::Sha384 => derive(derivation::PBKDF2_HMAC_SHA384),
            Self::Sha512 => derive(derivation::PBKDF2_HMAC_SHA512),
            Self::Md5 => pbkdf2::pbkdf2_hmac::<Md5>(password, salt, iterations.get(), &mut key),
            Self::Sha224 => {
                pbkdf2::pbkdf2_hmac::<Sha224>(password, salt, iterations.get(), &mut key);
            }
        }
        key
    }
}
