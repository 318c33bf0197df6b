//! Encodings, byte order marks and line ends.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

/// Enough for the passwords of a million devices. A larger file is refused.
const MAX_FILE_MIB: u64 = 256;
pub(crate) const BYTE_ORDER_MARK: char = '\u{feff}';
/// Some Windows commands, such as `copy a+b`, end a file with Ctrl-Z.
const END_OF_FILE_MARK: char = '\u{1a}';
const SAVE_AS_UTF8: &str = "save the file with the encoding UTF-8";

/// Reads a file in UTF-8, UTF-16 or UTF-32. Its lines keep their numbers.
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    read_text_from(File::open(path)?)
}

/// Like [`read_text`], for a file that is open or in memory.
pub fn read_text_from(file: impl Read) -> io::Result<String> {
    decode(&read_bytes(file)?, |_| false, SAVE_AS_UTF8)
}

/// Like [`read_text`], but lines that start with `#` can have any encoding.
pub fn read_commented_text(path: impl AsRef<Path>) -> io::Result<String> {
    decode(&read_bytes(File::open(path)?)?, is_comment, SAVE_AS_UTF8)
}

/// Like [`read_commented_text`], but any line can have an 8-bit encoding. [`INVALID`] then stands
/// for its bytes that are not UTF-8.
pub fn read_mixed_text(path: impl AsRef<Path>) -> io::Result<String> {
    let bytes = read_bytes(File::open(path)?)?;
    let is_8_bit = !bytes.contains(&0);
    decode(&bytes, |line| is_8_bit || is_comment(line), SAVE_AS_UTF8)
}

fn is_comment(line: &str) -> bool {
    line.trim_start().starts_with('#')
}

/// Ends every line with LF, and removes byte order marks. In a file that was joined from several
/// others, any line can start with one.
pub fn normalize_text(text: &str) -> String {
    // Converting a file to CR LF twice leaves CR CR LF.
    let text = text.replace("\r\r\n", "\n").replace("\r\n", "\n").replace('\r', "\n");
    let lines = text.trim_end_matches(END_OF_FILE_MARK).split_inclusive('\n');
    lines.map(|line| line.trim_start_matches(BYTE_ORDER_MARK)).collect()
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

/// Fails at the first line that cannot be decoded, unless the parser ignores that line.
pub(crate) fn decode(
    bytes: &[u8],
    is_ignored: impl Fn(&str) -> bool,
    remedy: &str,
) -> io::Result<String> {
    let text = decode_lossy(bytes);
    match text.lines().position(|line| line.contains(INVALID) && !is_ignored(line)) {
        Some(index) => Err(invalid(format!("line {} is not valid UTF-8; {remedy}", index + 1))),
        None => Ok(text),
    }
}

/// Stands for bytes that cannot be decoded. Unlike U+FFFD, it occurs in no text file.
pub const INVALID: char = '\0';

/// Detects the encoding as YAML 1.2 does (section 5.2): by the byte order mark, or else by the zero
/// bytes of the first character.
pub(crate) fn decode_lossy(bytes: &[u8]) -> String {
    normalize_text(&match bytes {
        [0, 0, ..] => from_utf32(bytes, u32::from_be_bytes),
        [_, _, 0, 0, ..] => from_utf32(bytes, u32::from_le_bytes),
        [0xFE, 0xFF, ..] | [0, ..] => from_utf16(bytes, u16::from_be_bytes),
        [0xFF, 0xFE, ..] | [_, 0, ..] => from_utf16(bytes, u16::from_le_bytes),
        _ => from_utf8(bytes),
    })
}

fn from_utf8(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().first().map(|_| INVALID));
    }
    text
}

fn from_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> String {
    let units = bytes.chunks(2).map(|chunk| chunk.try_into().map_or(INVALID as u16, unit));
    char::decode_utf16(units).map(|character| character.unwrap_or(INVALID)).collect()
}

fn from_utf32(bytes: &[u8], unit: fn([u8; 4]) -> u32) -> String {
    let character = |chunk: &[u8]| char::from_u32(unit(chunk.try_into().ok()?));
    bytes.chunks(4).map(|chunk| character(chunk).unwrap_or(INVALID)).collect()
}

pub(crate) fn invalid(problem: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, problem.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "name: Küche 🌡\n\nb: 2\n";

    fn encodings(text: &str) -> [Vec<u8>; 5] {
        [
            text.into(),
            text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            text.chars().map(u32::from).flat_map(u32::to_le_bytes).collect(),
            text.chars().map(u32::from).flat_map(u32::to_be_bytes).collect(),
        ]
    }

    #[test]
    fn encodings_marks_and_line_ends_make_no_difference() {
        for mark in ["", "\u{feff}", "\u{feff}\u{feff}"] {
            for line_end in ["\n", "\r\n", "\r", "\r\r\n", "\n\u{feff}"] {
                for bytes in encodings(&format!("{mark}{}", TEXT.replace('\n', line_end))) {
                    assert_eq!(read_text_from(&*bytes).unwrap(), TEXT, "{bytes:?}");
                }
            }
        }
    }

    #[test]
    fn an_unknown_encoding_is_an_error_that_names_the_line() {
        // Windows-1252, UTF-16 appended to UTF-8, and truncated UTF-16.
        for bytes in [&b"a\rK\xFCche"[..], b"ab\nc\0d\0", b"a\0\n\0b"] {
            let error = read_text_from(bytes).unwrap_err().to_string();
            assert_eq!(error, format!("line 2 is not valid UTF-8; {SAVE_AS_UTF8}"));
        }
    }
}
