//! Makes a Kafka lose its newest records, as a power cut does with the data that is not synced.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use sluice_harness::services::Services;

/// Starts a Kafka that is back soon after a kill.
pub(crate) fn own_services() -> Services {
    Services::start(&["--kafka-property", "broker.session.timeout.ms=6000"]).unwrap()
}

/// The sizes of the segment files of all topics at one moment.
pub(crate) struct Synced(BTreeMap<PathBuf, u64>);

impl Synced {
    pub(crate) fn now(services: &Services) -> Self {
        let partitions = fs::read_dir(services.folder().join("kafka1")).unwrap().flatten();
        // Kafka syncs its own metadata at every write.
        let topics = partitions.filter(|folder| folder.file_name() != "__cluster_metadata-0");
        let files = topics.flat_map(|folder| fs::read_dir(folder.path())).flatten().flatten();
        let segments = files.filter(|file| file.path().extension().is_some_and(|end| end == "log"));
        Self(segments.map(|file| (file.path(), file.metadata().unwrap().len())).collect())
    }

    /// Kills Kafka, truncates the partitions whose names `is_lost` accepts, and starts Kafka again.
    pub(crate) fn cut_power(&self, services: &Services, is_lost: impl Fn(&str) -> bool) {
        services.control("kill", "kafka1");
        for path in Self::now(services).0.into_keys() {
            if is_lost(path.parent().unwrap().file_name().unwrap().to_str().unwrap()) {
                let file = fs::File::options().write(true).open(&path).unwrap();
                file.set_len(self.0.get(&path).copied().unwrap_or(0)).unwrap();
            }
        }
        services.control("start", "kafka1");
    }
}
