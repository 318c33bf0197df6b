//! Reads and lists files that may be missing.

use std::path::{Path, PathBuf};
use std::{fs, io};

use sluice_storage::StorageError;

pub(crate) fn io_error(path: &Path) -> impl Fn(io::Error) -> StorageError {
    move |error| StorageError::Unavailable(format!("cannot use {}: {error}", path.display()))
}

pub(crate) fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// A missing file counts as empty.
pub(crate) fn read_file(path: &Path) -> Result<Vec<u8>, StorageError> {
    Ok(if_exists(fs::read(path)).map_err(io_error(path))?.unwrap_or_default())
}

/// The files whose name is a number and `suffix`, in ascending order.
pub(crate) fn numbered_files(
    folder: &Path,
    suffix: &str,
) -> Result<Vec<(u64, PathBuf)>, StorageError> {
    let mut files = Vec::new();
    for entry in if_exists(fs::read_dir(folder)).map_err(io_error(folder))?.into_iter().flatten() {
        let entry = entry.map_err(io_error(folder))?;
        let name = entry.file_name();
        let number = name.to_str().and_then(|name| name.strip_suffix(suffix)?.parse().ok());
        files.extend(number.map(|number| (number, entry.path())));
    }
    files.sort_unstable();
    Ok(files)
}
