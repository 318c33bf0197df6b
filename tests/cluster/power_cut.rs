//! Makes a Kafka lose its newest records, as a power cut does with the data that is not synced.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use sluice_harness::services::Services;

use crate::redis_server::eventually;

/// The file in which Kafka notes, for each partition, the offset below which it has synced.
const RECOVERY_POINTS: &str = "recovery-point-offset-checkpoint";
const SHORT_SESSION: &str = "--kafka-property=broker.session.timeout.ms=6000";

/// Starts a Kafka that is back soon after a kill.
pub(crate) fn own_services() -> Services {
    Services::start(&[SHORT_SESSION]).unwrap()
}

/// Like [`own_services`], for [`cut_all_power`].
pub(crate) fn services_for_a_cut(options: &[&str]) -> Services {
    let needed: &[&str] = &[
        SHORT_SESSION,
        "--kafka-property=log.initial.task.delay.ms=100",
        "--kafka-property=log.flush.offset.checkpoint.interval.ms=100",
    ];
    Services::start(&[needed, options].concat()).unwrap()
}

/// Kills all services, removes all that Kafka has not synced and all that Redis has, and starts
/// them again. Their clients must be dead. Returns the partitions that have lost records.
pub(crate) fn cut_all_power(services: &Services) -> BTreeSet<String> {
    let names = Vec::from_iter(services.setting("SERVICES").split(','));
    let brokers = names.iter().filter(|name| name.starts_with("kafka"));
    let folders = Vec::from_iter(brokers.map(|name| services.folder().join(name)));
    folders.iter().for_each(|folder| await_recovery_points(folder));
    names.iter().for_each(|name| services.control("kill", name));
    let shortened = folders.iter().flat_map(|folder| remove_unsynced(folder)).collect();
    fs::remove_dir_all(services.folder().join("redis1/appendonlydir")).unwrap();
    names.iter().for_each(|name| services.control("start", name));
    shortened
}

/// Waits until the file is up to date. Writing it makes Kafka sync no record.
fn await_recovery_points(folder: &Path) {
    let file = folder.join(RECOVERY_POINTS);
    eventually("Kafka is idle", || {
        let before = segments(folder);
        // Kafka may have collected the contents of the first new file earlier.
        for _ in 0..2 {
            fs::remove_file(&file).unwrap();
            eventually("Kafka notes its recovery points", || file.exists().then_some(()));
        }
        (segments(folder) == before).then_some(())
    });
}

/// Returns the partitions that have lost records.
fn remove_unsynced(folder: &Path) -> Vec<String> {
    let text = fs::read_to_string(folder.join(RECOVERY_POINTS)).unwrap();
    // A version and a count precede the lines with a topic, a partition and an offset.
    let points: BTreeMap<String, u64> = (text.lines().skip(2))
        .map(|line| line.rsplit_once(' ').unwrap())
        .map(|(partition, offset)| (partition.replace(' ', "-"), offset.parse().unwrap()))
        .collect();
    let mut shortened = Vec::new();
    for path in segments(folder).into_keys() {
        let (partition, bytes) = (partition_of(&path), fs::read(&path).unwrap());
        let (point, mut synced) = (points.get(partition).copied().unwrap_or(0), 0_usize);
        // A batch begins with its first offset and the length of its rest.
        while let Some(header) = bytes.get(synced..synced + 12)
            && u64::from_be_bytes(header[..8].try_into().unwrap()) < point
        {
            synced += 12 + u32::from_be_bytes(header[8..].try_into().unwrap()) as usize;
        }
        if synced < bytes.len() {
            fs::write(&path, &bytes[..synced]).unwrap();
            shortened.push(partition.to_owned());
        }
    }
    shortened
}

/// The segment files of all topics on a broker, with their sizes.
fn segments(folder: &Path) -> BTreeMap<PathBuf, u64> {
    let partitions = fs::read_dir(folder).unwrap().flatten();
    // Kafka syncs its own metadata at every write.
    let topics = partitions.filter(|folder| folder.file_name() != "__cluster_metadata-0");
    let files = topics.flat_map(|folder| fs::read_dir(folder.path())).flatten().flatten();
    let segments = files.filter(|file| file.path().extension().is_some_and(|end| end == "log"));
    segments.map(|file| (file.path(), file.metadata().unwrap().len())).collect()
}

fn partition_of(segment: &Path) -> &str {
    segment.parent().unwrap().file_name().unwrap().to_str().unwrap()
}

/// The sizes of the segment files of all topics at one moment.
pub(crate) struct Synced(BTreeMap<PathBuf, u64>);

impl Synced {
    pub(crate) fn now(services: &Services) -> Self {
        Self(segments(&services.folder().join("kafka1")))
    }

    /// Kills Kafka, truncates the partitions whose names `is_lost` accepts, and starts Kafka again.
    /// This removes even synced records, to imitate a Kafka that Sluice cannot make sync.
    pub(crate) fn cut_power(&self, services: &Services, is_lost: impl Fn(&str) -> bool) {
        services.control("kill", "kafka1");
        for path in Self::now(services).0.into_keys() {
            if is_lost(partition_of(&path)) {
                let file = fs::File::options().write(true).open(&path).unwrap();
                file.set_len(self.0.get(&path).copied().unwrap_or(0)).unwrap();
            }
        }
        services.control("start", "kafka1");
    }
}
