//! Reads the journal of file operations that the shim writes. The shim (`lost_writes.c`) is a
//! library that is preloaded into the broker.

use std::fs;
use std::path::{Path, PathBuf};

use crate::lost_writes::Written;

#[derive(Debug)]
pub(crate) struct JournalEntry {
    pub(crate) sequence: u64,
    pub(crate) change: Change,
}

/// One operation of the broker. A sync covers the entries with sequence numbers up to `synced_to`.
#[derive(Debug)]
pub(crate) enum Change {
    Written(Written),
    Synced {
        inode: u64,
        synced_to: u64,
    },
    SyncFailed {
        inode: u64,
        synced_to: u64,
    },
    Created {
        path: PathBuf,
        inode: u64,
    },
    FolderCreated {
        path: PathBuf,
    },
    Renamed {
        from: PathBuf,
        to: PathBuf,
    },
    Removed {
        path: PathBuf,
    },
    FolderRemoved {
        path: PathBuf,
    },
    FolderSynced {
        path: PathBuf,
        synced_to: u64,
    },
    /// The first bytes of a write to a socket. Recorded only if the shim's `trace` flag is set.
    Sent {
        bytes: Vec<u8>,
    },
}

impl Change {
    /// The path whose directory entry was changed.
    pub(crate) fn entry_path(&self) -> Option<&Path> {
        match self {
            Change::Created { path, .. }
            | Change::FolderCreated { path }
            | Change::Renamed { to: path, .. }
            | Change::Removed { path }
            | Change::FolderRemoved { path } => Some(path),
            Change::Written(_)
            | Change::Synced { .. }
            | Change::SyncFailed { .. }
            | Change::FolderSynced { .. }
            | Change::Sent { .. } => None,
        }
    }
}

/// The size of `struct record` in the shim.
const HEADER_BYTES: usize = 64;
const MAGIC: u32 = 0x4C57_5231;

/// Reads all records. The last one may be incomplete after a kill, and is then ignored.
pub(crate) fn read_journal(path: &Path) -> Vec<JournalEntry> {
    // There is no journal if the broker was killed before the shim was loaded.
    let bytes = if path.exists() { fs::read(path).unwrap() } else { Vec::new() };
    let mut rest = bytes.as_slice();
    let mut entries = Vec::new();
    while let Some((header, body)) = rest.split_at_checked(HEADER_BYTES) {
        let u32_at =
            |offset: usize| u32::from_le_bytes(header[offset..offset + 4].try_into().unwrap());
        assert_eq!(u32_at(0), MAGIC, "the journal of the shim is damaged");
        let (first, second) =
            (u32_at(HEADER_BYTES - 8) as usize, u32_at(HEADER_BYTES - 4) as usize);
        let Some((data, after)) = body.split_at_checked(first + second) else { break };
        let (first_part, second_part) = data.split_at(first);
        entries.push(entry(header, first_part, second_part));
        rest = after;
    }
    entries
}

fn entry(header: &[u8], first_part: &[u8], second_part: &[u8]) -> JournalEntry {
    let u64_at = |offset: usize| u64::from_le_bytes(header[offset..offset + 8].try_into().unwrap());
    let kind = u32::from_le_bytes(header[4..8].try_into().unwrap());
    let (sequence, inode, position) = (u64_at(8), u64_at(16), u64_at(24));
    let path = |bytes: &[u8]| PathBuf::from(String::from_utf8(bytes.to_vec()).unwrap());
    let change = match kind {
        1 => Change::Written(Written {
            inode,
            at: position,
            length: u64_at(32),
            old_size: u64_at(40),
            new_size: u64_at(48),
            old: first_part.to_vec(),
            new: second_part.to_vec(),
        }),
        2 => Change::Synced { inode, synced_to: position },
        3 => Change::Created { path: path(first_part), inode },
        4 => Change::FolderCreated { path: path(first_part) },
        5 => Change::Renamed { from: path(first_part), to: path(second_part) },
        6 => Change::Removed { path: path(first_part) },
        7 => Change::FolderRemoved { path: path(first_part) },
        8 => Change::FolderSynced { path: path(first_part), synced_to: position },
        9 => Change::Sent { bytes: first_part.to_vec() },
        10 => Change::SyncFailed { inode, synced_to: position },
        other => panic!("record of kind {other} in the shim's journal"),
    };
    JournalEntry { sequence, change }
}
