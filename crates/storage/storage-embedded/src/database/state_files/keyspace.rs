//! The folder of one keyspace. The file `current` names the manifest and has its checksum. The
//! manifest lists the table files and their checksums. fjall verifies none of these checksums when
//! it opens, and deletes the files that a damaged manifest does not list.

use std::fs::File;
use std::io::{self, BufReader, Cursor};
use std::path::{Path, PathBuf};

use bytes::Buf;
use lsm_tree::InternalValue;
use lsm_tree::merge::Merger;
use sluice_storage::StorageError;
use xxhash_rust::xxh3::{Xxh3Default, xxh3_128};

use super::files::{if_exists, io_error, numbered_files, read_file};
use super::table::{LostRows, TableReader};

const READ_BYTES: usize = 256 << 10;

#[derive(Debug)]
pub(super) struct KeyspaceFiles {
    folder: PathBuf,
    /// The table files and their checksums. Without a manifest, all files in the folder.
    tables: Vec<(PathBuf, Option<u128>)>,
    manifest_problem: Option<String>,
}

#[derive(Debug)]
pub(crate) struct FileDamage {
    /// Includes the path of the file.
    pub(crate) problem: String,
    /// `None` if it is certain that all rows are readable.
    pub(crate) lost: Option<LostRows>,
}

type RowSource = Box<dyn Iterator<Item = lsm_tree::Result<InternalValue>>>;

impl KeyspaceFiles {
    pub(super) fn read(folder: PathBuf) -> Result<Self, StorageError> {
        let (tables, manifest_problem) = match read_manifest(&folder) {
            Ok(listed) => {
                let table = |(id, checksum)| (folder.join(format!("tables/{id}")), Some(checksum));
                (listed.into_iter().map(table).collect(), None)
            }
            Err(StorageError::Damaged(problem)) => {
                let found = numbered_files(&folder.join("tables"), "")?;
                (found.into_iter().map(|(_, path)| (path, None)).collect(), Some(problem))
            }
            Err(error) => return Err(error),
        };
        Ok(Self { folder, tables, manifest_problem })
    }

    /// Reads every file, and compares its checksum.
    pub(super) fn damage(&self) -> Result<Vec<FileDamage>, StorageError> {
        if let Some(problem) = self.manifest_problem.clone() {
            // Only the manifest shows whether a file is missing, or is left over from a compaction.
            return Ok(vec![FileDamage { problem, lost: Some(LostRows::default()) }]);
        }
        let check = |(path, checksum): &(PathBuf, _)| {
            table_damage(path, *checksum).map_err(io_error(path)).transpose()
        };
        self.tables.iter().filter_map(check).collect()
    }

    /// Visits the newest readable version of each row, in order of the keys. `journal` has further
    /// versions, in the same order. Returns the highest sequence number, including deletions.
    pub(super) fn visit_rows(
        &self,
        journal: Vec<InternalValue>,
        visit: &mut dyn FnMut(&InternalValue) -> Result<(), StorageError>,
    ) -> Result<Option<u64>, StorageError> {
        let mut sources: Vec<RowSource> = vec![Box::new(journal.into_iter().map(Ok))];
        for (path, _) in &self.tables {
            if let Some(file) = if_exists(File::open(path)).map_err(io_error(path))? {
                sources.push(Box::new(TableReader::new(file).rows().map(|row| Ok(row?))));
            }
        }
        let (mut last_key, mut highest) = (None, None);
        for row in Merger::new(sources) {
            let row = row.map_err(io::Error::other).map_err(io_error(&self.folder))?;
            if last_key.as_ref() != Some(&row.key.user_key) && !row.is_tombstone() {
                visit(&row)?;
            }
            highest = highest.max(Some(row.key.seqno));
            last_key = Some(row.key.user_key);
        }
        Ok(highest)
    }
}

fn table_damage(path: &Path, checksum: Option<u128>) -> io::Result<Option<FileDamage>> {
    let Some(file) = if_exists(File::open(path))? else {
        let problem = format!("{} is missing", path.display());
        return Ok(Some(FileDamage { problem, lost: Some(LostRows::default()) }));
    };
    let mut hash = Xxh3Default::new();
    io::copy(&mut BufReader::with_capacity(READ_BYTES, file), &mut hash)?;
    if checksum == Some(hash.digest128()) {
        return Ok(None);
    }
    let problem = format!("{} does not match its checksum", path.display());
    Ok(Some(FileDamage { problem, lost: TableReader::new(File::open(path)?).lost_rows()? }))
}

/// Returns the number and the checksum of each table file.
fn read_manifest(folder: &Path) -> Result<Vec<(u64, u128)>, StorageError> {
    let current = folder.join("current");
    let bytes = read_file(&current)?;
    let (mut fields, current) = (bytes.as_slice(), current.display());
    let (Ok(number), Ok(checksum)) = (fields.try_get_u64_le(), fields.try_get_u128_le()) else {
        return Err(StorageError::Damaged(format!("{current} is missing or incomplete")));
    };
    let path = folder.join(format!("v{number}"));
    let manifest = read_file(&path)?;
    let section = (xxh3_128(&manifest) == checksum).then(|| tables_section(&manifest)).flatten();
    section.and_then(|section| parse_tables(section).ok()).ok_or_else(|| {
        let path = path.display();
        StorageError::Damaged(format!("{path} is missing, or does not match {current}"))
    })
}

fn tables_section(manifest: &[u8]) -> Option<&[u8]> {
    let archive = sfa::Reader::from_reader(&mut Cursor::new(manifest)).ok()?;
    manifest.get(archive.toc().section(b"tables")?.pos() as usize..)
}

pub(super) fn parse_tables(mut fields: &[u8]) -> Result<Vec<(u64, u128)>, bytes::TryGetError> {
    let mut tables = Vec::new();
    for _level in 0..fields.try_get_u8()? {
        for _run in 0..fields.try_get_u8()? {
            for _table in 0..fields.try_get_u32_le()? {
                let (number, _checksum_type) = (fields.try_get_u64_le()?, fields.try_get_u8()?);
                tables.push((number, fields.try_get_u128_le()?));
                let _seqno_offset = fields.try_get_u64_le()?;
            }
        }
    }
    Ok(tables)
}
