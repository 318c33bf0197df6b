//! `sluice backup`. It downloads the backup through the REST API, so the broker can be on another
//! machine or in a container.

use std::fs;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use sluice_ctl::{ConnectionArgs, CtlError, download, local_time};
use sluice_encryption::Encryption;
use sluice_storage_embedded::{BackupInfo, BackupReader, Contents};

use crate::transfer::backup_file::{
    ProgressIndicator, Result, STDIO, describe, open, other_error, report, write_whole,
};
use crate::transfer::backup_keys::{EncryptionArgs, decrypted, load_decryption};

#[derive(Debug, Args)]
pub struct BackupArgs {
    /// The file to write, or - for standard output. An existing file is replaced when the new
    /// backup is complete.
    file: PathBuf,
    /// Only check that an existing backup is complete and not damaged.
    #[arg(long, conflicts_with_all = ["recipient", "recipients_file"])]
    verify: bool,
    /// With --verify: the file with the private key of an encrypted backup.
    #[arg(long, value_name = "FILE", requires = "verify", conflicts_with = "encryption")]
    identity: Option<PathBuf>,
    #[command(flatten)]
    encryption: EncryptionArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

pub fn create_or_verify(args: &BackupArgs) -> ExitCode {
    let outcome = if args.verify { verify(args) } else { create(args) };
    report(outcome.map(|(info, contents)| {
        let created = local_time(info.created_at_ms);
        let is_encrypted = args.identity.is_some() || args.encryption.is_given();
        let protection = if is_encrypted { "encrypted" } else { "not encrypted" };
        format!(
            "the backup created at {created} is complete: {} ({protection})",
            describe(&contents)
        )
    }))
}

fn create(args: &BackupArgs) -> Result<(BackupInfo, Contents)> {
    let (file, encryption) = (args.file.as_path(), args.encryption.load()?);
    // The backup is written to a temporary file and then renamed. The rename would replace a
    // symbolic link or a special file such as `/dev/stdout`, instead of writing to it.
    if fs::symlink_metadata(file).is_ok_and(|existing| !existing.is_file()) {
        return Err(CtlError::Other(format!(
            "{}: not a regular file; to write to standard output, use {STDIO}",
            file.display()
        )));
    }
    let source = download(&args.connection, "/api/backup")?;
    if file == Path::new(STDIO) {
        return copy_and_check(source, io::stdout(), &encryption);
    }
    write_whole(file, |copy| copy_and_check(source, copy, &encryption))
}

fn copy_and_check(
    source: impl Read,
    mut copy: impl Write,
    encryption: &Encryption,
) -> Result<(BackupInfo, Contents)> {
    let checked =
        encryption.write(&mut copy, |copy| check(Tee { source, copy }).map_err(io::Error::other));
    checked.map_err(other_error)
}

fn verify(args: &BackupArgs) -> Result<(BackupInfo, Contents)> {
    let passphrase_file = args.encryption.passphrase_file.as_deref();
    let decryption = load_decryption(args.identity.as_deref(), passphrase_file)?;
    check(decrypted(open(&args.file)?, decryption.as_ref())?)
}

/// Reads a backup to its end. Fails if it is incomplete or damaged.
fn check(source: impl Read) -> Result<(BackupInfo, Contents)> {
    let backup = BackupReader::open(source).map_err(other_error)?;
    let info = backup.info().clone();
    let mut progress = ProgressIndicator::new(info.expected_bytes);
    let contents = backup.verify(&mut |bytes| progress.show(bytes));
    progress.end();
    Ok((info, contents.map_err(other_error)?))
}

/// A reader that also writes a copy of everything that it reads.
struct Tee<R, W> {
    source: R,
    copy: W,
}

impl<R: Read, W: Write> Read for Tee<R, W> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let count = self.source.read(buf)?;
        self.copy.write_all(&buf[..count])?;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_fails_if_its_last_bytes_cannot_be_written() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/stored/0.1.0.backup");
        let backup = fs::read(path).expect("the backup file is readable");
        // `LineWriter` buffers the last bytes, as standard output does.
        let copy_into = |space: &mut [u8]| {
            copy_and_check(&backup[..], io::LineWriter::new(space), &Encryption::default())
        };
        let mut space = vec![0; backup.len()];
        assert!(copy_into(&mut space).is_ok());
        assert!(copy_into(&mut space[1..]).is_err());
    }
}
