//! Stores the event history and the audit log as lines of JSON in a few files. When the files
//! reach their size limit, the oldest one is deleted.
//!
//! A position consists of a file number and the byte offset at which a line ends.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_storage::{BoxFuture, EventLog, StorageError, StoredEvent};

use crate::private_folders;

/// How many files are kept. They share the size limit equally.
const FILES: u64 = 8;
/// The low bits of a position hold the offset, and the others the file number.
const OFFSET_BITS: u32 = 40;
/// A read stops once it has read this many bytes.
const PAGE_BYTES: u64 = 64 << 10;

#[derive(Debug)]
struct Files {
    folder: PathBuf,
    name: &'static str,
    max_file_bytes: u64,
    /// Held while a file is written.
    write_lock: Mutex<()>,
}

/// Events in files called `<name>-<number>.jsonl`.
#[derive(Clone, Debug)]
pub struct EventFiles(Arc<Files>);

impl EventFiles {
    /// `folder` is the data folder, and `max_bytes` limits the total size of the files. No file is
    /// created before the first event.
    pub fn new(folder: &Path, name: &'static str, max_bytes: u64) -> Self {
        let folder = folder.join("events");
        let max_file_bytes = max_bytes / FILES;
        Self(Arc::new(Files { folder, name, max_file_bytes, write_lock: Mutex::new(()) }))
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        call: impl FnOnce(&Files) -> io::Result<T> + Send + 'static,
    ) -> Result<T, StorageError> {
        let files = Arc::clone(&self.0);
        let result = tokio::task::spawn_blocking(move || {
            call(&files).map_err(|error| format!("{}: {error}", files.folder.display()))
        });
        let result = result.await.unwrap_or_else(|error| Err(error.to_string()));
        result.map_err(StorageError::Unavailable)
    }
}

impl EventLog for EventFiles {
    fn append(&self, events: Vec<String>) -> BoxFuture<'_, Result<(), StorageError>> {
        Box::pin(self.run_blocking(move |files| files.append(&events)))
    }

    fn read(&self, after: u64) -> BoxFuture<'_, Result<Vec<StoredEvent>, StorageError>> {
        Box::pin(self.run_blocking(move |files| files.read(after)))
    }
}

impl Files {
    fn path(&self, number: u64) -> PathBuf {
        self.folder.join(format!("{}-{number}.jsonl", self.name))
    }

    /// The numbers of all files, oldest first.
    fn numbers(&self) -> io::Result<Vec<u64>> {
        let entries = match fs::read_dir(&self.folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let number = |entry: io::Result<fs::DirEntry>| {
            let name = entry.ok()?.file_name().into_string().ok()?;
            let number = name.strip_prefix(self.name)?.strip_prefix('-')?;
            number.strip_suffix(".jsonl")?.parse().ok()
        };
        let mut numbers: Vec<u64> = entries.filter_map(number).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    fn append(&self, events: &[String]) -> io::Result<()> {
        let _writing = self.write_lock.lock();
        let mut numbers = self.numbers()?;
        let last = numbers.last().copied();
        let is_full =
            |number| fs::metadata(self.path(number)).map(|m| m.len() >= self.max_file_bytes);
        let number = match last {
            Some(number) if !is_full(number)? => number,
            last => {
                let next = last.unwrap_or(0) + 1;
                private_folders::create(&self.folder)?;
                numbers.push(next);
                next
            }
        };
        let mut file =
            OpenOptions::new().create(true).read(true).append(true).open(self.path(number))?;
        let mut text = String::new();
        if !ends_with_newline(&mut file)? {
            // A crash truncated the last line.
            text.push('\n');
        }
        for event in events {
            text.push_str(event);
            text.push('\n');
        }
        file.write_all(text.as_bytes())?;
        let surplus = numbers.len().saturating_sub(FILES as usize);
        numbers[..surplus].iter().try_for_each(|number| fs::remove_file(self.path(*number)))
    }

    fn read(&self, after: u64) -> io::Result<Vec<StoredEvent>> {
        let after_number = after >> OFFSET_BITS;
        let after_offset = after % (1 << OFFSET_BITS);
        for number in self.numbers()?.into_iter().filter(|number| *number >= after_number) {
            let start = if number == after_number { after_offset } else { 0 };
            let events = self.read_file(number, start)?;
            if !events.is_empty() {
                return Ok(events);
            }
        }
        Ok(Vec::new())
    }

    fn read_file(&self, number: u64, start: u64) -> io::Result<Vec<StoredEvent>> {
        let mut file = match File::open(self.path(number)) {
            // `append` may have deleted the file since it was listed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            file => file?,
        };
        file.seek(SeekFrom::Start(start))?;
        let mut reader = BufReader::new(file);
        let mut events = Vec::new();
        let mut offset = start;
        let mut line = Vec::new();
        while offset - start < PAGE_BYTES
            && reader.read_until(b'\n', &mut line)? > 0
            && line.ends_with(b"\n")
        {
            offset += line.len() as u64;
            let text = String::from_utf8_lossy(&line[..line.len() - 1]).into_owned();
            events.push(((number << OFFSET_BITS) + offset, text));
            line.clear();
        }
        Ok(events)
    }
}

fn ends_with_newline(file: &mut File) -> io::Result<bool> {
    if file.metadata()?.len() == 0 {
        return Ok(true);
    }
    let mut last = [0];
    file.seek(SeekFrom::End(-1))?;
    file.read_exact(&mut last)?;
    Ok(last == *b"\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(events: &[StoredEvent]) -> Vec<&str> {
        events.iter().map(|(_, text)| text.as_str()).collect()
    }

    #[tokio::test]
    async fn events_are_read_in_order_from_any_position() {
        let folder = tempfile::tempdir().unwrap();
        let log = EventFiles::new(folder.path(), "clients", 1 << 20);
        assert_eq!(log.read(0).await.unwrap(), []);
        log.append(vec!["a".into(), "b".into()]).await.unwrap();
        let events = log.read(0).await.unwrap();
        assert_eq!(texts(&events), ["a", "b"]);
        assert_eq!(texts(&log.read(events[0].0).await.unwrap()), ["b"]);
        assert_eq!(log.read(events[1].0).await.unwrap(), []);
        // After a crash, a line can be incomplete.
        let path = log.0.path(1);
        fs::write(&path, "a\nb\nhal").unwrap();
        assert_eq!(log.read(events[1].0).await.unwrap(), []);
        log.append(vec!["c".into()]).await.unwrap();
        assert_eq!(texts(&log.read(events[1].0).await.unwrap()), ["hal", "c"]);
    }

    #[tokio::test]
    async fn the_oldest_file_is_deleted_when_all_are_full() {
        let folder = tempfile::tempdir().unwrap();
        let log = EventFiles::new(folder.path(), "clients", 8 * 10);
        for number in 10..40 {
            log.append(vec![format!("event {number}")]).await.unwrap();
        }
        assert_eq!(log.0.numbers().unwrap().len(), FILES as usize);
        let (mut after, mut found) = (0, Vec::new());
        loop {
            let page = log.read(after).await.unwrap();
            let Some((last, _)) = page.last() else { break };
            after = *last;
            found.extend(page.into_iter().map(|(_, text)| text));
        }
        assert_eq!(found.last().unwrap(), "event 39");
        assert!((8..=16).contains(&found.len()), "{found:?}");
    }

    #[tokio::test]
    async fn a_file_that_is_deleted_during_a_read_is_skipped() {
        let folder = tempfile::tempdir().unwrap();
        let log = EventFiles::new(folder.path(), "clients", 1 << 20);
        log.append(vec!["a".into()]).await.unwrap();
        // A broken link is listed, but cannot be opened.
        std::os::unix::fs::symlink("deleted", log.0.path(0)).unwrap();
        assert_eq!(texts(&log.read(0).await.unwrap()), ["a"]);
    }
}
