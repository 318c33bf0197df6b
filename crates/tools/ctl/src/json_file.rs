//! Reads a JSON file that a command names.

use std::path::Path;

use serde_json::Value;

use super::error::CtlError;

pub(crate) fn read_json(file: &Path) -> Result<Value, CtlError> {
    let failed = |error: String| CtlError::Other(format!("{}: {error}", file.display()));
    let text = sluice_user_files::read_text(file).map_err(|error| failed(error.to_string()))?;
    let value: Value = serde_json::from_str(&text).map_err(|error| failed(error.to_string()))?;
    if value.is_object() { Ok(value) } else { Err(failed("expected a JSON object".to_owned())) }
}
