//! Lets root run `sluice import` and `sluice restore` for a broker that runs as another user.

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{Dir, Mode, OFlags, open, openat};
use rustix::process::geteuid;
use sluice_platform as platform;
use sluice_storage_embedded::wal::FolderLock;

use crate::error::BoxError;

/// Opens a folder for listing.
const FOLDER: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// The user who runs the broker.
#[derive(Clone, Copy)]
pub(super) struct FolderOwner {
    pub(super) user: u32,
    pub(super) group: u32,
}

/// Calls `write` with a path to the data folder. If the process runs as root, it first switches to
/// the user who owns the folder. The broker can then use all new files, even if the command is
/// interrupted, and that user cannot make root write through a link. If the folder does not exist,
/// it is created for the user who ran `sudo`.
///
/// The switch affects only the current thread and the threads that it starts later.
pub(crate) fn as_folder_owner<T>(
    folder: &Path,
    write: impl FnOnce(&Path) -> Result<T, BoxError>,
) -> Result<T, BoxError> {
    let Some(owner) = FolderOwner::required_for(folder) else { return write(folder) };
    let failed = |error: io::Error| {
        format!("cannot use {} as user {}: {error}", folder.display(), owner.user)
    };
    if !platform::CAN_SWITCH_USER {
        return Err(failed(io::Error::other("run the command as that user, not as root")).into());
    }
    // This creates the folder, and fails if a broker is using it.
    let lock = FolderLock::take(folder)?;
    owner.chown_folder(folder).map_err(failed)?;
    drop(lock);
    let opened = File::open(folder).map_err(failed)?;
    platform::switch_thread_user(owner.user, owner.group, &[]).map_err(failed)?;
    if std::path::absolute(folder).is_ok_and(|path| path.exists()) {
        return write(folder);
    }
    // The owner lacks permission to enter a parent folder, for example because the folder is below
    // `/root` and the broker sees it through a container mount. This path bypasses the parents.
    let path = format!("{}/{}", platform::OPEN_FILES_FOLDER, opened.as_raw_fd());
    write(Path::new(&path))
        .map_err(|error| error.to_string().replace(&path, &folder.to_string_lossy()).into())
}

impl FolderOwner {
    /// Returns the user that this process should switch to before it writes to `folder`. Returns
    /// `None` unless this process runs as root and the broker does not.
    pub(super) fn required_for(folder: &Path) -> Option<Self> {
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

    /// Makes this user the owner of a new data folder, or of the contents of a data folder that the
    /// user already owns.
    ///
    /// While this runs, the user can replace any file or folder with a link. So each one is opened
    /// first, and then checked and changed through its file descriptor, never through its path.
    fn chown_folder(self, folder: &Path) -> io::Result<()> {
        // If the folder and `LOCK` both belong to root, `as_folder_owner` has just created them.
        if Self::of(folder).is_none() {
            self.chown_new_folder(folder)?;
        }
        let folder = File::from(open(folder, FOLDER, Mode::empty())?);
        // If the folder belongs to root, it may contain other users' files, so leave its contents
        // alone.
        if folder.metadata()?.uid() == self.user {
            self.chown_contents(&folder)?;
        }
        Ok(())
    }

    /// Changes the owner of a folder that was just created. Fails if the folder contains anything
    /// but `LOCK`, because another process may then have redirected the path to another folder.
    fn chown_new_folder(self, folder: &Path) -> io::Result<()> {
        // Remove any trailing slash, because it would disable `NOFOLLOW`.
        let path = folder.components().as_path();
        let folder = File::from(open(path, FOLDER | OFlags::NOFOLLOW, Mode::empty())?);
        if list(&folder)?.iter().any(|name| name.to_bytes() != b"LOCK") {
            return Err(io::Error::other("another process has changed the folder"));
        }
        self.chown(&folder)
    }

    /// Gives everything in `folder` to this user, because earlier commands may have left files that
    /// belong to root.
    fn chown_contents(self, folder: &File) -> io::Result<()> {
        list(folder)?.iter().try_for_each(|name| self.chown_entry(folder, name))
    }

    fn chown_entry(self, folder: &File, name: &CStr) -> io::Result<()> {
        let entry = platform::open_entry(folder, name)?;
        let metadata = entry.metadata()?;
        if metadata.is_dir() {
            self.chown_contents(&entry)?;
        } else if metadata.nlink() > 1 {
            // Sluice creates no hard links, so this may be a file from outside the folder.
            return Ok(());
        }
        self.chown(&entry)
    }

    fn chown(self, file: &File) -> io::Result<()> {
        platform::chown_entry(file, self.user, self.group)
    }
}

/// Returns the names in a folder, without `.` and `..`.
fn list(folder: &File) -> io::Result<Vec<CString>> {
    let mut names = Vec::new();
    for entry in Dir::new(openat(folder, c".", FOLDER, Mode::empty())?)? {
        let name = entry?.file_name().to_owned();
        if !matches!(name.to_bytes(), b"." | b"..") {
            names.push(name);
        }
    }
    Ok(names)
}

#[cfg(test)]
mod as_root {
    use std::fs;
    use std::os::unix::fs::{PermissionsExt, chown, symlink};
    use std::path::PathBuf;

    use tempfile::TempDir;

    use super::*;

    const OWNER: FolderOwner = FolderOwner { user: 65534, group: 65534 };

    /// Creates a data folder that belongs to [`OWNER`], and a folder that belongs to root and
    /// contains the file `secret`.
    fn folders() -> (TempDir, PathBuf, PathBuf) {
        assert!(geteuid().is_root(), "this test needs root");
        let parent = TempDir::new().unwrap();
        let (data, outside) = (parent.path().join("data"), parent.path().join("outside"));
        fs::create_dir(&data).unwrap();
        chown(&data, Some(OWNER.user), Some(OWNER.group)).unwrap();
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("secret"), "").unwrap();
        (parent, data, outside)
    }

    fn user_of(path: &Path) -> u32 {
        fs::symlink_metadata(path).unwrap().uid()
    }

    #[test]
    #[ignore = "needs root: use `tests/run`"]
    fn a_subfolder_that_was_replaced_with_a_symbolic_link_is_not_entered() {
        let (_parent, data, outside) = folders();
        symlink(&outside, data.join("log")).unwrap();
        // Continue a walk that has listed `log` while it was still a folder.
        OWNER.chown_entry(&File::open(&data).unwrap(), c"log").unwrap();
        assert_eq!([user_of(&outside), user_of(&outside.join("secret"))], [0, 0]);
    }

    #[test]
    #[ignore = "needs root: use `tests/run`"]
    fn a_data_folder_that_was_replaced_with_a_symbolic_link_is_refused() {
        let (_parent, data, outside) = folders();
        fs::remove_dir(&data).unwrap();
        symlink(&outside, &data).unwrap();
        assert!(OWNER.chown_folder(&data).is_err());
        // The user may also have replaced a parent, so that the path ends in a real folder.
        assert!(OWNER.chown_folder(&outside).is_err());
        assert_eq!([user_of(&outside), user_of(&outside.join("secret"))], [0, 0]);
    }

    #[test]
    #[ignore = "needs root: use `tests/run`"]
    fn a_file_with_another_hard_link_keeps_its_owner() {
        let (_parent, data, outside) = folders();
        fs::create_dir(data.join("log")).unwrap();
        fs::write(data.join("log/own"), "").unwrap();
        fs::hard_link(outside.join("secret"), data.join("log/link")).unwrap();
        OWNER.chown_folder(&data).unwrap();
        let users = ["log", "log/own", "log/link"].map(|name| user_of(&data.join(name)));
        assert_eq!(users, [OWNER.user, OWNER.user, 0]);
    }

    #[test]
    #[ignore = "needs root: use `tests/run`"]
    fn a_folder_that_its_owner_cannot_reach_is_not_written_as_root() {
        let (parent, data, outside) = folders();
        fs::set_permissions(&parent, fs::Permissions::from_mode(0o700)).unwrap();
        symlink(outside.join("secret"), data.join("link")).unwrap();
        let write = |folder: &Path| {
            fs::write(folder.join("own"), "new")?;
            let link = folder.join("link");
            fs::write(&link, "new").map_err(|_| link.display().to_string().into())
        };
        // A thread cannot switch back to root.
        let written =
            std::thread::scope(|scope| scope.spawn(|| as_folder_owner(&data, write)).join());
        assert_eq!(fs::read_to_string(outside.join("secret")).unwrap(), "");
        assert_eq!(Path::new(&written.unwrap().unwrap_err().to_string()), data.join("link"));
        assert_eq!(user_of(&data.join("own")), OWNER.user);
    }

    #[test]
    #[ignore = "needs root: use `tests/run`"]
    fn a_lock_file_that_is_a_symbolic_link_is_refused() {
        let (_parent, data, outside) = folders();
        symlink(outside.join("new"), data.join("LOCK")).unwrap();
        assert!(FolderLock::take(&data).is_err());
        assert!(!outside.join("new").exists());
    }
}
