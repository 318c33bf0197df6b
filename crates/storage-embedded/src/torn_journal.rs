//! Truncates the incomplete end of fjall's journal after a power failure, before fjall reads it.
//!
//! fjall syncs its current journal file only when a checkpoint asks for it, or when it starts a new
//! file. After a power failure, any subset of the later writes may be on disk, for example the last
//! sector of a batch but not the first. fjall handles a tail that is merely cut short. In all other
//! cases, it refuses to open the database (`ChecksumMismatch`, `InsufficientLength`), or it
//! allocates as much memory as a damaged length field says. As of fjall 3.1.13, there is no option
//! to ignore such a tail.
//!
//! Truncating loses no data: Sluice's write-ahead log keeps everything since fjall was last synced,
//! and recovery replays it. If the damage reaches further back, so that the remaining checkpoint is
//! older than the log's first segment, the log refuses to open.

use std::fs::OpenOptions;
use std::io::{self, BufReader, Read, Seek};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use xxhash_rust::xxh3::Xxh3;

const SUFFIX: &str = ".jnl";
const READ_BYTES: usize = 1 << 20;
// The tags of the entries in fjall's journal.
const TAG_START: u8 = 1;
const TAG_ITEM: u8 = 2;
const TAG_END: u8 = 3;
const TAG_CLEAR: u8 = 4;
/// Ends each batch, after the checksum.
const TRAILER: [u8; 4] = [b'F', b'J', b'L', 3];
/// Value type, compression, keyspace, key length, value length and stored length.
const ITEM_HEADER_BYTES: usize = 1 + 1 + 8 + 2 + 4 + 4;

/// Truncates the newest journal after its last complete batch. Older journals are complete, because
/// fjall syncs each one before it creates the next.
///
/// Also writes the remaining batches again, unchanged, and syncs them. After a failed sync, the
/// kernel can keep data in the page cache that it will never write. That leaves a hole in the file
/// on disk. fjall would append after the hole, and a power failure would then lose all later
/// batches.
pub(super) fn truncate(folder: &Path) -> io::Result<()> {
    let Some(path) = newest_journal(folder)? else { return Ok(()) };
    let file = OpenOptions::new().read(true).write(true).open(&path)?;
    let valid = valid_len(&file)?;
    file.set_len(valid)?;
    let mut buffer = vec![0; READ_BYTES];
    for offset in (0..valid).step_by(READ_BYTES) {
        let bytes = &mut buffer[..(valid - offset).min(READ_BYTES as u64) as usize];
        file.read_exact_at(bytes, offset)?;
        file.write_all_at(bytes, offset)?;
    }
    file.sync_all()
}

fn newest_journal(folder: &Path) -> io::Result<Option<PathBuf>> {
    let mut newest: Option<(u64, PathBuf)> = None;
    let entries = match std::fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        entries => entries?,
    };
    for entry in entries {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str());
        let number = name.and_then(|name| name.strip_suffix(SUFFIX)?.parse().ok());
        if let Some(number) = number
            && newest.as_ref().is_none_or(|(highest, _)| number > *highest)
        {
            newest = Some((number, path));
        }
    }
    Ok(newest.map(|(_, path)| path))
}

/// The length of the journal up to the first missing or incomplete batch. Fails if the disk cannot
/// be read, because valid batches may follow.
fn valid_len(file: impl Read + Seek) -> io::Result<u64> {
    let mut journal = BufReader::with_capacity(READ_BYTES, file);
    let mut valid = 0;
    loop {
        match read_batch(&mut journal) {
            Ok(true) => valid = journal.stream_position()?,
            Ok(false) => return Ok(valid),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(valid),
            Err(error) => return Err(error),
        }
    }
}

fn read<const N: usize>(journal: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    journal.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// Returns whether the next batch is valid.
fn read_batch(journal: &mut impl Read) -> io::Result<bool> {
    if read(journal)? != [TAG_START] {
        return Ok(false);
    }
    let items = u32::from_le_bytes(read(journal)?);
    let _sequence: [u8; 8] = read(journal)?;
    let mut hash = Xxh3::new();
    for _ in 0..items {
        if !read_item(journal, &mut hash)? {
            return Ok(false);
        }
    }
    let has_end_tag = read(journal)? == [TAG_END];
    let checksum = u64::from_le_bytes(read(journal)?);
    let trailer: [u8; 4] = read(journal)?;
    Ok(has_end_tag && checksum == hash.digest() && trailer == TRAILER)
}

/// Adds the next item to the hash. Returns whether it is complete, and of a known type.
fn read_item(journal: &mut impl Read, hash: &mut Xxh3) -> io::Result<bool> {
    let tag: [u8; 1] = read(journal)?;
    hash.update(&tag);
    match tag[0] {
        TAG_CLEAR => {
            let keyspace: [u8; 8] = read(journal)?;
            hash.update(&keyspace);
            Ok(true)
        }
        TAG_ITEM => {
            let header: [u8; ITEM_HEADER_BYTES] = read(journal)?;
            hash.update(&header);
            let key_len = u16::from_le_bytes([header[10], header[11]]);
            let stored_len = u32::from_le_bytes([header[16], header[17], header[18], header[19]]);
            let length = u64::from(key_len) + u64::from(stored_len);
            Ok(io::copy(&mut journal.take(length), hash)? == length)
        }
        _ => Ok(false),
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;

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

    fn valid_len(path: &Path) -> u64 {
        super::valid_len(File::open(path).expect("opens")).expect("reads")
    }

    /// STO-3: whichever sector is lost, the database opens, and keeps only batches before it.
    #[test]
    fn a_journal_with_a_lost_sector_opens_with_the_batches_before_it() {
        let folder = tempfile::tempdir().expect("a folder");
        write(folder.path());
        let journal = newest_journal(folder.path()).expect("lists").expect("a journal");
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
        let journal = newest_journal(folder.path()).expect("lists").expect("a journal");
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
        assert!(super::valid_len(unreadable).is_err());
    }

    #[test]
    fn a_complete_journal_keeps_all_its_batches() {
        let folder = tempfile::tempdir().expect("a folder");
        truncate(folder.path()).expect("succeeds without a journal");
        write(folder.path());
        let journal = newest_journal(folder.path()).expect("lists").expect("a journal");
        let valid = valid_len(&journal);
        truncate(folder.path()).expect("removes only the unwritten end");
        assert_eq!((valid_len(&journal), last_batch(folder.path())), (valid, BATCHES));
    }
}
