//! Recognizes the password hash in a row.

use sluice_databases::Driver;
use subtle::ConstantTimeEq;

use super::config::{Config, ConventionName, HashName, SaltEncoding, SaltPosition};
use crate::passwords::django::in_common_form;
use crate::passwords::hash_function::HashFunction;
use crate::passwords::hashing::hash_error;
use crate::passwords::imported_hashes::ImportedHash;
use crate::passwords::pbkdf2_hash::Pbkdf2Hash;

const MALFORMED: &str = "the password hash is malformed, or does not fit the setting `hash`";

pub(super) enum RowHash {
    /// Takes microseconds, so it needs neither the hashing threads nor a fast login.
    Cheap(CheapHash),
    /// In a format of stored credentials, and within their limits of cost.
    Slow(String),
    /// An older scheme of pgcrypto's `crypt()`, which only PostgreSQL can check.
    Crypt(String),
}

pub(super) struct CheapHash {
    /// The texts before and after the password.
    salts: [Vec<u8>; 2],
    /// Each is applied to the result of the previous one.
    functions: Vec<HashFunction>,
    hash: Vec<u8>,
}

impl CheapHash {
    pub(super) fn matches(&self, password: &[u8]) -> bool {
        let salted = [&self.salts[0], password, &self.salts[1]].concat();
        let hash = self.functions.iter().fold(salted, |data, function| function.digest(&data));
        hash.ct_eq(&self.hash).into()
    }
}

impl RowHash {
    /// The error says why no password can match.
    pub(super) fn parse(
        hash: &[u8],
        salt: &[u8],
        config: &Config,
        driver: Driver,
    ) -> Result<Self, String> {
        // MySQL pads a BINARY column with zeros.
        let padding = hash.iter().rev().take_while(|byte| **byte == 0).count();
        let hash = &hash[..hash.len() - padding];
        if hash.is_empty() {
            return Err("the password hash is null or empty".into());
        }
        let salts = match config.salt_position {
            SaltPosition::Prefix => [salt.to_vec(), Vec::new()],
            SaltPosition::Suffix => [Vec::new(), salt.to_vec()],
            SaltPosition::Disable => Default::default(),
        };
        let parsed = match config.hash {
            HashName::Plain => {
                Some(Self::Cheap(CheapHash { salts, functions: Vec::new(), hash: hash.into() }))
            }
            HashName::Md5 => Self::digest(hash, &[HashFunction::Md5], salts),
            HashName::Sha => Self::digest(hash, &[HashFunction::Sha], salts),
            HashName::Sha256 => Self::digest(hash, &[HashFunction::Sha256], salts),
            HashName::Sha512 => Self::digest(hash, &[HashFunction::Sha512], salts),
            HashName::Pbkdf2 => base16ct::mixed::decode_vec(hash).ok().and_then(|hash| {
                let (function, iterations) = config.pbkdf2();
                let hash = Pbkdf2Hash::new(function, iterations, salt.into(), hash)?;
                Some(Self::Slow(hash.to_string()))
            }),
            HashName::Auto if config.convention == ConventionName::Vernemq => {
                Self::of_sql_function(hash, driver).or_else(|| Self::with_prefix(hash, config))
            }
            HashName::Auto | HashName::Bcrypt => Self::with_prefix(hash, config),
        };
        match parsed.ok_or(MALFORMED)? {
            Self::Slow(text) => hash_error(&text).map_or(Ok(Self::Slow(text)), Err),
            other @ (Self::Cheap(_) | Self::Crypt(_)) => Ok(other),
        }
    }

    fn digest(hex: &[u8], functions: &[HashFunction], salts: [Vec<u8>; 2]) -> Option<Self> {
        let hash = base16ct::mixed::decode_vec(hex).ok()?;
        (hash.len() == functions.last()?.output_bytes())
            .then(|| Self::Cheap(CheapHash { salts, functions: functions.into(), hash }))
    }

    /// Reads a hash that begins with the name of its format.
    fn with_prefix(hash: &[u8], config: &Config) -> Option<Self> {
        // MySQL's PASSWORD() applies SHA-1 twice.
        if let Some(hex) = hash.strip_prefix(b"*") {
            return Self::digest(hex, &[HashFunction::Sha; 2], Default::default());
        }
        let text = match Pbkdf2Hash::of_go_auth(hash, config.salt_encoding == SaltEncoding::Utf8) {
            Some(hash) => hash.to_string(),
            None => Some(in_common_form(str::from_utf8(hash).ok()?))
                .filter(|text| text.starts_with('$') || ImportedHash::parse(text).is_some())?,
        };
        Some(Self::Slow(text))
    }

    /// VerneMQ lets the database hash the password, with `crypt()`, `MD5()`, `SHA1()` or `SHA2()`.
    fn of_sql_function(hash: &[u8], driver: Driver) -> Option<Self> {
        let is_crypt = |text: &[u8]| {
            text.iter().all(|byte| byte.is_ascii_alphanumeric() || b"./$".contains(byte))
        };
        let is_crypt = match hash {
            [b'$', b'1', b'$', md5 @ ..] => is_crypt(md5),
            [b'_', extended_des @ ..] => extended_des.len() == 19 && is_crypt(extended_des),
            des => des.len() == 13 && !des.contains(&b'$') && is_crypt(des),
        };
        if is_crypt && driver == Driver::Postgresql {
            return String::from_utf8(hash.into()).ok().map(Self::Crypt);
        }
        let unsalted = |function| Self::digest(hash, &[function], Default::default());
        HashFunction::ALL.into_iter().find_map(unsalted)
    }
}
