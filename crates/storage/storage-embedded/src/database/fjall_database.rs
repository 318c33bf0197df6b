//! The state database, in which checkpoints save the tables and queues. It implements `Database`
//! with fjall, using one keyspace for each `Space`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fjall::config::PinningPolicy;
use fjall::{AbstractTree, Keyspace, KeyspaceCreateOptions, PersistMode, Readable, SeqNo};
use parking_lot::{Mutex, RwLock};
use sluice_storage::StorageError;
use sluice_storage_io::{Database, Rows, Space, Visit, Write, WriteBatch};
use tokio::time::Instant;

use super::fjall_journal::{self, Journal};
use super::keyspaces::KEYSPACES;
use super::long_keys;
use super::state_files::StateFiles;
use super::state_files::files::io_error;
use crate::private_folders;

/// The maximum number of files that the state database keeps open.
pub const STATE_FILES: usize = 200;

/// After this many bytes have been written, all keyspaces write their memtables to disk.
///
/// fjall itself does this for each keyspace separately, when its memtable is full. It deletes a
/// journal only after all keyspaces have flushed the changes in that journal. Without this limit, a
/// keyspace that rarely changes would keep all journals, and each start would read them.
const FLUSH_BYTES: u64 = 16 << 20;
/// How long a clean shutdown or a restore waits for the memtables to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

const LOST_CHANGES_ERROR: &str =
    "the state database has lost recent changes; restart the node to replay them from the log";

#[derive(Debug)]
pub(crate) struct FjallDatabase {
    path: PathBuf,
    cache_bytes: u64,
    state: RwLock<DatabaseState>,
    /// fjall's next sequence number just before the last batch was committed, or `None` if that
    /// batch is synced. If the database's highest sequence number is below this value after
    /// reopening, the batch was lost.
    unsynced: Mutex<Option<SeqNo>>,
    /// Each iterator holds a clone, because it uses the files of the open database without a lock.
    iterators: Arc<()>,
}

enum DatabaseState {
    Open(OpenDatabase),
    /// After a failed write, fjall refuses all further ones. The database must be opened again.
    Failed,
    /// Committed batches were missing after reopening. Checkpoints regard them as stored, so
    /// another checkpoint would keep the next start from replaying their changes.
    Lost,
    Closed,
}

struct OpenDatabase {
    database: fjall::Database,
    keyspaces: BTreeMap<Space, Keyspace>,
    journal: Journal,
    /// Bytes written since the last request to flush all memtables.
    unflushed: AtomicU64,
}

impl std::fmt::Debug for DatabaseState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            DatabaseState::Open(_) => "Open",
            DatabaseState::Failed => "Failed",
            DatabaseState::Lost => "Lost",
            DatabaseState::Closed => "Closed",
        })
    }
}

impl FjallDatabase {
    /// Opens the database, and creates it if necessary. The journal of an existing database must
    /// have no gaps: see [`Self::open_checked`].
    pub(crate) fn open(path: &Path, cache_bytes: u64) -> Result<Self, StorageError> {
        if fs::symlink_metadata(path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            create(path, cache_bytes)?;
        }
        let state = RwLock::new(DatabaseState::Open(OpenDatabase::new(path, cache_bytes)?));
        Ok(Self {
            path: path.to_path_buf(),
            cache_bytes,
            state,
            unsynced: Mutex::new(None),
            iterators: Arc::default(),
        })
    }

    /// Opens an existing database after a check has shown that its journal can be trimmed.
    pub(crate) fn open_checked(
        path: &Path,
        files: StateFiles,
        cache_bytes: u64,
    ) -> Result<Self, StorageError> {
        files.journal.trim()?;
        drop(files);
        // This file has no contents, but fjall does not create it again.
        let lock = path.join("lock");
        File::options().create(true).append(true).open(&lock).map_err(io_error(&lock))?;
        Self::open(path, cache_bytes)
    }

    /// Opens the database after a failed write. Returns `None` if committed batches are lost.
    fn reopen(&self) -> Result<Option<OpenDatabase>, StorageError> {
        let files = StateFiles::read(&self.path)?;
        let journal = &files.journal;
        // Only a start can tell whether the log replaces the batches after a gap.
        if journal.kept.end < journal.len() || files.needs_earlier_batches()? {
            return Ok(None);
        }
        journal.trim()?;
        let open = OpenDatabase::new(&self.path, self.cache_bytes)?;
        let is_complete = open.highest_seqno() >= *self.unsynced.lock();
        Ok(is_complete.then_some(open))
    }

    /// Makes fjall open the journal that it has created, so that it can be trimmed from now on.
    /// Does nothing during a scan or a backup, or if the journal has new changes.
    fn reopen_with_empty_journal(&self) -> Result<(), StorageError> {
        let mut state = self.state.write();
        let is_flushed = matches!(&*state, DatabaseState::Open(open) if open.has_empty_memtables());
        if is_flushed && Arc::strong_count(&self.iterators) == 1 {
            // This closes the database. After an error, the next write opens it.
            *state = DatabaseState::Failed;
            Journal::find(&self.path).truncate().map_err(|error| self.storage_error(&error))?;
            *state = DatabaseState::Open(OpenDatabase::new(&self.path, self.cache_bytes)?);
        }
        Ok(())
    }

    fn with_open<T>(
        &self,
        call: impl FnOnce(&OpenDatabase) -> Result<T, fjall::Error>,
    ) -> Result<T, StorageError> {
        match &*self.state.read() {
            DatabaseState::Open(open) => call(open).map_err(|error| self.storage_error(&error)),
            DatabaseState::Failed => Err(unavailable("the state database is being reopened")),
            DatabaseState::Lost => Err(unavailable(LOST_CHANGES_ERROR)),
            DatabaseState::Closed => Err(unavailable("the state database is closed")),
        }
    }

    /// Runs a write. If it fails, the next write reopens the database.
    fn write(
        &self,
        call: impl FnOnce(&OpenDatabase) -> Result<(), fjall::Error>,
    ) -> Result<(), StorageError> {
        self.reopen_if_failed()?;
        let result = self.with_open(call);
        if result.is_err() {
            let mut state = self.state.write();
            if matches!(*state, DatabaseState::Open(_)) {
                *state = DatabaseState::Failed;
            }
        }
        result
    }

    fn storage_error(&self, error: &fjall::Error) -> StorageError {
        storage_error(&self.path, error)
    }
}

/// Creates an empty database under a temporary name, and then renames it. If fjall is interrupted
/// while it creates a database, it can neither open that folder nor create the database there
/// again.
fn create(path: &Path, cache_bytes: u64) -> Result<(), StorageError> {
    let failed = |error: io::Error| storage_error(path, &error.into());
    let new = path.with_extension("new");
    if new.exists() {
        fs::remove_dir_all(&new).map_err(failed)?;
    }
    private_folders::create(&new).map_err(failed)?;
    drop(OpenDatabase::new(&new, cache_bytes)?);
    fs::rename(&new, path).map_err(failed)?;
    let parent = path.parent().unwrap_or(path);
    File::open(parent).and_then(|parent| parent.sync_all()).map_err(failed)
}

fn unavailable(text: &str) -> StorageError {
    StorageError::Unavailable(text.into())
}

/// Distinguishes errors that can be temporary, such as most I/O errors, from damaged data.
fn storage_error(path: &Path, error: &fjall::Error) -> StorageError {
    let text = format!("state database {}: {error}", path.display());
    match error {
        fjall::Error::Io(io) | fjall::Error::Storage(fjall::LsmError::Io(io))
            if io.kind() != io::ErrorKind::UnexpectedEof
                && io.kind() != io::ErrorKind::InvalidData =>
        {
            StorageError::Unavailable(text)
        }
        fjall::Error::Poisoned | fjall::Error::Locked | fjall::Error::KeyspaceDeleted => {
            StorageError::Unavailable(text)
        }
        // The enum is non-exhaustive. Treat unknown errors as damage.
        _ => StorageError::Damaged(format!("{text}; stop the broker, and run `sluice repair`")),
    }
}

impl OpenDatabase {
    fn new(path: &Path, cache_bytes: u64) -> Result<Self, StorageError> {
        let storage_error = |error: fjall::Error| storage_error(path, &error);
        let journal = Journal::find(path);
        // Use one worker: with several, one of them spins in a busy loop while another compacts.
        let builder = fjall::Database::builder(path)
            .cache_size(cache_bytes)
            .max_cached_files(Some(STATE_FILES))
            .worker_threads(1);
        let database = builder.open().map_err(storage_error)?;
        let open_keyspace = |(space, name)| {
            let options = KeyspaceCreateOptions::default;
            let keyspace = database.keyspace(name, || match space {
                // Only startup and backups read the tables. A pinned index would keep their keys in
                // memory, and the key of a subscription or a retained message can be 64 KiB long.
                Space::Table(_) => options().index_block_pinning_policy(PinningPolicy::all(false)),
                _ => options(),
            });
            keyspace.map(|keyspace| (space, keyspace))
        };
        let keyspaces = KEYSPACES.into_iter().map(open_keyspace);
        let keyspaces = keyspaces.collect::<Result<_, _>>().map_err(storage_error)?;
        // fjall syncs the contents of a keyspace's folder, but not the folder that contains it.
        File::open(path.join("keyspaces"))
            .and_then(|folder| folder.sync_all())
            .map_err(|error| storage_error(error.into()))?;
        // Start `unflushed` at `FLUSH_BYTES`, so that the first write also flushes what fjall has
        // recovered from its journals.
        Ok(Self { database, keyspaces, journal, unflushed: AtomicU64::new(FLUSH_BYTES) })
    }

    /// Requests that all memtables are written to disk. fjall does this in the background.
    fn flush_memtables(&self) -> Result<(), fjall::Error> {
        self.unflushed.store(0, Ordering::Relaxed);
        let mut others = self.keyspaces.iter().filter(|(space, _)| **space != Space::Meta);
        others.try_for_each(|(_, keyspace)| keyspace.rotate_memtable().map(drop))?;
        // The single worker flushes in the order of the requests. A checkpoint in a table file thus
        // proves that the journal before it is no longer needed. But a request that is still
        // waiting would also flush this memtable, ahead of the others, so leave it for next time.
        let meta = self.space(Space::Meta);
        if meta.tree.sealed_memtable_count() == 0 {
            meta.rotate_memtable()?;
        }
        Ok(())
    }

    fn is_flushed(&self) -> bool {
        self.keyspaces.values().all(|keyspace| keyspace.tree.sealed_memtable_count() == 0)
    }

    fn has_empty_memtables(&self) -> bool {
        self.keyspaces.values().all(|keyspace| keyspace.tree.get_highest_memtable_seqno().is_none())
    }

    /// The sequence number of the latest write. Unlike `fjall::Database::seqno`, it does not
    /// advance with flushes and compactions.
    fn highest_seqno(&self) -> Option<SeqNo> {
        self.keyspaces.values().filter_map(|keyspace| keyspace.tree.get_highest_seqno()).max()
    }

    fn space(&self, space: Space) -> &Keyspace {
        &self.keyspaces[&space]
    }
}

impl Database for FjallDatabase {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        if long_keys::is_long(key) {
            let hashed = long_keys::hashed_key(space, key);
            let Some(record) = self.get(Space::Meta, &hashed)? else { return Ok(None) };
            let (_, value) = long_keys::read_record(&record)?;
            return Ok(Some(value.to_vec()));
        }
        let found = self.with_open(|open| open.space(space).get(key))?;
        Ok(found.map(|value| value.to_vec()))
    }

    fn scan(
        &self,
        space: Space,
        from: &[u8],
        to: &[u8],
        visit: Visit<'_>,
    ) -> Result<(), StorageError> {
        let _iterating = Arc::clone(&self.iterators);
        // The iterator is a snapshot, so the lock is free while `visit` runs.
        let range = self.with_open(|open| {
            let keyspace = open.space(space);
            Ok(if to.is_empty() { keyspace.range(from..) } else { keyspace.range(from..to) })
        })?;
        for guard in range {
            let (key, value) = guard.into_inner().map_err(|error| self.storage_error(&error))?;
            if !visit(&key, &value)? {
                return Ok(());
            }
        }
        if !long_keys::can_occur_in(space) {
            return Ok(());
        }
        // Rows with long keys are stored separately, so they are visited last.
        let long_rows =
            self.with_open(|open| Ok(open.space(Space::Meta).prefix(long_keys::prefix(space))))?;
        for guard in long_rows {
            let record = guard.value().map_err(|error| self.storage_error(&error))?;
            let (key, value) = long_keys::read_record(&record)?;
            let is_in_range = key >= from && (to.is_empty() || key < to);
            if is_in_range && !visit(key, value)? {
                break;
            }
        }
        Ok(())
    }

    fn snapshot(&self) -> Result<Vec<(Space, Rows)>, StorageError> {
        let path = self.path.clone();
        self.with_open(|open| {
            let snapshot = open.database.snapshot();
            // Create the iterators now, before the next change. Unlike the snapshot itself, they
            // keep alive the files that `delete_range` would remove.
            let rows = |(space, keyspace): (&Space, &Keyspace)| {
                let (path, iterating) = (path.clone(), Arc::clone(&self.iterators));
                let rows = snapshot.iter(keyspace).map(move |guard| {
                    let _moved_into_closure = &iterating;
                    let (key, value) =
                        guard.into_inner().map_err(|error| storage_error(&path, &error))?;
                    Ok((key.to_vec(), value.to_vec()))
                });
                (*space, Box::new(rows) as Rows)
            };
            Ok(open.keyspaces.iter().map(rows).collect())
        })
    }

    fn commit(&self, changes: WriteBatch) -> Result<(), StorageError> {
        let bytes = changes.bytes() as u64;
        self.write(|open| {
            let mut batch = open.database.batch();
            for Write { space, key, value } in changes.list.into_iter().map(long_keys::redirect) {
                match value {
                    Some(value) => batch.insert(open.space(space), key, value),
                    None => batch.remove(open.space(space), key),
                }
            }
            if !batch.is_empty() {
                let mut unsynced = self.unsynced.lock();
                let seqno = open.database.seqno();
                batch.commit()?;
                *unsynced = Some(seqno);
            }
            let unflushed = open.unflushed.fetch_add(bytes, Ordering::Relaxed) + bytes;
            if unflushed >= FLUSH_BYTES { open.flush_memtables() } else { Ok(()) }
        })
    }

    fn sync(&self) -> Result<(), StorageError> {
        self.write(|open| {
            let mut unsynced = self.unsynced.lock();
            open.database.persist(PersistMode::SyncAll)?;
            *unsynced = None;
            Ok(())
        })
    }

    fn delete_range(&self, space: Space, from: &[u8], to: &[u8]) -> Result<(), StorageError> {
        // This deletes only whole files. Remaining keys are deleted individually later.
        self.write(|open| {
            let keyspace = open.space(space);
            let bytes_before = keyspace.disk_space();
            keyspace.tree.drop_range(from..to)?;
            if keyspace.disk_space() < bytes_before {
                // fjall frees the files only when a later write is flushed, so make the next write
                // start a flush.
                open.unflushed.store(FLUSH_BYTES, Ordering::Relaxed);
            }
            Ok(())
        })
    }

    fn bytes(&self, space: Space) -> u64 {
        self.with_open(|open| Ok(open.space(space).disk_space())).unwrap_or(0)
    }

    fn trim_journal(&self, max_bytes: u64) -> Result<(), StorageError> {
        let mut must_reopen = false;
        self.write(|open| {
            if !open.journal.should_trim(&open.database, max_bytes) {
                return Ok(());
            }
            // The lock also keeps `commit` from writing to the journal.
            let mut unsynced = self.unsynced.lock();
            open.database.persist(PersistMode::SyncAll)?;
            *unsynced = None;
            open.unflushed.store(0, Ordering::Relaxed);
            if fjall_journal::make_obsolete(&open.database, open.keyspaces.values().rev())? {
                must_reopen = open.journal.is_replaced();
                open.journal.truncate()?;
            }
            Ok(())
        })?;
        if must_reopen { self.reopen_with_empty_journal() } else { Ok(()) }
    }

    fn compact(&self, space: Space) -> Result<(), StorageError> {
        // A compaction can drop the newest change if that is a deletion. Unless the change is known
        // to be synced, `reopen_if_failed` would regard it as lost.
        self.sync()?;
        self.write(|open| {
            fjall_journal::flush(&open.database, open.keyspaces.values().rev())?;
            // As in `delete_range`, the next flush frees the old files.
            open.unflushed.store(FLUSH_BYTES, Ordering::Relaxed);
            open.space(space).major_compact()
        })
    }

    fn reopen_if_failed(&self) -> Result<(), StorageError> {
        if matches!(*self.state.read(), DatabaseState::Open(_) | DatabaseState::Closed) {
            return Ok(());
        }
        let mut state = self.state.write();
        if matches!(*state, DatabaseState::Failed) {
            *state = self.reopen()?.map_or(DatabaseState::Lost, DatabaseState::Open);
        }
        if matches!(*state, DatabaseState::Lost) {
            return Err(unavailable(LOST_CHANGES_ERROR));
        }
        Ok(())
    }

    fn flush(&self) {
        let started = Instant::now();
        // The first round can leave out `Space::Meta`.
        for _ in 0..2 {
            let requested = self.write(OpenDatabase::flush_memtables);
            while requested.is_ok()
                && started.elapsed() < FLUSH_TIMEOUT
                && self.with_open(|open| Ok(open.is_flushed())).is_ok_and(|done| !done)
            {
                std::thread::sleep(Duration::from_millis(2));
            }
        }
    }

    fn close(&self) {
        *self.state.write() = DatabaseState::Closed;
    }
}

#[cfg(test)]
mod tests {
    use sluice_storage::Durability;
    use sluice_storage::Table;
    use sluice_storage_testing::contract::{AppendOutcomes, FIRST, batch_of, device_queue};
    use sluice_storage_testing::simulated::SimDisk;

    use super::*;
    use crate::format::key_bytes;
    use crate::{Embedded, EmbeddedSettings};

    fn put(database: &FjallDatabase, key: &[u8], value: &[u8]) {
        let mut changes = WriteBatch::default();
        changes.put(Space::Entries, key.to_vec(), value.to_vec());
        database.commit(changes).expect("commits");
    }

    #[test]
    fn committed_changes_are_read_after_reopening() {
        let folder = tempfile::tempdir().expect("a folder");
        let database = FjallDatabase::open(folder.path(), 1 << 20).expect("opens");
        for table in Table::ALL {
            assert_eq!(database.get(Space::Table(table), b"1").expect("reads"), None);
        }
        put(&database, b"2", b"two");
        put(&database, b"1", b"one");
        put(&database, b"3", b"three");
        database.sync().expect("syncs");
        database.close();
        assert!(database.get(Space::Entries, b"1").is_err());
        let database = FjallDatabase::open(folder.path(), 1 << 20).expect("opens again");
        let mut found = Vec::new();
        let mut visit = |_: &[u8], value: &[u8]| {
            found.push(value.to_vec());
            Ok(true)
        };
        database.scan(Space::Entries, b"1", b"3", &mut visit).expect("scans");
        assert_eq!(found, [b"one".to_vec(), b"two".to_vec()]);
    }

    #[test]
    fn the_next_write_frees_the_files_of_a_deleted_range() {
        let folder = tempfile::tempdir().expect("a folder");
        let database = FjallDatabase::open(folder.path(), 1 << 20).expect("opens");
        let mut changes = WriteBatch::default();
        changes.put(Space::Relocated, b"1".to_vec(), b"message".to_vec());
        database.commit(changes).expect("commits");
        let files = database.with_open(|open| {
            // The first write always starts a flush.
            while !open.is_flushed() {
                std::thread::yield_now();
            }
            Ok(open.space(Space::Relocated).path().join("tables"))
        });
        let files = files.expect("flushes");
        let count = || std::fs::read_dir(&files).expect("the folder exists").count();
        assert_eq!(count(), 1);
        database.delete_range(Space::Relocated, b"0", b"2").expect("deletes");
        put(&database, b"1", b"one");
        // A background thread may be using the file.
        let is_freed = (0..1000).any(|_| {
            std::thread::sleep(Duration::from_millis(10));
            count() == 0
        });
        assert!(is_freed);
    }

    /// A start relies on this when it skips damage in the journal.
    #[test]
    fn a_checkpoint_is_never_flushed_before_earlier_changes() {
        let folder = tempfile::tempdir().expect("a folder");
        let open = OpenDatabase::new(folder.path(), 1 << 20).expect("opens");
        let meta = &open.space(Space::Meta).tree;
        let begin_slow_flush = |space| {
            let held = open.space(space).tree.get_flush_lock();
            open.space(space).insert("key", "change").expect("inserts");
            open.space(Space::Meta).insert("key", "checkpoint").expect("inserts");
            open.flush_memtables().expect("requests a flush");
            held
        };
        let first = begin_slow_flush(Space::Queues);
        let first_checkpoint = meta.get_highest_seqno();
        std::thread::sleep(Duration::from_millis(200));
        assert_eq!(meta.get_highest_persisted_seqno(), None);
        let _second = begin_slow_flush(Space::Entries);
        drop(first);
        while meta.get_highest_persisted_seqno().is_none() {
            std::thread::yield_now();
        }
        assert_eq!(meta.get_highest_persisted_seqno(), first_checkpoint);
    }

    /// After a failed write, the next checkpoint reopens the database, even if it starts with a
    /// read or has nothing to write.
    #[tokio::test]
    async fn a_checkpoint_reopens_a_failed_database() {
        let folder = tempfile::tempdir().expect("a folder");
        let database = Arc::new(FjallDatabase::open(folder.path(), 1 << 20).expect("opens"));
        let hour = Duration::from_hours(1);
        let settings = EmbeddedSettings {
            checkpoint_every: hour,
            sync_every: hour,
            ..EmbeddedSettings::default()
        };
        let disk = SimDisk::new(5);
        let opened = Embedded::simulated(disk.disk(), Arc::clone(&database), settings);
        let (embedded, stores) = opened.expect("opens");
        let queue = device_queue("c");
        let record = || database.get(Space::Queues, &key_bytes(&queue));
        let fail_a_write = || {
            assert!(database.write(|_| Err(fjall::Error::Poisoned)).is_err());
            assert!(record().is_err(), "the database has failed");
        };
        stores.queues.session.open(&queue, FIRST).await.expect("opens");
        embedded.checkpoint().expect("checkpoints");
        assert!(record().expect("reads").is_some());

        stores.queues.session.remove(&queue, FIRST);
        // The log applies its frames in order, so the queue is removed when this append completes.
        let outcomes = Arc::new(AppendOutcomes::default());
        let callback = Arc::<AppendOutcomes>::clone(&outcomes);
        stores.log.append(batch_of("p", &["one"], None), Durability::Durable, callback, 1);
        outcomes.stored(1).await;
        fail_a_write();
        embedded.checkpoint().expect("deletes the queue, which starts with a read");
        assert_eq!(record().expect("reads"), None);

        fail_a_write();
        embedded.checkpoint().expect("has nothing to write");
        assert_eq!(record().expect("reads"), None);
    }

    /// After a failed sync, the kernel can drop batches that a checkpoint regards as stored. Only a
    /// restart replays them from the log.
    #[test]
    fn a_database_that_lost_committed_batches_stays_failed_until_a_restart() {
        let folder = tempfile::tempdir().expect("a folder");
        let database = FjallDatabase::open(folder.path(), 1 << 20).expect("opens");
        let fail = || assert!(database.write(|_| Err(fjall::Error::Poisoned)).is_err());
        put(&database, b"1", b"one");
        put(&database, b"2", b"two");
        database.commit(WriteBatch::default()).expect("commits");
        fail();
        database.reopen_if_failed().expect("reopens, because nothing is lost");

        put(&database, b"3", b"three");
        database.sync().expect("syncs");
        // The file size is exact, because reopening has removed the journal's preallocated space.
        let synced_bytes = journal_bytes(folder.path());
        put(&database, b"4", b"four");
        fail();
        let journal = File::options().write(true).open(folder.path().join("0.jnl"));
        journal.expect("opens").set_len(synced_bytes).expect("loses the last batch");
        for _ in 0..2 {
            let error = database.reopen_if_failed().expect_err("a batch is lost");
            assert!(error.to_string().contains("restart the node"), "{error}");
            assert!(database.sync().is_err());
            assert!(database.get(Space::Entries, b"4").is_err());
        }

        database.close();
        let database = FjallDatabase::open(folder.path(), 1 << 20).expect("opens again");
        assert_eq!(database.get(Space::Entries, b"3").expect("reads"), Some(b"three".to_vec()));
        assert_eq!(database.get(Space::Entries, b"4").expect("reads"), None);
    }

    /// STO-3: opening a damaged state folder fails, so the node does not start with an empty state.
    #[test]
    fn a_damaged_state_folder_is_refused() {
        let folder = tempfile::tempdir().expect("a folder");
        let database = FjallDatabase::open(folder.path(), 1 << 20).expect("opens");
        put(&database, b"1", b"one");
        database.close();
        drop(database);
        for entry in std::fs::read_dir(folder.path()).expect("lists").flatten() {
            if entry.path().is_file() {
                let len = entry.metadata().expect("stats").len().min(64) as usize;
                std::fs::write(entry.path(), vec![0xA5; len]).expect("damages");
            }
        }
        assert!(FjallDatabase::open(folder.path(), 1 << 20).is_err());
    }

    fn journal_bytes(folder: &Path) -> u64 {
        let files = std::fs::read_dir(folder).expect("lists").flatten();
        let journals = files.filter(|file| file.path().extension().is_some_and(|end| end == "jnl"));
        journals.filter_map(|file| file.metadata().ok()).map(|meta| meta.len()).sum()
    }

    /// A rarely written keyspace must not keep all journals, because each start reads them.
    #[test]
    fn a_rarely_written_keyspace_keeps_no_journals() {
        let folder = tempfile::tempdir().expect("a folder");
        let database = FjallDatabase::open(folder.path(), 1 << 20).expect("opens");
        // Random bytes, so that compression cannot shrink the journals.
        let mut noise = 1_u64;
        let random = std::iter::repeat_with(|| {
            noise = noise.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (noise >> 56) as u8
        });
        let value: Vec<u8> = random.take(1 << 20).collect();
        let mut changes = WriteBatch::default();
        changes.put(Space::Table(Table::Settings), b"one".to_vec(), b"row".to_vec());
        database.commit(changes).expect("commits");
        for number in 0..160_u32 {
            put(&database, &number.to_be_bytes(), &value);
        }
        database.flush();
        let started = Instant::now();
        while journal_bytes(folder.path()) > 100 << 20 {
            assert!(started.elapsed() < Duration::from_secs(20), "the journals were not deleted");
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}
