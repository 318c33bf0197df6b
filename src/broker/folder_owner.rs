//! Lets root run `sluice import` and `sluice restore` for a broker that runs as another user.

use std::io;
use std::os::unix::fs::{MetadataExt, chown, lchown};
use std::path::Path;

use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_gid, set_thread_groups, set_thread_uid};
use sluice_storage_embedded::wal::FolderLock;

use super::BoxError;

/// The user who runs the broker.
#[derive(Clone, Copy)]
pub struct FolderOwner {
    pub user: u32,
    pub group: u32,
}

/// Runs `write`. If the process runs as root, it first switches to the user who owns the data
/// folder, provided that this user can access the folder. The broker can then use all new files,
/// even if the command is interrupted. If the folder does not exist, it is created for the user who
/// ran `sudo`.
///
/// The switch affects only the current thread and the threads that it starts later.
pub fn as_folder_owner<T>(folder: &Path, write: impl FnOnce() -> T) -> Result<T, BoxError> {
    let Some(owner) = FolderOwner::required_for(folder) else { return Ok(write()) };
    let failed = |error: io::Error| {
        format!("cannot use {} as user {}: {error}", folder.display(), owner.user)
    };
    // This creates the folder, and fails if a broker is using it.
    let lock = FolderLock::take(folder)?;
    owner.chown_folder(folder).map_err(failed)?;
    drop(lock);
    if owner.can_reach(folder) {
        owner.switch_thread().map_err(failed)?;
        return Ok(write());
    }
    // The owner cannot reach the folder, for example because it is below `/root` and the broker
    // sees it through a container mount. Write as root, and change the owner afterwards.
    let written = write();
    owner.chown_folder(folder).map_err(failed)?;
    Ok(written)
}

impl FolderOwner {
    /// Returns the user that this process should switch to before it writes to `folder`. Returns
    /// `None` unless this process runs as root and the broker does not.
    pub fn required_for(folder: &Path) -> Option<Self> {
        let owner = if folder.exists() { Self::of(folder) } else { Self::sudo_user() };
        owner.filter(|_| geteuid().is_root())
    }

    /// Returns the owner of the folder, or else of its `LOCK` file, or `None` if both belong to
    /// root. In the container image, the folder belongs to root and is world-writable, so only
    /// `LOCK` shows which user runs the broker.
    fn of(folder: &Path) -> Option<Self> {
        let paths = [folder.to_owned(), folder.join("LOCK")];
        let found = paths.iter().flat_map(std::fs::metadata).find(|found| found.uid() != 0)?;
        Some(Self { user: found.uid(), group: found.gid() })
    }

    fn sudo_user() -> Option<Self> {
        let id = |name| std::env::var(name).ok()?.parse().ok();
        Some(Self { user: id("SUDO_UID")?, group: id("SUDO_GID")? })
    }

    fn chown_folder(self, folder: &Path) -> io::Result<()> {
        // If the folder and `LOCK` both belong to root, `as_folder_owner` has just created them.
        if Self::of(folder).is_none() {
            chown(folder, Some(self.user), Some(self.group))?;
        }
        // If the folder belongs to root, it may contain other users' files, so leave its contents
        // alone.
        if std::fs::metadata(folder)?.uid() == self.user {
            self.chown_contents(folder)?;
        }
        Ok(())
    }

    /// Whether this user may enter the folder and all its parents.
    fn can_reach(self, folder: &Path) -> bool {
        // A thread cannot switch back to root, so use a temporary one.
        let try_access = || {
            self.switch_thread().and_then(|()| std::path::absolute(folder)?.join(".").metadata())
        };
        std::thread::scope(|scope| scope.spawn(try_access).join()).is_ok_and(|found| found.is_ok())
    }

    fn switch_thread(self) -> io::Result<()> {
        set_thread_groups(&[])?;
        set_thread_gid(Gid::from_raw(self.group))?;
        Ok(set_thread_uid(Uid::from_raw(self.user))?)
    }

    /// Gives everything in `folder` to this user, because earlier commands may have left files that
    /// belong to root.
    fn chown_contents(self, folder: &Path) -> io::Result<()> {
        for entry in std::fs::read_dir(folder)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                self.chown_contents(&entry.path())?;
            }
            lchown(entry.path(), Some(self.user), Some(self.group))?;
        }
        Ok(())
    }
}
