//! Frees the space of a segment in the middle of the log, by replacing it with an empty one. The
//! segments still form a complete chain, so recovery, backups and repairs need no special case.

use std::io::{self, IoSlice};

use sluice_storage::LogOffset;
use sluice_storage_io::Disk;

use super::format::{self, FrameHeader, HEADER_BLOCK, SegmentHeader};

/// The capacity of an emptied segment. Its only frame is the seal.
pub(crate) const EMPTIED_BYTES: u64 = 4096;

/// Replaces the segment `base`, atomically and durably. `next` is the base of its successor.
/// Returns `false` if the segment has no seal, because the successor then records where it ends.
pub(super) fn empty(disk: &dyn Disk, base: LogOffset, next: LogOffset) -> io::Result<bool> {
    let is_sealed =
        |next: SegmentHeader| (next.previous, next.previous_end) == (base, LogOffset::ZERO);
    let is_sealed = read_header(disk, next)?.is_some_and(is_sealed);
    let Some(header) = read_header(disk, base)?.filter(|_| is_sealed) else { return Ok(false) };
    let header = SegmentHeader { capacity: EMPTIED_BYTES, ..header };
    let kind = format::KIND_SEAL;
    let seal =
        FrameHeader { data_crc: 0, synced: header.synced, metadata_len: 0, body_len: 0, kind };
    let mut contents = header.encode().to_vec();
    contents.resize(HEADER_BLOCK as usize, 0);
    contents.extend_from_slice(&seal.encode(base, header.incarnation));

    let name = format::file_name(base);
    let temporary = format!("{name}{}", format::TEMPORARY_SUFFIX);
    let replaced =
        write_file(disk, &temporary, &contents).and_then(|()| disk.rename(&temporary, &name));
    if replaced.is_err() {
        // If this fails, recovery removes the file.
        drop(disk.remove(&temporary));
    }
    replaced.and_then(|()| disk.sync_dir()).map(|()| true)
}

/// Returns `None` if the segment is missing or damaged.
fn read_header(disk: &dyn Disk, base: LogOffset) -> io::Result<Option<SegmentHeader>> {
    let file = match disk.open(&format::file_name(base)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let mut block = vec![0; HEADER_BLOCK as usize];
    let is_complete = file.read_at(&mut block, 0)? == block.len();
    Ok(SegmentHeader::from_block(&block).ok().filter(|_| is_complete))
}

fn write_file(disk: &dyn Disk, name: &str, contents: &[u8]) -> io::Result<()> {
    let file = disk.create(name, HEADER_BLOCK + EMPTIED_BYTES)?;
    if file.write_at(&[IoSlice::new(contents)], 0)? < contents.len() {
        return Err(io::ErrorKind::WriteZero.into());
    }
    file.sync()
}
