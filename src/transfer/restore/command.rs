//! `sluice restore`: opens the backup, restores it, and reports the result.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use sluice_encryption::Decryption;
use sluice_events::history::Restore;
use sluice_storage_embedded::{BackupReader, Contents};

use crate::config::{Config, EngineKind};
use crate::transfer::backup_file::{
    ProgressIndicator, Result, describe, open, other_error, report,
};
use crate::transfer::backup_keys::{decrypted, load_decryption};
use crate::transfer::folder_owner::as_folder_owner;

#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// The backup file, or - for standard input.
    #[arg(value_name = "FILE")]
    backup: PathBuf,
    /// Replace the data in the folder or cluster. Without this option, the target must be empty.
    #[arg(long)]
    overwrite: bool,
    /// File with the private key of an encrypted backup.
    #[arg(long, value_name = "FILE")]
    identity: Option<PathBuf>,
    /// File with the passphrase of an encrypted backup.
    #[arg(long, value_name = "FILE", conflicts_with = "identity")]
    passphrase_file: Option<PathBuf>,
}

/// Restores a backup into the configured storage.
pub fn run(args: &RestoreArgs, config: Config) -> ExitCode {
    let decryption = load_decryption(args.identity.as_deref(), args.passphrase_file.as_deref());
    let restored = decryption.and_then(|decryption| match config.storage.engine {
        EngineKind::Embedded => restore_into_folder(args, decryption.as_ref(), &config),
        #[cfg(feature = "cluster")]
        EngineKind::Cluster => {
            super::cluster::restore(&args.backup, decryption, args.overwrite, config)
        }
        #[cfg(not(feature = "cluster"))]
        EngineKind::Cluster => unreachable!("the configuration is invalid without this feature"),
    });
    report(
        restored
            .map(|(target, contents)| format!("restored into {target}: {}", describe(&contents))),
    )
}

/// Returns the name of the target for the success message, and the contents of the backup.
fn restore_into_folder(
    args: &RestoreArgs,
    decryption: Option<&Decryption>,
    config: &Config,
) -> Result<(String, Contents)> {
    let source = decrypted(open(&args.backup)?, decryption)?;
    let backup = BackupReader::open(source).map_err(other_error)?;
    let mut progress = ProgressIndicator::new(backup.info().expected_bytes);
    let folder = &config.storage.embedded.path;
    let record = [Restore::of_backup(backup.info().created_at_ms).row()];
    let restore = |path: &Path| {
        Ok(backup.restore(path, args.overwrite, &record, &mut |bytes| progress.show(bytes))?)
    };
    let contents = as_folder_owner(folder, restore);
    progress.end();
    Ok((folder.display().to_string(), contents.map_err(other_error)?))
}
