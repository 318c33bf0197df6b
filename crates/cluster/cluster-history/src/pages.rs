//! The messages that a dispatcher has accepted from consecutive records.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_cluster_queues::Source;
use sluice_cluster_routing::{Outline, Ruling};
use sluice_cluster_services::{LogId, Record, RecordNumber, Topic};
use sluice_storage::{
    Batch, HistoryError, LogIncarnation, LogOffset, MessageKind, MessageRef, StorageError,
    decode_row,
};
use tokio::time::Instant;

use crate::bookmark::Bookmark;
use crate::index::Index;
use crate::scan::{Place, Scans};
use crate::snapshot::{Run, Snapshot};

/// The size of one page of each partition together. A page has at least one record.
const PAGES_BYTES: usize = 4 << 20;
/// The first guess for the number of records in a page.
const PAGE_RECORDS: u64 = 2048;
/// Beyond these limits, the least recently used pages leave the cache.
const CACHE_BYTES: usize = 48 << 20;
const CACHE_PAGES: usize = 1024;
const CACHE_TIME: Duration = Duration::from_secs(10);

/// A publisher's batch, or a Will.
pub(crate) struct Routed {
    /// Of the first message.
    pub(crate) source: Source,
    /// The control position at which a Will was matched.
    pub(crate) due_at: Option<LogOffset>,
    pub(crate) batch: Arc<Batch>,
    /// The index of the first message in its [`Place`].
    pub(crate) first_index: u32,
    skipped: Vec<u32>,
}

#[derive(Clone, Copy)]
pub(crate) struct Accepted<'a> {
    pub(crate) place: Place,
    pub(crate) routed: &'a Routed,
    /// In the batch.
    pub(crate) index: usize,
}

impl Accepted<'_> {
    pub(crate) fn message(self) -> MessageRef {
        MessageRef::new(Arc::clone(&self.routed.batch), self.index)
    }
}

/// Identifies a series of pages within an era.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Series {
    Log {
        partition: u32,
    },
    /// One page of a snapshot: the number of the snapshot's bookmark, and the page's offset.
    Spared(RecordNumber, usize),
}

pub(crate) struct Page {
    key: (LogIncarnation, Series),
    numbers: Range<RecordNumber>,
    batches: Vec<Routed>,
    memory: usize,
}

impl Page {
    pub(crate) fn places(&self) -> Range<Place> {
        (self.numbers.start, 0)..(self.numbers.end, 0)
    }

    pub(crate) fn messages(
        &self,
        within: Range<Place>,
    ) -> impl DoubleEndedIterator<Item = Accepted<'_>> {
        let all = self.batches.iter().flat_map(Routed::accepted);
        all.filter(move |accepted| within.contains(&accepted.place))
    }
}

impl Routed {
    pub(crate) fn accepted(&self) -> impl DoubleEndedIterator<Item = Accepted<'_>> {
        let number = RecordNumber::at(self.source.position);
        let indices = (0..self.batch.len()).filter(|index| {
            self.batch.kind(*index) != MessageKind::Release
                && self.skipped.binary_search(&(*index as u32)).is_err()
        });
        indices.map(move |index| Accepted {
            place: (number, self.first_index + index as u32),
            routed: self,
            index,
        })
    }

    fn spared(log: LogId, run: Run) -> Result<Self, StorageError> {
        let (number, first_index) = run.place;
        let source = Source { log, position: LogOffset::new(number.get()), index: 0, part: 0 };
        let batch = Arc::new(Batch::parse(run.batch)?);
        Ok(Self { source, due_at: None, batch, first_index, skipped: Vec::new() })
    }

    /// All that was routed with a record. Takes its rulings from the front of `rulings`.
    pub(crate) fn with(
        log: LogId,
        record: &Record,
        rulings: &mut VecDeque<Ruling>,
    ) -> Result<Vec<Self>, StorageError> {
        let (position, mut all) = (record.position, Vec::new());
        let mut published = Outline::decode(&record.value)?.published;
        let mut first_index = 0;
        let mut push = |index, due_at, batch: Arc<Batch>, skipped| {
            let (source, count) = (Source { log, position, index, part: 0 }, batch.len() as u32);
            all.push(Self { source, due_at, batch, first_index, skipped });
            first_index += count;
        };
        while let Some(ruling) = rulings.pop_front_if(|ruling| ruling.position <= position) {
            if let Some(will) = ruling.will {
                push(ruling.index, Some(will.due_at), will.batch, ruling.skipped);
            } else if let Some(batch) = published.take() {
                push(ruling.index, None, batch, ruling.skipped);
            }
        }
        if let Some(batch) = published {
            push(0, None, batch, Vec::new());
        }
        Ok(all)
    }
}

/// A step uses only a part of each page, and the clients that follow the log need the same ones.
/// All ranges must be routed, and not empty.
pub(crate) struct Pages {
    scans: Arc<Scans>,
    index: Arc<Index>,
    page_bytes: usize,
    /// In the order of their last use.
    cache: Mutex<VecDeque<(Instant, Arc<Page>)>>,
    /// For each partition, held while a page is looked up and loaded.
    turns: Vec<tokio::sync::Mutex<()>>,
}

impl Pages {
    pub(crate) fn new(partitions: u32, scans: &Arc<Scans>, index: &Arc<Index>) -> Self {
        Self {
            scans: Arc::clone(scans),
            index: Arc::clone(index),
            page_bytes: PAGES_BYTES / partitions.max(4) as usize,
            cache: Mutex::default(),
            turns: (0..partitions).map(|_| tokio::sync::Mutex::new(())).collect(),
        }
    }

    /// A page with the first of these records.
    pub(crate) async fn first(
        &self,
        partition: u32,
        numbers: Range<RecordNumber>,
    ) -> Result<Arc<Page>, HistoryError> {
        // The cache must not outlast the history.
        self.index.bookmarks().await?.before(partition, numbers.start)?;
        let _turn = self.turns[partition as usize].lock().await;
        match self.cached(Series::Log { partition }, numbers.start) {
            Some(page) => Ok(page),
            None => self.load(partition, numbers).await,
        }
    }

    /// A page with the last of these records. Kafka reads only forwards, so this has to guess.
    pub(crate) async fn last(
        &self,
        partition: u32,
        numbers: Range<RecordNumber>,
    ) -> Result<Arc<Page>, HistoryError> {
        let back = |count| RecordNumber::new(numbers.end.get().saturating_sub(count));
        let _turn = self.turns[partition as usize].lock().await;
        if let Some(page) = self.cached(Series::Log { partition }, back(1)) {
            return Ok(page);
        }
        let mut from = back(PAGE_RECORDS).max(numbers.start);
        loop {
            let page = self.load(partition, from..numbers.end).await?;
            if page.numbers.end == numbers.end {
                return Ok(page);
            }
            from = back(page.numbers.end.get() - from.get()).max(page.numbers.end);
        }
    }

    /// A page with the tenant's messages in this record. `id` identifies the snapshot.
    pub(crate) async fn spared(
        &self,
        (id, snapshot): (RecordNumber, &Snapshot),
        tenant: &str,
        partition: u32,
        number: RecordNumber,
    ) -> Result<Arc<Page>, HistoryError> {
        let (numbers, stored) = snapshot.page_at(tenant, partition, number);
        let series = Series::Spared(id, stored.map_or(0, |page| page.bytes.start));
        let mut page =
            Page { key: (self.index.era(), series), numbers, batches: Vec::new(), memory: 0 };
        let Some(stored) = stored else { return Ok(Arc::new(page)) };
        if let Some(cached) = self.cached(series, number) {
            return Ok(cached);
        }
        let bytes = snapshot.pages.read(&self.scans, stored.bytes.clone()).await?;
        for run in decode_row::<Vec<Run>>(&bytes, "spared messages")? {
            page.batches.push(Routed::spared(Topic::Publish.partition(partition), run)?);
        }
        Ok(self.add_to_cache(page))
    }

    fn add_to_cache(&self, mut page: Page) -> Arc<Page> {
        page.memory = page.batches.iter().map(|it| size_of::<Routed>() + it.batch.memory()).sum();
        let page = Arc::new(page);
        self.cache.lock().push_back((Instant::now(), Arc::clone(&page)));
        self.shrink_cache();
        page
    }

    fn cached(&self, series: Series, number: RecordNumber) -> Option<Arc<Page>> {
        let (key, mut cache) = ((self.index.era(), series), self.cache.lock());
        let at = cache.iter().rposition(|(_, it)| it.key == key && it.numbers.contains(&number))?;
        let (_, page) = cache.remove(at)?;
        cache.push_back((Instant::now(), Arc::clone(&page)));
        Some(page)
    }

    pub(crate) fn shrink_cache(&self) {
        let mut cache = self.cache.lock();
        let mut bytes: usize = cache.iter().map(|(_, page)| page.memory).sum();
        while let Some((used_at, page)) = cache.front()
            && (bytes > CACHE_BYTES || cache.len() > CACHE_PAGES || used_at.elapsed() > CACHE_TIME)
        {
            bytes -= page.memory;
            cache.pop_front();
        }
    }

    async fn load(
        &self,
        partition: u32,
        mut numbers: Range<RecordNumber>,
    ) -> Result<Arc<Page>, HistoryError> {
        let bookmarks = self.index.bookmarks().await?;
        let bookmark = bookmarks.before(partition, numbers.start)?;
        let records = self.records(partition, &mut numbers).await?;
        let mut rulings = self.rulings(bookmark, partition, &mut numbers, |_| true).await?;
        let key = (bookmark.era, Series::Log { partition });
        let mut page = Page { key, numbers, batches: Vec::new(), memory: 0 };
        for record in &records {
            if RecordNumber::at(record.position) < page.numbers.end {
                page.batches.extend(Routed::with(
                    Topic::Publish.partition(partition),
                    record,
                    &mut rulings,
                )?);
            }
        }
        Ok(self.add_to_cache(page))
    }

    /// Shortens `numbers` if their records do not fit into a page.
    async fn records(
        &self,
        partition: u32,
        numbers: &mut Range<RecordNumber>,
    ) -> Result<Vec<Record>, HistoryError> {
        let mut scan = self.scans.open(Topic::Publish.partition(partition), numbers.clone()).await;
        let (mut records, mut bytes) = (Vec::new(), 0);
        while let Some(record) = scan.next().await? {
            if bytes >= self.page_bytes {
                numbers.end = RecordNumber::at(record.position);
                break;
            }
            bytes += size_of::<Record>() + record.value.len();
            records.push(record);
        }
        Ok(records)
    }

    /// Shortens `numbers` if the wanted rulings do not fit into a page.
    pub(crate) async fn rulings(
        &self,
        bookmark: &Bookmark,
        partition: u32,
        numbers: &mut Range<RecordNumber>,
        is_wanted: impl Fn(RecordNumber) -> bool,
    ) -> Result<VecDeque<Ruling>, HistoryError> {
        let from = bookmark.rulings[partition as usize];
        let mut scan = self.scans.open_from(LogId::rulings(partition), from).await?;
        let (mut found, mut bytes, mut last) = (VecDeque::new(), 0, (LogOffset::ZERO, 0));
        while let Some(record) = scan.next().await? {
            for ruling in Ruling::decode_all(&record.value)? {
                let number = RecordNumber::at(ruling.position);
                if bytes >= self.page_bytes && ruling.position > last.0 {
                    numbers.end = numbers.end.min(number);
                }
                if number >= numbers.end {
                    return Ok(found);
                }
                // A dispatcher repeats the rulings since its checkpoint.
                if number >= numbers.start
                    && is_wanted(number)
                    && (ruling.position, ruling.index) > last
                {
                    last = (ruling.position, ruling.index);
                    bytes += ruling.bytes();
                    found.push_back(ruling);
                }
            }
        }
        Ok(found)
    }
}
