//! Reads one of Mosquitto's text files.

use std::path::Path;

use crate::ImportError;

/// Mosquitto reads its files as bytes, so it accepts lines that are not UTF-8. Each caller has to
/// deal with [`sluice_user_files::INVALID`].
pub(super) fn read_text(path: &Path) -> Result<String, ImportError> {
    let text = sluice_user_files::read_mixed_text(path);
    text.map_err(|error| ImportError::Read { path: path.into(), error })
}
