//! `sluice restore`: opens the backup, restores it, and reports the result.

use std::fs::File;
use std::io::{self, Seek};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use sluice_storage_embedded::{BackupReader, Contents};

use super::cluster::restore_cluster;
use crate::config::{Config, EngineKind};
use crate::transfer::backup_file::{
    ProgressIndicator, Result, STDIO, describe, file_error, open, other_error, report,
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
        EngineKind::Cluster => restore_into_cluster(args, config),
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

fn restore_into_cluster(args: &RestoreArgs, config: Config) -> Result<(String, Contents)> {
    let file = open_seekable(&args.backup)?;
    let mut progress = ProgressIndicator::new(file.metadata().map_err(other_error)?.len());
    let contents = restore_cluster(config, file, args.overwrite, &mut |bytes| progress.show(bytes));
    progress.end();
    Ok(("the cluster".into(), contents.map_err(other_error)?))
}

/// Opens a backup so that it can be read twice. A pipe is copied to a temporary file.
fn open_seekable(path: &Path) -> Result<File> {
    if path != Path::new(STDIO) && path.is_file() {
        return File::open(path).map_err(file_error(path));
    }
    let mut source = open(path)?;
    let folder = std::env::temp_dir();
    let mut copy = tempfile::tempfile_in(&folder).map_err(file_error(&folder))?;
    io::copy(&mut source, &mut copy).and_then(|_| copy.rewind()).map_err(file_error(&folder))?;
    Ok(copy)
}
