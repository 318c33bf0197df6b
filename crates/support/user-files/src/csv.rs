//! Tables, as spreadsheet programs save them. Each row is one line, so that a missing quotation mark
//! cannot swallow the rows after it.

use std::fs::File;
use std::io;
use std::path::Path;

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

/// Splits a line of CSV (RFC 4180, but without line breaks in fields). Ignores spaces around
/// fields, because people often write them after a comma. `None`: the quotation marks are invalid.
pub fn split_fields(line: &str, delimiter: char) -> Option<Vec<String>> {
    let is_padding = |character: char| character == ' ' && character != delimiter;
    let mut fields = Vec::new();
    let mut rest = line;
    loop {
        let (field, after) = match rest.trim_start_matches(is_padding).strip_prefix('"') {
            Some(quoted) => quoted_field(quoted)?,
            None => {
                let (field, after) = rest.split_at(rest.find(delimiter).unwrap_or(rest.len()));
                (field.trim().to_owned(), after)
            }
        };
        fields.push(field);
        let after = after.trim_start_matches(is_padding);
        if after.is_empty() {
            return Some(fields);
        }
        rest = after.strip_prefix(delimiter)?;
    }
}

/// Returns the text before the closing quotation mark, and the rest of the line.
fn quoted_field(mut rest: &str) -> Option<(String, &str)> {
    let mut field = String::new();
    loop {
        let (text, after) = rest.split_once('"')?;
        field.push_str(text);
        // Two quotation marks in a row stand for a literal one.
        let Some(after_two) = after.strip_prefix('"') else { return Some((field, after)) };
        field.push('"');
        rest = after_two;
    }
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
    fn a_space_can_be_the_delimiter() {
        let fields = split_fields("a  \"b c\" d", ' ').expect("the line is valid");
        assert_eq!(fields, ["a", "", "b c", "d"]);
    }
}
