//! Empties fjall's journal once all its changes are in table files.
//!
//! fjall 3.1 replaces its journal only at 64 MB, and has no setting for that size. Such a journal
//! does not fit on a small disk, and each start would have to read and rewrite it.
//!
//! fjall opens a journal that already exists in append mode, so after a truncation it continues at
//! the start of the file. That is not true of a journal that it creates while it is running. Such a
//! journal is truncated while the database is closed.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use fjall::{AbstractTree, Database, Keyspace, PersistMode};
use tokio::time::Instant;

const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// The path of the journal that fjall has opened in append mode, if any.
#[derive(Debug)]
pub(crate) struct Journal(Option<PathBuf>);

impl Journal {
    /// Finds the newest journal. Must be called before fjall opens the folder.
    pub(crate) fn find(folder: &Path) -> Self {
        let journals = fs::read_dir(folder).into_iter().flatten().flatten().filter_map(|file| {
            let number: u64 = file.file_name().to_str()?.strip_suffix(".jnl")?.parse().ok()?;
            Some((number, file.path()))
        });
        Self(journals.max().map(|(_, path)| path))
    }

    /// Whether the journal or the memtables exceed `max_bytes`, and fjall is free to flush them.
    pub(crate) fn should_trim(&self, database: &Database, max_bytes: u64) -> bool {
        let file = self.0.as_ref().and_then(|path| fs::metadata(path).ok());
        let bytes = file.map_or(0, |file| file.len()).max(database.write_buffer_size());
        bytes > max_bytes && database.active_compactions() == 0
    }

    /// Whether fjall has created another journal, and deleted this one.
    pub(crate) fn is_replaced(&self) -> bool {
        self.0.as_ref().is_none_or(|path| !path.exists())
    }

    /// Call this only after [`make_obsolete`].
    pub(crate) fn truncate(&self) -> fjall::Result<()> {
        if let Some(path) = self.0.as_ref().filter(|path| path.exists()) {
            let file = File::options().write(true).open(path)?;
            file.set_len(0)?;
            file.sync_all()?;
        }
        Ok(())
    }
}

/// Flushes all keyspaces, and returns whether the journal is unneeded until the next write.
pub(crate) fn make_obsolete<'a>(
    database: &Database,
    keyspaces: impl Iterator<Item = &'a Keyspace>,
) -> fjall::Result<bool> {
    // Without this journal, a replay of an older one could bring deleted rows back.
    Ok(flush(database, keyspaces)? && database.journal_count() == 1)
}

/// Writes the memtables of `keyspaces` to durable table files. Returns `false` after a timeout.
pub(crate) fn flush<'a>(
    database: &Database,
    keyspaces: impl Iterator<Item = &'a Keyspace>,
) -> fjall::Result<bool> {
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    // One at a time: an earlier request that is still waiting could otherwise change the order.
    for keyspace in keyspaces {
        keyspace.rotate_memtable()?;
        while keyspace.tree.sealed_memtable_count() > 0 {
            // This fails if fjall's background thread has failed.
            database.persist(PersistMode::Buffer)?;
            if Instant::now() >= deadline {
                return Ok(false);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }
    Ok(true)
}
