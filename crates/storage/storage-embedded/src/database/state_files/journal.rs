//! Decides which batches of fjall's journal can be replayed, and removes the others.
//!
//! fjall syncs its journal only now and then. After a power failure, any subset of the later writes
//! may be on disk, so a gap that valid batches follow need not be damage. At a gap, fjall 3.1
//! refuses to open, truncates the file, or allocates as much memory as a damaged length field says.
//!
//! ```text
//! | batches that the table files contain | flushed checkpoint | batches only in the journal |
//!   a gap: drop all of them                                     a gap: drop the batches after it
//! ```
//! Dropping batches after a gap returns the database to an earlier checkpoint. This is safe only if
//! Sluice's log still reaches back to that checkpoint, which the module `check` verifies first.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use sluice_storage::StorageError;

use super::batch::{Change, find_batches, read_changes};
use super::files::{io_error, numbered_files};

const COPY_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub(crate) struct Journal {
    folder: PathBuf,
    files: Vec<(PathBuf, File)>,
    /// The valid batches of all files, oldest first.
    batches: Vec<Batch>,
    gaps: Vec<Gap>,
    /// The newest file ends with an unreadable batch.
    has_torn_end: bool,
    /// The batches that fjall may replay.
    pub(crate) kept: Range<usize>,
    /// The first batch after the checkpoint in the table files.
    pub(crate) first_unflushed: usize,
}

#[derive(Debug)]
struct Batch {
    file: usize,
    bytes: Range<u64>,
    seqno: u64,
}

#[derive(Debug)]
pub(crate) struct Gap {
    /// The index of the next valid batch.
    pub(crate) before: usize,
    /// Includes the path of the file.
    pub(crate) problem: String,
}

impl Journal {
    pub(super) fn read(folder: &Path) -> Result<Self, StorageError> {
        let (files, batches, gaps, has_torn_end) = Default::default();
        let mut journal = Self {
            folder: folder.into(),
            files,
            batches,
            gaps,
            has_torn_end,
            kept: 0..0,
            first_unflushed: 0,
        };
        let mut expected = None;
        for (number, path) in numbered_files(folder, ".jnl")? {
            if let Some(missing) = expected.replace(number + 1).filter(|next| *next != number) {
                let problem = format!("{}/{missing}.jnl is missing", folder.display());
                journal.gaps.push(Gap { before: journal.len(), problem });
            }
            journal.add_file(&path).map_err(io_error(&path))?;
        }
        if journal.files.is_empty() {
            let problem = format!("{} is missing", journal.location());
            journal.gaps.push(Gap { before: 0, problem });
        }
        journal.kept = 0..journal.next_gap(0);
        Ok(journal)
    }

    fn add_file(&mut self, path: &Path) -> io::Result<()> {
        let Self { files, batches, gaps, .. } = self;
        let mut add_gap = |before, byte| {
            let path = path.display();
            let problem = format!("{path} at byte {byte}: a record is damaged or incomplete");
            gaps.push(Gap { before, problem });
        };
        let file = File::open(path)?;
        let mut end = 0;
        let has_remains = find_batches(&file, &mut |bytes, seqno| {
            if batches.last().is_some_and(|last| last.seqno >= seqno) {
                // Either sequence number can be the damaged one.
                add_gap(batches.len() - 1, end);
                add_gap(batches.len(), end);
            } else if bytes.start != end {
                add_gap(batches.len(), end);
            }
            end = bytes.end;
            batches.push(Batch { file: files.len(), bytes, seqno });
        })?;
        if has_remains {
            add_gap(batches.len(), end);
        }
        files.push((path.into(), file));
        self.has_torn_end = has_remains;
        Ok(())
    }

    /// Where the run of batches that begins at `from` ends.
    fn next_gap(&self, from: usize) -> usize {
        let later = self.gaps.iter().map(|gap| gap.before).filter(|before| *before >= from);
        later.min().unwrap_or(self.len())
    }

    /// Records that the table files contain all batches up to the one with this sequence number,
    /// which made `change` to `keyspace`.
    pub(super) fn set_flushed(
        &mut self,
        seqno: u64,
        keyspace: u64,
        change: &Change,
    ) -> Result<(), StorageError> {
        for index in 0..self.len() {
            if self.seqno(index) == seqno && self.changes(index, keyspace)?.contains(change) {
                // Without the batches in a gap, earlier ones could bring back a deleted row.
                let first = if self.next_gap(0) <= index { index } else { 0 };
                self.first_unflushed = index + 1;
                self.kept = first..self.next_gap(index + 1);
                return Ok(());
            }
        }
        // A journal that begins before that batch must contain it.
        let before = self.batches.iter().take_while(|batch| batch.seqno <= seqno).count();
        if before > 0 {
            let problem = format!("{}: records are missing", self.location());
            self.gaps.push(Gap { before, problem });
            (self.first_unflushed, self.kept) = (before, before..before);
        }
        Ok(())
    }

    /// The number of valid batches.
    pub(crate) fn len(&self) -> usize {
        self.batches.len()
    }

    pub(crate) fn seqno(&self, index: usize) -> u64 {
        self.batches[index].seqno
    }

    pub(crate) fn gaps(&self) -> &[Gap] {
        &self.gaps
    }

    /// Whether the only gap is the one that any kill during a write leaves.
    pub(crate) fn has_only_a_torn_end(&self) -> bool {
        self.has_torn_end && self.gaps.len() == 1
    }

    /// Whether the sequence number of this batch may be too high because it is damaged.
    pub(super) fn has_doubtful_seqno(&self, index: usize) -> bool {
        self.batches.get(index + 1).is_some_and(|next| next.seqno <= self.seqno(index))
    }

    /// The path of the newest file.
    pub(crate) fn location(&self) -> String {
        let path = self.files.last().map(|(path, _)| path.clone());
        path.unwrap_or_else(|| self.folder.join("*.jnl")).display().to_string()
    }

    /// The changes that one batch makes to a keyspace.
    pub(super) fn changes(&self, index: usize, keyspace: u64) -> Result<Vec<Change>, StorageError> {
        let batch = &self.batches[index];
        let (path, file) = &self.files[batch.file];
        read_changes(file, &batch.bytes, keyspace).map_err(io_error(path))
    }

    /// Removes everything but the `kept` batches from the files.
    pub(crate) fn trim(&self) -> Result<(), StorageError> {
        let kept = &self.batches[self.kept.clone()];
        let last_file = kept.last().map_or(0, |batch| batch.file);
        // Work inwards from both ends, so that an interruption does not hide a gap.
        let later = (last_file + 1..self.files.len()).rev();
        for index in later.chain((0..self.files.len()).take(last_file + 1)) {
            let mut own = kept.iter().filter(|batch| batch.file == index);
            let first = own.next().map_or(0..0, |batch| batch.bytes.clone());
            let end = own.next_back().map_or(first.end, |batch| batch.bytes.end);
            self.trim_file(index, first.start..end).map_err(io_error(&self.files[index].0))?;
        }
        if self.files.is_empty() {
            // Without a journal, fjall would start its sequence numbers at 0 again.
            let created = File::create_new(self.folder.join("0.jnl"));
            created.and_then(|_| self.sync_folder()).map_err(io_error(&self.folder))?;
        }
        Ok(())
    }

    fn trim_file(&self, index: usize, bytes: Range<u64>) -> io::Result<()> {
        let path = &self.files[index].0;
        let mut file = File::options().read(true).write(true).open(path)?;
        if bytes.start > 0 {
            let temporary = self.folder.join("journal.new");
            let mut copy = File::create(&temporary)?;
            file.seek(SeekFrom::Start(bytes.start))?;
            io::copy(&mut file.take(bytes.end - bytes.start), &mut copy)?;
            copy.sync_all()?;
            fs::rename(temporary, path)?;
            return self.sync_folder();
        }
        file.set_len(bytes.end)?;
        // fjall syncs each file before it creates the next one.
        if index + 1 == self.files.len() {
            write_again(&file, bytes.end)?;
        }
        file.sync_all()
    }

    fn sync_folder(&self) -> io::Result<()> {
        File::open(&self.folder)?.sync_all()
    }
}

/// After a failed sync, the kernel can keep data in the page cache that it will never write. That
/// leaves a hole in the file on disk. fjall would append after the hole, and a power failure would
/// then lose all later batches.
fn write_again(file: &File, len: u64) -> io::Result<()> {
    let mut buffer = vec![0; COPY_BYTES];
    for offset in (0..len).step_by(COPY_BYTES) {
        let bytes = &mut buffer[..(len - offset).min(COPY_BYTES as u64) as usize];
        file.read_exact_at(bytes, offset)?;
        file.write_all_at(bytes, offset)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs::OpenOptions;

    use fjall::{Database, KeyspaceCreateOptions, PersistMode};

    use super::*;

    const BATCHES: u32 = 6;
    const SECTOR: u64 = 512;

    fn open(folder: &Path) -> (Database, fjall::Keyspace) {
        let database = Database::builder(folder).open().expect("opens");
        let keyspace = database.keyspace("k", KeyspaceCreateOptions::default).expect("opens");
        (database, keyspace)
    }

    /// Writes batches of different sizes. The key `n` contains the number of the batch.
    fn write(folder: &Path) {
        let (database, keyspace) = open(folder);
        for number in 1..=BATCHES {
            let mut batch = database.batch();
            batch.insert(&keyspace, "n", number.to_le_bytes());
            for item in 0..number {
                // Every other value is long enough to be compressed.
                let length: u32 = if item % 2 == 0 { 300 } else { 9000 };
                let noise = |offset: u32| {
                    (offset.wrapping_mul(2_654_435_761).wrapping_add(number) >> 13) as u8
                };
                let value: Vec<u8> = (0..length).map(noise).collect();
                batch.insert(&keyspace, item.to_le_bytes(), value);
            }
            batch.commit().expect("commits");
            database.persist(PersistMode::SyncAll).expect("syncs");
        }
    }

    fn last_batch(folder: &Path) -> u32 {
        let (_database, keyspace) = open(folder);
        let found = keyspace.get("n").expect("reads");
        found.map_or(0, |bytes| u32::from_le_bytes(bytes[..].try_into().expect("4 bytes")))
    }

    fn truncate(folder: &Path) -> Result<(), StorageError> {
        Journal::read(folder)?.trim()
    }

    fn valid_len(path: &Path) -> u64 {
        let journal = Journal::read(path.parent().expect("a folder")).expect("reads");
        journal.batches[journal.kept].last().map_or(0, |batch| batch.bytes.end)
    }

    /// STO-3: whichever sector is lost, the database opens, and keeps only batches before it.
    #[test]
    fn a_journal_with_a_lost_sector_opens_with_the_batches_before_it() {
        let folder = tempfile::tempdir().expect("a folder");
        write(folder.path());
        let journal = folder.path().join("0.jnl");
        let name = journal.file_name().expect("a name").to_owned();
        let valid = valid_len(&journal);
        assert!(valid > 20 * SECTOR, "the journal is too short: {valid}");
        let mut previous_found = 0;
        // Starts at the end, because each round truncates the journal.
        let sectors: Vec<u64> = (0..=valid / SECTOR).rev().step_by(3).chain([0]).collect();
        for sector in sectors {
            truncate(folder.path()).expect("truncates");
            let torn = folder.path().join(&name);
            let length = valid_len(&torn);
            if sector * SECTOR >= length {
                continue;
            }
            let file = OpenOptions::new().write(true).open(&torn).expect("opens");
            let hole = SECTOR.min(length - sector * SECTOR) as usize;
            file.write_all_at(&vec![0; hole], sector * SECTOR).expect("overwrites");
            truncate(folder.path()).expect("truncates");
            assert!(valid_len(&torn) <= sector * SECTOR, "sector {sector}");
            let found = last_batch(folder.path());
            assert!(found < BATCHES && (previous_found == 0 || found <= previous_found));
            previous_found = found;
        }
        assert_eq!(previous_found, 0, "without its first sector, the journal has no batches");
    }

    /// After a failed sync, valid batches may exist only in the page cache, marked as clean. A test
    /// cannot cause that, so this one counts the bytes that are written.
    #[cfg(target_os = "linux")]
    #[test]
    fn the_valid_batches_are_written_again_unchanged() {
        let written_bytes = || -> u64 {
            let counters = std::fs::read_to_string("/proc/thread-self/io").expect("reads");
            let count = counters.lines().find_map(|line| line.strip_prefix("wchar: "));
            count.expect("a counter").parse().expect("a number")
        };
        let folder = tempfile::tempdir().expect("a folder");
        write(folder.path());
        truncate(folder.path()).expect("removes the unwritten end");
        let journal = folder.path().join("0.jnl");
        let batches = std::fs::read(&journal).expect("reads");
        let before = written_bytes();
        truncate(folder.path()).expect("succeeds");
        assert_eq!(written_bytes() - before, batches.len() as u64);
        assert_eq!(std::fs::read(&journal).expect("reads"), batches);
    }

    #[test]
    fn a_read_error_is_not_mistaken_for_the_end_of_the_journal() {
        // A folder can be opened, but reading it fails.
        let folder = tempfile::tempdir().expect("a folder");
        let unreadable = File::open(folder.path()).expect("opens");
        assert!(find_batches(unreadable, &mut |_, _| {}).is_err());
    }

    #[test]
    fn a_complete_journal_keeps_all_its_batches() {
        let folder = tempfile::tempdir().expect("a folder");
        write(folder.path());
        let journal = folder.path().join("0.jnl");
        let valid = valid_len(&journal);
        truncate(folder.path()).expect("removes only the unwritten end");
        assert_eq!((valid_len(&journal), last_batch(folder.path())), (valid, BATCHES));
    }
}
