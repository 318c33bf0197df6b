//! Where messages were matched. Each log is read once for all of them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use futures_util::future::try_join_all;
use sluice_cluster_queues::Source;
use sluice_cluster_routing::{Outline, Router};
use sluice_cluster_services::{LogId, Record, RecordNumber, Topic};
use sluice_storage::{HistoryError, LogOffset, PastMessage, StorageError};

use crate::bookmark::{Bookmark, Bookmarks};
use crate::messages::number_of;
use crate::pages::{Pages, Routed};
use crate::scan::{Place, Scans, in_time};

/// Some records of a log, each with a bookmark before it.
type Stops = BTreeMap<RecordNumber, Arc<Bookmark>>;

#[derive(Clone)]
pub(crate) struct Origin {
    /// As the copies name it. They are all stored.
    pub(crate) source: Source,
    /// The position of the tables against which the message was matched.
    pub(crate) control: LogOffset,
    /// The last one before the message.
    pub(crate) bookmark: Arc<Bookmark>,
}

pub(crate) struct Origins<'a> {
    pub(crate) scans: &'a Scans,
    pub(crate) pages: &'a Pages,
    pub(crate) router: &'a Router,
    pub(crate) bookmarks: &'a Bookmarks,
}

impl Origins<'_> {
    pub(crate) async fn find(&self, messages: &[PastMessage]) -> Result<Vec<Origin>, HistoryError> {
        let mut stops = BTreeMap::<u32, Stops>::new();
        for PastMessage { id, .. } in messages {
            let (partition, number) = (id.position.partition, number_of(id.position.offset));
            let bookmark = Arc::clone(self.bookmarks.before(partition, number)?);
            stops.entry(partition).or_default().insert(number, bookmark);
        }
        let reads = stops.into_iter().map(|(partition, stops)| self.batches(partition, stops));
        let batches = BTreeMap::from_iter(try_join_all(reads).await?.into_iter().flatten());
        let forwards = self.forwards(&Vec::from_iter(batches.values())).await?;

        let (mut origins, mut retained, log) = (Vec::new(), Vec::new(), LogId::RETAINED);
        for PastMessage { id, message } in messages {
            let place = |index| (id.position.partition, (number_of(id.position.offset), index));
            let found = batches.range(place(0)..=place(id.index)).next_back();
            let ((_, (_, first_index)), batch) = found.ok_or(HistoryError::Gone)?;
            let (mut origin, index) = (batch.clone(), id.index - first_index);
            origin.source.index += index;
            if let Some(&(position, control)) = forwards.get(&batch.source) {
                (origin.source, origin.control) =
                    (Source { log, position, index, part: 0 }, control);
                if message.view().retain {
                    retained.push((origins.len(), RecordNumber::at(position)));
                }
            }
            origins.push(origin);
        }
        if !forwards.is_empty() {
            in_time(log, self.router.route_marker(log)).await?;
        }
        let stop = |&(at, number): &(usize, _)| (number, Arc::clone(&origins[at].bookmark));
        let stops: Stops = retained.iter().map(stop).collect();
        let mut controls = BTreeMap::new();
        self.walk(log, &stops, |record, control| {
            controls.insert(RecordNumber::at(record.position), control);
            Ok(())
        })
        .await?;
        for (at, number) in retained {
            origins[at].control = *controls.get(&number).ok_or(HistoryError::Gone)?;
        }
        Ok(origins)
    }

    /// The first message of each batch in these records, as if none took the detour.
    async fn batches(
        &self,
        partition: u32,
        stops: Stops,
    ) -> Result<Vec<((u32, Place), Origin)>, HistoryError> {
        let end = stops.keys().next_back().map_or(RecordNumber::FIRST, |last| last.next());
        let (mut rulings, mut next) = (VecDeque::new(), RecordNumber::FIRST);
        while let Some((first, bookmark)) = stops.range(next..).next() {
            let (mut numbers, is_wanted) = (*first..end, |number| stops.contains_key(&number));
            rulings.extend(self.pages.rulings(bookmark, partition, &mut numbers, is_wanted).await?);
            next = numbers.end;
        }
        let (log, mut batches) = (Topic::Publish.partition(partition), Vec::new());
        self.walk(log, &stops, |record, control| {
            let number = RecordNumber::at(record.position);
            for Routed { source, due_at, first_index, .. } in
                Routed::with(log, record, &mut rulings)?
            {
                let bookmark = Arc::clone(&stops[&number]);
                let origin = Origin { source, control: due_at.unwrap_or(control), bookmark };
                batches.push(((partition, (number, first_index)), origin));
            }
            Ok(())
        })
        .await?;
        Ok(batches)
    }

    /// For each batch that took the detour, the position and the control position of its forward.
    async fn forwards(
        &self,
        batches: &[&Origin],
    ) -> Result<BTreeMap<Source, (LogOffset, LogOffset)>, HistoryError> {
        let mut open = BTreeSet::from_iter(batches.iter().map(|it| it.source));
        let last = BTreeMap::from_iter(open.iter().map(|it| (it.log, *it)));
        let has_routed =
            |it: &&Bookmark| last.values().all(|last| it.position(last.log) >= last.position);
        let routed = self.bookmarks.iter().find(has_routed);
        let end = match routed {
            Some(routed) => routed.retained,
            None => self.scans.bounds(LogId::RETAINED).await?.end,
        };
        let start = batches.iter().map(|it| it.bookmark.retained).min().unwrap_or(end);
        let mut scan = self.scans.open(LogId::RETAINED, start..end).await;
        let mut forwards = BTreeMap::new();
        while !open.is_empty()
            && let Some(record) = scan.next().await?
        {
            let Outline { forwarded, control, .. } = Outline::decode(&record.value)?;
            let Some(source) = forwarded else { continue };
            // A dispatcher repeats the forwards since its checkpoint, and only the first counts.
            while let Some(&batch) =
                open.range(..=source).next_back().filter(|it| it.log == source.log)
            {
                open.remove(&batch);
                forwards.extend((batch == source).then_some((batch, (record.position, control))));
            }
        }
        Ok(forwards)
    }

    /// Visits each of these records with the control position of the log after it.
    async fn walk(
        &self,
        log: LogId,
        stops: &Stops,
        mut visit: impl FnMut(&Record, LogOffset) -> Result<(), StorageError>,
    ) -> Result<(), HistoryError> {
        let start = |bookmark: &Bookmark| RecordNumber::at(bookmark.position(log)).next();
        let mut rest = stops.iter().peekable();
        while let Some((mut last, bookmark)) = rest.next() {
            let first = *last;
            // A later checkpoint saves reading the records before it.
            while let Some((number, _)) = rest.next_if(|(_, it)| start(it) <= last.next()) {
                last = number;
            }
            let checkpoint = bookmark.checkpoints.get(&log);
            let mut control = checkpoint.map_or(LogOffset::ZERO, |it| it.control_position());
            let mut scan = self.scans.open(log, start(bookmark).min(first)..last.next()).await;
            while let Some(record) = scan.next().await? {
                control = control.max(Outline::decode(&record.value)?.control);
                if stops.contains_key(&RecordNumber::at(record.position)) {
                    visit(&record, control)?;
                }
            }
        }
        Ok(())
    }
}
