//! Reads an encrypted stream.

use std::io::{self, BufRead, ErrorKind, Read};

use age::stream::StreamReader;
use age::{DecryptError, Decryptor, Identity, pq, scrypt, x25519};

use crate::key_list::parse_keys;

/// The first bytes of an encrypted file.
pub const MAGIC: &[u8] = b"age-encryption.org/";
/// 1 GiB of memory. The default limit depends on the speed of the machine, so a busy one would refuse
/// a valid backup.
const MAX_WORK_FACTOR: u8 = 20;
const DAMAGED: &str = "the encrypted backup is damaged or incomplete";

/// The secrets with which to read a backup.
pub struct Decryption(Vec<Box<dyn Identity + Send + Sync>>);

impl Decryption {
    /// Ignores spaces around the passphrase, because no backup is written with them.
    pub fn with_passphrase(passphrase: &str) -> Self {
        let mut identity = scrypt::Identity::new(passphrase.trim().into());
        identity.set_max_work_factor(MAX_WORK_FACTOR);
        Self(vec![Box::new(identity)])
    }

    /// `text` has one key on each line.
    pub fn with_private_keys(text: &str) -> Result<Self, String> {
        let expected = "a private key (AGE-SECRET-KEY-…), as `age-keygen` writes it";
        parse_keys(text, expected, private_key).map(Self)
    }

    /// The reader returns only bytes that it has authenticated.
    pub fn read<R: BufRead>(&self, source: R) -> Result<impl Read + use<R>, String> {
        let decryptor = Decryptor::new_buffered(source).map_err(describe)?;
        let has_passphrase = decryptor.is_scrypt();
        match decryptor.decrypt(self.0.iter().map(|identity| &**identity as &dyn Identity)) {
            Ok(stream) => Ok(Decrypted(stream)),
            Err(DecryptError::DecryptionFailed) if has_passphrase => {
                Err("the passphrase is wrong".into())
            }
            Err(DecryptError::NoMatchingKeys) if has_passphrase => {
                Err("the backup is encrypted with a passphrase, not for a key".into())
            }
            Err(error) => Err(describe(error)),
        }
    }
}

fn private_key(text: &str) -> Option<Box<dyn Identity + Send + Sync>> {
    match text.parse::<x25519::Identity>() {
        Ok(key) => Some(Box::new(key)),
        Err(_) => Some(Box::new(text.parse::<pq::Identity>().ok()?)),
    }
}

fn describe(error: DecryptError) -> String {
    match error {
        DecryptError::NoMatchingKeys => "the backup needs a private key that was not given".into(),
        DecryptError::InvalidHeader | DecryptError::InvalidMac => DAMAGED.into(),
        DecryptError::Io(error) => name_damage(error).to_string(),
        other => format!("cannot decrypt the backup: {other}"),
    }
}

fn name_damage(error: io::Error) -> io::Error {
    match error.kind() {
        ErrorKind::InvalidData | ErrorKind::UnexpectedEof => io::Error::other(DAMAGED),
        _ => error,
    }
}

struct Decrypted<R>(StreamReader<R>);

impl<R: Read> Read for Decrypted<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(name_damage)
    }
}
