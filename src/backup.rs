//! `sluice backup` and `sluice restore`. `sluice backup` downloads the backup through the REST API,
//! so the broker can be on another machine or in a container.

use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, BufReader, IsTerminal, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use sluice_ctl::{ConnectionArgs, CtlError, download, local_time, private_file};
use sluice_storage_embedded::{BackupInfo, BackupReader, Contents};
use tokio::time::Instant;

use crate::broker;
use crate::config::{Config, EngineKind};

const READ_BUFFER_BYTES: usize = 1 << 20;
const MEGABYTE: u64 = 1_000_000;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// The file name that stands for standard output or standard input.
const STDIO: &str = "-";

type Result<T> = std::result::Result<T, CtlError>;

#[derive(Debug, Args)]
pub struct BackupArgs {
    /// The file to write, or - for standard output. An existing file is replaced when the new
    /// backup is complete.
    file: PathBuf,
    /// Only check that an existing backup is complete and not damaged.
    #[arg(long)]
    verify: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// The backup file, or - for standard input.
    #[arg(value_name = "FILE")]
    backup: PathBuf,
    /// Replace the data in the folder or cluster. Without this option, the target must be empty.
    #[arg(long)]
    overwrite: bool,
}

pub fn create_or_verify(args: &BackupArgs) -> ExitCode {
    let outcome =
        if args.verify { verify(&args.file) } else { create(&args.connection, &args.file) };
    report(outcome.map(|(info, contents)| {
        let created = local_time(info.created_at_ms);
        format!("the backup created at {created} is complete: {}", describe(&contents))
    }))
}

/// Restores a backup into the configured storage.
pub fn restore(args: &RestoreArgs, config: Config) -> ExitCode {
    let restored = match config.storage.engine {
        EngineKind::Embedded => restore_into_folder(args, &config),
        EngineKind::Cluster => restore_into_cluster(args, config),
    };
    report(
        restored
            .map(|(target, contents)| format!("restored into {target}: {}", describe(&contents))),
    )
}

/// Shows the result on standard error, because the backup may be written to standard output.
fn report(result: Result<String>) -> ExitCode {
    let (text, code) = match result {
        Ok(text) => (text, ExitCode::SUCCESS),
        Err(error) => (format!("sluice: {error}"), ExitCode::from(error.exit_code())),
    };
    // If standard error is closed, the exit code has to be enough.
    let _written = writeln!(io::stderr(), "{text}");
    code
}

fn describe(contents: &Contents) -> String {
    let Contents { bytes, sessions, retained_messages, credentials, queued_messages } = contents;
    let queued = match queued_messages {
        0 => String::new(),
        count => format!(" with {count} waiting messages"),
    };
    format!(
        "{sessions} sessions{queued}, {retained_messages} retained messages, \
         {credentials} credentials, {} MB",
        bytes.div_ceil(MEGABYTE)
    )
}

fn other_error(error: impl Display) -> CtlError {
    CtlError::Other(error.to_string())
}

fn file_error(path: &Path) -> impl Fn(io::Error) -> CtlError {
    move |error| CtlError::Other(format!("{}: {error}", path.display()))
}

// === backup ===

fn create(connection: &ConnectionArgs, file: &Path) -> Result<(BackupInfo, Contents)> {
    // The backup is written to a temporary file and then renamed. The rename would replace a
    // symbolic link or a special file such as `/dev/stdout`, instead of writing to it.
    if fs::symlink_metadata(file).is_ok_and(|existing| !existing.is_file()) {
        return Err(CtlError::Other(format!(
            "{}: not a regular file; to write to standard output, use {STDIO}",
            file.display()
        )));
    }
    let source = download(connection, "/api/backup")?;
    if file == Path::new(STDIO) {
        return copy_and_check(source, io::stdout());
    }
    let mut part = file.as_os_str().to_owned();
    part.push(".part");
    let part = PathBuf::from(part);
    // A backup contains the password hashes of clients and administrators.
    let copy = private_file::create(&part).map_err(file_error(&part))?;
    let outcome = copy_and_check(source, &copy).and_then(|outcome| {
        private_file::rename(&copy, &part, file).map_err(file_error(file))?;
        Ok(outcome)
    });
    if outcome.is_err() {
        // Report the backup error rather than a failed cleanup.
        let _removed = fs::remove_file(&part);
    }
    outcome
}

fn copy_and_check(source: impl Read, mut copy: impl Write) -> Result<(BackupInfo, Contents)> {
    let outcome = check(Tee { source, copy: &mut copy })?;
    // Standard output buffers the last bytes, and the implicit flush at exit would ignore a write
    // error.
    copy.flush().map_err(other_error)?;
    Ok(outcome)
}

fn verify(file: &Path) -> Result<(BackupInfo, Contents)> {
    check(open(file)?)
}

fn open(file: &Path) -> Result<Box<dyn Read>> {
    if file == Path::new(STDIO) {
        return Ok(Box::new(io::stdin()));
    }
    let opened = File::open(file).map_err(file_error(file))?;
    Ok(Box::new(BufReader::with_capacity(READ_BUFFER_BYTES, opened)))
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

// === restore ===

/// Returns the name of the target for the success message, and the contents of the backup.
fn restore_into_folder(args: &RestoreArgs, config: &Config) -> Result<(String, Contents)> {
    let backup = BackupReader::open(open(&args.backup)?).map_err(other_error)?;
    let mut progress = ProgressIndicator::new(backup.info().expected_bytes);
    let folder = &config.storage.embedded.path;
    let restore =
        |path: &Path| Ok(backup.restore(path, args.overwrite, &mut |bytes| progress.show(bytes))?);
    let contents = broker::as_folder_owner(folder, restore);
    progress.end();
    Ok((folder.display().to_string(), contents.map_err(other_error)?))
}

fn restore_into_cluster(args: &RestoreArgs, config: Config) -> Result<(String, Contents)> {
    let file = open_seekable(&args.backup)?;
    let mut progress = ProgressIndicator::new(file.metadata().map_err(other_error)?.len());
    let contents =
        broker::restore_cluster(config, file, args.overwrite, &mut |bytes| progress.show(bytes));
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

// === progress ===

/// Shows the progress if standard error is a terminal.
struct ProgressIndicator {
    expected_bytes: u64,
    last_shown: Option<Instant>,
    is_terminal: bool,
}

impl ProgressIndicator {
    fn new(expected_bytes: u64) -> Self {
        let is_terminal = io::stderr().is_terminal();
        Self { expected_bytes, last_shown: None, is_terminal }
    }

    fn show(&mut self, bytes: u64) {
        let is_due =
            self.last_shown.is_none_or(|last_shown| last_shown.elapsed() >= PROGRESS_INTERVAL);
        if self.is_terminal && is_due {
            self.last_shown = Some(Instant::now());
            let expected = self.expected_bytes.max(bytes) / MEGABYTE;
            let text = format!("\r{} MB of about {expected} MB ", bytes / MEGABYTE);
            let _written = io::stderr().write_all(text.as_bytes());
        }
    }

    fn end(&self) {
        if self.last_shown.is_some() {
            let _written = io::stderr().write_all(b"\n");
        }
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
        let copy_into = |space: &mut [u8]| copy_and_check(&backup[..], io::LineWriter::new(space));
        let mut space = vec![0; backup.len()];
        assert!(copy_into(&mut space).is_ok());
        assert!(copy_into(&mut space[1..]).is_err());
    }
}
