//! The places at which reading can start, and which of them a policy keeps.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sluice_cluster_control::StoredCheckpoint;
use sluice_cluster_services::{Layout, LogId, RecordNumber, Topic};
use sluice_storage::{
    HistoryError, HistoryPolicy, LogIncarnation, LogOffset, StorageError, decode_leading_row,
    decode_row, encode_row,
};

use crate::snapshot::{SnapshotLink, Start};

/// A place in every log. All that the logs say about the messages after it is also after it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Bookmark {
    pub(crate) era: LogIncarnation,
    /// Every message that was received later is after the bookmark.
    pub(crate) at_ms: u64,
    /// What the writer has added to the logs since its previous bookmark.
    pub(crate) bytes: u64,
    /// For each publish partition, its next record.
    pub(crate) messages: Vec<RecordNumber>,
    /// For each publish partition, the next record of its rulings.
    pub(crate) rulings: Vec<RecordNumber>,
    /// The next records of the retained log, the row changes and the journal.
    pub(crate) retained: RecordNumber,
    pub(crate) rows: RecordNumber,
    pub(crate) journal: RecordNumber,
    /// Of every worker that the cluster had then.
    pub(crate) checkpoints: BTreeMap<LogId, StoredCheckpoint>,
    /// Stored as a second row, which older releases ignore.
    #[serde(skip)]
    pub(crate) snapshot: Option<Arc<SnapshotLink>>,
}

impl Bookmark {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let link = self.snapshot.as_deref().map(encode_row);
        [encode_row(self), link.unwrap_or_default()].concat()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, StorageError> {
        let (bookmark, rest) = decode_leading_row(bytes, "bookmark")?;
        let link = (!rest.is_empty()).then(|| decode_row(rest, "bookmark")).transpose()?;
        Ok(Self { snapshot: link.map(Arc::new), ..bookmark })
    }

    pub(crate) fn start(&self) -> Start {
        Start::new(self.at_ms, (0..).zip(self.messages.iter().map(|number| (*number, 0))))
    }

    /// Whether the cluster had this layout then. Every later layout has more workers.
    pub(crate) fn has_layout(&self, layout: Layout) -> bool {
        self.checkpoints.len() == layout.worked_logs().count()
    }

    /// A bookmark precedes all records of the partitions that were added later.
    pub(crate) fn extended_to(mut self, layout: Layout) -> Self {
        self.messages.resize(layout.publish as usize, RecordNumber::FIRST);
        self.rulings.resize(layout.publish as usize, RecordNumber::FIRST);
        self
    }

    /// The position of a log's checkpoint, or zero if the log was added later.
    pub(crate) fn position(&self, log: LogId) -> LogOffset {
        self.checkpoints.get(&log).map_or(LogOffset::ZERO, StoredCheckpoint::position)
    }

    /// The first record that this bookmark needs of each log.
    fn needs(&self, layout: Layout) -> Vec<(LogId, RecordNumber)> {
        let mut needs = vec![(LogId::ROW_CHANGES, self.rows), (LogId::JOURNAL, self.journal)];
        needs.extend((0..).map(LogId::rulings).zip(self.rulings.iter().copied()));
        needs.extend(layout.worked_logs().map(|log| (log, RecordNumber::at(self.position(log)))));
        for (&log, checkpoint) in &self.checkpoints {
            if log.topic == Topic::Queue {
                needs.extend(layout.checkpoint_log(log).zip(checkpoint.first_chunk()));
            }
        }
        needs
    }
}

/// With their numbers in the index, in that order. The places of different writers need not ascend.
#[derive(Clone, Debug, Default)]
pub(crate) struct Bookmarks(Vec<(RecordNumber, Arc<Bookmark>)>);

impl Bookmarks {
    pub(crate) fn push(&mut self, number: RecordNumber, bookmark: Bookmark) {
        self.0.push((number, Arc::new(bookmark)));
    }

    pub(crate) fn forget_below(&mut self, first: RecordNumber) {
        self.0.retain(|(number, _)| *number >= first);
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = &Bookmark> {
        self.0.iter().map(|(_, bookmark)| &**bookmark)
    }

    pub(crate) fn oldest(&self) -> Result<&Bookmark, HistoryError> {
        self.iter().next().ok_or(HistoryError::Gone)
    }

    pub(crate) fn first_number(&self) -> RecordNumber {
        self.0.first().map_or(RecordNumber::FIRST, |(number, _)| *number)
    }

    pub(crate) fn since(&self, first: RecordNumber) -> Self {
        let mut later = self.clone();
        later.forget_below(first);
        later
    }

    /// The snapshots that these bookmarks continue, newest first, with their bookmarks' numbers.
    pub(crate) fn snapshots(&self) -> impl Iterator<Item = (RecordNumber, &SnapshotLink)> {
        let links = self.0.iter().filter_map(|(at, it)| Some((*at, it.snapshot.as_deref()?)));
        links.rev().filter(|(_, link)| link.ends_at >= self.first_number())
    }

    /// The last bookmark before a record of a publish partition.
    pub(crate) fn before(
        &self,
        partition: u32,
        number: RecordNumber,
    ) -> Result<&Arc<Bookmark>, HistoryError> {
        let found = self.0.iter().rfind(|(_, it)| it.messages[partition as usize] <= number);
        found.map(|(_, bookmark)| bookmark).ok_or(HistoryError::Gone)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.iter().skip(1).map(|bookmark| bookmark.bytes).sum()
    }

    /// The newest bookmarks, back to the first that reaches a limit.
    pub(crate) fn kept(&self, policy: &HistoryPolicy, now_ms: u64) -> Self {
        let mut later_bytes = 0;
        let first = self.0.iter().rposition(|(_, bookmark)| {
            let is_full = later_bytes >= policy.max_bytes;
            later_bytes += bookmark.bytes;
            !policy.enabled || is_full || bookmark.at_ms < policy.oldest_ms(now_ms)
        });
        Self(self.0[first.unwrap_or(0)..].to_vec())
    }

    /// The bookmarks whose records must not be deleted yet.
    pub(crate) fn stored(&self, policy: &HistoryPolicy, now_ms: u64) -> Self {
        self.kept(&policy.with_margin(), now_ms)
    }

    /// The first record that any of these bookmarks needs of each log.
    pub(crate) fn needs(&self, layout: Layout) -> BTreeMap<LogId, RecordNumber> {
        let mut needs = BTreeMap::new();
        needs.extend(self.0.first().map(|(number, _)| (LogId::BOOKMARKS, *number)));
        for (log, number) in self.iter().flat_map(|bookmark| bookmark.needs(layout)) {
            let first = needs.entry(log).or_insert(number);
            *first = number.min(*first);
        }
        needs
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bookmarks(count: u64) -> Bookmarks {
        let mut all = Bookmarks::default();
        for n in 1..=count {
            let bookmark = Bookmark { at_ms: n * 10, bytes: 100, ..Bookmark::default() };
            all.push(RecordNumber::new(n), bookmark);
        }
        all
    }

    #[test]
    fn a_bookmark_needs_all_records_of_later_partitions() {
        let layout = Layout { publish: 2, queue: 2 };
        let needs = BTreeMap::from_iter(Bookmark::default().extended_to(layout).needs(layout));
        for log in [Topic::Publish.partition(1), Topic::Queue.partition(1), LogId::rulings(1)] {
            assert!(needs[&log] <= RecordNumber::FIRST, "{log}");
        }
    }

    #[test]
    fn a_reader_at_the_oldest_bookmark_has_a_head_start() {
        for (max_age_ms, max_bytes) in [(160, u64::MAX), (u64::MAX, 1600)] {
            let (enabled, excluded) = (true, Vec::new());
            let policy = HistoryPolicy {
                enabled,
                max_age_ms,
                max_bytes,
                excluded,
                ..HistoryPolicy::default()
            };
            let start_ms = bookmarks(30).kept(&policy, 300).oldest().unwrap().at_ms;
            assert_eq!(bookmarks(32).stored(&policy, 320).oldest().unwrap().at_ms, start_ms);
            assert!(bookmarks(33).stored(&policy, 330).oldest().unwrap().at_ms > start_ms);
        }
    }

    #[test]
    fn the_stricter_limit_decides_and_the_newest_bookmark_always_stays() {
        let all = bookmarks(5);
        let oldest_ms = |enabled, max_age_ms, max_bytes| {
            let policy =
                HistoryPolicy { enabled, max_age_ms, max_bytes, ..HistoryPolicy::default() };
            all.kept(&policy, 55).oldest().unwrap().at_ms
        };
        assert_eq!(oldest_ms(true, 99, 999), 10);
        assert_eq!(oldest_ms(true, 30, 999), 20);
        assert_eq!(oldest_ms(true, 30, 150), 30);
        assert_eq!(oldest_ms(true, 0, 0), 50);
        assert_eq!(oldest_ms(false, 99, 999), 50);
    }
}
