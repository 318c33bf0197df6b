//! Turns the bytes of a file into text.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

/// Enough for the passwords of a million devices. A larger file is refused.
const MAX_FILE_MIB: u64 = 256;
pub(crate) const BYTE_ORDER_MARK: char = '\u{feff}';
pub(crate) const SAVE_AS_UTF8: &str = "save the file with the encoding UTF-8";

/// Reads a file in UTF-8, or in UTF-16 with a byte order mark, and applies [`normalize_text`].
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    read_text_from(File::open(path)?)
}

/// Like [`read_text`], for a file that is open or in memory.
pub fn read_text_from(file: impl Read) -> io::Result<String> {
    decode(&read_bytes(file)?, SAVE_AS_UTF8)
}

/// Ends every line with LF. Also removes the byte order mark that a text from a request can have.
pub fn normalize_text(text: &str) -> String {
    text.trim_start_matches(BYTE_ORDER_MARK).replace("\r\n", "\n").replace('\r', "\n")
}

pub(crate) fn read_bytes(file: impl Read) -> io::Result<Vec<u8>> {
    let mut limited = file.take((MAX_FILE_MIB << 20) + 1);
    let mut bytes = Vec::new();
    limited.read_to_end(&mut bytes)?;
    match limited.limit() {
        0 => Err(invalid(format!("the file is larger than {MAX_FILE_MIB} MiB"))),
        _ => Ok(bytes),
    }
}

pub(crate) fn decode(bytes: &[u8], remedy: &str) -> io::Result<String> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    let text = normalize_text(&text);
    let line_with = |character: char| Some(text.lines().position(|it| it.contains(character))? + 1);
    if let Some(line) = line_with('\0') {
        return Err(invalid(format!(
            "line {line} has zero bytes, as in UTF-32, or UTF-16 without a byte order mark; {remedy}"
        )));
    }
    if is_malformed {
        let line = line_with(char::REPLACEMENT_CHARACTER).unwrap_or(1);
        return Err(invalid(format!("line {line} is not valid {}; {remedy}", encoding.name())));
    }
    Ok(text)
}

pub(crate) fn invalid(problem: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, problem.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "name: Küche 🌡\n\nb: 2\n";

    fn utf_16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(unit).collect()
    }

    fn utf_32(text: &str, unit: fn(u32) -> [u8; 4]) -> Vec<u8> {
        text.chars().map(u32::from).flat_map(unit).collect()
    }

    #[test]
    fn byte_order_marks_and_line_ends_make_no_difference() {
        for line_end in ["\n", "\r\n", "\r"] {
            let plain = TEXT.replace('\n', line_end);
            let marked = format!("\u{feff}{plain}");
            for bytes in [
                utf_16(&marked, u16::to_le_bytes),
                utf_16(&marked, u16::to_be_bytes),
                marked.into_bytes(),
                plain.into_bytes(),
            ] {
                assert_eq!(read_text_from(&*bytes).unwrap(), TEXT, "{bytes:?}");
            }
        }
    }

    #[test]
    fn another_encoding_is_an_error_that_names_the_line_and_the_cause() {
        let marked = format!("\u{feff}{TEXT}");
        for (bytes, cause) in [
            (b"a\rK\xFCche".to_vec(), "line 2 is not valid UTF-8"),
            (b"\xFF\xFEa\0\n\0b".to_vec(), "line 2 is not valid UTF-16LE"),
            (b"ab\nc\0d\0".to_vec(), "line 2 has zero bytes"),
            (utf_16(TEXT, u16::to_le_bytes), "UTF-16 without a byte order mark"),
            (utf_16(TEXT, u16::to_be_bytes), "UTF-16 without a byte order mark"),
            (utf_32(&marked, u32::to_le_bytes), "UTF-32"),
            (utf_32(&marked, u32::to_be_bytes), "UTF-32"),
        ] {
            let error = read_text_from(&*bytes).unwrap_err().to_string();
            assert!(error.contains(cause) && error.ends_with(SAVE_AS_UTF8), "{error}");
        }
    }
}
