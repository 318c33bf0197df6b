//! Writes an encrypted stream.

use std::io::{self, Write};

use age::{Encryptor, Recipient, pq, scrypt};

use crate::key_list::parse_keys;

/// scrypt needs 2^n KiB of memory. This is the value of the `age` program.
const WORK_FACTOR: u32 = 18;
const MIN_WORK_FACTOR: u32 = 14;

/// Who can read a new backup. By default, it is not encrypted.
#[derive(Default)]
pub struct Encryption(Vec<Box<dyn Recipient + Send>>);

impl Encryption {
    pub fn with_passphrase(passphrase: &str) -> Result<Self, String> {
        // Its owner would not know of the space, and could not restore the backup.
        if passphrase.is_empty() || passphrase.trim() != passphrase {
            return Err("the passphrase must not be empty, or begin or end with a space".into());
        }
        let mut recipient = scrypt::Recipient::new(passphrase.into());
        // Use at most an eighth of the memory, which a running broker may share.
        let kib = sluice_platform::memory_bytes().unwrap_or(u64::MAX) / 8 / 1024;
        recipient.set_work_factor(kib.max(1).ilog2().clamp(MIN_WORK_FACTOR, WORK_FACTOR) as u8);
        Ok(Self(vec![Box::new(recipient)]))
    }

    /// `text` has one key on each line.
    pub fn with_public_keys(text: &str) -> Result<Self, String> {
        let expected = "a public key (age1…), as `age-keygen -y` prints it";
        let this = Self(parse_keys(text, expected, public_key)?);
        // Classic and post-quantum keys cannot be combined.
        this.encryptor().map_err(|error| error.to_string())?;
        Ok(this)
    }

    pub fn is_enabled(&self) -> bool {
        !self.0.is_empty()
    }

    /// Encrypts what `write` writes, and flushes `out`. After an error, the stream lacks its end, so
    /// that no reader takes it for complete.
    pub fn write<T, E: From<io::Error>>(
        &self,
        out: &mut dyn Write,
        write: impl FnOnce(&mut dyn Write) -> Result<T, E>,
    ) -> Result<T, E> {
        let outcome = if self.is_enabled() {
            let mut stream = self.encryptor()?.wrap_output(&mut *out)?;
            let outcome = write(&mut stream)?;
            stream.finish()?;
            outcome
        } else {
            write(&mut *out)?
        };
        out.flush()?;
        Ok(outcome)
    }

    fn encryptor(&self) -> io::Result<Encryptor> {
        let recipients = self.0.iter().map(|recipient| &**recipient as &dyn Recipient);
        Encryptor::with_recipients(recipients).map_err(io::Error::other)
    }
}

#[allow(deprecated, reason = "age-keygen makes X25519 keys by default")]
fn public_key(text: &str) -> Option<Box<dyn Recipient + Send>> {
    match text.parse::<age::x25519::Recipient>() {
        Ok(key) => Some(Box::new(key)),
        Err(_) => Some(Box::new(text.parse::<pq::Recipient>().ok()?)),
    }
}
