//! Tables, as spreadsheet programs save them. Each row is one line, so that a missing quotation mark
//! cannot swallow the rows after it.

use std::fs::File;
use std::io;
use std::path::Path;

use csv_core::{ReadFieldResult, Reader, ReaderBuilder, Terminator};

use crate::text::{decode, invalid, read_bytes};

/// If several fit equally well, the last one is used.
const DELIMITERS: [char; 4] = ['|', '\t', ';', ','];
/// The first bytes of `.xlsx` and `.ods` files, and of `.xls` files.
const WORKBOOKS: [&[u8]; 2] = [b"PK\x03\x04", b"\xD0\xCF\x11\xE0"];
const SAVE_AS_CSV: &str = "save the file as \"CSV UTF-8\"";

/// Like [`crate::read_text`], with remedies in the terms of spreadsheet programs.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    let bytes = read_bytes(File::open(path)?)?;
    if WORKBOOKS.iter().any(|start| bytes.starts_with(start)) {
        return Err(invalid(format!("this is a workbook; {SAVE_AS_CSV}")));
    }
    decode(&bytes, SAVE_AS_CSV)
}

/// Returns the delimiter that divides a line into the most fields, and these fields. `None`: the
/// quotation marks are invalid.
pub fn detect_fields(line: &str) -> Option<(char, Vec<String>)> {
    let split = |delimiter| Some((delimiter, split_fields(line, delimiter)?));
    DELIMITERS.into_iter().filter_map(split).max_by_key(|(_, fields)| fields.len())
}

/// Like [`Splitter::split`], for a single line.
pub fn split_fields(line: &str, delimiter: char) -> Option<Vec<String>> {
    Splitter::new(delimiter)?.split(line)
}

/// Creating a splitter takes much longer than splitting a line, so use one for all lines.
pub struct Splitter {
    reader: Reader,
    delimiter: char,
}

impl Splitter {
    /// `None`: the delimiter is a quotation mark or a line break, or is not ASCII.
    pub fn new(delimiter: char) -> Option<Self> {
        let is_usable = |byte: &u8| byte.is_ascii() && !b"\"\r\n".contains(byte);
        let byte = u8::try_from(delimiter).ok().filter(is_usable)?;
        let reader =
            ReaderBuilder::new().delimiter(byte).terminator(Terminator::Any(b'\n')).build();
        Some(Self { reader, delimiter })
    }

    /// Splits a line of CSV (RFC 4180, but without line breaks in fields). Ignores spaces around
    /// fields, because people often write them after a comma. `None`: the quotation marks are invalid.
    pub fn split(&mut self, line: &str) -> Option<Vec<String>> {
        let delimiter = self.delimiter;
        let is_padding = |character: char| character == ' ' && character != delimiter;
        // This makes the last field end like the others.
        let line = format!("{line}{delimiter}");
        let (mut rest, mut buffer, mut fields) = (line.as_str(), vec![0; line.len()], Vec::new());
        self.reader.reset();
        // By itself, the library would change a password: it keeps the quotation marks of a field
        // that follows a space, and reads `"a"b` as `ab`.
        while !rest.is_empty() {
            rest = rest.trim_start_matches(is_padding);
            let (result, read, length) = self.reader.read_field(rest.as_bytes(), &mut buffer);
            let ReadFieldResult::Field { record_end: false } = result else { return None };
            let (written, field) = (&rest[..read - 1], str::from_utf8(&buffer[..length]).ok()?);
            let field = match written.starts_with('"') {
                true => field
                    .strip_suffix(written.rsplit('"').next()?)
                    .filter(|field| written.trim_end_matches(is_padding) == quoted(field))?,
                false => field.trim(),
            };
            fields.push(field.to_owned());
            rest = &rest[read..];
        }
        Some(fields)
    }
}

fn quoted(field: &str) -> String {
    format!("\"{}\"", field.replace('"', "\"\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn csv_fields_can_be_quoted() {
        let split = |line| split_fields(line, ',');
        let expect = |texts: &[&str]| Some(texts.iter().map(|text| (*text).to_owned()).collect());
        assert_eq!(split("a, b c ,,\"\""), expect(&["a", "b c", "", ""]));
        assert_eq!(split("\"a,\"\"b\"\"\",5\""), expect(&["a,\"b\"", "5\""]));
        assert_eq!(split("\" a\" , \" b\","), expect(&[" a", " b", ""]));
        assert_eq!(split_fields("a\t\tb", '\t'), expect(&["a", "", "b"]));
        assert_eq!((split("a,\"b"), split("\"a\"b")), (None, None));
    }

    #[test]
    fn the_library_alone_would_misread_these_fields() {
        for (line, misread) in [(" \"a\",", " \"a\""), ("\"a\"b,", "ab")] {
            let mut buffer = [0; 8];
            let (_, _, length) = Reader::new().read_field(line.as_bytes(), &mut buffer);
            assert_eq!(&buffer[..length], misread.as_bytes());
        }
    }

    #[test]
    fn an_invalid_line_does_not_affect_the_next() {
        let mut splitter = Splitter::new(';').unwrap();
        assert_eq!(splitter.split("a;\"b"), None);
        assert_eq!(splitter.split("ü;\"c;d\"").unwrap(), ["ü", "c;d"]);
        assert_eq!(splitter.split("").unwrap(), [""]);
    }

    #[test]
    fn some_characters_cannot_be_the_delimiter() {
        assert!(['"', '\n', '§', '€'].into_iter().all(|it| Splitter::new(it).is_none()));
    }

    #[test]
    fn a_space_can_be_the_delimiter() {
        let fields = split_fields("a  \"b c\" d", ' ').expect("the line is valid");
        assert_eq!(fields, ["a", "", "b c", "d"]);
    }
}
