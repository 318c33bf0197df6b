//! Recognizes a repair that was interrupted while it put its files in place (`repair/replace.rs`).

use std::path::Path;

use sluice_storage::StorageError;

pub(crate) const REPAIRED: &str = "repaired";

pub(crate) const REPORT: &str = "report.txt";

pub(crate) fn refuse_unfinished_repair(folder: &Path) -> Result<(), StorageError> {
    if !folder.join(REPAIRED).join(REPORT).exists() {
        return Ok(());
    }
    let folder = folder.display();
    let text = format!("the repair of {folder} was interrupted; run `sluice repair` again");
    Err(StorageError::Unavailable(text))
}
