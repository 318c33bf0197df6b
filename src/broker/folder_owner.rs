//! Lets `sluice import` and `sluice restore` run as root, although the broker does not.

use std::io;
use std::os::unix::fs::{MetadataExt, chown, lchown};
use std::path::Path;

use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_gid, set_thread_groups, set_thread_uid};
use sluice_storage_embedded::wal::FolderLock;

use super::BoxError;

#[derive(Clone, Copy)]
struct Owner {
    user: u32,
    group: u32,
}

/// If the process runs as root, continues as the owner of the data folder. The broker can then use
/// all new files, even if the command is interrupted. A new folder belongs to the user who ran
/// `sudo`.
///
/// This affects only the current thread and the threads that it starts later.
pub fn become_owner(folder: &Path) -> Result<(), BoxError> {
    if !geteuid().is_root() {
        return Ok(());
    }
    let owner = if folder.exists() { Owner::of(folder) } else { Owner::sudo_user() };
    let Some(owner) = owner else { return Ok(()) };
    // This creates the folder, and fails if a broker is using it.
    let _lock = FolderLock::take(folder)?;
    owner.take_over(folder).map_err(|error| {
        format!("cannot use {} as user {}: {error}", folder.display(), owner.user).into()
    })
}

impl Owner {
    /// Returns `None` for root. The folder of the container image belongs to root and is writable
    /// for everybody, so only its contents show which user runs the broker.
    fn of(folder: &Path) -> Option<Self> {
        let paths = [folder.to_owned(), folder.join("LOCK")];
        let found = paths.iter().flat_map(std::fs::metadata).find(|found| found.uid() != 0)?;
        Some(Self { user: found.uid(), group: found.gid() })
    }

    fn sudo_user() -> Option<Self> {
        let id = |name| std::env::var(name).ok()?.parse().ok();
        Some(Self { user: id("SUDO_UID")?, group: id("SUDO_GID")? })
    }

    fn take_over(self, folder: &Path) -> io::Result<()> {
        // Only a new folder has no files of this user yet.
        if Self::of(folder).is_none() {
            chown(folder, Some(self.user), Some(self.group))?;
        }
        // A folder of root may contain files of other users.
        if std::fs::metadata(folder)?.uid() == self.user {
            self.take_contents(folder)?;
        }
        set_thread_groups(&[])?;
        set_thread_gid(Gid::from_raw(self.group))?;
        Ok(set_thread_uid(Uid::from_raw(self.user))?)
    }

    /// Earlier commands may have left files that belong to root.
    fn take_contents(self, folder: &Path) -> io::Result<()> {
        for entry in std::fs::read_dir(folder)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                self.take_contents(&entry.path())?;
            }
            lchown(entry.path(), Some(self.user), Some(self.group))?;
        }
        Ok(())
    }
}
