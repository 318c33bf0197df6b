//! Opens or writes the file of a backup, and shows the progress and the result.

use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, BufReader, IsTerminal, Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use sluice_ctl::{CtlError, private_file};
use sluice_storage_embedded::Contents;
use tokio::time::Instant;

const READ_BUFFER_BYTES: usize = 1 << 20;
const MEGABYTE: u64 = 1_000_000;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// The file name that stands for standard output or standard input.
pub(super) const STDIO: &str = "-";

pub(super) type Result<T> = std::result::Result<T, CtlError>;

/// Shows the result on standard error, because the backup may be written to standard output.
pub(super) fn report(result: Result<String>) -> ExitCode {
    let (text, code) = match result {
        Ok(text) => (text, ExitCode::SUCCESS),
        Err(error) => (format!("sluice: {error}"), ExitCode::from(error.exit_code())),
    };
    // If standard error is closed, the exit code has to be enough.
    let _written = writeln!(io::stderr(), "{text}");
    code
}

pub(super) fn describe(contents: &Contents) -> String {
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

pub(super) fn other_error(error: impl Display) -> CtlError {
    CtlError::Other(error.to_string())
}

pub(super) fn file_error(path: &Path) -> impl Fn(io::Error) -> CtlError {
    move |error| CtlError::Other(format!("{}: {error}", path.display()))
}

pub(super) fn open(file: &Path) -> Result<Box<dyn Read>> {
    if file == Path::new(STDIO) {
        return Ok(Box::new(io::stdin()));
    }
    let opened = File::open(file).map_err(file_error(file))?;
    Ok(Box::new(BufReader::with_capacity(READ_BUFFER_BYTES, opened)))
}

/// Lets `write` fill a temporary file, which becomes `file` only if that succeeds.
pub(super) fn write_whole<T>(file: &Path, write: impl FnOnce(&File) -> Result<T>) -> Result<T> {
    let mut part = file.as_os_str().to_owned();
    part.push(".part");
    let part = PathBuf::from(part);
    // A backup contains the password hashes of clients and administrators.
    let copy = private_file::create(&part).map_err(file_error(&part))?;
    let outcome = write(&copy).and_then(|outcome| {
        private_file::rename(&copy, &part, file).map_err(file_error(file))?;
        Ok(outcome)
    });
    if outcome.is_err() {
        // Report the backup error rather than a failed cleanup.
        let _removed = fs::remove_file(&part);
    }
    outcome
}

/// Shows the progress if standard error is a terminal.
pub(super) struct ProgressIndicator {
    expected_bytes: u64,
    last_shown: Option<Instant>,
    is_terminal: bool,
}

impl ProgressIndicator {
    pub(super) fn new(expected_bytes: u64) -> Self {
        let is_terminal = io::stderr().is_terminal();
        Self { expected_bytes, last_shown: None, is_terminal }
    }

    pub(super) fn show(&mut self, bytes: u64) {
        let is_due =
            self.last_shown.is_none_or(|last_shown| last_shown.elapsed() >= PROGRESS_INTERVAL);
        if self.is_terminal && is_due {
            self.last_shown = Some(Instant::now());
            let expected = self.expected_bytes.max(bytes) / MEGABYTE;
            let text = format!("\r{} MB of about {expected} MB ", bytes / MEGABYTE);
            let _written = io::stderr().write_all(text.as_bytes());
        }
    }

    pub(super) fn end(&self) {
        if self.last_shown.is_some() {
            let _written = io::stderr().write_all(b"\n");
        }
    }
}
