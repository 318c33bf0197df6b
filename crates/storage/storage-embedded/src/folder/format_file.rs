//! The file `FORMAT` in the data folder records the format of the data, and the release that first
//! wrote this format to the folder.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use sluice_storage::{DataFormat, StorageError};

use crate::database::state_files::files::{if_exists, io_error};

const NAME: &str = "FORMAT";

/// Fails if the data has a format that is too new for this release. Otherwise, returns whether the
/// file states the current format. If not, it must be written before any data. Call this before
/// anything else in the folder is read or written.
pub(crate) fn check(folder: &Path) -> Result<bool, StorageError> {
    let path = folder.join(NAME);
    let Some(bytes) = if_exists(fs::read(&path)).map_err(io_error(&path))? else {
        return Ok(false);
    };
    let location = path.display().to_string();
    let found = DataFormat::decode(&String::from_utf8_lossy(&bytes), &location)?;
    let current = DataFormat::current();
    let checked = found.check(&folder.display().to_string());
    // The file has no checksum, but only a newer release can have written a newer format.
    let releases = version(&found.release).zip(version(&current.release));
    if checked.is_err() && releases.is_some_and(|(found, current)| found <= current) {
        let DataFormat { number, release } = found;
        let text = format!("{location} states format {number}, which Sluice {release} never wrote");
        return Err(StorageError::Damaged(text));
    }
    checked.map(|()| found.number == current.number)
}

fn version(release: &str) -> Option<Vec<u32>> {
    release.split('.').map(|number| number.parse().ok()).collect()
}

/// Replaces the file atomically and durably.
pub(crate) fn write(folder: &Path, format: &DataFormat) -> io::Result<()> {
    let temporary = folder.join("FORMAT.new");
    let mut file = File::create(&temporary)?;
    file.write_all(format.encode().as_bytes())?;
    file.sync_all()?;
    fs::rename(temporary, folder.join(NAME))?;
    File::open(folder)?.sync_all()
}
