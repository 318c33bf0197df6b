//! A cluster on a Kafka of its own, and the commands that a repair needs.

use std::collections::BTreeMap;
use std::process::{Command, Output};
use std::time::Duration;

use rdkafka::ClientConfig;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use sluice_harness::operator::setup_basic;
use sluice_harness::programs::sluice;
use sluice_harness::services::Services;
use sluice_harness::support::Broker;
use sluice_storage_embedded::{BackupReader, ClusterItem};
use tempfile::TempDir;

use super::segments::{Batch, Segments};

pub(super) const GARBAGE: &str = "no node can decode this";

pub(super) struct Stage {
    pub segments: Segments,
    pub settings: BTreeMap<String, String>,
    pub folder: TempDir,
    services: Services,
}

pub(super) struct Repaired {
    pub report: String,
    /// The keys and values of all rows.
    pub rows: String,
    /// Each with its queue.
    messages: Vec<(String, String)>,
}

impl Repaired {
    /// The payloads in a queue, which the tests write as `<<name>>`.
    pub(super) fn queue(&self, name: &str) -> Vec<&str> {
        let own = self.messages.iter().filter(|(queue, _)| queue.contains(name));
        own.map(|(_, text)| text.rsplit("<<").next().unwrap().split(">>").next().unwrap()).collect()
    }

    #[track_caller]
    pub(super) fn expect(&self, text: &str) {
        assert!(self.report.contains(text), "no `{text}` in:\n{}", self.report);
    }
}

impl Stage {
    pub(super) fn new() -> Self {
        let services = Services::start(&[]).unwrap();
        let mut stage = Self {
            segments: Segments(services.folder().join("kafka1")),
            settings: services.settings().into_iter().collect(),
            folder: TempDir::new().unwrap(),
            services,
        };
        stage.set("STORAGE_TYPE", "cluster");
        stage.set("TB_KAFKA_PREFIX", "");
        stage.set("CACHE_PREFIX", "old.");
        stage
    }

    pub(super) fn set(&mut self, name: &str, value: &str) {
        self.settings.insert(name.into(), value.into());
    }

    pub(super) fn node(&self, name: &str) -> Broker {
        let start = setup_basic().default_partitions().env("TB_SERVICE_ID", name).allow_log("WARN");
        let start = start.allow_log("problem found");
        self.settings.iter().fold(start, |start, (name, value)| start.env(name, value)).start()
    }

    pub(super) fn sluice(&self, arguments: &[&str]) -> Output {
        let mut command = Command::new(sluice());
        command.args(arguments).env_clear().envs(&self.settings).current_dir(&self.folder);
        command.output().unwrap()
    }

    #[track_caller]
    pub(super) fn expect_refusal(&self, arguments: &[&str], reason: &str) {
        let output = self.sluice(arguments);
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(reason), "{output:?}");
    }

    /// Appends a record with a valid checksum and this header to each partition.
    pub(super) fn append_garbage(&self, topic: &str, partitions: i32, header: &[u8]) {
        let producer: BaseProducer =
            ClientConfig::new().set("bootstrap.servers", self.services.kafka()).create().unwrap();
        for partition in 0..partitions {
            let headers = OwnedHeaders::new().insert(Header { key: "sluice", value: Some(header) });
            let record = BaseRecord::to(topic).key("tables").payload(GARBAGE).headers(headers);
            assert!(producer.send(record.partition(partition)).is_ok());
        }
        producer.flush(Duration::from_mins(1)).unwrap();
    }

    /// Repairs the cluster into `file` while these batches are damaged.
    #[track_caller]
    pub(super) fn repair(&self, file: &str, damaged: &[Batch]) -> Repaired {
        let before = self.segments.last_changes();
        damaged.iter().for_each(|batch| batch.set_damaged(true));
        let output = self.sluice(&["repair", "--output", file]);
        damaged.iter().for_each(|batch| batch.set_damaged(false));
        let report = String::from_utf8_lossy(&output.stdout);
        let losses = ["Skipped ", "lost its checkpoint", "are left out", "ACCESS MAY BE WIDER"];
        let code = if losses.iter().any(|loss| report.contains(loss)) { 3 } else { 0 };
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert_eq!(self.segments.last_changes(), before, "the repair has changed Kafka");

        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let (mut rows, mut messages) = (String::new(), Vec::new());
        let mut add = |item: ClusterItem<'_>| {
            match item {
                ClusterItem::Row { key, value, .. } => rows.extend([text(key), text(value)]),
                ClusterItem::Message { queue, message } => {
                    messages.push((text(queue), text(message)))
                }
            }
            Ok(())
        };
        let backup = std::fs::read(self.folder.path().join(file)).unwrap();
        BackupReader::open(&backup[..]).unwrap().read_cluster(&mut add, &mut |_| {}).unwrap();
        eprintln!("{file}:\n{}", text(&output.stdout));
        Repaired { report: text(&output.stdout), rows, messages }
    }
}
