//! A lock that prevents two processes from using the same folder.

use std::fs::{DirBuilder, File};
use std::io::{self, Read, Seek};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::UNIX_EPOCH;

use rustix::fs::{FlockOperation, OFlags, flock};
use sluice_storage::StorageError;

use crate::private_folders;

/// While the folder is in use, `LOCK` contains this text, followed by the file's creation time.
const IN_USE: &str = "in use, created at ";

/// Missing parents get the default permissions, as with `mkdir -p`. The umask restricts them.
const PARENT_MODE: u32 = 0o777;

/// An exclusive lock on the file `LOCK` in a folder. It is released on drop or when the process
/// ends.
#[derive(Debug)]
pub struct FolderLock {
    file: File,
}

impl FolderLock {
    /// Locks the folder, and creates it if necessary. Fails if this process or another one has
    /// already locked it.
    pub fn take(folder: &Path) -> Result<FolderLock, StorageError> {
        let unavailable = |failure: &str, error: io::Error| {
            StorageError::Unavailable(format!("{failure} {}: {error}", folder.display()))
        };
        create(folder, private_folders::MODE)
            .map_err(|error| unavailable("cannot create folder", error))?;
        let mut options = File::options();
        options.create(true).truncate(false).read(true).write(true);
        // Do not follow symbolic links. `sluice import` and `sluice restore` may take this lock as
        // root, and the broker's user could have replaced `LOCK` with a link.
        options.custom_flags(OFlags::NOFOLLOW.bits().cast_signed());
        let file = options
            .open(folder.join("LOCK"))
            .map_err(|error| unavailable("cannot write to folder", error))?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(FolderLock { file }),
            Err(rustix::io::Errno::WOULDBLOCK) => Err(StorageError::Unavailable(format!(
                "folder {} is in use by another process",
                folder.display()
            ))),
            Err(error) => Err(unavailable("cannot lock folder", error.into())),
        }
    }
}

/// Detects folders that were copied while a broker was using them.
///
/// The files in such a copy date from different moments, and the inconsistency cannot always be
/// detected. While the folder is in use, `LOCK` therefore contains its own creation time. A copied
/// `LOCK` has a later creation time, whereas a crash or a file system snapshot preserves it.
impl FolderLock {
    /// Fails if the folder was copied while in use. Call this before reading the data.
    pub fn check_not_copied(&self, folder: &Path) -> Result<(), StorageError> {
        let found = self.read().map_err(|error| {
            StorageError::Unavailable(format!("cannot read {}/LOCK: {error}", folder.display()))
        })?;
        if self.in_use_text().is_none_or(|in_use| found == in_use.as_bytes()) {
            return Ok(());
        }
        // A power failure during a write can leave other contents, such as zeros. Only a complete
        // line with another creation time proves that the folder was copied.
        if found.starts_with(IN_USE.as_bytes()) && found.ends_with(b"\n") {
            return Err(StorageError::Damaged(format!(
                "{0} was copied while it was in use, or after a crash. If the broker was \
                 running, messages may be missing: restore a backup made with `sluice backup`. \
                 If no broker was running, the copy is complete: delete {0}/LOCK, and start again",
                folder.display()
            )));
        }
        Ok(())
    }

    /// Marks the folder as in use. Call this before writing any data.
    pub fn mark_in_use(&self) -> io::Result<()> {
        match self.in_use_text() {
            Some(in_use) if self.read()? != in_use.as_bytes() => self.write(&in_use),
            Some(_) | None => Ok(()),
        }
    }

    /// Clears the in-use mark, so that the folder can be copied. Call this when all data is
    /// written.
    pub fn clear_in_use_mark(&self) -> io::Result<()> {
        self.write("")
    }

    /// The contents of `LOCK` while the folder is in use, or `None` if the file system does not
    /// record creation times.
    fn in_use_text(&self) -> Option<String> {
        let created = self.file.metadata().and_then(|metadata| metadata.created()).ok()?;
        let since_1970 = created.duration_since(UNIX_EPOCH).ok()?;
        Some(format!("{IN_USE}{}\n", since_1970.as_nanos()))
    }

    fn read(&self) -> io::Result<Vec<u8>> {
        let (mut file, mut found) = (&self.file, Vec::new());
        file.rewind()?;
        file.read_to_end(&mut found)?;
        Ok(found)
    }

    fn write(&self, text: &str) -> io::Result<()> {
        self.file.set_len(0)?;
        self.file.write_all_at(text.as_bytes(), 0)?;
        self.file.sync_data()
    }
}

/// Creates the folder and its missing parents, and syncs their directory entries. Otherwise, a
/// power failure could remove a folder whose files are durable.
fn create(folder: &Path, mode: u32) -> io::Result<()> {
    // A relative path with one component has an empty parent.
    let parent = folder.parent().map(|parent| match parent.as_os_str().is_empty() {
        true => Path::new("."),
        false => parent,
    });
    if let Some(parent) = parent.filter(|parent| !parent.is_dir()) {
        create(parent, PARENT_MODE)?;
    }
    match DirBuilder::new().mode(mode).create(folder) {
        Err(error) if !folder.is_dir() => return Err(error),
        Ok(()) | Err(_) => {}
    }
    // Also sync if the folder exists: another process may have created it without syncing. Skip the
    // sync if this process may not read the parent: in that case, another user created the folder.
    match parent.map(File::open) {
        Some(Err(error)) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        Some(parent) => match parent?.sync_all() {
            // `sluice import` and `sluice restore` may pass the folder as `/proc/self/fd/<n>`. The
            // parent of that path cannot be synced.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
            synced => synced,
        },
        None => Ok(()),
    }
}
