//! Keeps other users of the machine away from messages and password hashes.
//!
//! The data folder itself can be a mount point or belong to someone else, so its mode is left
//! alone. All data is in subfolders, and those are private.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;

/// Only the owner and the group have access.
pub(crate) const MODE: u32 = 0o750;
const OTHERS: u32 = 0o007;

/// Creates a folder and its missing parents.
pub(crate) fn create(folder: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(MODE).create(folder)
}

/// Closes the existing subfolders of a data folder, which an earlier release or a copy may have
/// left open. A failure is only logged, because some file systems have no modes.
pub(crate) fn close_existing(data: &Path) {
    for entry in fs::read_dir(data).into_iter().flatten().flatten() {
        let folder = entry.path();
        if entry.file_name().to_str().is_some_and(is_own)
            && let Err(error) = close(&folder)
        {
            tracing::warn!(
                folder = %folder.display(),
                %error,
                "cannot keep other users from reading the data"
            );
        }
    }
}

fn is_own(name: &str) -> bool {
    ["log", "state", "events", "restoring", "restored", "repairing", "repaired"].contains(&name)
        || name.starts_with("before-repair-")
}

fn close(folder: &Path) -> io::Result<()> {
    let mode = fs::metadata(folder)?.permissions().mode();
    if mode & OTHERS == 0 {
        return Ok(());
    }
    fs::set_permissions(folder, Permissions::from_mode(mode & !OTHERS))
}
