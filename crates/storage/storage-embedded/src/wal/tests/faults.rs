//! Tests of the log with write errors, full disks and damaged data.

use std::assert_matches;
use std::io::IoSlice;

use sluice_storage::{LogIncarnation, LogOffset};

use super::*;
use crate::wal::format::{self, FrameHeader, HEADER_BLOCK};

async fn started(disk: &SimDisk) -> (Wal, Arc<Outcomes>) {
    let (wal, _) = open(disk);
    wal.start(Box::new(Applied::default()), Driver::Task).expect("starts");
    run_until_idle().await;
    (wal, Outcomes::traced(disk))
}

fn append_ids(replayed: &Replayed) -> Vec<u64> {
    replayed.iter().map(|entry| append_id_of(&entry.metadata)).collect()
}

/// IN-2: a rejected frame is not stored. The log continues in a new segment.
#[tokio::test(start_paused = true)]
async fn the_log_recovers_from_a_failed_write() {
    let disk = SimDisk::new(1);
    let (wal, callback) = started(&disk).await;
    store(&wal, &callback, 0..2, 100).await;
    disk.fail_writes(1);
    store(&wal, &callback, 2..4, 100).await;
    assert_eq!(callback.get(2), Some(AppendOutcome::NotStored));
    assert_eq!(callback.get(3), Some(AppendOutcome::NotStored));
    store(&wal, &callback, 4..5, 100).await;
    assert!(callback.offset(4) >= wal.segments()[1].base, "written to another segment");
    assert_eq!(wal.problem(), None);
    for image in [disk.crash(), disk.crash(), disk.crash()] {
        assert_eq!(append_ids(&open(&image).1), [0, 1, 4]);
    }
}

/// `remove_before` renames the first few segments for reuse. It then fails, either when it deletes
/// the next segment or when it syncs the folder.
#[tokio::test(start_paused = true)]
async fn a_failed_removal_of_segments_leaves_no_unused_files() {
    let faults: [fn(&SimDisk, u64); 2] = [SimDisk::fail_removals, SimDisk::fail_folder_syncs];
    for fail in faults {
        let disk = SimDisk::new(1);
        let (wal, callback) = started(&disk).await;
        store(&wal, &callback, 0..100, 400).await;
        fail(&disk, 1);
        assert!(wal.remove_before(LogOffset::MAX).is_err());
        wal.remove_before(LogOffset::MAX).expect("removes");
        // These frames need more new segments than there are spare files.
        store(&wal, &callback, 100..200, 400).await;
        let names = disk.disk().list().expect("lists");
        assert!(!names.iter().any(|name| name.ends_with(format::TEMPORARY_SUFFIX)), "{names:?}");
        let (_again, replayed) =
            open_at(&disk.crash().disk(), small_segments(), callback.offset(100)).expect("opens");
        assert_eq!(replayed.len(), 100);
    }
}

/// After a partial write, a restart may or may not find the data (docs/decisions/021).
#[tokio::test(start_paused = true)]
async fn a_partial_write_is_in_doubt_and_then_removed() {
    let disk = SimDisk::new(1);
    let (wal, callback) = started(&disk).await;
    store(&wal, &callback, 0..1, 100).await;
    disk.fail_write_after(200);
    store(&wal, &callback, 1..4, 100).await;
    assert!((1..4).all(|append_id| callback.get(append_id) == Some(AppendOutcome::InDoubt)));
    store(&wal, &callback, 4..5, 100).await;
    assert_eq!(append_ids(&open(&disk).1), [0, 4], "the frames in doubt are not replayed");
}

/// A failed sync may have stored some of the data, and is never retried (docs/decisions/021).
#[tokio::test(start_paused = true)]
async fn after_a_failed_sync_the_segment_is_abandoned() {
    let disk = SimDisk::new(1);
    let (wal, callback) = started(&disk).await;
    store(&wal, &callback, 0..2, 100).await;
    disk.fail_syncs(1);
    store(&wal, &callback, 2..4, 100).await;
    assert_eq!(callback.get(2), Some(AppendOutcome::InDoubt));
    assert_eq!(wal.problem(), None, "the log has switched to a new segment");
    store(&wal, &callback, 4..6, 100).await;
    assert!(callback.offset(4) >= wal.segments()[1].base);
    for round in 0..20 {
        assert_eq!(append_ids(&open(&disk.crash()).1), [0, 1, 4, 5], "crash {round}");
    }
}

/// STO-3: after a failed sync, a restarted broker can still read the frames from the page cache.
/// The kernel will never write them to disk, so the broker must write them again.
#[tokio::test(start_paused = true)]
async fn frames_that_are_replayed_after_a_failed_sync_survive_a_power_failure() {
    for seed in 0..20 {
        let disk = SimDisk::new(seed);
        let (wal, callback) = started(&disk).await;
        store(&wal, &callback, 0..2, 100).await;
        disk.fail_syncs(u64::MAX);
        store(&wal, &callback, 2..4, 600).await;
        drop(wal);
        disk.fail_syncs(0);
        assert_eq!(append_ids(&open(&disk).1), [0, 1, 2, 3], "after the restart, seed {seed}");
        assert_eq!(append_ids(&open(&disk.crash()).1), [0, 1, 2, 3], "seed {seed}");
    }
}

/// STO-3: the kernel can evict the data of a failed sync after the replay has read it.
#[tokio::test(start_paused = true)]
async fn the_log_does_not_open_if_an_unsynced_frame_changes_after_its_replay() {
    let disk = SimDisk::new(1);
    let (wal, callback) = started(&disk).await;
    store(&wal, &callback, 0..1, 100).await;
    disk.fail_syncs(u64::MAX);
    store(&wal, &callback, 1..2, 100).await;
    let base = wal.first();
    drop(wal);
    disk.fail_syncs(0);
    let opened =
        Wal::open(disk.disk(), small_segments(), LogOffset::ZERO, &mut |offset, _, metadata, _| {
            if append_id_of(&metadata) == 1 {
                disk.damage(
                    &format::file_name(base),
                    (offset - base + HEADER_BLOCK) as usize + 100,
                );
            }
            Ok(())
        });
    assert_matches!(opened, Err(StorageError::Unavailable(_)));
    assert_eq!(append_ids(&open(&disk).1), [0], "the next start succeeds");
}

/// Recovery rewrites the frames that may not be durable yet, which can fail if the disk is full.
#[tokio::test(start_paused = true)]
async fn a_full_disk_during_the_rewrite_is_reported_with_advice() {
    let disk = SimDisk::new(1);
    let (wal, callback) = started(&disk).await;
    store(&wal, &callback, 0..1, 100).await;
    let image = disk.crash();
    image.fill_up();
    let error = open_at(&image.disk(), small_segments(), LogOffset::ZERO)
        .expect_err("the disk is full")
        .to_string();
    assert!(error.contains("the disk is full") && error.contains("do not delete"), "{error}");
}

/// STO-3: recovery must also write a segment's *seal* (its end marker) again. If the next segment's
/// header was not updated, only the seal shows where the segment ends.
#[tokio::test(start_paused = true)]
async fn a_seal_that_is_replayed_after_a_failed_sync_survives_a_power_failure() {
    for seed in 0..20 {
        let disk = SimDisk::new(seed);
        let (wal, callback) = started(&disk).await;
        store(&wal, &callback, 0..1, 3000).await;
        // Fill the disk briefly. When the log recovers, it creates the next segment in advance.
        disk.limit_space(Some(0));
        store(&wal, &callback, 1..2, 3000).await;
        disk.limit_space(None);
        tokio::time::sleep(Duration::from_secs(2)).await;
        // The seal is written but not synced, and the update of the next segment's header fails.
        disk.fail_syncs(1);
        disk.fail_write_after(format::FRAME_HEADER as u64);
        store(&wal, &callback, 2..3, 3000).await;
        assert!(wal.problem().is_some_and(|text| text.contains("simulated write error")));
        drop(wal);
        assert_eq!(append_ids(&open(&disk).1), [0], "after the restart, seed {seed}");
        assert_eq!(append_ids(&open(&disk.crash()).1), [0], "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_log_recovers_from_failed_syncs_without_traffic() {
    let disk = SimDisk::new(1);
    let (wal, callback) = started(&disk).await;
    disk.fail_syncs(5);
    store(&wal, &callback, 0..1, 100).await;
    store(&wal, &callback, 1..2, 100).await;
    assert_eq!(
        callback.get(1),
        Some(AppendOutcome::NotStored),
        "the new segment cannot be used yet"
    );
    assert!(wal.problem().is_some_and(|text| text.contains("simulated sync error")));
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(wal.problem(), None);
    store(&wal, &callback, 2..3, 100).await;
    assert_eq!(append_ids(&open(&disk.crash()).1).last(), Some(&2));
}

/// A full disk is reported. When there is space again, the log continues without a restart.
#[tokio::test(start_paused = true)]
async fn the_log_recovers_from_a_full_disk() {
    let disk = SimDisk::new(1);
    let (wal, callback) = started(&disk).await;
    store(&wal, &callback, 0..5, 1000).await;
    disk.limit_space(Some(4096 * 5));
    store(&wal, &callback, 5..20, 1000).await;
    assert_eq!(callback.get(19), Some(AppendOutcome::NotStored));
    let problem = wal.problem().expect("a problem");
    assert!(problem.contains("the disk is full") && problem.contains("simulated disk"));
    let previous_end = wal.end();
    disk.limit_space(None);
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(wal.problem(), None, "the log recovers without new frames");
    store(&wal, &callback, 20..21, 1000).await;
    assert!(callback.offset(20) >= previous_end);
}

/// A damaged frame is an error if a later frame shows that it was durable.
#[tokio::test(start_paused = true)]
async fn damage_in_the_middle_is_reported_with_its_position() {
    let disk = SimDisk::new(1);
    let (wal, callback) = started(&disk).await;
    for append_id in 0..30 {
        store(&wal, &callback, append_id..append_id + 1, 300).await;
    }
    let segments = wal.segments();
    assert!(segments.len() > 2);
    // Damage the headers and bodies of frames, in the first and in the last segment.
    for (append_id, byte) in [(0, 0), (3, 50), (5, 9), (28, 100)] {
        let offset = callback.offset(append_id);
        let segment = segments.iter().rfind(|segment| segment.base <= offset).expect("a segment");
        let (name, at) = (format::file_name(segment.base), offset - segment.base + HEADER_BLOCK);
        let image = disk.crash();
        image.damage(&name, at as usize + byte);
        match open_at(&image.disk(), small_segments(), LogOffset::ZERO) {
            Err(StorageError::Damaged(text)) => {
                assert!(text.contains(&format!("{name} at byte {at} ")), "{text}");
            }
            other => panic!("append {append_id}: {:?}", other.map(|opened| append_ids(&opened.1))),
        }
        // The damage does not matter if the replay begins after it, even in the same segment.
        let opened = open_at(&image.disk(), small_segments(), callback.offset(29));
        assert_eq!(append_ids(&opened.expect("opens").1), [29]);
    }
    // Nothing shows that the last frame was durable, so it is discarded as a torn write.
    let image = disk.crash();
    let last = &segments[segments.len() - 1];
    let at = callback.offset(29) - last.base + HEADER_BLOCK;
    image.damage(&format::file_name(last.base), at as usize + 40);
    assert_eq!(open(&image).1.len(), 29);
    // After a clean shutdown, the closing frame proves that the last frame was durable.
    wal.stop();
    disk.damage(&format::file_name(last.base), at as usize + 40);
    assert!(open_at(&disk.disk(), small_segments(), LogOffset::ZERO).is_err());
}

/// Recovery searches for frame headers at intervals of 8 bytes. This must also work if the segment
/// size is not a multiple of 8, in which case most frame offsets are not either.
#[tokio::test(start_paused = true)]
async fn damage_is_reported_with_any_segment_size() {
    let disk = SimDisk::new(1);
    let config = WalConfig { segment_bytes: 4097, ..small_segments() };
    // Open the log twice, because the base of the first segment is always a multiple of 8.
    drop(open_at(&disk.disk(), config.clone(), LogOffset::ZERO).expect("opens"));
    let (wal, _) = open_at(&disk.disk(), config.clone(), LogOffset::ZERO).expect("opens again");
    wal.start(Box::new(Applied::default()), Driver::Task).expect("starts");
    let callback = Outcomes::traced(&disk);
    for append_id in 0..3 {
        store(&wal, &callback, append_id..append_id + 1, 300).await;
    }
    assert_eq!(callback.offset(0), format::FIRST_BASE + 4097);
    let image = disk.crash();
    image.damage(&format::file_name(callback.offset(0)), HEADER_BLOCK as usize + 50);
    assert_matches!(open_at(&image.disk(), config, LogOffset::ZERO), Err(StorageError::Damaged(_)));
}

#[tokio::test(start_paused = true)]
async fn a_missing_segment_is_an_error_if_it_is_needed() {
    let disk = SimDisk::new(1);
    let (wal, callback) = started(&disk).await;
    store(&wal, &callback, 0..40, 300).await;
    let segments = wal.segments();
    assert!(segments.len() > 3);
    let assert_missing =
        |image: &SimDisk, from: LogOffset| match open_at(&image.disk(), small_segments(), from) {
            Err(StorageError::Damaged(text)) => assert!(text.contains("missing"), "{text}"),
            other => panic!("{:?}", other.map(|opened| opened.1.len())),
        };
    for missing in 0..segments.len() {
        let image = disk.crash();
        image.disk().remove(&format::file_name(segments[missing].base)).expect("removes");
        let opened = open_at(&image.disk(), small_segments(), LogOffset::ZERO);
        assert_matches!(opened, Err(StorageError::Damaged(_)), "segment {missing}");
        if let Some(next) = segments.get(missing + 1) {
            open_at(&image.disk(), small_segments(), next.base)
                .expect("the missing segment is not needed");
        }
    }
    let image = disk.crash();
    for segment in &segments {
        image.disk().remove(&format::file_name(segment.base)).expect("removes");
    }
    assert_missing(&image, callback.offset(39));
    assert_missing(&SimDisk::new(2), format::FIRST_BASE);
}

#[tokio::test(start_paused = true)]
async fn unsupported_versions_and_kinds_are_rejected() {
    let disk = SimDisk::new(1);
    let (wal, callback) = started(&disk).await;
    store(&wal, &callback, 0..1, 16).await;
    let name = format::file_name(wal.first());
    let write = |disk: &SimDisk, bytes: &[u8], at: u64| {
        let file = disk.disk().open(&name).expect("opens");
        file.write_at(&[IoSlice::new(bytes)], at).expect("writes");
    };
    let open_error = |disk: &SimDisk| match open_at(&disk.disk(), small_segments(), LogOffset::ZERO)
    {
        Err(StorageError::Damaged(text)) => text,
        other => panic!("{:?}", other.map(|opened| append_ids(&opened.1))),
    };
    let image = disk.crash();
    // The version is at byte 8 of the segment header.
    write(&image, &9_u32.to_le_bytes(), 8);
    let text = open_error(&image);
    assert!(text.contains("version 9") && text.contains(&name), "{text}");
    let image = disk.crash();
    let (metadata_len, body_len) = (0, 0);
    let header =
        FrameHeader { data_crc: 0, synced: LogOffset::ZERO, metadata_len, body_len, kind: 77 };
    let end = wal.end();
    write(&image, &header.encode(end, INCARNATION), end - wal.first() + HEADER_BLOCK);
    let text = open_error(&image);
    assert!(text.contains("unknown frame kind 77") && text.contains(&name), "{text}");
    let image = disk.crash();
    image.damage(&name, 30);
    assert!(open_error(&image).contains("header is damaged"));
}

/// A valid frame that was copied from another offset or from another log is not accepted.
#[test]
fn frames_are_valid_only_at_their_offset_in_their_log() {
    let header = FrameHeader {
        data_crc: 5,
        synced: LogOffset::new(8),
        metadata_len: 3,
        body_len: 4,
        kind: 2,
    };
    let bytes = header.encode(LogOffset::new(4096), LogIncarnation::new(7));
    assert_eq!(
        FrameHeader::decode(&bytes, LogOffset::new(4096), LogIncarnation::new(7)),
        Some(header)
    );
    assert_eq!(FrameHeader::decode(&bytes, LogOffset::new(4104), LogIncarnation::new(7)), None);
    assert_eq!(FrameHeader::decode(&bytes, LogOffset::new(4096), LogIncarnation::new(8)), None);
    for bit in 0..bytes.len() * 8 {
        let mut other = bytes;
        other[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(
            FrameHeader::decode(&other, LogOffset::new(4096), LogIncarnation::new(7)),
            None,
            "bit {bit}"
        );
    }
}
