//! Rust files as text. Comments and literals can be blanked, so that rules apply only to code.

use std::path::{Path, PathBuf};
use std::process::Command;

/// A file: its path in the repository, its text, and the text with all comments and literals
/// replaced by spaces. Positions are the same in both.
pub(crate) struct Source {
    pub(crate) path: String,
    pub(crate) text: String,
    pub(crate) code: String,
}

impl Source {
    pub(crate) fn new(path: &str, text: &str) -> Self {
        Source { path: path.to_owned(), text: text.to_owned(), code: blank(text) }
    }

    pub(crate) fn line_of(&self, offset: usize) -> usize {
        self.text[..offset].bytes().filter(|byte| *byte == b'\n').count() + 1
    }

    pub(crate) fn error(&self, offset: usize, message: &str) -> String {
        format!("{}:{}: {message}", self.path, self.line_of(offset))
    }
}

pub(crate) fn repository() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

pub(crate) fn read(path: &str) -> Option<String> {
    std::fs::read_to_string(repository().join(path)).ok()
}

pub(crate) fn rust_files(folders: &[&str]) -> Vec<Source> {
    let mut files = Vec::new();
    for folder in folders {
        walk(&repository().join(folder), &mut |path| {
            if path.extension().is_some_and(|suffix| suffix == "rs") {
                let text = std::fs::read_to_string(path).unwrap();
                let path = path.strip_prefix(repository()).unwrap().to_str().unwrap();
                files.push(Source::new(path, &text));
            }
        });
    }
    assert!(!files.is_empty(), "no Rust file in {folders:?}: is the test run from the repository?");
    files
}

/// Every text file in the Git repository. Without Git, all text files outside hidden folders and
/// folders named `target` or `data`.
pub(crate) fn tracked_files() -> Vec<(String, String)> {
    let listed = Command::new("git").args(["ls-files", "-z"]).current_dir(repository()).output();
    let mut paths: Vec<String> = match listed {
        Ok(output) if output.status.success() => String::from_utf8_lossy(&output.stdout)
            .split_terminator('\0')
            .map(str::to_owned)
            .collect(),
        Ok(_) | Err(_) => Vec::new(),
    };
    if paths.is_empty() {
        walk(&repository(), &mut |path| {
            paths.push(path.strip_prefix(repository()).unwrap().to_string_lossy().into_owned());
        });
    }
    let read = |path: String| read(&path).map(|text| (path, text));
    paths.into_iter().filter_map(read).collect()
}

fn walk(folder: &Path, found: &mut dyn FnMut(&Path)) {
    let Ok(entries) = std::fs::read_dir(folder) else { return };
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    for path in paths {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if path.is_dir() {
            if name != "target" && name != "data" && !name.starts_with('.') {
                walk(&path, found);
            }
        } else {
            found(&path);
        }
    }
}

/// Positions of a whole word in code.
pub(crate) fn words<'a>(code: &'a str, word: &'a str) -> impl Iterator<Item = usize> + 'a {
    code.match_indices(word).map(|(offset, _)| offset).filter(move |offset| {
        let before = code[..*offset].chars().next_back();
        let after = code[offset + word.len()..].chars().next();
        !before.is_some_and(is_identifier_char) && !after.is_some_and(is_identifier_char)
    })
}

pub(crate) fn is_identifier_char(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

/// Replaces comments, strings and character literals by spaces.
pub(crate) fn blank(text: &str) -> String {
    let bytes = text.as_bytes();
    let mut out = bytes.to_vec();
    let mut offset = 0;
    while offset < bytes.len() {
        let end = literal_end(bytes, offset);
        if end > offset {
            for byte in &mut out[offset..end] {
                if *byte != b'\n' {
                    *byte = b' ';
                }
            }
            offset = end;
        } else {
            offset += 1;
        }
    }
    String::from_utf8(out).expect("only whole literals are blanked, so no character is cut")
}

/// The end of the comment or literal that begins at `offset`, or `offset` if none does.
fn literal_end(bytes: &[u8], offset: usize) -> usize {
    let rest = &bytes[offset..];
    let in_identifier = offset > 0 && is_identifier_char(bytes[offset - 1] as char);
    match rest {
        [b'/', b'/', ..] => {
            offset + rest.iter().position(|byte| *byte == b'\n').unwrap_or(rest.len())
        }
        [b'/', b'*', ..] => block_end(bytes, offset),
        [b'"', ..] => quote_end(bytes, offset + 1),
        [b'r', b'"' | b'#', ..] if !in_identifier => raw_end(bytes, offset + 1).unwrap_or(offset),
        [b'b' | b'c', b'r', b'"' | b'#', ..] if !in_identifier => {
            raw_end(bytes, offset + 2).unwrap_or(offset)
        }
        [b'\'', ..] => character_end(bytes, offset),
        _ => offset,
    }
}

fn block_end(bytes: &[u8], start: usize) -> usize {
    let (mut offset, mut depth) = (start + 2, 1);
    while offset < bytes.len() && depth > 0 {
        match &bytes[offset..] {
            [b'/', b'*', ..] => (offset, depth) = (offset + 2, depth + 1),
            [b'*', b'/', ..] => (offset, depth) = (offset + 2, depth - 1),
            _ => offset += 1,
        }
    }
    offset
}

fn quote_end(bytes: &[u8], start: usize) -> usize {
    let mut offset = start;
    while offset < bytes.len() && bytes[offset] != b'"' {
        offset += if bytes[offset] == b'\\' { 2 } else { 1 };
    }
    (offset + 1).min(bytes.len())
}

fn raw_end(bytes: &[u8], start: usize) -> Option<usize> {
    let hashes = bytes[start..].iter().take_while(|byte| **byte == b'#').count();
    let open = start + hashes;
    if bytes.get(open) != Some(&b'"') {
        return None;
    }
    let mut close = vec![b'"'];
    close.resize(hashes + 1, b'#');
    let found = bytes[open + 1..].windows(close.len()).position(|window| window == close);
    Some(found.map_or(bytes.len(), |length| open + 1 + length + close.len()))
}

/// The end of the character literal at `offset`. Returns `offset` for a lifetime, which has no
/// closing quote.
fn character_end(bytes: &[u8], offset: usize) -> usize {
    if bytes.get(offset + 1) == Some(&b'\\') {
        let from = offset + 3;
        let close = bytes[from.min(bytes.len())..].iter().position(|byte| *byte == b'\'');
        return close.map_or(offset, |length| from + length + 1);
    }
    let width = match bytes.get(offset + 1) {
        Some(byte) if *byte >= 0xF0 => 4,
        Some(byte) if *byte >= 0xE0 => 3,
        Some(byte) if *byte >= 0xC0 => 2,
        Some(_) => 1,
        None => return offset,
    };
    if bytes.get(offset + 1 + width) == Some(&b'\'') { offset + width + 2 } else { offset }
}

#[test]
fn literals_and_comments_are_blanked_but_lifetimes_are_not() {
    let text =
        "fn a<'x>(c: &'x str) { let _ = ('{', '\\'', \"}\\\"{\", r#\"\"{\"#); /* { */ } // {";
    let code = blank(text);
    assert_eq!(code.len(), text.len());
    assert_eq!(code.matches('{').count(), 1, "{code}");
    assert_eq!(code.matches('}').count(), 1, "{code}");
    assert!(code.contains("<'x>(c: &'x str)"), "{code}");
}

#[test]
fn only_whole_words_are_found() {
    assert_eq!(words("redis redis_x xredis redis::a", "redis").collect::<Vec<_>>(), [0, 21]);
}
