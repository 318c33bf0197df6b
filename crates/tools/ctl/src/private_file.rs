//! Replaces a file that contains secrets: writes a new file that only its owner can read, and then
//! renames it.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Creates a file that only its owner can read. Removes an existing file first, because it may be a
/// link, or readable by others.
pub fn create(path: &Path) -> io::Result<File> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => File::options().write(true).create_new(true).mode(0o600).open(path),
    }
}

/// Syncs the file, renames it, and syncs its folder, so that the result survives a power failure.
pub fn rename(file: &File, from: &Path, to: &Path) -> io::Result<()> {
    file.sync_all()?;
    fs::rename(from, to)?;
    // A path with one component has an empty parent.
    let folder = to.parent().filter(|parent| !parent.as_os_str().is_empty());
    match File::open(folder.unwrap_or(Path::new("."))) {
        // The folder may be writable but not readable, as is common for backup folders. Then it
        // cannot be synced.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        folder => folder?.sync_all(),
    }
}
