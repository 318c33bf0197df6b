//! Writes messages to files, as lines of JSON.
//!
//! Each integration has a folder. A file has the suffix `.part` until it is *complete*, which means
//! that nothing more is appended to it. After a crash, the unfinished last line of a `.part` file
//! is removed: its message was not confirmed, so it is written again.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use sluice_telemetry::{clock, task};

use crate::batch::{Failure, TargetBatch};
use crate::config_reader::ConfigReader;
use crate::expression::ExpressionContext;
use crate::format::Format;
use crate::{
    BoxFuture, FieldError, IsStopped, Message, Outcome, Target, TargetRestrictions, TemporaryError,
    time,
};

pub(crate) const FOLDER: &str = "clientConfiguration.folder";
const MAX_TOTAL_SIZE: &str = "clientConfiguration.maxTotalSizeMb";
const MIB: u64 = 1024 * 1024;
const PART_EXTENSION: &str = "part";

pub(crate) struct FileTarget {
    format: Format,
    max_file_age: Duration,
    max_total_bytes: u64,
    writer: Arc<Mutex<FileWriter>>,
}

struct FileWriter {
    folder: PathBuf,
    max_file_bytes: u64,
    max_total_bytes: u64,
    /// A lock file, held so that no other integration uses the folder.
    lock: Option<File>,
    current: Option<CurrentFile>,
}

struct CurrentFile {
    file: File,
    path: PathBuf,
    bytes: u64,
}

impl FileTarget {
    pub(crate) fn open(
        settings: &mut ConfigReader<'_>,
        restrictions: &TargetRestrictions,
    ) -> Option<Self> {
        let folder = settings.required_text(FOLDER, "plant-1");
        let is_valid = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
        if !folder.chars().all(is_valid) || folder.len() > 100 {
            settings.error(FOLDER, "expected up to 100 letters, digits, hyphens or underscores");
        }
        let mut number = |key, default| settings.number(key, default, 1..=1_000_000_000);
        let max_file_bytes = number("clientConfiguration.maxFileSizeMb", 100) * MIB;
        let max_file_minutes = number("clientConfiguration.maxFileAgeMinutes", 60);
        let max_total_bytes = number(MAX_TOTAL_SIZE, 10_240) * MIB;
        if max_total_bytes < max_file_bytes {
            let reason = format!("expected at least maxFileSizeMb ({})", max_file_bytes / MIB);
            settings.error(MAX_TOTAL_SIZE, reason);
        }
        let format = Format::read(settings);
        let Some(files_dir) = &restrictions.files_dir else {
            settings.error("type", "files are disabled in the broker configuration");
            return None;
        };
        let folder = files_dir.join(folder);
        let writer =
            FileWriter { folder, max_file_bytes, max_total_bytes, lock: None, current: None };
        let max_file_age = Duration::from_secs(60 * max_file_minutes);
        Some(Self { format, max_file_age, max_total_bytes, writer: Arc::new(Mutex::new(writer)) })
    }

    fn prepare(&self, context: &ExpressionContext<'_>) -> Result<Option<Vec<u8>>, String> {
        if self.format.includes(context)? { self.format.json(context).map(Some) } else { Ok(None) }
    }

    async fn write(&self, lines: Vec<u8>) -> Result<(), Failure> {
        if lines.len() as u64 > self.max_total_bytes {
            // The lines would not even fit into an empty folder. After a rejection, `TargetBatch`
            // splits the batch, so only a message that is too large by itself is rejected.
            return Err(Failure::Rejected(format!("the message exceeds {MAX_TOTAL_SIZE}")));
        }
        let writer = Arc::clone(&self.writer);
        let written = blocking(move || writer.lock().append(&lines)).await;
        if let Some(new_file) = written.map_err(Failure::temporary)? {
            self.complete_later(new_file);
        }
        Ok(())
    }

    /// Completes the file when it reaches its maximum age, unless it is complete by then.
    fn complete_later(&self, path: PathBuf) {
        let writer = Arc::downgrade(&self.writer);
        let max_file_age = self.max_file_age;
        task::spawn("file age timer", async move {
            tokio::time::sleep(max_file_age).await;
            let Some(writer) = writer.upgrade() else { return };
            let completed = blocking(move || {
                let mut writer = writer.lock();
                let is_current = |current: &mut CurrentFile| current.path == path;
                writer.current.take_if(is_current).map_or(Ok(()), |current| complete(&current.path))
            });
            if let Err(error) = completed.await {
                tracing::warn!(%error, "cannot rename an integration output file");
            }
        });
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}

impl FileWriter {
    /// Stores the lines durably. If this creates a file, returns its path.
    fn append(&mut self, lines: &[u8]) -> io::Result<Option<PathBuf>> {
        let new_bytes = lines.len() as u64;
        // Writing to a deleted file would succeed, and the messages would be lost.
        self.current.take_if(|current| !current.path.exists());
        let is_full = |current: &mut CurrentFile| current.bytes + new_bytes > self.max_file_bytes;
        if let Some(current) = self.current.take_if(is_full) {
            complete(&current.path)?;
        }
        let is_new = self.current.is_none();
        let mut current = match self.current.take() {
            Some(current) => current,
            None => self.create_file(new_bytes)?,
        };
        // If this fails, the state of the file is unknown, so the next call begins a new one.
        if let Err(error) = current.file.write_all(lines).and_then(|()| current.file.sync_data()) {
            // Remove the lines: after a failed sync, they may be readable but never reach the disk.
            current.file.set_len(current.bytes).ok();
            return Err(error);
        }
        current.bytes += new_bytes;
        let path = is_new.then(|| current.path.clone());
        self.current = Some(current);
        Ok(path)
    }

    /// Completes any files left by a crash or a failed write. There must be no current file.
    fn complete_leftovers(&mut self) -> io::Result<()> {
        self.lock_folder()?;
        for entry in fs::read_dir(&self.folder)? {
            let entry = entry?;
            if entry.path().extension().is_some_and(|suffix| suffix == PART_EXTENSION) {
                remove_unfinished_line(&entry.path())?;
                OpenOptions::new().write(true).open(entry.path())?.sync_data()?;
                complete(&entry.path())?;
            }
        }
        Ok(())
    }

    /// `new_bytes` is the size of the file's first write.
    fn create_file(&mut self, new_bytes: u64) -> io::Result<CurrentFile> {
        self.complete_leftovers()?;
        // Assume that the new file will grow to its maximum size.
        let mut total_bytes = new_bytes.max(self.max_file_bytes);
        for entry in fs::read_dir(&self.folder)? {
            total_bytes += entry?.metadata().map_or(0, |metadata| metadata.len());
        }
        if total_bytes > self.max_total_bytes {
            return Err(io::Error::other(
                "the folder has reached clientConfiguration.maxTotalSizeMb: move or delete files",
            ));
        }
        let path = unused_path(&self.folder, clock::wall_ms());
        let file = OpenOptions::new().append(true).create_new(true).open(&path)?;
        File::open(&self.folder)?.sync_all()?;
        Ok(CurrentFile { file, path, bytes: 0 })
    }

    fn lock_folder(&mut self) -> io::Result<()> {
        let path = self.folder.join("LOCK");
        if self.lock.is_some() && path.exists() {
            return Ok(());
        }
        self.lock = None;
        create_folder(&self.folder)?;
        let file = File::create(path)?;
        file.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => {
                io::Error::other("another integration writes to the same folder")
            }
            TryLockError::Error(error) => error,
        })?;
        self.lock = Some(file);
        Ok(())
    }
}

impl Drop for FileWriter {
    fn drop(&mut self) {
        if let Some(current) = self.current.take() {
            // If this fails, the next writer of this folder completes the file.
            complete(&current.path).ok();
        }
    }
}

/// Creates the folder and any missing parents, and makes their names durable.
fn create_folder(folder: &Path) -> io::Result<()> {
    let missing = folder.ancestors().take_while(|path| !path.exists()).count();
    fs::create_dir_all(folder)?;
    for parent in folder.ancestors().skip(1).take(missing) {
        // Append `.`, because the last ancestor of a relative path is empty and cannot be opened.
        File::open(parent.join("."))?.sync_all()?;
    }
    Ok(())
}

fn check_writable(folder: &Path) -> io::Result<()> {
    create_folder(folder)?;
    let path = folder.join(".check");
    File::create(&path)?;
    // A concurrent check may have removed the file already.
    fs::remove_file(path).ok();
    Ok(())
}

/// Returns the path for a new file, with `time_ms` as its name. If a complete file already has that
/// name, this tries the following milliseconds.
fn unused_path(folder: &Path, mut time_ms: u64) -> PathBuf {
    loop {
        let time = time::rfc3339(time_ms).replace([':', '.'], "-");
        let path = folder.join(format!("{time}.jsonl.{PART_EXTENSION}"));
        if !path.with_extension("").exists() {
            return path;
        }
        time_ms += 1;
    }
}

/// Removes the suffix `.part`.
fn complete(path: &Path) -> io::Result<()> {
    fs::rename(path, path.with_extension(""))
}

fn remove_unfinished_line(path: &Path) -> io::Result<()> {
    let mut reader = BufReader::new(OpenOptions::new().read(true).write(true).open(path)?);
    let mut complete_bytes = 0;
    let mut line = Vec::new();
    loop {
        line.clear();
        complete_bytes += match reader.read_until(b'\n', &mut line)? {
            0 => return Ok(()),
            bytes if line.ends_with(b"\n") => bytes as u64,
            _ => return reader.get_ref().set_len(complete_bytes),
        };
    }
}

impl Target for FileTarget {
    fn deliver_until<'a>(
        &'a self,
        messages: &'a [Message],
        is_stopped: IsStopped<'a>,
    ) -> BoxFuture<'a, Result<Vec<Outcome>, TemporaryError>> {
        Box::pin(async move {
            let mut batch =
                TargetBatch::new(messages, messages.len().max(1), |context| self.prepare(context));
            while let Some(items) = batch.next_part(is_stopped)? {
                let mut lines = Vec::new();
                for item in items {
                    lines.extend_from_slice(&item.content);
                    lines.push(b'\n');
                }
                let result = self.write(lines).await;
                batch.report(result)?;
            }
            Ok(batch.into_outcomes())
        })
    }

    fn recover(&self) -> BoxFuture<'_, ()> {
        let writer = Arc::clone(&self.writer);
        Box::pin(async move {
            let completed = blocking(move || {
                let mut writer = writer.lock();
                if writer.current.is_some() { Ok(()) } else { writer.complete_leftovers() }
            });
            // The first write tries again, and reports the error.
            completed.await.ok();
        })
    }

    /// Does not lock the folder, because the same integration may be running with its previous
    /// settings.
    fn check(&self) -> BoxFuture<'_, Result<(), Vec<FieldError>>> {
        let folder = self.writer.lock().folder.clone();
        Box::pin(async {
            blocking(move || check_writable(&folder)).await.map_err(|error| {
                vec![FieldError { field: FOLDER.into(), reason: error.to_string() }]
            })
        })
    }

    fn preview(&self, message: &Message) -> Value {
        match self.prepare(&ExpressionContext::new(message)) {
            Ok(Some(line)) => json!({ "line": String::from_utf8_lossy(&line) }),
            Ok(None) => json!({ "skipped": true }),
            Err(reason) => json!({ "rejected": reason }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::open;

    fn target(files_dir: &Path, client: Value) -> Result<Arc<dyn Target>, Vec<FieldError>> {
        let restrictions = TargetRestrictions {
            files_dir: Some(files_dir.to_owned()),
            ..TargetRestrictions::default()
        };
        open("FILE", &json!({ "clientConfiguration": client }), &restrictions)
    }

    fn message(payload: &str) -> Message {
        Message { payload: payload.to_owned().into(), ..Message::default() }
    }

    /// Returns `(has the suffix .part, contents)` for each file, in order of creation.
    fn files(folder: &Path) -> Vec<(bool, String)> {
        let mut paths: Vec<_> = fs::read_dir(folder)
            .expect("the folder exists")
            .map(|entry| entry.expect("an entry").path())
            .filter(|path| path.file_name().is_some_and(|name| name != "LOCK"))
            .collect();
        paths.sort();
        let read = |path: PathBuf| {
            let is_part = path.extension().is_some_and(|suffix| suffix == PART_EXTENSION);
            (is_part, fs::read_to_string(path).expect("the file is UTF-8"))
        };
        paths.into_iter().map(read).collect()
    }

    /// The clock may have been set back, or two files may begin in the same millisecond.
    #[test]
    fn a_complete_file_is_never_replaced() {
        let dir = tempfile::tempdir().expect("a temporary folder");
        for text in ["1", "2"] {
            let path = unused_path(dir.path(), 1_000);
            fs::write(&path, text).expect("the folder is writable");
            complete(&path).expect("the file exists");
        }
        assert_eq!(files(dir.path()), [(false, "1".into()), (false, "2".into())]);
    }

    #[tokio::test]
    async fn lines_are_appended_and_files_rotate() {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let settings = json!({"folder": "a", "sendOnlyMsgPayload": true, "maxFileSizeMb": 1});
        let target = target(dir.path(), settings).expect("valid settings");
        let long = "x".repeat(700_000);
        for payloads in [["1", "{}"], [long.as_str(), "2"], [long.as_str(), "3"]] {
            let outcomes = target.deliver(&payloads.map(message)).await;
            assert_eq!(outcomes, Ok(vec![Outcome::Delivered; 2]));
        }
        let folder = dir.path().join("a");
        let expected =
            [(false, format!("1\n{{}}\n\"{long}\"\n2\n")), (true, format!("\"{long}\"\n3\n"))];
        assert!(files(&folder) == expected, "unexpected file contents");
        drop(target);
        assert!(files(&folder).iter().all(|(is_part, _)| !is_part), "a file is not complete");
    }

    #[tokio::test(start_paused = true)]
    async fn a_file_is_completed_after_its_maximum_age() {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let target = target(dir.path(), json!({"folder": "a", "maxFileAgeMinutes": 5}));
        let target = target.expect("valid settings");
        assert!(target.deliver(&[message("1")]).await.is_ok());
        let is_incomplete = || files(&dir.path().join("a"))[0].0;
        assert!(is_incomplete(), "the file was completed too early");
        while is_incomplete() {
            tokio::time::sleep(Duration::from_mins(1)).await;
        }
    }

    #[tokio::test]
    async fn an_unfinished_line_is_removed_after_a_crash() {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let folder = dir.path().join("a");
        fs::create_dir(&folder).expect("a folder");
        fs::write(folder.join("2020.jsonl.part"), "1\n2\n{\"unfin").expect("a file");
        let settings = json!({"folder": "a", "sendOnlyMsgPayload": true});
        let target = target(dir.path(), settings).expect("valid settings");
        assert!(target.deliver(&[message("3")]).await.is_ok());
        assert_eq!(files(&folder), [(false, "1\n2\n".into()), (true, "3\n".into())]);
    }

    #[tokio::test]
    async fn a_folder_that_is_full_or_in_use_is_an_error() {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let open = |client| target(dir.path(), client);
        let first = open(json!({"folder": "a"})).expect("valid settings");
        assert!(first.deliver(&[message("1")]).await.is_ok());
        let second = open(json!({"folder": "a"})).expect("valid settings");
        assert_eq!(second.check().await, Ok(()));
        let error = second.deliver(&[message("2")]).await.expect_err("the folder is in use");
        assert!(error.message.contains("another integration"), "{error:?}");
        drop(first);
        assert!(second.deliver(&[message("2")]).await.is_ok());

        let full = open(json!({"folder": "b", "maxFileSizeMb": 1, "maxTotalSizeMb": 1}));
        let full = full.expect("valid settings");
        assert!(full.deliver(&[message(&"x".repeat(700_000))]).await.is_ok());
        let error = full.deliver(&[message(&"x".repeat(700_000))]).await.expect_err("it is full");
        assert!(error.message.contains("maxTotalSizeMb"), "{error:?}");

        let errors = open(json!({"folder": "../a"})).err().expect("an invalid name");
        assert_eq!(errors[0].field, FOLDER);
    }

    #[tokio::test]
    async fn a_file_left_by_a_crash_counts_towards_the_total_size() {
        let dir = tempfile::tempdir().expect("a temporary folder");
        fs::create_dir(dir.path().join("a")).expect("a folder");
        fs::write(dir.path().join("a/2020.jsonl.part"), "1\n").expect("a file");
        let settings = json!({"folder": "a", "maxFileSizeMb": 1, "maxTotalSizeMb": 1});
        let target = target(dir.path(), settings).expect("valid settings");
        let error = target.deliver(&[message("2")]).await.expect_err("it is full");
        assert!(error.message.contains("maxTotalSizeMb"), "{error:?}");
    }

    #[tokio::test]
    async fn a_batch_that_exceeds_the_total_size_is_split() {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let settings = json!({"folder": "a", "maxFileSizeMb": 1, "maxTotalSizeMb": 1});
        let target = target(dir.path(), settings).expect("valid settings");
        let messages = [message("1"), message(&"x".repeat(2_000_000)), message("2")];
        let outcomes = target.deliver(&messages).await.expect("no temporary error");
        let is_delivered = outcomes.iter().map(|outcome| *outcome == Outcome::Delivered);
        assert_eq!(is_delivered.collect::<Vec<_>>(), [true, false, true]);
    }

    #[tokio::test]
    async fn a_removed_folder_is_created_again() {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let folder = dir.path().join("a");
        let target = target(dir.path(), json!({"folder": "a", "sendOnlyMsgPayload": true}));
        let target = target.expect("valid settings");
        assert!(target.deliver(&[message("1")]).await.is_ok());
        fs::remove_dir_all(&folder).expect("the folder exists");
        assert!(target.deliver(&[message("2")]).await.is_ok());
        assert_eq!(files(&folder), [(true, "2\n".into())]);
    }

    #[test]
    fn the_total_size_must_allow_one_file() {
        let errors = target(Path::new("files"), json!({"folder": "a", "maxTotalSizeMb": 99})).err();
        assert_eq!(errors.expect("maxFileSizeMb defaults to 100")[0].field, MAX_TOTAL_SIZE);
    }

    /// Not even root can create a file in `/proc`.
    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn the_check_finds_a_folder_that_is_not_writable() {
        let target = target(Path::new("/"), json!({"folder": "proc"})).expect("valid settings");
        assert_eq!(target.check().await.expect_err("it is not writable")[0].field, FOLDER);
    }
}
