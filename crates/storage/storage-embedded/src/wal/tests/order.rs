//! Tests the order of frames, group commit, segments and reads.

use std::assert_matches;
use std::sync::atomic::{AtomicBool, Ordering};

use sluice_storage::LogOffset;
use sluice_storage_testing::simulated::SimOp;

use super::*;
use crate::wal::SyncMode;

/// INV-1: the append of a durable frame completes only after a sync.
#[tokio::test(start_paused = true)]
async fn a_durable_append_completes_after_its_sync() {
    let disk = SimDisk::new(1);
    let (wal, _) = open(&disk);
    wal.start(Box::new(Applied::default()), Driver::Task).expect("starts");
    run_until_idle().await;
    let before = disk.trace().len();
    let callback = Outcomes::traced(&disk);
    submit(&wal, &callback, 1, 100, Durability::Durable);
    submit(&wal, &callback, 2, 100, Durability::Unsynced);
    run_until_idle().await;
    let trace = disk.trace().split_off(before);
    let expected = [SimOp::Sync, SimOp::Mark(1), SimOp::Mark(2)];
    assert_matches!(trace[0], SimOp::Write { .. }, "{trace:?}");
    assert_eq!(trace[1..], expected, "one write and one sync for both frames");
}

#[tokio::test(start_paused = true)]
async fn a_group_without_durable_frames_is_not_synced() {
    let disk = SimDisk::new(1);
    let (wal, _) = open(&disk);
    wal.start(Box::new(Applied::default()), Driver::Task).expect("starts");
    let (before, callback) = (disk.syncs(), Outcomes::traced(&disk));
    submit(&wal, &callback, 1, 100, Durability::Unsynced);
    run_until_idle().await;
    assert_eq!((callback.len(), disk.syncs()), (1, before));
    wal.stop();
    assert_eq!(disk.syncs(), before + 1, "a clean stop syncs all frames");
}

#[tokio::test(start_paused = true)]
async fn without_syncs_a_process_restart_loses_nothing() {
    let disk = SimDisk::new(1);
    let config = WalConfig { sync: SyncMode::Never, ..small_segments() };
    let (wal, _) = open_at(&disk.disk(), config.clone(), LogOffset::ZERO).expect("opens");
    wal.start(Box::new(Applied::default()), Driver::Task).expect("starts");
    let (before, callback) = (disk.syncs(), Outcomes::traced(&disk));
    store(&wal, &callback, 0..20, 100).await;
    assert_eq!((callback.len(), disk.syncs()), (20, before), "no sync within the first segment");
    store(&wal, &callback, 20..60, 100).await;
    let (_wal, replayed) = open_at(&disk.disk(), config, LogOffset::ZERO).expect("opens");
    assert_eq!(replayed.len(), 60);
}

#[tokio::test(start_paused = true)]
async fn frames_are_read_and_replayed_from_any_offset() {
    let disk = SimDisk::new(1);
    let (wal, _) = open(&disk);
    let applied = Applied::default();
    wal.start(Box::new(applied.clone()), Driver::Task).expect("starts");
    let callback = Outcomes::traced(&disk);
    // Includes frames that are empty, larger than one read, and larger than a segment.
    let lens = [10, 9000, 0, 300, 3900, 4100, 1000];
    for append_id in 0..50 {
        submit(&wal, &callback, append_id, lens[append_id as usize % 7], Durability::Durable);
        if append_id % 3 == 0 {
            run_until_idle().await;
        }
    }
    run_until_idle().await;
    assert!(wal.segments().len() > 10);
    let offsets: Vec<LogOffset> = (0..50).map(|append_id| callback.offset(append_id)).collect();
    assert!(offsets.is_sorted() && *offsets.last().expect("some") < wal.end());
    let applied_at: Vec<LogOffset> =
        applied.frames.lock().iter().map(|(offset, _)| *offset).collect();
    assert_eq!((&applied_at, *applied.end.lock()), (&offsets, wal.end()));
    let read_all = |wal: &Wal| {
        for (append_id, &offset) in offsets.iter().enumerate() {
            assert_same(&read_frame(wal, offset), append_id as u64, offset, lens[append_id % 7]);
            assert!(wal.read(offset + 8).is_err(), "no frame starts there");
        }
    };
    read_all(&wal);
    let scan_all = |wal: &Wal| {
        let mut found = Vec::new();
        let end = wal.scan(LogOffset::ZERO, wal.end(), &mut |offset, _, metadata, _| {
            found.push((append_id_of(metadata), offset));
            Ok(true)
        });
        assert!(end.is_ok_and(|end| end >= wal.end()));
        assert!(found.iter().map(|(_, offset)| *offset).eq(offsets.iter().copied()), "{found:?}");
    };
    scan_all(&wal);
    assert!(wal.read(wal.end()).is_err() && wal.read(LogOffset::ZERO).is_err());
    for from in 0..50 {
        let (again, replayed) =
            open_at(&disk.crash().disk(), small_segments(), offsets[from]).expect("ok");
        let found: Vec<LogOffset> = replayed.iter().map(|entry| entry.offset).collect();
        assert_eq!(found, offsets[from..]);
        read_all(&again);
        scan_all(&again);
        assert_eq!(again.incarnation(), INCARNATION);
    }
    let between = open_at(&disk.crash().disk(), small_segments(), offsets[9] + 8);
    assert_matches!(between, Err(StorageError::Damaged(_)), "no frame starts there");
}

/// IN-8: a segment is removed only when none of its frames is needed.
#[tokio::test(start_paused = true)]
async fn only_unneeded_segments_are_removed() {
    let disk = SimDisk::new(1);
    let (wal, _) = open(&disk);
    wal.start(Box::new(Applied::default()), Driver::Task).expect("starts");
    let callback = Outcomes::traced(&disk);
    store(&wal, &callback, 0..60, 400).await;
    assert_eq!(callback.len(), 60);
    let before = wal.segments();
    wal.remove_before(before[2].base - 8).expect("removes");
    assert_eq!(wal.segments(), before[1..], "the segment with that offset is kept");
    wal.remove_before(callback.offset(59)).expect("removes");
    let left = wal.segments();
    assert!(left.len() <= 2 && left[0].base == wal.first(), "{left:?}");
    assert!(wal.read(callback.offset(0)).is_err());
    let found = wal.read(callback.offset(59));
    assert_eq!(append_id_of(&found.expect("is kept").1), 59);
    let (_again, replayed) =
        open_at(&disk.crash().disk(), small_segments(), callback.offset(59)).expect("opens");
    assert_eq!(replayed.len(), 1);
    let too_early = open_at(&disk.crash().disk(), small_segments(), callback.offset(3));
    assert_matches!(too_early, Err(StorageError::Damaged(_)), "this frame was removed");
    wal.remove_before(LogOffset::MAX).expect("removes");
    assert_eq!(wal.segments().len(), 1, "the current segment is kept");
}

#[tokio::test(start_paused = true)]
async fn restarts_without_traffic_add_no_files() {
    let disk = SimDisk::new(1);
    let (wal, _) = open(&disk);
    wal.start(Box::new(Applied::default()), Driver::Task).expect("starts");
    let callback = Outcomes::traced(&disk);
    store(&wal, &callback, 0..3, 100).await;
    drop(wal);
    let mut bases = Vec::new();
    for round in 0..10 {
        let (wal, replayed) = open(&disk);
        assert_eq!(replayed.len(), 3);
        if round % 2 == 0 {
            wal.start(Box::new(Applied::default()), Driver::Task).expect("starts");
            run_until_idle().await;
        }
        bases.extend(wal.segments().last().map(|segment| segment.base));
        drop(wal);
    }
    assert_eq!(disk.disk().list().expect("lists").len(), 2);
    assert!(bases.is_sorted_by(|base, next| base < next), "an offset was used twice: {bases:?}");
}

#[tokio::test(start_paused = true)]
async fn stop_completes_submitted_appends_and_rejects_later_ones() {
    let disk = SimDisk::new(1);
    let (wal, _) = open(&disk);
    let callback = Outcomes::traced(&disk);
    submit(&wal, &callback, 1, 10, Durability::Durable);
    assert_eq!(callback.len(), 0, "nothing is written before the log is started");
    wal.start(Box::new(Applied::default()), Driver::Task).expect("starts");
    submit(&wal, &callback, 2, 10, Durability::Durable);
    wal.stop();
    submit(&wal, &callback, 3, 10, Durability::Durable);
    assert!(callback.offset(1) < callback.offset(2));
    assert_eq!(callback.get(3), Some(AppendOutcome::NotStored));
    let (wal, replayed) = open(&disk);
    assert_eq!(replayed.len(), 2);
    submit(&wal, &callback, 4, 10, Durability::Durable);
    drop(wal);
    assert_eq!(callback.get(4), Some(AppendOutcome::NotStored), "the log was never started");
}

#[tokio::test(start_paused = true)]
async fn an_error_during_the_replay_is_returned() {
    let disk = SimDisk::new(1);
    let (wal, _) = open(&disk);
    wal.start(Box::new(Applied::default()), Driver::Task).expect("starts");
    store(&wal, &Outcomes::traced(&disk), 0..3, 10).await;
    drop(wal);
    let opened = Wal::open(disk.disk(), small_segments(), LogOffset::ZERO, &mut |_, _, _, _| {
        Err(StorageError::Fenced)
    });
    assert_matches!(opened, Err(StorageError::Fenced));
}

struct PanickingApplier(Arc<AtomicBool>);

impl Applier for PanickingApplier {
    fn apply(&mut self, _offset: LogOffset, _frame: &Frame) {
        assert!(!self.0.load(Ordering::Relaxed), "this panic is part of the test");
    }

    fn frames_applied(&mut self, _end: LogOffset) {}
}

/// The log's writer runs as a task, which ends early because it panics or its runtime is dropped.
#[test]
fn all_appends_complete_if_the_task_ends_early() {
    for panic in [false, true] {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().build().expect("a runtime");
        let disk = SimDisk::new(1);
        let (wal, _) = open(&disk);
        let callback = Outcomes::traced(&disk);
        runtime.block_on(async {
            let panics = Arc::new(AtomicBool::new(panic));
            wal.start(Box::new(PanickingApplier(panics)), Driver::Task).expect("starts");
            submit(&wal, &callback, 0, 10, Durability::Durable);
            submit(&wal, &callback, 1, 10, Durability::Unsynced);
            run_until_idle().await;
        });
        let outcome = callback.get(1).expect("the append has completed");
        assert_eq!(outcome == AppendOutcome::InDoubt, panic);
        submit(&wal, &callback, 2, 10, Durability::Durable);
        drop(runtime);
        assert_eq!(callback.get(2), Some(AppendOutcome::NotStored));
        wal.stop();
        assert_eq!(open(&disk).1.len(), 2, "the first two frames were written");
    }
}

/// All appends complete exactly once, even if the applier has a bug.
#[test]
fn all_appends_complete_after_a_panic_in_the_applier() {
    let disk = SimDisk::new(1);
    let (wal, _) = open(&disk);
    let panics = Arc::new(AtomicBool::new(false));
    let applier = Box::new(PanickingApplier(Arc::clone(&panics)));
    wal.start(applier, Driver::Thread).expect("starts");
    let callback = Outcomes::traced(&disk);
    submit(&wal, &callback, 0, 10, Durability::Durable);
    callback.wait(1);
    panics.store(true, Ordering::Relaxed);
    for append_id in 1..100 {
        submit(&wal, &callback, append_id, 10, Durability::Durable);
    }
    callback.wait(100);
    assert_eq!(callback.get(1), Some(AppendOutcome::InDoubt));
    wal.stop();
    assert!(wal.problem().is_some());
}

struct PanickingCallback;

impl AppendCallback for PanickingCallback {
    fn on_complete(&self, _append_id: u64, _outcome: AppendOutcome) {
        panic!("this panic is part of the test");
    }
}

#[tokio::test(start_paused = true)]
async fn a_callback_that_panics_does_not_affect_the_others() {
    let disk = SimDisk::new(1);
    let (wal, _) = open(&disk);
    wal.start(Box::new(Applied::default()), Driver::Task).expect("starts");
    let callback = Outcomes::traced(&disk);
    submit(&wal, &callback, 0, 10, Durability::Durable);
    wal.submit(frame(1, 10), Durability::Durable, Arc::new(PanickingCallback), 1);
    store(&wal, &callback, 2..10, 10).await;
    assert_eq!(callback.len(), 9);
    assert!(callback.offset(0) < callback.offset(9), "the other appends are reported as stored");
    assert_eq!(wal.problem(), None);
}
