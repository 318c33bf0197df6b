//! A disk that can lose unsynced data. This module builds the shim (`lost_writes.c`, a library that
//! is preloaded into the broker), controls it, and undoes unsynced changes after a kill.

use std::collections::HashMap;
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use sluice_harness::support::{Broker, Random, Start};

use crate::journal::{Change, JournalEntry, read_journal};

/// A sector is written completely or not at all.
const SECTOR: u64 = 512;

/// What happens to unsynced data in a power failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    Nothing,
    Everything,
    /// Each sector, file size and directory entry randomly keeps its state or returns to an earlier
    /// one.
    Some,
}

/// Values of `errno`.
pub(crate) const EIO: u32 = 5;
pub(crate) const ENOSPC: u32 = 28;

/// Which files are affected by faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    All = 0,
    Log = 1,
    /// All files except the log.
    State = 2,
}

/// Controls the shim of one broker.
pub(crate) struct Disk {
    folder: PathBuf,
    control: File,
}

/// The path of the built shim.
fn library() -> &'static Path {
    static LIBRARY: OnceLock<PathBuf> = OnceLock::new();
    LIBRARY.get_or_init(|| {
        let library = Path::new(env!("CARGO_TARGET_TMPDIR")).join("lost_writes.so");
        // The brokers of other test processes must never load an incomplete file.
        let unfinished = library.with_extension(std::process::id().to_string());
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/crash/lost_writes.c");
        let output = Command::new("cc")
            .args(["-std=gnu23", "-shared", "-fPIC", "-O1", "-o"])
            .args([&unfinished, &source])
            .arg("-lpthread")
            .output()
            .expect("a C compiler is installed");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "cannot build the shim:\n{errors}");
        std::fs::rename(unfinished, &library).unwrap();
        library
    })
}

/// Configures the broker to use the lossy disk.
pub(crate) fn on_lossy_disk(start: Start) -> Start {
    let library = library();
    let start = start.env("LD_PRELOAD", library.display()).env("LOST_WRITES_DIR", "shim");
    // With small segments, the test covers segment rollover.
    start.env("STORAGE_EMBEDDED_SEGMENT_BYTES", 1 << 20)
}

impl Disk {
    /// The disk of a broker that was started with [`on_lossy_disk`].
    pub(crate) fn of(broker: &Broker) -> Disk {
        let folder = broker.folder().to_path_buf();
        let path = folder.join("shim/control");
        let control = OpenOptions::new().read(true).write(true).open(path);
        Disk { folder, control: control.expect("the shim was loaded") }
    }

    // --- fault injection and counters; the offsets are those of `struct control` in the shim

    pub(crate) fn fail_writes(&self, errno: u32) {
        self.set(0, errno);
    }

    pub(crate) fn fail_syncs(&self, errno: u32) {
        self.set(4, errno);
    }

    /// Delays each sync by this time.
    pub(crate) fn set_sync_delay_us(&self, microseconds: u32) {
        self.set(8, microseconds);
    }

    /// From now on, the journal also contains the data that is written to files and sockets.
    pub(crate) fn trace(&self) {
        self.set(12, 1);
    }

    pub(crate) fn scope(&self, scope: Scope) {
        self.set(16, scope as u32);
    }

    /// Limits how many more bytes can be written. `None`: no limit.
    pub(crate) fn limit_space(&self, bytes: Option<u64>) {
        self.control.write_all_at(&bytes.unwrap_or(0).to_le_bytes(), 24).unwrap();
        self.set(20, u32::from(bytes.is_some()));
    }

    pub(crate) fn syncs(&self) -> u64 {
        self.count(32)
    }

    pub(crate) fn writes(&self) -> u64 {
        self.count(40)
    }

    fn set(&self, offset: u64, value: u32) {
        self.control.write_all_at(&value.to_le_bytes(), offset).unwrap();
    }

    fn count(&self, offset: u64) -> u64 {
        let mut bytes = [0; 8];
        self.control.read_exact_at(&mut bytes, offset).unwrap();
        u64::from_le_bytes(bytes)
    }

    // --- contents

    /// The shim's folder, with its journal, its control file, and the files that the broker has
    /// removed or replaced.
    fn shim_folder(&self) -> PathBuf {
        self.folder.join("shim")
    }

    pub(crate) fn journal(&self) -> Vec<JournalEntry> {
        read_journal(&self.shim_folder().join("journal"))
    }

    /// Simulates a power failure while the broker is stopped: undoes unsynced changes. The
    /// remaining data counts as synced. Returns the number of changes that may have been undone.
    pub(crate) fn lose_unsynced(&self, loss: Loss, random: &mut Random) -> usize {
        let journal = self.journal();
        let mut lost = 0;
        if loss != Loss::Nothing {
            let files = self.files_by_inode();
            for (inode, changes) in unsynced_writes(&journal) {
                if let Some(path) = files.get(&inode) {
                    lost += undo(path, &changes, loss, random);
                }
            }
            lost += self.undo_directory_changes(&journal, loss, random);
        }
        for entry in fs::read_dir(self.shim_folder()).unwrap().map(Result::unwrap) {
            if entry.file_name() != "control" {
                fs::remove_file(entry.path()).unwrap();
            }
        }
        lost
    }

    fn files_by_inode(&self) -> HashMap<u64, PathBuf> {
        let mut found = HashMap::new();
        let mut folders = vec![self.folder.join("data"), self.shim_folder()];
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(folder).unwrap().map(Result::unwrap) {
                let metadata = entry.metadata().unwrap();
                if metadata.is_dir() {
                    folders.push(entry.path());
                } else {
                    found.insert(metadata.ino(), entry.path());
                }
            }
        }
        found
    }

    /// Undoes unsynced changes of directory entries, newest first. A file system writes them in
    /// order, so the oldest changes may survive.
    fn undo_directory_changes(
        &self,
        journal: &[JournalEntry],
        loss: Loss,
        random: &mut Random,
    ) -> usize {
        let mut unsynced: Vec<(u64, &Change)> = Vec::new();
        for JournalEntry { sequence, change } in journal {
            match change {
                Change::FolderSynced { path, synced_to } => {
                    unsynced.retain(|(position, change)| {
                        position > synced_to
                            || change.entry_path().and_then(Path::parent) != Some(path.as_path())
                    })
                }
                _ if change.entry_path().is_some() => unsynced.push((*sequence, change)),
                _ => {}
            }
        }
        let kept = match loss {
            Loss::Everything => 0,
            Loss::Some | Loss::Nothing => random.below(unsynced.len() + 1),
        };
        let saved = |sequence: u64| self.shim_folder().join(format!("saved.{sequence}"));
        for (sequence, change) in unsynced[kept..].iter().rev() {
            // Undoing a change can fail if a later change was synced. The directory entry then
            // stays as it is.
            let _result = match change {
                Change::Created { path, .. } => fs::remove_file(path),
                Change::FolderCreated { path } => fs::remove_dir_all(path),
                Change::FolderRemoved { path } => fs::create_dir(path),
                Change::Removed { path } => fs::rename(saved(*sequence), path),
                Change::Renamed { from, to } => {
                    fs::rename(to, from).and_then(|()| fs::rename(saved(*sequence), to).or(Ok(())))
                }
                Change::Written(_)
                | Change::Synced { .. }
                | Change::SyncFailed { .. }
                | Change::FolderSynced { .. }
                | Change::Sent { .. } => Ok(()),
            };
        }
        unsynced.len() - kept
    }
}

/// A change of a file's contents or size, with the previous contents.
#[derive(Clone, Debug)]
pub(crate) struct Written {
    pub(crate) inode: u64,
    /// The offset in the file.
    pub(crate) at: u64,
    pub(crate) length: u64,
    pub(crate) old_size: u64,
    pub(crate) new_size: u64,
    /// The previous contents. Empty if all bytes were zero.
    pub(crate) old: Vec<u8>,
    /// The new contents. They are recorded only while tracing is enabled.
    pub(crate) new: Vec<u8>,
}

impl Written {
    fn old_part(&self, from: u64, to: u64) -> Vec<u8> {
        let (from, to) = ((from - self.at) as usize, (to - self.at) as usize);
        let known = self.old.get(from..to.min(self.old.len())).unwrap_or(&[]);
        let mut part = known.to_vec();
        part.resize(to - from, 0);
        part
    }

    fn sectors(&self) -> impl Iterator<Item = u64> + use<> {
        self.at / SECTOR..(self.at + self.length).div_ceil(SECTOR)
    }
}

/// For each inode, the changes that no successful sync covers, with their sequence numbers, oldest
/// first.
fn unsynced_writes(journal: &[JournalEntry]) -> HashMap<u64, Vec<(u64, &Written)>> {
    let mut unsynced: HashMap<u64, Vec<(u64, bool, &Written)>> = HashMap::new();
    for JournalEntry { sequence, change } in journal {
        match change {
            Change::Written(written) => {
                unsynced.entry(written.inode).or_default().push((*sequence, false, written));
            }
            Change::Synced { inode, synced_to } => {
                if let Some(changes) = unsynced.get_mut(inode) {
                    sync(changes, *synced_to);
                }
            }
            // The kernel marks these pages as clean, so a later sync does not write them.
            Change::SyncFailed { inode, synced_to } => {
                for (position, failed, _) in unsynced.entry(*inode).or_default() {
                    *failed |= *position <= *synced_to;
                }
            }
            _ => {}
        }
    }
    let without_flag = |changes: Vec<(u64, bool, _)>| {
        changes.into_iter().map(|(position, _, written)| (position, written)).collect::<Vec<_>>()
    };
    unsynced.into_iter().map(|(inode, changes)| (inode, without_flag(changes))).collect()
}

/// Removes the changes that a successful sync has made durable: all up to `synced_to`, except those
/// that a failed sync has covered (the `bool` is set). Such a change is removed only if all its
/// sectors were written again.
fn sync(changes: &mut Vec<(u64, bool, &Written)>, synced_to: u64) {
    let rewritten: Vec<(u64, u64, u64)> = changes
        .iter()
        .filter(|(position, failed, _)| *position <= synced_to && !failed)
        .map(|(position, _, written)| {
            (*position, written.at / SECTOR, written.sectors().last().unwrap_or(0))
        })
        .collect();
    changes.retain(|(position, failed, written)| {
        let is_rewritten = |sector: u64| {
            rewritten
                .iter()
                .any(|(later, first, last)| later > position && (*first..=*last).contains(&sector))
        };
        *position > synced_to || (*failed && !written.sectors().all(is_rewritten))
    });
}

/// Undoes changes of one file, separately for each sector.
fn undo(path: &Path, changes: &[(u64, &Written)], loss: Loss, random: &mut Random) -> usize {
    let Some((first, _)) = changes.first() else { return 0 };
    let last = changes.last().map_or(*first, |(position, _)| *position);
    // Chooses a sequence number of the journal. That change and all later ones are lost.
    let mut lost_from = || match loss {
        Loss::Nothing => u64::MAX,
        Loss::Everything => 0,
        Loss::Some => match random.below(3) {
            0 => u64::MAX,
            1 => 0,
            _ => first + random.below((last - first + 1) as usize) as u64,
        },
    };
    let file = OpenOptions::new().write(true).open(path).unwrap();
    let mut first_lost_by_sector: HashMap<u64, u64> = HashMap::new();
    for (position, written) in changes.iter().rev() {
        for sector in written.sectors() {
            if *first_lost_by_sector.entry(sector).or_insert_with(&mut lost_from) > *position {
                continue;
            }
            let from = written.at.max(sector * SECTOR);
            let to = (written.at + written.length).min((sector + 1) * SECTOR);
            file.write_all_at(&written.old_part(from, to), from).unwrap();
        }
    }
    let size_from = lost_from();
    let resized = |(_, written): &&(u64, &Written)| written.old_size != written.new_size;
    let sizes: Vec<_> = changes.iter().filter(resized).collect();
    let size = match sizes.iter().find(|(position, _)| *position >= size_from) {
        Some((_, written)) => written.old_size,
        None => changes.last().map_or(0, |(_, written)| written.new_size),
    };
    file.set_len(size).unwrap();
    changes.len()
}
