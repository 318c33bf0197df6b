//! Damages every kind of file in a real data folder. Either the engine starts and accounts for each
//! loss, or it fails without changing anything, and starts after a repair. In both cases, only the
//! damaged data may be lost. `SLUICE_DAMAGE_ROUNDS` raises the number of seeds.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use sluice_storage::Table;
use sluice_storage_io::Space;
use sluice_storage_testing::simulated::Random;
use sluice_telemetry::{Direction, DropReason, dropped_so_far};

use super::damage::DAMAGE_COUNTER_LOCK;
use super::sample_folder::{Contents, Ending, Files, Node, Sample, read_files, write_files};
use crate::database::keyspaces::KEYSPACES;
use crate::folder::check::CheckedFolder;
use crate::repair::replace::remaining_moves;
use crate::repair::report::Report;
use crate::{BackupReader, Repair, parse_as_state_files};

const JOURNAL: &str = "state/1.jnl";

#[derive(Clone, Copy, Debug)]
enum Fault {
    Flip { byte: usize, bit: u64 },
    Truncate(usize),
    Remove,
}

impl Fault {
    fn apply(self, files: &mut Files, name: &Path) {
        let bytes = files.get_mut(name).expect("the file exists");
        match self {
            Fault::Flip { byte, bit } => bytes[byte] ^= 1 << bit,
            Fault::Truncate(len) => bytes.truncate(len),
            Fault::Remove => drop(files.remove(name)),
        }
    }

    /// The records that the fault destroys. A flipped bit destroys all bytes with its checksum.
    fn destroyed<'a>(self, name: &Path, bytes: &'a [u8]) -> &'a [u8] {
        let starts = record_starts(name, bytes);
        let start = |byte| starts.iter().rfind(|start| **start <= byte).map_or(0, |start| *start);
        match self {
            Fault::Flip { byte, .. } => {
                let end = starts.iter().find(|start| **start > byte);
                &bytes[start(byte)..end.map_or(bytes.len(), |end| *end)]
            }
            Fault::Truncate(len) => &bytes[start(len)..],
            Fault::Remove => bytes,
        }
    }
}

fn positions(bytes: &[u8], part: &[u8]) -> Vec<usize> {
    (0..bytes.len()).filter(|at| bytes[*at] == part[0] && bytes[*at..].starts_with(part)).collect()
}

/// Where the frames of a segment, the batches of a journal or the blocks of a table file begin.
fn record_starts(name: &Path, bytes: &[u8]) -> Vec<usize> {
    let mut starts = vec![0];
    if name.starts_with("log") {
        let mut at = 4096;
        while let Some(header) = bytes.get(at..at + 32).filter(|header| header[24] != 0) {
            starts.push(at);
            let len = |at: usize| usize::from(u16::from_le_bytes([header[at], header[at + 1]]));
            at += (32 + len(16) + len(20)).next_multiple_of(8);
        }
    } else {
        starts.extend(positions(bytes, b"FJL\x03").iter().map(|at| at + 4));
        starts.extend(positions(bytes, b"LSM\x03"));
    }
    starts
}

/// The space whose table file this is.
fn space_of(name: &Path) -> Option<Space> {
    let mut spaces = KEYSPACES.iter().zip(1..);
    let found =
        spaces.find(|(_, number)| name.starts_with(format!("state/keyspaces/{number}/tables")));
    found.map(|((space, _), _)| *space)
}

/// The data files, without the lock files, which are created if they are missing.
fn without_empty_locks(mut files: Files) -> Files {
    files.retain(|name, bytes| !(name.ends_with("LOCK") && bytes.is_empty()));
    files
}

/// Checks that a dry run changes nothing, and that the repair keeps every original file.
fn repair(folder: &Path, case: &str) -> Report {
    let before = without_empty_locks(read_files(folder));
    let mut repair = Repair::plan(folder).expect(case);
    assert!(without_empty_locks(read_files(folder)) == before, "{case}: the dry run wrote");
    assert!(repair.is_needed(), "{case}");
    let report = std::mem::take(&mut repair.plan.as_mut().expect("a new plan").report);
    assert!(!report.damage.is_empty(), "{case}");
    let originals = read_files(&repair.apply().expect(case));
    let after = read_files(folder);
    for (name, bytes) in &before {
        assert!(originals.get(name).or(after.get(name)) == Some(bytes), "{case}: {name:?}");
    }
    assert_eq!(after.get(Path::new("login.key")), before.get(Path::new("login.key")));
    let again = Repair::plan(folder).expect(case);
    assert!(!again.is_needed(), "{case}: {}", again.report());
    report
}

/// Returns the contents, and how many messages the engine counted as lost. Also checks that the
/// engine stores new data, and starts again.
async fn start_and_read(folder: &Path, case: &str) -> (Contents, u64) {
    let _counting = DAMAGE_COUNTER_LOCK.lock().await;
    let dropped = || dropped_so_far(DropReason::StorageDamaged, Direction::Outbound);
    let before = dropped();
    let mut node = Node::open(folder).expect(case);
    node.put(Table::Settings, "new", Some("row".into())).await;
    node.route_through("new").await;
    let mut contents = node.contents().await;
    let counted = dropped() - before;
    drop(node);
    assert!(Node::open(folder).expect(case).contents().await == contents, "{case}: restarted");
    assert_eq!(contents.messages.pop().as_deref(), Some("new"), "{case}");
    assert!(contents.rows.remove(&(Table::Settings, "new".into())).is_some(), "{case}");
    (contents, counted)
}

/// Returns whether a repair was needed, and whether anything was lost.
async fn check(sample: &Sample, name: &Path, fault: Fault) -> (bool, bool) {
    let case = &format!("{name:?} {fault:?}");
    let mut files = sample.files.clone();
    fault.apply(&mut files, name);
    parse_as_state_files(files.get(name).map_or(&[], Vec::as_slice));
    let folder = write_files(&files);
    let folder = folder.path();
    let is_named = |text: &str| match name.extension() {
        Some(extension) if extension == "jnl" => text.contains(".jnl"),
        Some(_) | None => text.contains(name.to_str().expect("text").trim_start_matches("log/")),
    };
    // A start cannot tell damage in the last write from a write that a crash has interrupted.
    let has_warned_of_end = CheckedFolder::check(folder).is_ok_and(|checked| {
        checked.ignored().iter().any(|text| is_named(text) && text.contains("the log ends here"))
    });
    let report = Node::open(folder).err().map(|error| {
        let error = error.to_string();
        assert!(is_named(&error) && error.contains("sluice repair"), "{case}: {error}");
        let is_unchanged = without_empty_locks(read_files(folder)) == without_empty_locks(files);
        assert!(is_unchanged, "{case}: the failed start changed the folder");
        repair(folder, case)
    });
    let (found, counted) = start_and_read(folder, case).await;
    let outcome = (report.is_some(), found != sample.contents);
    if let Some(report) = &report {
        let announced: u64 = report.lost_messages.iter().map(|(_, count)| count).sum();
        assert_eq!(counted, announced, "{case}: {report}");
    }
    let report = report.unwrap_or_default();
    let destroyed = fault.destroyed(name, &sample.files[name]);
    let was_destroyed = |text: &str| !positions(destroyed, text.as_bytes()).is_empty();

    assert!(found.rows.values().all(|value| sample.values.contains(value)), "{case}");
    for row in BTreeSet::from_iter(found.rows.keys().chain(sample.contents.rows.keys())) {
        let (expected, space) = (sample.contents.rows.get(row), Space::Table(row.0));
        if found.rows.get(row) != expected {
            // A table file omits the bytes that a key shares with the previous one.
            let key = if space_of(name) == Some(space) { &row.1[2..] } else { &row.1 };
            assert!(was_destroyed(expected.map_or(key, String::as_str)), "{case}: lost {row:?}");
            assert!(has_warned_of_end || report.incomplete.contains(&space), "{case}: {report}");
        }
    }
    let all = sample.contents.messages.iter().cloned();
    let (kept, lost): (Vec<_>, Vec<_>) = all.partition(|text| found.messages.contains(text));
    assert!(kept == found.messages, "{case}: messages are repeated, changed or out of order");
    // The queue's own records list its messages. The key of the queue is "cc".
    let is_queue_destroyed = matches!(space_of(name), Some(Space::Queues | Space::Entries))
        || (name == Path::new(JOURNAL) && was_destroyed("\0cc"));
    assert!(is_queue_destroyed || lost.iter().all(|text| was_destroyed(text)), "{case}: {lost:?}");
    let is_uncountable = has_warned_of_end
        || report.has_lost_unrouted_messages
        || report.incomplete.contains(&Space::Queues);
    assert!(counted == lost.len() as u64 || is_uncountable, "{case}: counted {counted}");
    outcome
}

/// Groups the files by their name without its numbers. Each segment is a kind of its own, because
/// it can be old, replayed, active or unused.
fn by_kind(files: &Files) -> BTreeMap<String, Vec<&PathBuf>> {
    let mut kinds = BTreeMap::<_, Vec<_>>::new();
    for name in files.keys() {
        let mut kind = name.display().to_string().replace("keyspaces/0", "catalogue");
        if !name.starts_with("log") {
            kind.retain(|letter| !letter.is_ascii_digit());
        }
        let space = space_of(name).filter(|space| !matches!(space, Space::Table(_)));
        kinds.entry(format!("{kind} {space:?}")).or_default().push(name);
    }
    kinds
}

async fn check_every_kind_of_file(ending: Ending) {
    let sample = Sample::create(ending).await;
    let rounds = std::env::var("SLUICE_DAMAGE_ROUNDS");
    let mut outcomes = BTreeSet::new();
    for seed in 0..rounds.map_or(1, |text| text.parse().expect("a number")) {
        let mut random = Random(seed * 2 + ending as u64);
        let mut below = |bound: usize| random.below(bound as u64) as usize;
        for names in by_kind(&sample.files).values() {
            let name = names[below(names.len())];
            let bytes = &sample.files[name];
            let mut faults = vec![Fault::Remove];
            if let Some(last) = bytes.iter().rposition(|byte| *byte != 0) {
                let starts = record_starts(name, bytes);
                let in_record_header = starts[below(starts.len())] + below(32);
                for byte in [below(64), in_record_header, below(last + 1)] {
                    faults.push(Fault::Flip { byte: byte % bytes.len(), bit: below(8) as u64 });
                }
                faults.push(Fault::Truncate(below(last + 1)));
            }
            for fault in faults {
                outcomes.insert(check(&sample, name, fault).await);
            }
        }
    }
    assert_eq!(outcomes.len(), 4, "with and without a repair, with and without a loss");
}

#[tokio::test]
async fn damage_after_a_clean_stop_costs_only_what_was_damaged() {
    check_every_kind_of_file(Ending::Stopped).await;
}

#[tokio::test]
async fn damage_after_a_crash_costs_only_what_was_damaged() {
    check_every_kind_of_file(Ending::Killed).await;
}

/// fjall's checksum omits the sequence number, which decides whether a batch is replayed.
#[tokio::test]
async fn a_damaged_sequence_number_in_the_journal_loses_nothing() {
    let (sample, name) = (Sample::create(Ending::Killed).await, Path::new(JOURNAL));
    let starts = record_starts(name, &sample.files[name]);
    for start in starts.iter().rev().skip(1).step_by(9) {
        for (byte, bit) in [(start + 5, 6), (start + 8, 0)] {
            let (_, has_lost) = check(&sample, name, Fault::Flip { byte, bit }).await;
            assert!(!has_lost, "byte {byte}");
        }
    }
}

#[tokio::test]
async fn damage_in_unneeded_data_needs_no_repair() {
    let sample = Sample::create(Ending::Killed).await;
    let is_segment = |name: &&PathBuf| name.extension().is_some_and(|extension| extension == "wal");
    let unused = sample.files.keys().rfind(is_segment).expect("a segment");
    let (checkpointed, byte) = find_in_log(&sample, "<83 Integrations>");
    for (name, byte) in [(Path::new(JOURNAL), 1000), (unused, 30), (checkpointed, byte)] {
        let outcome = check(&sample, name, Fault::Flip { byte, bit: 0 }).await;
        assert_eq!(outcome, (false, false), "{name:?}");
    }
}

fn find_in_log<'a>(sample: &'a Sample, text: &str) -> (&'a Path, usize) {
    let segments = sample.files.iter().rev();
    let mut segments =
        segments.filter(|(name, _)| name.extension().is_some_and(|end| end == "wal"));
    let found = segments
        .find_map(|(name, bytes)| Some((&**name, positions(bytes, text.as_bytes()).pop()?)));
    found.expect("the log contains the text")
}

#[tokio::test]
async fn a_repair_can_be_interrupted_after_every_step() {
    let sample = Sample::create(Ending::Killed).await;
    let mut files = sample.files.clone();
    let (segment, byte) = find_in_log(&sample, "<message 9 Sessions>");
    for (name, byte) in [(segment, byte), (Path::new("FORMAT"), 0), (Path::new("state/version"), 0)]
    {
        Fault::Flip { byte, bit: 1 }.apply(&mut files, name);
    }
    // An earlier repair was interrupted while it wrote the new files.
    files.insert("repairing/new/state/version".into(), Vec::new());
    let mut expected = sample.contents.clone();
    expected.messages.retain(|text| !text.starts_with("<message 9 Sessions>"));
    for done in 0.. {
        let folder = write_files(&files);
        let mut repair = Repair::plan(folder.path()).expect("plans");
        let report = repair.report().to_owned();
        assert!(!report.contains("ACCESS"), "only a message is lost: {report}");
        repair.write_new_files().expect("writes");
        drop(repair);
        let moves = remaining_moves(folder.path()).expect("lists");
        moves[..done].iter().for_each(|(from, to)| fs::rename(from, to).expect("moves"));
        let error = Node::open(folder.path()).err().expect("is refused").to_string();
        assert!(error.contains("run `sluice repair` again"), "{error}");

        let repair = Repair::plan(folder.path()).expect("plans");
        assert_eq!(repair.report(), report);
        let originals = read_files(&repair.apply().expect("finishes"));
        assert!([segment, Path::new(JOURNAL)].iter().all(|name| originals[*name] == files[*name]));
        assert!(start_and_read(folder.path(), "interrupted").await.0 == expected);
        if done == moves.len() {
            break;
        }
    }
}

#[tokio::test]
async fn a_repair_saves_the_rest_if_a_whole_folder_is_missing() {
    let sample = Sample::create(Ending::Stopped).await;
    for missing in ["log", "state", "state/keyspaces/0"] {
        let mut files = sample.files.clone();
        files.retain(|name, _| !name.starts_with(missing));
        let folder = write_files(&files);
        assert!(Node::open(folder.path()).is_err() && !folder.path().join(missing).exists());
        let report = repair(folder.path(), missing);
        let (found, _) = start_and_read(folder.path(), missing).await;
        match missing {
            "log" => assert!(found.rows == sample.contents.rows),
            "state" => {
                assert!(found.rows.contains_key(&(Table::Blocked, "<83 Blocked>".into())));
                assert!(report.to_string().contains("may no longer be blocked"), "{report}");
            }
            _ => assert!(found == sample.contents && report.incomplete.is_empty()),
        }
    }
}

/// `LOCK` has contents only after a crash, and they are valid only in the original file.
#[tokio::test]
async fn a_damaged_lock_file_loses_nothing() {
    let sample = Sample::create(Ending::Stopped).await;
    for from_end in [1, 2, 30] {
        let folder = write_files(&sample.files);
        drop(Node::open(folder.path()).expect("opens"));
        let path = folder.path().join("LOCK");
        let mut bytes = fs::read(&path).expect("reads");
        // The file stays empty if the file system does not record creation times.
        bytes.iter_mut().nth_back(from_end - 1).into_iter().for_each(|byte| *byte ^= 1);
        fs::write(&path, bytes).expect("writes");
        let before = read_files(folder.path());
        if let Err(error) = Node::open(folder.path()) {
            assert!(error.to_string().contains("LOCK") && read_files(folder.path()) == before);
            Repair::plan(folder.path()).and_then(Repair::apply).expect("repairs");
        }
        assert!(start_and_read(folder.path(), "LOCK").await.0 == sample.contents);
    }
}

#[tokio::test]
async fn a_crash_alone_needs_no_repair() {
    let folder = write_files(&Sample::create(Ending::Killed).await.files);
    let repair = Repair::plan(folder.path()).expect("plans");
    assert!(!repair.is_needed() && repair.report().contains("intact"), "{}", repair.report());
}

/// An operator may mount a separate disk for each part.
#[tokio::test]
async fn empty_folders_are_not_damage() {
    let folder = write_files(&Files::new());
    for part in ["log/lost+found", "state/lost+found"] {
        fs::create_dir_all(folder.path().join(part)).expect("creates");
    }
    assert_eq!(start_and_read(folder.path(), "empty").await, (Contents::default(), 0));
}

#[tokio::test]
async fn a_backup_omits_an_old_segment_that_has_disappeared() {
    let sample = Sample::create(Ending::Stopped).await;
    let (folder, restored) = (write_files(&sample.files), write_files(&Files::new()));
    let node = Node::open(folder.path()).expect("opens");
    let backups = node.embedded.backups(folder.path());
    let backup = backups.start().expect("starts").expect("no other one is running");
    let oldest =
        PathBuf::from(format!("log/{:016x}.wal", node.embedded.checkpointer.wal.first().get()));
    fs::remove_file(folder.path().join(&oldest)).expect("removes");
    let mut bytes = Vec::new();
    backup.write(&mut bytes).expect("writes");
    let backup = BackupReader::open(bytes.as_slice()).expect("is a backup");
    backup.restore(restored.path(), false, &[], &mut |_| {}).expect("restores");
    let mut expected = sample.contents.clone();
    expected.messages.retain(|text| positions(&sample.files[&oldest], text.as_bytes()).is_empty());
    let lost = (sample.contents.messages.len() - expected.messages.len()) as u64;
    assert!(start_and_read(restored.path(), "restored").await == (expected, lost));
}
