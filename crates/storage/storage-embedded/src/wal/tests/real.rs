//! Tests the log in a real folder, with the writer running on its own thread.

use std::io::IoSlice;
use std::path::Path;

use sluice_storage::LogOffset;

use super::*;
use crate::wal::format::{HEADER_BLOCK, file_name};
use crate::wal::{FolderLock, RealDisk};

fn config() -> WalConfig {
    let retry_after = Duration::from_millis(20);
    WalConfig { segment_bytes: 64 << 10, retry_after, ..WalConfig::default() }
}

fn open_real(folder: &Path) -> Result<(Wal, Replayed), StorageError> {
    open_at(&RealDisk::open(folder)?, config(), LogOffset::ZERO)
}

/// Varies the size of the frames.
fn body_len(append_id: u64) -> usize {
    (append_id * 37 % 6000) as usize
}

#[test]
fn frames_from_many_threads_are_totally_ordered() {
    let folder = tempfile::tempdir().expect("a folder");
    let nested = folder.path().join("not/there/yet");
    let (wal, replayed) = open_real(&nested).expect("creates the folder");
    assert!(replayed.is_empty());
    wal.start(Box::new(Applied::default()), Driver::Thread).expect("starts");
    let callback = Arc::new(Outcomes::default());
    std::thread::scope(|scope| {
        for thread in 0..4_u64 {
            let (wal, callback) = (wal.clone(), &callback);
            scope.spawn(move || {
                for append_id in thread * 1000..thread * 1000 + 250 {
                    submit(&wal, callback, append_id, body_len(append_id), Durability::Durable);
                }
            });
        }
    });
    callback.wait(1000);
    assert!(wal.segments().len() > 20, "the frames fill many segments");
    let incarnation = wal.incarnation();
    drop(wal);
    let (wal, replayed) = open_real(&nested).expect("opens again");
    assert_eq!((replayed.len(), wal.incarnation()), (1000, incarnation));
    let mut last = [None; 4];
    for entry in &replayed {
        let append_id = append_id_of(&entry.metadata);
        let previous = &mut last[append_id as usize / 1000];
        assert!(Some(append_id) > *previous, "the frames of each thread are in order");
        *previous = Some(append_id);
        assert_same(entry, append_id, callback.offset(append_id), body_len(append_id));
        assert_same(&read_frame(&wal, entry.offset), append_id, entry.offset, body_len(append_id));
    }
    wal.remove_before(wal.end()).expect("removes");
    assert!(wal.segments().len() <= 2);
}

/// The writer pads the last disk block with zeros. Writing only part of a block would make the
/// kernel read the block first, unless it is in the page cache.
#[test]
fn a_write_fills_its_last_block_but_does_not_grow_the_file() {
    const SEGMENT_BYTES: usize = 6000;
    let folder = tempfile::tempdir().expect("a folder");
    let disk = RealDisk::open(folder.path()).expect("opens");
    let config = WalConfig { segment_bytes: SEGMENT_BYTES as u64, ..config() };
    let (wal, _) = open_at(&disk, config, LogOffset::ZERO).expect("opens");
    let file = disk.open(&file_name(wal.segments()[0].base)).expect("the segment exists");
    let mut contents = [0xff; SEGMENT_BYTES];
    file.write_at(&[IoSlice::new(&contents)], HEADER_BLOCK).expect("writes");
    wal.start(Box::new(Applied::default()), Driver::Thread).expect("starts");
    let callback = Arc::new(Outcomes::default());

    submit(&wal, &callback, 0, 100, Durability::Durable);
    callback.wait(1);
    file.read_at(&mut contents, HEADER_BLOCK).expect("reads");
    assert_eq!(contents[4095..=4096], [0, 0xff]);

    submit(&wal, &callback, 1, 5000, Durability::Durable);
    callback.wait(2);
    file.read_at(&mut contents, HEADER_BLOCK).expect("reads");
    assert_eq!(contents.last(), Some(&0));
    assert_eq!(file.size().expect("a length"), HEADER_BLOCK + SEGMENT_BYTES as u64);
}

#[test]
fn the_error_names_a_locked_folder() {
    let folder = tempfile::tempdir().expect("a folder");
    let (wal, _) = open_real(folder.path()).expect("opens");
    let name = folder.path().display().to_string();
    match open_real(folder.path()) {
        Err(StorageError::Unavailable(text)) => {
            assert!(text.contains(&name) && text.contains("in use"), "{text}");
        }
        other => panic!("{other:?}"),
    }
    assert!(FolderLock::take(folder.path()).is_err());
    drop(wal);
    let lock = FolderLock::take(folder.path()).expect("the lock is released");
    drop(lock);
    open_real(folder.path()).expect("the lock is released");
}

/// STO-3: a power failure can keep the length of `LOCK`, but lose some or all of its contents. This
/// must not look as if the folder was copied while in use.
#[test]
fn an_incomplete_lock_file_is_not_mistaken_for_a_copy() {
    let folder = tempfile::tempdir().expect("a folder");
    // A complete `LOCK` has 39 bytes.
    for contents in [&[0; 39][..], &[0xff; 39], b"in use, created at 17"] {
        std::fs::write(folder.path().join("LOCK"), contents).expect("writes");
        let lock = FolderLock::take(folder.path()).expect("is not locked");
        lock.check_not_copied(folder.path()).expect("is not a copy");
        lock.mark_in_use().expect("writes");
    }
}

#[test]
fn the_error_names_a_folder_that_cannot_be_created() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("file");
    std::fs::write(&file, b"").expect("writes");
    match open_real(&file.join("wal")) {
        Err(StorageError::Unavailable(text)) => {
            assert!(text.contains(&file.display().to_string()), "{text}");
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_full_disk_at_startup_leaves_no_file() {
    let folder = tempfile::tempdir().expect("a folder");
    let disk = RealDisk::open_limited(folder.path(), 10_000).expect("opens");
    let error =
        open_at(&disk, config(), LogOffset::ZERO).expect_err("there is no space for a segment");
    assert!(error.to_string().contains(&folder.path().display().to_string()), "{error}");
    assert_eq!(disk.list().expect("lists"), ["LOCK"]);
}

#[test]
fn a_full_disk_at_startup_is_reported_with_advice() {
    let folder = tempfile::tempdir().expect("a folder");
    let disk = RealDisk::open_limited(folder.path(), 10_000).expect("opens");
    let error = open_at(&disk, WalConfig::default(), LogOffset::ZERO)
        .expect_err("the disk is full")
        .to_string();
    assert!(error.contains("free at least 5 MiB") && error.contains("do not delete"), "{error}");
}

#[test]
fn the_log_opens_without_space_for_a_whole_segment() {
    let folder = tempfile::tempdir().expect("a folder");
    for append_id in 0..3 {
        let disk = RealDisk::open_limited(folder.path(), 2 << 20).expect("opens");
        let (wal, replayed) = open_at(&disk, WalConfig::default(), LogOffset::ZERO).expect("opens");
        assert_eq!(replayed.len() as u64, append_id);
        wal.start(Box::new(Applied::default()), Driver::Thread).expect("starts");
        let callback = Arc::new(Outcomes::default());
        submit(&wal, &callback, append_id, 1000, Durability::Durable);
        callback.wait(1);
        wal.stop();
    }
}

/// A frame that does not fit on the disk is rejected, and smaller ones are written.
#[test]
fn smaller_frames_are_written_when_a_large_one_does_not_fit() {
    let folder = tempfile::tempdir().expect("a folder");
    let disk = RealDisk::open_limited(folder.path(), 100_000).expect("opens");
    let (wal, _) = open_at(&disk, config(), LogOffset::ZERO).expect("opens");
    wal.start(Box::new(Applied::default()), Driver::Thread).expect("starts");
    let callback = Arc::new(Outcomes::default());
    submit(&wal, &callback, 0, 1000, Durability::Durable);
    submit(&wal, &callback, 1, 200_000, Durability::Durable);
    submit(&wal, &callback, 2, 1000, Durability::Durable);
    callback.wait(3);
    assert_eq!(callback.get(1), Some(AppendOutcome::NotStored));
    assert!(callback.offset(0) < callback.offset(2));
    while wal.problem().is_some() {
        std::thread::sleep(Duration::from_millis(1));
    }
    drop((wal, disk));
    assert_eq!(open_real(folder.path()).expect("opens").1.len(), 2);
}
