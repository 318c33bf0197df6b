//! The options that encrypt and decrypt a backup. Secrets come only from files, because other users
//! can see a command line.

use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use clap::Args;
use sluice_encryption::{Decryption, Encryption, MAGIC};
use sluice_user_files::read_text;

use super::backup_file::{Result, file_error, other_error};

#[derive(Debug, Args)]
#[group(id = "encryption", multiple = false)]
pub(crate) struct EncryptionArgs {
    /// Encrypt the backup for this public key (age1…). Can be repeated.
    #[arg(long, value_name = "KEY")]
    recipient: Vec<String>,
    /// Encrypt the backup for the public keys in this file, one on each line.
    #[arg(long, value_name = "FILE")]
    recipients_file: Option<PathBuf>,
    /// File with the passphrase that encrypts the backup.
    #[arg(long, value_name = "FILE")]
    pub(super) passphrase_file: Option<PathBuf>,
}

impl EncryptionArgs {
    pub(super) fn is_given(&self) -> bool {
        !self.recipient.is_empty()
            || self.recipients_file.is_some()
            || self.passphrase_file.is_some()
    }

    pub(crate) fn load(&self) -> Result<Encryption> {
        if let Some(file) = &self.passphrase_file {
            in_file(file, Encryption::with_passphrase(&read_passphrase(file)?))
        } else if let Some(file) = &self.recipients_file {
            in_file(file, Encryption::with_public_keys(&read_keys(file)?))
        } else if self.recipient.is_empty() {
            Ok(Encryption::default())
        } else {
            let keys = Encryption::with_public_keys(&self.recipient.join("\n"));
            keys.map_err(|reason| other_error(format!("--recipient: {reason}")))
        }
    }
}

pub(super) fn load_decryption(
    identity: Option<&Path>,
    passphrase_file: Option<&Path>,
) -> Result<Option<Decryption>> {
    Ok(match (identity, passphrase_file) {
        (Some(file), _) => Some(in_file(file, Decryption::with_private_keys(&read_keys(file)?))?),
        (None, Some(file)) => Some(Decryption::with_passphrase(&read_passphrase(file)?)),
        (None, None) => None,
    })
}

/// Returns the clear text of a backup.
pub(super) fn decrypted<'a>(
    mut source: impl Read + 'a,
    decryption: Option<&Decryption>,
) -> Result<Box<dyn Read + 'a>> {
    let mut start = Vec::new();
    source.by_ref().take(MAGIC.len() as u64).read_to_end(&mut start).map_err(other_error)?;
    let is_encrypted = start == MAGIC;
    let source = BufReader::new(io::Cursor::new(start).chain(source));
    match (is_encrypted, decryption) {
        (true, Some(decryption)) => Ok(Box::new(decryption.read(source).map_err(other_error)?)),
        (false, None) => Ok(Box::new(source)),
        (true, None) => Err(other_error(
            "the backup is encrypted; add --identity FILE or --passphrase-file FILE",
        )),
        // Success would suggest that the file is protected.
        (false, Some(_)) => Err(other_error(
            "this is not an encrypted backup; omit --identity and --passphrase-file",
        )),
    }
}

fn read_keys(file: &Path) -> Result<String> {
    read_text(file).map_err(file_error(file))
}

fn read_passphrase(file: &Path) -> Result<String> {
    let text = read_text(file).map_err(file_error(file))?;
    let mut lines = text.lines().filter(|line| !line.trim().is_empty());
    let only_line = lines.next().filter(|_| lines.next().is_none()).map(str::to_owned);
    in_file(file, only_line.ok_or_else(|| "expected one line, with the passphrase".into()))
}

fn in_file<T>(file: &Path, result: std::result::Result<T, String>) -> Result<T> {
    result.map_err(io::Error::other).map_err(file_error(file))
}
