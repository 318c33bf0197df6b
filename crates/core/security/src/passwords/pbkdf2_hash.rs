//! PBKDF2 hashes, and the two forms in which mosquitto-go-auth writes them:
//!
//! ```text
//! PBKDF2$sha512$ITERATIONS$SALT$HASH               also sha256
//! $pbkdf2-sha512$i=ITERATIONS,l=LENGTH$SALT$HASH
//! ```
//!
//! The hash is in Base64. A setting of the plugin says whether the salt is, too.

use std::fmt;
use std::num::NonZeroU32;

use base64::Engine;
use base64::prelude::{BASE64_STANDARD, BASE64_STANDARD_NO_PAD};
use subtle::ConstantTimeEq;

use super::hash_function::HashFunction;

/// Shorter hashes are rejected, because a wrong password could match them by chance.
pub(crate) const MIN_HASH_BYTES: usize = 16;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Pbkdf2Hash {
    pub(crate) function: HashFunction,
    pub(crate) iterations: NonZeroU32,
    salt: Vec<u8>,
    hash: Vec<u8>,
}

impl Pbkdf2Hash {
    pub(crate) fn new(
        function: HashFunction,
        iterations: u32,
        salt: Vec<u8>,
        mut hash: Vec<u8>,
    ) -> Option<Self> {
        // The first block proves the password. Each further one would take as long again.
        hash.truncate(function.output_bytes());
        let iterations = NonZeroU32::new(iterations)?;
        (hash.len() >= MIN_HASH_BYTES).then_some(Self { function, iterations, salt, hash })
    }

    /// A salt that is not valid Base64 is always taken as it is. It can contain any bytes.
    pub(crate) fn of_go_auth(text: &[u8], salt_is_raw: bool) -> Option<Self> {
        let fields: Vec<&[u8]> = text.splitn(6, |byte| *byte == b'$').collect();
        let (name, iterations, salt, hash, base64) = match fields[..] {
            [b"PBKDF2", name, iterations, salt, hash] => {
                (name, iterations, salt, hash, &BASE64_STANDARD)
            }
            [b"", name, options, salt, hash] => {
                let mut options = options.split(|byte| *byte == b',');
                let iterations = options.find_map(|option| option.strip_prefix(b"i="))?;
                (name.strip_prefix(b"pbkdf2-")?, iterations, salt, hash, &BASE64_STANDARD_NO_PAD)
            }
            _ => return None,
        };
        let function = HashFunction::ALL.into_iter().find(|one| one.name().as_bytes() == name)?;
        let iterations = std::str::from_utf8(iterations).ok()?.parse().ok()?;
        let salt = base64.decode(salt).ok().filter(|_| !salt_is_raw).unwrap_or_else(|| salt.into());
        Self::new(function, iterations, salt, base64.decode(hash).ok()?)
    }

    /// Compares only as many bytes as are stored, because a shorter key is a prefix of a longer one.
    pub(crate) fn matches(&self, password: &[u8]) -> bool {
        let key = self.function.pbkdf2(password, &self.salt, self.iterations);
        key[..self.hash.len()].ct_eq(&self.hash).into()
    }
}

/// Prefers the forms of Mosquitto and EMQX.
impl fmt::Display for Pbkdf2Hash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let iterations = self.iterations;
        let [salt, hash] = [&self.salt, &self.hash].map(|bytes| BASE64_STANDARD.encode(bytes));
        match (self.function, std::str::from_utf8(&self.salt)) {
            (HashFunction::Sha512, _) => write!(f, "$7${iterations}${salt}${hash}"),
            (HashFunction::Sha256, Ok(salt)) => {
                let hash = base16ct::lower::encode_string(&self.hash);
                write!(f, "$emqx-pbkdf2-sha256${iterations}${salt}${hash}")
            }
            (function, _) => write!(f, "PBKDF2${}${iterations}${salt}${hash}", function.name()),
        }
    }
}
