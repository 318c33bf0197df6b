//! The password hashes of Django. Its salts are text, and contain no `$`.
//!
//! ```text
//! pbkdf2_sha256$ITERATIONS$SALT$HASH   also pbkdf2_sha1; the hash is in Base64
//! argon2$argon2id$…                    a PHC string after the name
//! bcrypt$$2b$…                         also bcrypt_sha256, which hashes the password first
//! scrypt$N$SALT$R$P$HASH               the hash is in Base64
//! md5$SALT$HASH                        also sha1; the hash is hexadecimal
//! ```

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use subtle::ConstantTimeEq;

use super::hash_function::HashFunction;
use super::pbkdf2_hash::{MIN_HASH_BYTES, Pbkdf2Hash};

/// Returns the same hash in the form of another broker, if there is one, or else the text unchanged.
/// Such hashes are stored and verified only in that form, also by nodes of release 0.3.0.
pub(crate) fn in_common_form(text: &str) -> String {
    let converted = match text.split_once('$') {
        Some(("pbkdf2_sha256", rest)) => {
            pbkdf2(HashFunction::Sha256, rest).map(|it| it.to_string())
        }
        Some(("argon2", rest)) if rest.starts_with("argon2") => Some(format!("${rest}")),
        Some(("bcrypt", rest)) if rest.starts_with("$2") => Some(rest.to_owned()),
        Some(_) | None => None,
    };
    converted.unwrap_or_else(|| text.to_owned())
}

/// Reads the text after the name of the algorithm.
pub(super) fn pbkdf2(function: HashFunction, text: &str) -> Option<Pbkdf2Hash> {
    let [iterations, salt, hash] = text.split('$').collect::<Vec<_>>()[..] else { return None };
    let hash = BASE64_STANDARD.decode(hash).ok()?;
    Pbkdf2Hash::new(function, iterations.parse().ok()?, salt.into(), hash)
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ScryptHash {
    n: u32,
    r: u32,
    p: u32,
    salt: String,
    hash: Vec<u8>,
}

impl ScryptHash {
    /// Reads the text after the name of the algorithm.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let [n, salt, r, p, hash] = text.split('$').collect::<Vec<_>>()[..] else { return None };
        let [n, r, p] = [n, r, p].map(|text| text.parse().ok().filter(|number: &u32| *number > 0));
        let n = n.filter(|n| n.is_power_of_two() && *n > 1)?;
        let hash = BASE64_STANDARD.decode(hash).ok();
        let hash = hash.filter(|hash| (MIN_HASH_BYTES..=64).contains(&hash.len()))?;
        Some(Self { n, r: r?, p: p?, salt: salt.into(), hash })
    }

    /// A check fills 128 bytes for each unit, and hashes a few blocks for each of `r` and `p`.
    pub(super) fn cost(&self) -> u32 {
        self.n.max(16).saturating_mul(self.r).saturating_mul(self.p)
    }

    pub(super) fn matches(&self, password: &[u8]) -> bool {
        let mut key = vec![0; self.hash.len()];
        scrypt::Params::new(self.n.ilog2() as u8, self.r, self.p).is_ok_and(|params| {
            scrypt::scrypt(password, self.salt.as_bytes(), &params, &mut key).is_ok()
        }) && key.ct_eq(&self.hash).into()
    }
}
