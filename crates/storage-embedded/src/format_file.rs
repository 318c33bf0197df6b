//! The file `FORMAT` in the data folder records the format of the data, and the release that first
//! wrote this format to the folder.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use sluice_storage::{DataFormat, StorageError};

const NAME: &str = "FORMAT";

/// Fails if the data has a format that is too new for this release. Otherwise, creates or updates
/// the file if this release writes a newer format than the file states. Call this before anything
/// else in the folder is read or written.
pub(super) fn check_and_update(folder: &Path) -> Result<(), StorageError> {
    let location = folder.join(NAME).display().to_string();
    let failed =
        |error: io::Error| StorageError::Unavailable(format!("cannot use {location}: {error}"));
    let current = DataFormat::current();
    match fs::read_to_string(folder.join(NAME)) {
        Ok(text) => {
            let found = DataFormat::decode(&text, &location)?;
            found.check(&folder.display().to_string())?;
            if found.number >= current.number {
                return Ok(());
            }
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(failed(error)),
    }
    write(folder, &current).map_err(failed)
}

/// Replaces the file atomically and durably.
pub(super) fn write(folder: &Path, format: &DataFormat) -> io::Result<()> {
    let temporary = folder.join("FORMAT.new");
    let mut file = File::create(&temporary)?;
    file.write_all(format.encode().as_bytes())?;
    file.sync_all()?;
    fs::rename(temporary, folder.join(NAME))?;
    File::open(folder)?.sync_all()
}
