//! Reads a CSV file as spreadsheet programs save it. The broker parses its lines.

use std::path::Path;

/// Returns the text without a byte order mark, and with LF at the end of each line.
pub(crate) fn read(path: &Path) -> Result<String, String> {
    let bytes = std::fs::read(path).map_err(|error| error.to_string())?;
    let decoded = match bytes.as_slice() {
        [0xFF, 0xFE, rest @ ..] => from_utf16(rest, u16::from_le_bytes),
        [0xFE, 0xFF, rest @ ..] => from_utf16(rest, u16::from_be_bytes),
        [0xEF, 0xBB, 0xBF, rest @ ..] | rest => String::from_utf8_lossy(rest).into_owned(),
    };
    let text = decoded.replace("\r\n", "\n").replace('\r', "\n");
    // Other encodings cannot be told apart, and a wrong guess would change names and passwords.
    match text.lines().position(|line| line.contains([char::REPLACEMENT_CHARACTER, '\0'])) {
        Some(index) => {
            Err(format!("line {} is not valid UTF-8; save the file as \"CSV UTF-8\"", index + 1))
        }
        None => Ok(text),
    }
}

fn from_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> String {
    let unit = |pair: &[u8]| pair.try_into().map_or(char::REPLACEMENT_CHARACTER as u16, unit);
    String::from_utf16_lossy(&bytes.chunks(2).map(unit).collect::<Vec<u16>>())
}

/// Whether a line above the header can be skipped: an empty row, or Excel's `sep=;`.
pub(crate) fn is_preamble(line: &str) -> bool {
    !line.trim_start_matches("sep=").contains(char::is_alphanumeric)
}
