//! `sluice restore`: opens the backup, restores it, and reports the result.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use sluice_storage_embedded::{BackupReader, Contents};

use crate::config::{Config, EngineKind};
use crate::transfer::backup_file::{
    ProgressIndicator, Result, describe, open, other_error, report,
};
use crate::transfer::folder_owner::as_folder_owner;

#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// The backup file, or - for standard input.
    #[arg(value_name = "FILE")]
    backup: PathBuf,
    /// Replace the data in the folder or cluster. Without this option, the target must be empty.
    #[arg(long)]
    overwrite: bool,
}

/// Restores a backup into the configured storage.
pub fn run(args: &RestoreArgs, config: Config) -> ExitCode {
    let restored = match config.storage.engine {
        EngineKind::Embedded => restore_into_folder(args, &config),
        #[cfg(feature = "cluster")]
        EngineKind::Cluster => super::cluster::restore(&args.backup, args.overwrite, config),
        #[cfg(not(feature = "cluster"))]
        EngineKind::Cluster => unreachable!("the configuration is invalid without this feature"),
    };
    report(
        restored
            .map(|(target, contents)| format!("restored into {target}: {}", describe(&contents))),
    )
}

/// Returns the name of the target for the success message, and the contents of the backup.
fn restore_into_folder(args: &RestoreArgs, config: &Config) -> Result<(String, Contents)> {
    let backup = BackupReader::open(open(&args.backup)?).map_err(other_error)?;
    let mut progress = ProgressIndicator::new(backup.info().expected_bytes);
    let folder = &config.storage.embedded.path;
    let restore =
        |path: &Path| Ok(backup.restore(path, args.overwrite, &mut |bytes| progress.show(bytes))?);
    let contents = as_folder_owner(folder, restore);
    progress.end();
    Ok((folder.display().to_string(), contents.map_err(other_error)?))
}
