//! Password hashes of other brokers, so that users keep their passwords after an import. Sluice
//! itself hashes passwords with Argon2.
//!
//! ```text
//! $6$SALT$HASH                              Mosquitto: SHA-512 of the password and the salt
//! $7$ITERATIONS$SALT$HASH                   Mosquitto: PBKDF2 with SHA-512
//! $emqx-sha256$POSITION$SALT$HASH           EMQX: salted SHA-256; also sha512
//! $emqx-pbkdf2-sha256$ITERATIONS$SALT$HASH  EMQX: PBKDF2; also sha512
//! $2b$COST$…                                bcrypt (EMQX, TBMQ); also $2a$ and $2y$
//! ```
//!
//! Mosquitto encodes salt and hash in Base64. EMQX stores the salt as it is, and the hash in
//! hexadecimal. `POSITION` says where EMQX adds the salt to the password: `prefix`, `suffix` or
//! `disable` (the salt is ignored). `pbkdf2_hash.rs` describes the hashes of mosquitto-go-auth,
//! and `django.rs` those of Django.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use subtle::ConstantTimeEq;

use super::django::{self, ScryptHash};
use super::hash_function::HashFunction;
use super::pbkdf2_hash::{MIN_HASH_BYTES, Pbkdf2Hash};

/// Iterations of an imported PBKDF2 hash. Other password checks wait while one is computed, so
/// hashes with more are refused.
pub(crate) const IMPORTED_HASH_ITERATIONS: u32 = 1_000_000;
/// The same with SHA-256 or SHA-1, which most processors compute several times faster. Django 5.2
/// uses 1,000,000, and each release adds about a fifth.
const IMPORTED_FAST_HASH_ITERATIONS: u32 = 5_000_000;
/// The product of the parameters of an imported scrypt hash, which takes 256 MiB at this limit.
const IMPORTED_SCRYPT_COST: u32 = 1 << 21;
/// The cost of an imported bcrypt hash; each increment doubles the time. See
/// [`IMPORTED_HASH_ITERATIONS`].
const IMPORTED_HASH_COST: u32 = 14;

/// A parsed hash.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ImportedHash {
    /// The hash of a salt and the password.
    Digest {
        function: HashFunction,
        salt_is_first: bool,
        stored: SaltAndHash,
    },
    Pbkdf2(Pbkdf2Hash),
    /// A hash of mosquitto-go-auth does not say whether its salt is Base64, or only looks like it.
    EitherPbkdf2([Pbkdf2Hash; 2]),
    Bcrypt {
        cost: u32,
        /// The whole hash, including its prefix and cost.
        text: String,
        /// The input of bcrypt is the password's SHA-256, in hexadecimal.
        is_of_sha256: bool,
    },
    Scrypt(ScryptHash),
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SaltAndHash {
    salt: Vec<u8>,
    hash: Vec<u8>,
}

impl ImportedHash {
    /// Returns `None` if the text has none of the formats above.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        match [false, true].map(|is_raw| Pbkdf2Hash::of_go_auth(text.as_bytes(), is_raw)) {
            [Some(decoded), Some(raw)] if decoded == raw => return Some(Self::Pbkdf2(raw)),
            [Some(decoded), Some(raw)] => return Some(Self::EitherPbkdf2([decoded, raw])),
            _ => {}
        }
        let Some(fields) = text.strip_prefix('$') else { return Self::of_django(text) };
        let parts = split_fields(fields)?;
        let positive = |text: &str| text.parse().ok().filter(|number: &u32| *number > 0);
        let sha256 = HashFunction::Sha256;
        let sha512 = HashFunction::Sha512;
        let digest = |function, position, salt, hash| {
            let salt_is_first = position == "prefix";
            let salt = if position == "disable" { "" } else { salt };
            Some(Self::Digest {
                function,
                salt_is_first,
                stored: SaltAndHash::hexadecimal(salt, hash)?,
            })
        };
        let pbkdf2 = |function, iterations, SaltAndHash { salt, hash }| {
            Pbkdf2Hash::new(function, positive(iterations)?, salt, hash).map(Self::Pbkdf2)
        };
        match parts[..] {
            ["6", salt, hash] => {
                let stored = SaltAndHash::base64(salt, hash)?;
                Some(Self::Digest { function: sha512, salt_is_first: false, stored })
            }
            ["7", iterations, salt, hash] => {
                pbkdf2(sha512, iterations, SaltAndHash::base64(salt, hash)?)
            }
            ["emqx-sha256", position, salt, hash] => digest(sha256, position, salt, hash),
            ["emqx-sha512", position, salt, hash] => digest(sha512, position, salt, hash),
            ["emqx-pbkdf2-sha256", iterations, salt, hash] => {
                pbkdf2(sha256, iterations, SaltAndHash::hexadecimal(salt, hash)?)
            }
            ["emqx-pbkdf2-sha512", iterations, salt, hash] => {
                pbkdf2(sha512, iterations, SaltAndHash::hexadecimal(salt, hash)?)
            }
            ["2a" | "2b" | "2y", cost, hash] if hash.len() == BCRYPT_HASH_CHARACTERS => {
                Some(Self::Bcrypt {
                    cost: positive(cost)?,
                    text: text.to_owned(),
                    is_of_sha256: false,
                })
            }
            _ => None,
        }
    }

    /// Reads the hashes that [`django::in_common_form`] leaves as they are.
    fn of_django(text: &str) -> Option<Self> {
        let digest = |function, text: &str| {
            let (salt, hash) = text.split_once('$')?;
            let stored = SaltAndHash::hexadecimal(salt, hash)?;
            Some(Self::Digest { function, salt_is_first: true, stored })
        };
        match text.split_once('$')? {
            ("pbkdf2_sha1", rest) => django::pbkdf2(HashFunction::Sha, rest).map(Self::Pbkdf2),
            ("scrypt", rest) => ScryptHash::parse(rest).map(Self::Scrypt),
            ("md5", rest) => digest(HashFunction::Md5, rest),
            ("sha1", rest) => digest(HashFunction::Sha, rest),
            ("bcrypt_sha256", rest) if rest.starts_with("$2") => {
                let Self::Bcrypt { cost, text, .. } = Self::parse(rest)? else { return None };
                Some(Self::Bcrypt { cost, text, is_of_sha256: true })
            }
            _ => None,
        }
    }

    /// Whether a check can take a tenth of a second or more.
    pub(crate) fn is_costly(&self) -> bool {
        match self {
            Self::Digest { .. } => false,
            Self::Pbkdf2(hash) | Self::EitherPbkdf2([hash, _]) => hash.iterations.get() > 200_000,
            Self::Bcrypt { cost, .. } => *cost > 10,
            Self::Scrypt(_) => true,
        }
    }

    /// Whether `password` matches this hash. The comparison takes constant time.
    pub(crate) fn matches(&self, password: &[u8]) -> bool {
        match self {
            Self::Digest { function, salt_is_first, stored } => {
                let parts = match salt_is_first {
                    true => [&stored.salt, password],
                    false => [password, &stored.salt],
                };
                stored.matches(&function.digest(&parts.concat()))
            }
            Self::Pbkdf2(hash) => hash.matches(password),
            Self::EitherPbkdf2(hashes) => hashes.iter().any(|hash| hash.matches(password)),
            Self::Bcrypt { text, is_of_sha256: true, .. } => {
                let digest = base16ct::lower::encode_string(&HashFunction::Sha256.digest(password));
                bcrypt::verify(digest, text).unwrap_or(false)
            }
            Self::Bcrypt { text, .. } => bcrypt::verify(password, text).unwrap_or(false),
            Self::Scrypt(hash) => hash.matches(password),
        }
    }

    /// Returns an error message if checking a password against this hash would be too expensive.
    pub(crate) fn cost_error(&self) -> Option<String> {
        let (name, cost, max) = match self {
            Self::Digest { .. } => return None,
            Self::Pbkdf2(hash)
                if matches!(hash.function, HashFunction::Sha256 | HashFunction::Sha) =>
            {
                ("iterations", hash.iterations.get(), IMPORTED_FAST_HASH_ITERATIONS)
            }
            Self::Pbkdf2(hash) | Self::EitherPbkdf2([hash, _]) => {
                ("iterations", hash.iterations.get(), IMPORTED_HASH_ITERATIONS)
            }
            Self::Bcrypt { cost, .. } => ("cost", *cost, IMPORTED_HASH_COST),
            Self::Scrypt(hash) => ("N*r*p", hash.cost(), IMPORTED_SCRYPT_COST),
        };
        let text =
            format!("the password hash is too expensive: {name}={cost}, the maximum is {max}");
        (cost > max).then_some(text)
    }
}

/// Returns a hash of mosquitto-go-auth in the form in which a credential stores it, or `None` if it
/// has none of the plugin's formats. mosquitto-auth-plug can also be built for Django's PBKDF2.
pub fn go_auth_hash(text: &str, salt_is_utf8: bool) -> Option<String> {
    match Pbkdf2Hash::of_go_auth(text.as_bytes(), salt_is_utf8) {
        Some(hash) => Some(hash.to_string()),
        None if text.starts_with("pbkdf2_") => Some(text.into()),
        None => (text.starts_with("$2") || text.starts_with("$argon2id$")).then(|| text.into()),
    }
}

/// Splits a hash at each `$`, except within the salt of an EMQX hash. That salt is not encoded, and
/// can be any text if the user was imported into EMQX.
fn split_fields(text: &str) -> Option<Vec<&str>> {
    if !text.starts_with("emqx-") {
        return Some(text.split('$').collect());
    }
    let (rest, hash) = text.rsplit_once('$')?;
    Some(rest.splitn(3, '$').chain([hash]).collect())
}

/// Combined length of the salt and the digest in a bcrypt string.
const BCRYPT_HASH_CHARACTERS: usize = 53;

impl SaltAndHash {
    fn base64(salt: &str, hash: &str) -> Option<Self> {
        let decode = |text| BASE64_STANDARD.decode(text).ok();
        Self { salt: decode(salt)?, hash: decode(hash)? }.if_long_enough()
    }

    fn hexadecimal(salt: &str, hash: &str) -> Option<Self> {
        Self { salt: salt.into(), hash: base16ct::mixed::decode_vec(hash).ok()? }.if_long_enough()
    }

    fn if_long_enough(self) -> Option<Self> {
        (self.hash.len() >= MIN_HASH_BYTES).then_some(self)
    }

    fn matches(&self, computed: &[u8]) -> bool {
        computed.get(..self.hash.len()).is_some_and(|computed| computed.ct_eq(&self.hash).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Created by `mosquitto_passwd` for `s3cret`, with `-H sha512` and with its default.
    const SHA512: &str = "$6$yulyF19+XD1cio1C$2mE++v2mXfjxdsxWFazDQ+l/xVTM656GjjYnbaMGvNLqeIWdF0V58HRtV4/fXDtr\
        j7F7LVquiYvjFFC0Y5+bFA==";
    const PBKDF2: &str = "$7$101$ghD3wVkMQditaXk2$WXlDZwQv8I81Y69WCoECgP7UJihotHkrzz5riji6TUSlux9LY5psAaL/MLmK\
        SQchovl4VmCZh2+39UGCK7wKbg==";

    /// Created with the algorithms of EMQX, and with bcrypt, for the same password.
    const OTHER_HASHES: [&str; 4] = [
        "$emqx-sha256$suffix$5f2ab4c69d0e1837a6b5c4d3e2f10987$ac62795fa7cbef5a5ab8b77dd16c4cd\
        067b2fd153f1023380c186e87bfcf60c4",
        "$emqx-sha512$prefix$5f2ab4c69d0e1837a6b5c4d3e2f10987$ff8869fcfa8e4d99f7f799feb03cb6e\
        36d710fb1f56e9ca8432b91b743e197c61804c7e41fd110e00ef47b778a558ef30ae06daaad1dea3d586\
        296c7ee8d5ca7",
        "$emqx-pbkdf2-sha256$1000$5f2ab4c69d0e1837a6b5c4d3e2f10987$29c439e02aced788507498d350\
        733bb1f298c51e",
        "$2b$04$abcdefghijklmnopqrstuuLZYjhNQAOdpbzt4WxWlUHjv1wsyH5DG",
    ];

    #[test]
    fn passwords_of_other_brokers_are_verified() {
        for text in [SHA512, PBKDF2].into_iter().chain(OTHER_HASHES) {
            let hash = ImportedHash::parse(text).expect("the format is known");
            assert!(hash.matches(b"s3cret"), "{text}");
            assert!(!hash.matches(b"s3cre"), "{text}");
            assert_eq!(hash.cost_error(), None);
        }
    }

    #[test]
    fn an_emqx_salt_can_contain_dollar_signs() {
        for text in [
            "$emqx-sha256$suffix$a$b$\
            5342ef42411610154af26d1699d02bfc8740c05b63ee2013a82e0b948cdfeac6",
            "$emqx-pbkdf2-sha256$1000$$a$$\
            dff617d0a7cb5233d659b8b62ecaafed9a21559cf4a5287ae9d4a56e6f5af134",
        ] {
            let hash = ImportedHash::parse(text).expect("the format is known");
            assert!(hash.matches(b"s3cret"), "{text}");
            assert!(!hash.matches(b"s3cre"), "{text}");
        }
    }

    /// A user that was imported into EMQX can have a salt although salting is disabled.
    #[test]
    fn a_disabled_emqx_salt_is_ignored() {
        let digest = "1ec1c26b50d5d3c58d9583181af8076655fe00756bf7285940ba3670f99fcba0";
        for salt in ["", "unused"] {
            let text = format!("$emqx-sha256$disable${salt}${digest}");
            let hash = ImportedHash::parse(&text).expect("the format is known");
            assert!(hash.matches(b"s3cret"), "{text}");
            assert!(!hash.matches(b"s3cre"), "{text}");
        }
    }

    #[test]
    fn invalid_and_expensive_hashes_are_refused() {
        let argon2 = "$argon2id$v=19$m=64,t=1,p=1$c2FsdHNhbHQ$aGFzaA";
        let short = "$6$c2FsdA==$aGFzaA==";
        for text in ["", "$6$", "$7$0$c2FsdA==$", argon2, short, &SHA512.replace("$6$", "$7$")] {
            assert_eq!(ImportedHash::parse(text), None, "{text}");
        }
        let expensive = PBKDF2.replace("$101$", "$4000000000$");
        let error = ImportedHash::parse(&expensive).and_then(|hash| hash.cost_error());
        assert!(error.is_some_and(|error| error.contains("iterations=4000000000")));
    }
}
