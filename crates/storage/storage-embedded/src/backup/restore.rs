//! Restores a backup into the folder of a stopped broker.
//!
//! ```text
//! restoring/  incomplete data; if a restore is interrupted, the next one removes this folder
//! restored/   complete, synced data; moved into place immediately, or at startup after a crash
//! ```
//! So after a crash, the folder contains either the old data or the whole backup.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use sluice_storage::{LogOffset, Row};
use sluice_storage_io::{Database, Space, WriteBatch};

use super::file::BackupError;
use super::read::{BackupReader, BackupSink, Contents};
use crate::database::BATCH_BYTES;
use crate::database::fjall_database::FjallDatabase;
use crate::database::records::row_record;
use crate::folder::check::CheckedFolder;
use crate::folder::format_file;
use crate::folder::unfinished_repair::refuse_unfinished_repair;
use crate::private_folders;
use crate::wal::FolderLock;

const RESTORING: &str = "restoring";
const RESTORED: &str = "restored";
/// The parts of the data folder that a backup replaces.
const PARTS: [&str; 3] = ["log", "state", "events"];
/// The cache of the restored database is small, because a restore only writes.
const CACHE_BYTES: u64 = 1 << 20;

impl<R: Read> BackupReader<R> {
    /// Writes the backup into a data folder, creating the folder if necessary. Existing data is
    /// replaced only with `overwrite`, and only by data that passes the checks of a start. The
    /// rows in `added` are stored with it, and must have new keys.
    pub fn restore(
        self,
        folder: &Path,
        overwrite: bool,
        added: &[Row],
        progress: &mut dyn FnMut(u64),
    ) -> Result<Contents, BackupError> {
        let format = self.info().format.clone();
        format.check("the backup")?;
        check_replaceable(folder)?;
        let lock = FolderLock::take(folder)?;
        refuse_unfinished_repair(folder)?;
        finish_restore(folder)?;
        let has_data = PARTS.iter().any(|part| folder.join(part).exists());
        if has_data && !overwrite {
            return Err(BackupError::new(format!(
                "{} already contains data; add --overwrite to replace it",
                folder.display()
            )));
        }
        let restoring = folder.join(RESTORING);
        remove_folder(&restoring)?;
        let written = self.write_to(&restoring, added, progress).and_then(|contents| {
            if has_data {
                check_startable(&restoring)?;
            }
            Ok(contents)
        });
        if written.is_err() {
            remove_folder(&restoring)?;
        }
        let contents = written?;
        fs::rename(&restoring, folder.join(RESTORED))?;
        sync_folder(folder)?;
        format_file::write(folder, &format)?;
        finish_restore(folder)?;
        private_folders::close_existing(folder);
        lock.clear_in_use_mark()?;
        Ok(contents)
    }

    fn write_to(
        self,
        folder: &Path,
        added: &[Row],
        progress: &mut dyn FnMut(u64),
    ) -> Result<Contents, BackupError> {
        for part in ["log", "events"] {
            private_folders::create(&folder.join(part))?;
        }
        let mut target = RestoredFolder {
            folder: folder.to_owned(),
            database: FjallDatabase::open(&folder.join("state"), CACHE_BYTES)?,
            file: None,
            rows: WriteBatch::default(),
        };
        let contents = self.read_into(&mut target, progress)?;
        // Only the backup of a single node contains files.
        if target.file.is_none() {
            return Err(BackupError::new(
                "this is the backup of a cluster: restore it with storage.type=cluster",
            ));
        }
        for Row { table, key, value } in added {
            let record = row_record(LogOffset::ZERO, value.as_deref().unwrap_or_default());
            target.row(Space::Table(*table), key, &record)?;
        }
        target.finish()?;
        Ok(contents)
    }
}

/// Right checksums only show that a backup is as its writer has left it.
fn check_startable(restored: &Path) -> Result<(), BackupError> {
    CheckedFolder::check(restored).map(drop).map_err(|error| {
        BackupError::new(format!(
            "a broker could not start from this backup ({error}). Nothing was changed. To save what \
             is readable, restore it into an empty folder, and run `sluice repair` there"
        ))
    })
}

/// Fails if one of the [`PARTS`] is a symbolic link or a mount point. Replacing a link would put
/// the data on a different disk than the operator chose. Replacing a mount point would delete its
/// contents and then fail.
fn check_replaceable(folder: &Path) -> Result<(), BackupError> {
    let Some(path) = unmovable_part(folder)? else { return Ok(()) };
    Err(BackupError::new(format!(
        "{} is a symbolic link or a mount point, which a restore cannot replace; restore into an \
         empty folder, and move its contents into place",
        path.display()
    )))
}

/// The first of the [`PARTS`] that is a symbolic link or a mount point.
pub(crate) fn unmovable_part(folder: &Path) -> io::Result<Option<PathBuf>> {
    for part in PARTS {
        let path = folder.join(part);
        let Ok(metadata) = fs::symlink_metadata(&path) else { continue };
        let is_mount_point =
            metadata.dev() != fs::metadata(folder)?.dev() || sluice_platform::is_bind_mount(&path);
        if metadata.is_symlink() || is_mount_point {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

struct RestoredFolder {
    folder: PathBuf,
    database: FjallDatabase,
    /// The file that is being restored. `None` before the first one.
    file: Option<File>,
    /// Rows that are not committed to the database yet.
    rows: WriteBatch,
}

impl RestoredFolder {
    fn finish_file(&mut self) -> io::Result<()> {
        self.file.take().map_or(Ok(()), |file| file.sync_all())
    }

    fn finish(mut self) -> Result<(), BackupError> {
        self.finish_file()?;
        self.database.commit(std::mem::take(&mut self.rows))?;
        self.database.sync()?;
        self.database.flush();
        self.database.close();
        for part in PARTS {
            sync_folder(&self.folder.join(part))?;
        }
        Ok(sync_folder(&self.folder)?)
    }
}

impl BackupSink for RestoredFolder {
    fn file(&mut self, path: &str) -> Result<(), BackupError> {
        self.finish_file()?;
        self.file = Some(File::create_new(self.folder.join(path))?);
        Ok(())
    }

    fn data(&mut self, bytes: &[u8]) -> Result<(), BackupError> {
        match &mut self.file {
            Some(file) => Ok(file.write_all(bytes)?),
            None => Err(BackupError::new("the backup is damaged: data without a file")),
        }
    }

    fn row(&mut self, space: Space, key: &[u8], value: &[u8]) -> Result<(), BackupError> {
        self.rows.put(space, key.to_vec(), value.to_vec());
        if self.rows.bytes() >= BATCH_BYTES {
            self.database.commit(std::mem::take(&mut self.rows))?;
        }
        Ok(())
    }
}

pub(crate) fn has_unfinished_restore(folder: &Path) -> bool {
    folder.join(RESTORED).exists()
}

/// Replaces the data with a completely restored backup, if there is one. A crash can interrupt this
/// anywhere: the next call continues.
pub(crate) fn finish_restore(folder: &Path) -> io::Result<()> {
    let restored = folder.join(RESTORED);
    if !restored.exists() {
        return Ok(());
    }
    // The rename to `restored` must be durable before the old data is deleted. The restore may have
    // been interrupted before it synced the data folder.
    sync_folder(folder)?;
    for part in PARTS {
        let new = restored.join(part);
        let old = folder.join(part);
        if new.exists() {
            remove_folder(&old)?;
            fs::rename(new, old)?;
        }
    }
    sync_folder(folder)?;
    remove_folder(&restored)?;
    sync_folder(folder)
}

fn remove_folder(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

fn sync_folder(folder: &Path) -> io::Result<()> {
    File::open(folder)?.sync_all()
}

#[cfg(test)]
mod tests {
    use sluice_storage::DataFormat;
    use tempfile::TempDir;

    use super::*;
    use crate::backup::file::{BackupInfo, BlockKind, BlockWriter, FIRST_VERSION, put_row};
    use crate::database::keyspaces::keyspace_name;
    use crate::database::records::CHECKPOINT_KEY;

    fn backup_with_a_damaged_checkpoint() -> Vec<u8> {
        let (mut bytes, mut rows) = (Vec::new(), Vec::new());
        put_row(&mut rows, CHECKPOINT_KEY, b"?");
        let info =
            BackupInfo { created_at_ms: 1, format: DataFormat::current(), expected_bytes: 0 };
        let mut out = BlockWriter::new(&mut bytes, FIRST_VERSION).unwrap();
        out.block(BlockKind::Info, &info.encode()).unwrap();
        out.block(BlockKind::File, b"events/clients-1.jsonl").unwrap();
        out.block(BlockKind::Keyspace, keyspace_name(Space::Meta).as_bytes()).unwrap();
        out.block(BlockKind::Rows, &rows).unwrap();
        out.block(BlockKind::End, &[]).unwrap();
        bytes
    }

    /// STO-13
    #[test]
    fn a_backup_from_which_no_broker_starts_replaces_no_data() {
        let (bytes, folder) = (backup_with_a_damaged_checkpoint(), TempDir::new().unwrap());
        let restore = |folder: &Path| {
            BackupReader::open(bytes.as_slice())?.restore(folder, true, &[], &mut |_| {})
        };
        let existing = folder.path().join("log/existing");
        fs::create_dir(folder.path().join("log")).unwrap();
        fs::write(&existing, "data").unwrap();
        let error = restore(folder.path()).unwrap_err().to_string();
        assert!(error.contains("could not start from this backup"), "{error}");
        assert!(existing.exists() && !folder.path().join(RESTORING).exists());
        restore(TempDir::new().unwrap().path()).expect("an empty folder takes it for a repair");
    }
}
