//! Reads the archive that `emqx ctl data export` writes.
//!
//! ```text
//! emqx-export-…/META.hocon      the version of EMQX, and its security profile
//! emqx-export-…/cluster.hocon   the settings that were changed in the dashboard or with the API
//! emqx-export-…/mnesia/TABLE    a backup of each table of the built-in database
//! ```

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use flate2::read::GzDecoder;
use serde_json::Value;

use super::hocon;
use super::term::Term;
use crate::ImportError;

/// A table backup is an Erlang `disk_log` file. Its header holds a magic number and records whether
/// the file was closed.
const LOG_HEADER_BYTES: usize = 8;
const LOG_MAGIC: &[u8] = &[1, 2, 3, 4];
/// Each record begins with its length, followed by these magic bytes.
const RECORD_MAGIC: &[u8] = b"bWLA";
/// Records of at least this size also contain the MD5 hash of their length.
const MIN_HASHED_BYTES: usize = 65_528;
const HASH_BYTES: usize = 16;

/// The contents of the archive.
#[derive(Debug, Default)]
pub(super) struct Archive {
    pub(super) version: String,
    /// `legacy` or `hardened`. Releases before 6.3 do not export it.
    pub(super) security_profile: Option<String>,
    pub(super) config: Value,
    /// The rows of each table. The first element of each row is the name of the table.
    pub(super) tables: BTreeMap<String, Vec<Term>>,
    pub(super) other_files: Vec<String>,
}

impl Archive {
    pub(super) fn read(path: &Path) -> Result<Self, ImportError> {
        let read_error = |error| ImportError::Read { path: path.into(), error };
        let files = files(path).map_err(read_error)?;
        let file_error = |problem| ImportError::File { path: path.into(), problem };
        Self::parse(&files).map_err(file_error)
    }

    fn parse(files: &BTreeMap<String, Vec<u8>>) -> Result<Self, String> {
        let config = |name: &str| match files.get(name) {
            Some(text) => hocon::parse(&String::from_utf8_lossy(text))
                .map_err(|error| format!("{name}: {error}")),
            None => Ok(Value::Null),
        };
        let meta = config("META.hocon")?;
        let version = meta["version"]
            .as_str()
            .ok_or("is not an export of EMQX 5 or later, because it contains no META.hocon file")?;
        let (mut tables, mut other_files) = (BTreeMap::new(), Vec::new());
        for (name, bytes) in files {
            if let Some(table) = name.strip_prefix("mnesia/") {
                let rows = rows(bytes).map_err(|error| format!("{name}: {error}"))?;
                tables.insert(table.to_owned(), rows);
            } else if name != "META.hocon" && name != "cluster.hocon" {
                other_files.push(name.clone());
            }
        }
        Ok(Self {
            version: version.to_owned(),
            security_profile: meta["security_profile"].as_str().map(str::to_owned),
            config: config("cluster.hocon")?,
            tables,
            other_files,
        })
    }

    pub(super) fn rows(&self, table: &str) -> &[Term] {
        self.tables.get(table).map(Vec::as_slice).unwrap_or_default()
    }
}

/// Returns the files in the archive, with the top-level directory stripped from their paths.
fn files(path: &Path) -> io::Result<BTreeMap<String, Vec<u8>>> {
    let mut archive = tar::Archive::new(GzDecoder::new(File::open(path)?));
    let mut files = BTreeMap::new();
    for entry in archive.entries()? {
        let mut entry = entry?;
        let name = entry.path()?.components().skip(1).collect::<std::path::PathBuf>();
        if entry.header().entry_type().is_file() {
            let mut bytes = Vec::new();
            entry.read_to_end(&mut bytes)?;
            files.insert(name.to_string_lossy().into_owned(), bytes);
        }
    }
    Ok(files)
}

/// Returns the rows in the backup of a table. Skips the records that describe the backup and the
/// table.
fn rows(bytes: &[u8]) -> Result<Vec<Term>, String> {
    let ends_early = "the file is incomplete";
    let (header, mut rest) = bytes.split_at_checked(LOG_HEADER_BYTES).ok_or(ends_early)?;
    if !header.starts_with(LOG_MAGIC) {
        return Err("the file is not a table backup".into());
    }
    let mut rows = Vec::new();
    while !rest.is_empty() {
        let (length, after) = rest.split_first_chunk::<4>().ok_or(ends_early)?;
        let length = u32::from_be_bytes(*length) as usize;
        let after = after.strip_prefix(RECORD_MAGIC).ok_or("the file is damaged")?;
        let hash_bytes = if length < MIN_HASHED_BYTES { 0 } else { HASH_BYTES };
        let record = after.get(hash_bytes..hash_bytes + length).ok_or(ends_early)?;
        // The reader of each table reports the rows that it does not understand.
        let term = Term::decode(record).unwrap_or(Term::Opaque);
        let kind = term.as_tuple().first();
        if !kind.is_some_and(|kind| kind.is_atom("log_header") || kind.is_atom("schema")) {
            rows.push(term);
        }
        rest = &after[hash_bytes + length..];
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(term: &[u8]) -> Vec<u8> {
        let length = (term.len() as u32).to_be_bytes();
        let hash = vec![0; if term.len() < MIN_HASHED_BYTES { 0 } else { HASH_BYTES }];
        [&length, RECORD_MAGIC, &hash, term].concat()
    }

    #[test]
    fn rows_are_read() {
        // A tuple with one binary, long enough for its record to contain a hash.
        let long = [&b"\x83h\x01m\0\x01\0\0"[..], &[b'x'; 65_536]].concat();
        let records =
            [record(b"\x83h\x01w\x06schema"), record(b"\x83h\x01w\x01a"), record(&long)].concat();
        let file = [LOG_MAGIC, b"cXM\x0b", &records].concat();
        let rows = rows(&file).expect("the file is valid");
        assert_eq!(rows.len(), 2);
        assert_eq!(rows[1].as_tuple()[0].as_bytes().map(|bytes| bytes.len()), Some(65_536));
        let incomplete = super::rows(&file[..file.len() - 1]);
        assert_eq!(incomplete, Err("the file is incomplete".into()));
        assert!(super::rows(b"something else").is_err());
    }
}
