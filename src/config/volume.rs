//! The size of the volume that holds the data folder.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{StatVfs, statvfs};

/// The levels of folders that the embedded engine uses, down to `state/keyspaces/1/tables`.
const FOLDER_LEVELS: u32 = 5;

pub(super) fn total_bytes(folder: &Path) -> Option<u64> {
    volume_of(folder).map(|volume| volume.f_blocks.saturating_mul(volume.f_frsize))
}

/// The size that the folder can reach: its present size plus the free space. Blocks.
pub(super) fn usable_bytes(folder: &Path) -> Option<u64> {
    let volume = volume_of(folder)?;
    let free = volume.f_bavail.saturating_mul(volume.f_frsize);
    Some(free.saturating_add(used_bytes(folder, FOLDER_LEVELS)))
}

/// The folder need not exist yet. Returns `None` if the file system reports no size.
fn volume_of(folder: &Path) -> Option<StatVfs> {
    let folder = std::path::absolute(folder).ok()?;
    folder.ancestors().find_map(|path| statvfs(path).ok()).filter(|volume| volume.f_blocks > 0)
}

fn used_bytes(folder: &Path, levels: u32) -> u64 {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() && levels > 1 => used_bytes(&entry.path(), levels - 1),
        Ok(metadata) => metadata.blocks() * 512,
        Err(_) => 0,
    });
    sizes.sum()
}
