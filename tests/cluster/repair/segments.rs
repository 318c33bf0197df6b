//! Finds and damages record batches in the files of a running Kafka, which serves them unchecked.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use crate::redis_server::eventually;

const METADATA: &str = "__cluster_metadata";

#[derive(Clone)]
pub(super) struct Batch {
    topic: String,
    partition: u32,
    file: PathBuf,
    start: usize,
    bytes: Vec<u8>,
}

fn number(big_endian: &[u8]) -> usize {
    big_endian.iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte))
}

impl Batch {
    fn last_offset(&self) -> usize {
        number(&self.bytes[..8]) + number(&self.bytes[23..27])
    }

    fn ends_transaction(&self) -> bool {
        self.bytes[22] & 0x20 != 0
    }

    pub(super) fn contains(&self, text: &str) -> bool {
        String::from_utf8_lossy(&self.bytes).contains(text)
    }

    /// The line by which a repair reports exactly this batch.
    pub(super) fn line(&self) -> String {
        let (first, last) = (number(&self.bytes[..8]), self.last_offset());
        format!("Skipped {}, partition {}, offsets {first} to {last}.", self.topic, self.partition)
    }

    /// Flips the last byte, or restores it.
    pub(super) fn set_damaged(&self, is_damaged: bool) {
        let index = self.bytes.len() - 1;
        let byte = if is_damaged { !self.bytes[index] } else { self.bytes[index] };
        let file = File::options().write(true).open(&self.file).unwrap();
        file.write_all_at(&[byte], (self.start + index) as u64).unwrap();
    }
}

/// The data folder of a Kafka broker.
pub(super) struct Segments(pub(super) PathBuf);

impl Segments {
    /// In the order of their partitions and offsets, without the markers of transactions.
    fn batches(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<Batch> {
        let mut batches = Vec::new();
        for folder in fs::read_dir(&self.0).unwrap().flatten() {
            let name = folder.file_name().into_string().unwrap();
            let Some((topic, partition)) = name.rsplit_once('-') else { continue };
            let Some(partition) = partition.parse().ok().filter(|_| is_wanted(topic)) else {
                continue;
            };
            let files = fs::read_dir(folder.path()).unwrap().flatten().map(|file| file.path());
            for file in files.filter(|file| file.extension().is_some_and(|end| end == "log")) {
                let (all, mut start) = (fs::read(&file).unwrap_or_default(), 0);
                while let Some(length) = all.get(start + 8..start + 12).map(number)
                    && let Some(bytes) = all.get(start..start + 12 + length)
                {
                    let (topic, file) = (topic.to_owned(), file.clone());
                    batches.push(Batch { topic, partition, file, start, bytes: bytes.into() });
                    start += bytes.len();
                }
            }
        }
        batches.retain(|batch| !batch.ends_transaction());
        batches.sort_by_key(|batch| (batch.partition, batch.last_offset()));
        batches
    }

    /// The batches that contain `text`. A `topic` that ends with a dot is a prefix.
    pub(super) fn all(&self, topic: &str, text: &str) -> Vec<Batch> {
        let is_wanted =
            |name: &str| name == topic || topic.ends_with('.') && name.starts_with(topic);
        self.batches(is_wanted).into_iter().filter(|batch| batch.contains(text)).collect()
    }

    /// Waits for the first of [`Self::all`].
    pub(super) fn first(&self, topic: &str, text: &str) -> Batch {
        eventually(&format!("{topic} has {text}"), || self.all(topic, text).into_iter().next())
    }

    /// The last record of each partition, including those with committed offsets, and the last
    /// change of a topic or its settings. Kafka ends abandoned transactions by itself.
    pub(super) fn last_changes(&self) -> BTreeMap<(String, u32), usize> {
        let all = self.batches(|topic| topic != "__transaction_state").into_iter();
        all.filter(|batch| batch.topic != METADATA || batch.contains("tbmq."))
            .map(|batch| ((batch.topic.clone(), batch.partition), batch.last_offset()))
            .collect()
    }
}
