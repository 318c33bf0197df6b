//! The server's side of SCRAM-SHA-256 and SCRAM-SHA-512 (RFC 5802, 7677). An exchange has two round
//! trips. In the second one, client and server authenticate each other. User names and passwords
//! are compared byte by byte, without SASLprep.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit, Mac};
use sha2::{Digest, Sha256, Sha512};
use subtle::ConstantTimeEq;

use crate::credentials::credential::{Credential, CredentialValue, Scram, ScramHash, random};
use crate::credentials::identity::ScramLogin;

/// The minimum iteration count in RFC 7677.
const ITERATIONS: u32 = 4096;
const SALT_BYTES: usize = 16;
/// The number of random bytes that the server adds to the client's nonce.
const SERVER_NONCE_BYTES: usize = 18;
/// The longest message that a client may send.
const MAX_MESSAGE_BYTES: usize = 4096;

impl Scram {
    /// Derives the keys from a password. This computes thousands of hashes, so it must not run on a
    /// Tokio worker thread.
    pub(crate) fn with_password(self, password: &str) -> Self {
        let hash = self.hash;
        let salt = random::<SALT_BYTES>().to_vec();
        let salted = hash.pbkdf2(password.as_bytes(), &salt, ITERATIONS);
        Self {
            stored_key: hash.digest(&hash.hmac(&salted, b"Client Key")),
            server_key: hash.hmac(&salted, b"Server Key"),
            salt,
            iterations: ITERATIONS,
            ..self
        }
    }

    /// Whether the keys were derived from this password. As slow as [`Self::with_password`].
    pub(crate) fn matches_password(&self, password: &str) -> bool {
        let salted = self.hash.pbkdf2(password.as_bytes(), &self.salt, self.iterations);
        self.hash.hmac(&salted, b"Server Key") == self.server_key
    }
}

/// The state of an exchange after the first round trip.
#[derive(Debug)]
pub struct ScramExchange {
    pub(crate) login: ScramLogin,
    /// `None`: the user is unknown. The exchange still continues to the end, so that the client
    /// cannot find out which user names exist.
    credential: Option<Arc<Credential>>,
    /// The GS2 header, with which the client's first message begins: `n,,` or `y,,`.
    header: String,
    /// The rest of that message (`client-first-message-bare` in RFC 5802).
    client_first_bare: String,
    server_first: String,
    nonce: String,
}

/// The parsed first message of the client.
#[derive(Debug)]
pub(crate) struct ClientFirst<'m> {
    header: &'m str,
    bare: &'m str,
    pub(crate) username: String,
    nonce: &'m str,
}

impl<'m> ClientFirst<'m> {
    pub(crate) fn parse(message: &'m [u8]) -> Option<Self> {
        let text =
            std::str::from_utf8(message).ok().filter(|text| text.len() <= MAX_MESSAGE_BYTES)?;
        // Channel binding and authorization identities are not supported.
        let bare = text.strip_prefix("n,,").or_else(|| text.strip_prefix("y,,"))?;
        let header = &text[..text.len() - bare.len()];
        let mut parts = bare.split(',');
        let name = parts.next()?.strip_prefix("n=")?;
        let nonce = parts.next()?.strip_prefix("r=").filter(|nonce| !nonce.is_empty())?;
        let username = unescape(name)?;
        Some(Self { header, bare, username, nonce })
    }
}

/// Decodes `=2C` and `=3D` in a user name. NUL temporarily stands for a decoded `=`, so that any
/// other `=` can be rejected.
fn unescape(name: &str) -> Option<String> {
    let plain = name.replace("=2C", ",").replace("=3D", "\0");
    (!plain.contains('=') && !name.is_empty() && !name.contains('\0'))
        .then(|| plain.replace('\0', "="))
}

impl ScramExchange {
    /// Starts the exchange. The salt of an unknown user is derived from `secret`, so that repeated
    /// attempts get the same salt, as they do for a known user.
    pub(crate) fn begin(
        hash: ScramHash,
        first: &ClientFirst<'_>,
        credential: Option<Arc<Credential>>,
        secret: &[u8],
    ) -> Self {
        let nonce = format!("{}{}", first.nonce, STANDARD.encode(random::<SERVER_NONCE_BYTES>()));
        let known = credential.as_deref().and_then(scram_of);
        let (salt, iterations) = match known {
            Some(scram) => (STANDARD.encode(&scram.salt), scram.iterations),
            None => {
                // Derive a separate key: `secret` also signs administrators' tokens, so it must
                // never sign text that a client chooses.
                let salt_key = hash.hmac(secret, b"SCRAM salts");
                let derived = hash.hmac(&salt_key, first.username.as_bytes());
                (STANDARD.encode(&derived[..SALT_BYTES]), ITERATIONS)
            }
        };
        Self {
            login: ScramLogin { hash, username: first.username.clone() },
            credential,
            header: first.header.to_owned(),
            client_first_bare: first.bare.to_owned(),
            server_first: format!("r={nonce},s={salt},i={iterations}"),
            nonce,
        }
    }

    /// Returns the server's first message.
    pub fn challenge(&self) -> &[u8] {
        self.server_first.as_bytes()
    }

    /// Checks the client's final message. Returns the credential, and the message that
    /// authenticates the server.
    pub(crate) fn finish(&self, message: &[u8]) -> Result<(Arc<Credential>, Vec<u8>), String> {
        let text =
            std::str::from_utf8(message).map_err(|_| "SCRAM: the message is not valid UTF-8")?;
        if text.len() > MAX_MESSAGE_BYTES {
            return Err("SCRAM: the message is too long".into());
        }
        let (without_proof, proof) =
            text.rsplit_once(",p=").ok_or("SCRAM: the message contains no proof")?;
        let mut parts = without_proof.split(',');
        let header = parts.next().and_then(|part| part.strip_prefix("c="));
        if header != Some(STANDARD.encode(&self.header).as_str()) {
            return Err("SCRAM: the c= attribute does not match the GS2 header".into());
        }
        if parts.next().and_then(|part| part.strip_prefix("r=")) != Some(self.nonce.as_str()) {
            return Err("SCRAM: wrong nonce".into());
        }
        let proof = STANDARD.decode(proof).map_err(|_| "SCRAM: the proof is not valid base64")?;
        let credential = self.credential.as_ref().ok_or("SCRAM: unknown user name")?;
        let scram = scram_of(credential).ok_or("SCRAM: the credential has the wrong type")?;
        let auth_message =
            format!("{},{},{without_proof}", self.client_first_bare, self.server_first);
        let signature = self.login.hash.hmac(&scram.stored_key, auth_message.as_bytes());
        if proof.len() != signature.len() {
            return Err("SCRAM: the proof has the wrong length".into());
        }
        let client_key: Vec<u8> = proof.iter().zip(&signature).map(|(a, b)| a ^ b).collect();
        let is_correct = self.login.hash.digest(&client_key).ct_eq(&scram.stored_key);
        if !bool::from(is_correct) {
            return Err("SCRAM: wrong password".into());
        }
        let server_signature = self.login.hash.hmac(&scram.server_key, auth_message.as_bytes());
        Ok((
            Arc::clone(credential),
            format!("v={}", STANDARD.encode(server_signature)).into_bytes(),
        ))
    }
}

fn scram_of(credential: &Credential) -> Option<&Scram> {
    match &credential.value {
        CredentialValue::Scram(scram) => Some(scram),
        CredentialValue::Basic(_) | CredentialValue::Certificate(_) => None,
    }
}

fn hmac<M: Mac + KeyInit>(key: &[u8], data: &[u8]) -> Vec<u8> {
    let mut mac = <M as KeyInit>::new_from_slice(key).expect("HMAC takes keys of any length");
    mac.update(data);
    mac.finalize().into_bytes().to_vec()
}

impl ScramHash {
    fn hmac(self, key: &[u8], data: &[u8]) -> Vec<u8> {
        match self {
            ScramHash::Sha256 => hmac::<Hmac<Sha256>>(key, data),
            ScramHash::Sha512 => hmac::<Hmac<Sha512>>(key, data),
        }
    }

    pub(crate) fn digest(self, data: &[u8]) -> Vec<u8> {
        match self {
            ScramHash::Sha256 => Sha256::digest(data).to_vec(),
            ScramHash::Sha512 => Sha512::digest(data).to_vec(),
        }
    }

    pub(crate) fn pbkdf2(self, password: &[u8], salt: &[u8], iterations: u32) -> Vec<u8> {
        match self {
            ScramHash::Sha256 => {
                pbkdf2::pbkdf2_hmac_array::<Sha256, 32>(password, salt, iterations).to_vec()
            }
            ScramHash::Sha512 => {
                pbkdf2::pbkdf2_hmac_array::<Sha512, 64>(password, salt, iterations).to_vec()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::AuthRules;
    use crate::credentials::credential::{ClientType, new_id};

    fn credential(scram: Scram) -> Arc<Credential> {
        Arc::new(Credential {
            id: new_id(),
            name: "s".into(),
            created_ms: 0,
            client_type: ClientType::Device,
            realm: String::new(),
            tenancy: None,
            value: CredentialValue::Scram(scram),
        })
    }

    /// The example exchange in RFC 7677, with its nonce and salt.
    #[test]
    fn the_example_of_rfc_7677_succeeds() {
        let salt = STANDARD.decode("W22ZaJ0SNY7soEsUEjb6gQ==").expect("base64");
        let hash = ScramHash::Sha256;
        let salted = hash.pbkdf2(b"pencil", &salt, 4096);
        let scram = Scram {
            username: "user".into(),
            hash,
            stored_key: hash.digest(&hash.hmac(&salted, b"Client Key")),
            server_key: hash.hmac(&salted, b"Server Key"),
            salt,
            iterations: 4096,
            rules: AuthRules::default(),
        };
        let first =
            ClientFirst::parse(b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO").expect("the message is valid");
        let mut exchange = ScramExchange::begin(hash, &first, Some(credential(scram)), b"");
        exchange.nonce = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0".into();
        exchange.server_first = format!("r={},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096", exchange.nonce);
        let client_final =
            format!("c=biws,r={},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=", exchange.nonce);
        let (_, server_final) =
            exchange.finish(client_final.as_bytes()).expect("the proof is correct");
        assert_eq!(server_final, b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=");
        let wrong = client_final.replace("p=dH", "p=eH");
        assert!(exchange.finish(wrong.as_bytes()).is_err());
    }

    #[test]
    fn invalid_messages_are_rejected() {
        let bad: [&[u8]; 9] = [
            b"",
            b"n=user,r=x",
            b"p=tls-unique,,n=user,r=x",
            b"n,a=other,n=user,r=x",
            b"n,,n=,r=x",
            b"n,,n=u=x,r=x",
            b"n,,n=user,r=",
            b"n,,n=\xff,r=x",
            b"n,,n=a\0b,r=x",
        ];
        for message in bad {
            assert!(ClientFirst::parse(message).is_none(), "{message:?}");
        }
        let first = ClientFirst::parse(b"n,,n=a=2Cb=3Dc,r=x").expect("the message is valid");
        assert_eq!(first.username, "a,b=c");
        let exchange = ScramExchange::begin(ScramHash::Sha512, &first, None, b"secret");
        let second_exchange = ScramExchange::begin(ScramHash::Sha512, &first, None, b"secret");
        let salt =
            |exchange: &ScramExchange| exchange.server_first.split(',').nth(1).map(str::to_owned);
        assert_eq!(
            salt(&exchange),
            salt(&second_exchange),
            "an unknown user must get the same salt on every attempt, like a known user"
        );
        let nonce = exchange.nonce.clone();
        for message in ["", ",p=", "c=biws,r=x,p=AAAA", &format!("c=eSws,r={nonce},p=AAAA")] {
            assert!(exchange.finish(message.as_bytes()).is_err(), "{message}");
        }
    }
}
