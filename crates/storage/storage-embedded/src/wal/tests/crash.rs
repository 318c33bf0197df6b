//! Simulates power failures at random moments, and checks which frames (log records) survive.

use std::collections::{BTreeMap, BTreeSet};

use sluice_storage::LogOffset;
use sluice_storage_testing::simulated::Random;

use super::*;

/// The frames that recovery must find in the log, and those that it must not find.
#[derive(Default)]
struct Model {
    /// Durable frames by offset, with their append IDs.
    durable: BTreeMap<LogOffset, u64>,
    /// IDs of the appends that must not be replayed: their frames were rejected or lost, or are
    /// below the checkpoint.
    absent: BTreeSet<u64>,
    /// The body length of each submitted frame, by append ID.
    body_lens: BTreeMap<u64, usize>,
    /// The highest offset so far. New frames must be above it.
    used_up_to: LogOffset,
    next_append_id: u64,
    /// Frames below this offset may be removed.
    checkpoint: LogOffset,
}

impl Model {
    /// Records the outcomes that the log reported before the power failed.
    fn record_outcomes(&mut self, outcomes: &Outcomes, unsynced: &BTreeSet<u64>) {
        let mut last = self.used_up_to;
        for (&append_id, &outcome) in outcomes.by_append_id.lock().iter() {
            match outcome {
                AppendOutcome::Stored(position) => {
                    assert!(
                        position.offset > last,
                        "{position:?} was used before or is out of order"
                    );
                    last = position.offset;
                    if !unsynced.contains(&append_id) {
                        self.durable.insert(position.offset, append_id);
                    }
                }
                AppendOutcome::NotStored => {
                    self.absent.insert(append_id);
                }
                AppendOutcome::InDoubt => {}
            }
        }
        self.used_up_to = last;
    }

    /// Simulates a checkpoint at `offset`.
    fn forget_below(&mut self, offset: LogOffset) {
        self.checkpoint = offset;
        let kept = self.durable.split_off(&offset);
        self.absent.extend(std::mem::replace(&mut self.durable, kept).into_values());
    }

    /// Checks the replayed frames. From now on, they must not disappear, and missing ones must not
    /// return.
    fn check(&mut self, replayed: &Replayed) {
        let mut found = BTreeMap::new();
        let (mut last_offset, mut last_id) = (LogOffset::ZERO, None);
        for entry in replayed {
            let append_id = append_id_of(&entry.metadata);
            assert!(entry.offset > last_offset, "offsets increase");
            assert!(Some(append_id) > last_id, "append {append_id} after {last_id:?}");
            (last_offset, last_id) = (entry.offset, Some(append_id));
            assert!(!self.absent.contains(&append_id), "append {append_id} must not be in the log");
            let len = *self.body_lens.get(&append_id).expect("the frame was submitted");
            assert_same(entry, append_id, entry.offset, len);
            found.insert(entry.offset, append_id);
        }
        for (offset, append_id) in &self.durable {
            assert_eq!(found.get(offset), Some(append_id), "the durable frame at {offset} is lost");
        }
        let found_ids: BTreeSet<u64> = found.values().copied().collect();
        self.absent
            .extend((0..self.next_append_id).filter(|append_id| !found_ids.contains(append_id)));
        self.used_up_to = self.used_up_to.max(last_offset);
        self.durable = found;
    }
}

struct Scenario {
    random: Random,
    model: Model,
    /// Whether writes and syncs can fail, and the disk can fill up.
    faults: bool,
}

impl Scenario {
    /// Returns a random number below `bound`.
    fn pick(&mut self, bound: u64) -> u64 {
        self.random.below(bound)
    }

    fn inject_fault(&mut self, disk: &SimDisk) {
        match self.pick(8) {
            0 => disk.fail_writes(1 + self.pick(3)),
            1 => disk.fail_write_after(self.pick(6000)),
            2 => disk.fail_syncs(1 + self.pick(3)),
            3 => disk.limit_space(Some(self.pick(60_000))),
            4 => disk.limit_space(None),
            _ => {}
        }
    }

    /// Recovers the log, checks it against the model, and writes until the power fails. Returns the
    /// state of the disk at that moment.
    async fn write_until_crash(&mut self, disk: &SimDisk) -> SimDisk {
        let crash_in = self.pick(60);
        disk.crash_in(crash_in);
        let opened = open_at(&disk.disk(), small_segments(), self.model.checkpoint);
        if let Some(image) = disk.crashed() {
            return image;
        }
        let (wal, replayed) = opened.expect("opens");
        self.model.check(&replayed);
        let offsets: Vec<LogOffset> = self.model.durable.keys().copied().collect();
        let outcomes = Outcomes::traced(disk);
        let mut unsynced = BTreeSet::new();
        wal.start(Box::new(Applied::default()), Driver::Task).expect("starts");
        let image = loop {
            for _ in 0..self.pick(6) {
                let len = [0, 30, 500, 5000][self.pick(4) as usize] + self.pick(300) as usize;
                let append_id = self.model.next_append_id;
                self.model.next_append_id += 1;
                self.model.body_lens.insert(append_id, len);
                let durability = match self.pick(3) {
                    0 => Durability::Unsynced,
                    _ => Durability::Durable,
                };
                if durability == Durability::Unsynced {
                    unsynced.insert(append_id);
                }
                submit(&wal, &outcomes, append_id, len, durability);
            }
            if self.faults {
                self.inject_fault(disk);
            }
            match self.pick(3) {
                0 => tokio::time::sleep(Duration::from_millis(600)).await,
                _ => run_until_idle().await,
            }
            if let Some(image) = disk.crashed() {
                break image;
            }
            // Sometimes a checkpoint lets the log remove old segments.
            if !offsets.is_empty() && self.pick(4) == 0 {
                let offset = offsets[self.pick(offsets.len() as u64) as usize];
                if offset > self.model.checkpoint {
                    self.model.forget_below(offset);
                    drop(wal.remove_before(offset));
                }
            }
            // Sometimes the log is shut down before the power fails.
            if self.pick(20) == 0 {
                disk.limit_space(None);
                drop(wal);
                break disk.crashed().unwrap_or_else(|| disk.crash());
            }
        };
        self.model.record_outcomes(&outcomes, &unsynced);
        image
    }
}

fn run(seed: u64, faults: bool) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime");
    // The seed is inverted, so that these random numbers differ from the disk's.
    let random = Random(!seed);
    let mut scenario = Scenario { random, model: Model::default(), faults };
    let mut disk = SimDisk::new(seed);
    for _ in 0..6 {
        disk = runtime.block_on(scenario.write_until_crash(&disk));
    }
    let opened = open_at(&disk.disk(), small_segments(), scenario.model.checkpoint);
    let (_wal, replayed) = opened.expect("opens");
    scenario.model.check(&replayed);
}

fn run_all(seeds: std::ops::Range<u64>, faults: bool) {
    for seed in seeds {
        let result = std::panic::catch_unwind(|| run(seed, faults));
        assert!(result.is_ok(), "seed {seed} failed; see the message above");
    }
}

/// INV-2: after any crash, all durable frames are present, unchanged and in order. Rejected frames
/// do not appear, and no offset is used twice.
#[test]
fn durable_frames_survive_crashes_at_any_point() {
    run_all(0..300, false);
}

/// INV-2, on a disk that sometimes fails, writes incompletely or is full.
#[test]
fn durable_frames_survive_crashes_of_a_faulty_disk() {
    run_all(1000..1300, true);
}
