//! Finds past messages, and merges those of all partitions by time.

use std::iter::Peekable;
use std::ops::Range;
use std::sync::Arc;

use futures_util::future::try_join_all;
use sluice_cluster_services::{Layout, RecordNumber, Topic};
use sluice_storage::{
    Cursor, HistoryError, HistoryPolicy, KeptRange, LogIncarnation, LogOffset, MessageRef,
    PastMessage, Position, Seek, Selector, SourceId, Step,
};

use crate::bookmark::{Bookmark, Bookmarks};
use crate::frontier::Frontier;
use crate::index::Index;
use crate::pages::{Accepted, Page, Pages};
use crate::retention::Retention;
use crate::scan::{Place, Scans};
use crate::snapshot::Start;

/// A step ends when it has looked at messages of this size.
const STEP_BYTES: usize = 1 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Forward,
    Backward,
}

#[derive(Clone)]
pub(crate) struct Messages {
    /// Only this tenant's messages are needed, so reads continue into those that were spared.
    tenant: Option<Arc<str>>,
    layout: Layout,
    scans: Arc<Scans>,
    index: Arc<Index>,
    retention: Arc<Retention>,
    frontier: Arc<Frontier>,
    pages: Arc<Pages>,
}

impl Messages {
    pub(crate) fn new(
        layout: Layout,
        scans: &Arc<Scans>,
        index: &Arc<Index>,
        retention: &Arc<Retention>,
        frontier: &Arc<Frontier>,
        pages: &Arc<Pages>,
    ) -> Self {
        Self {
            tenant: None,
            layout,
            scans: Arc::clone(scans),
            index: Arc::clone(index),
            retention: Arc::clone(retention),
            frontier: Arc::clone(frontier),
            pages: Arc::clone(pages),
        }
    }

    pub(crate) fn of_tenant(&self, tenant: &str) -> Self {
        Self { tenant: Some(tenant.into()), ..self.clone() }
    }

    pub(crate) async fn kept(&self) -> Result<KeptRange, HistoryError> {
        let bytes = self.retention.kept().await?.bytes() + self.retention.unmarked_bytes();
        let (start, _) = self.start().await?;
        Ok(KeptRange { since_ms: start.since_ms.max(self.oldest_ms()), bytes: Some(bytes) })
    }

    /// Where reads can begin, and the bookmarks after that.
    async fn start(&self) -> Result<(Start, Bookmarks), HistoryError> {
        let Some(tenant) = &self.tenant else {
            let kept = self.retention.kept().await?;
            return Ok((kept.oldest()?.start(), kept));
        };
        let all = self.index.bookmarks().await?;
        let start = match all.snapshots().next() {
            Some((_, link)) => link.load(&self.scans).await?.start_of(tenant),
            None => all.oldest()?.start(),
        };
        Ok((start, Bookmarks::clone(&all)))
    }

    fn oldest_ms(&self) -> u64 {
        let policy = self.retention.policy();
        policy.oldest_ms(policy.now_ms())
    }

    pub(crate) async fn seek(&self, to: Seek) -> Result<Cursor, HistoryError> {
        if to != Seek::End {
            // A limit that was just raised can cover cached bookmarks whose records are deleted.
            self.index.expire().await;
        }
        let (start, kept) = self.start().await?;
        let era = kept.oldest()?.era;
        let ends = self.scans.ends(self.layout.logs(Topic::Publish).collect()).await?;
        let at_ms = match to {
            Seek::End => return Ok(cursor(era, starts_of(&ends))),
            Seek::Oldest => self.oldest_ms(),
            Seek::Time(at_ms) => at_ms.max(self.oldest_ms()),
        };
        let mut from =
            kept.iter().rfind(|it| it.at_ms < at_ms).map(Bookmark::start).unwrap_or_default();
        from.advance(&start);
        let searches = (0..).zip(ends).map(|(partition, end): (u32, _)| {
            self.find_time(partition, from.place(partition)..(end, 0), at_ms)
        });
        Ok(cursor(era, try_join_all(searches).await?))
    }

    async fn find_time(
        &self,
        partition: u32,
        mut rest: Range<Place>,
        at_ms: u64,
    ) -> Result<Place, HistoryError> {
        while let Some(page) = self.page(partition, rest.clone(), Direction::Forward).await? {
            let mut messages = page.messages(rest.clone());
            if let Some(found) = messages.find(|it| it.routed.batch.received_at_ms() >= at_ms) {
                return Ok(found.place);
            }
            rest.start = page.places().end;
        }
        Ok(rest.end)
    }

    pub(crate) async fn read(
        &self,
        from: &Cursor,
        until: Option<&Cursor>,
        select: &Selector,
    ) -> Result<Step, HistoryError> {
        let starts = self.places(from)?;
        let ends = match until {
            Some(until) => self.places(until)?,
            None => starts_of(&self.frontier.current().await?),
        };
        let ranges = starts.into_iter().zip(ends).map(|(start, end)| start..end.max(start));
        let ranges = Vec::from_iter(ranges);
        let step = || self.step(from.incarnation(), ranges.clone(), Direction::Forward, select);
        match step().await {
            // The records were deleted just now, and a snapshot may have replaced them.
            Err(HistoryError::Gone) if self.tenant.is_some() => {
                self.index.expire().await;
                step().await
            }
            step => step,
        }
    }

    pub(crate) async fn read_back(
        &self,
        from: &Cursor,
        until: Option<&Cursor>,
        select: &Selector,
    ) -> Result<Step, HistoryError> {
        match self.step_back(from, until, select).await {
            // The oldest records were deleted just now.
            Err(HistoryError::Gone) => {
                self.index.expire().await;
                self.step_back(from, until, select).await
            }
            step => step,
        }
    }

    async fn step_back(
        &self,
        from: &Cursor,
        until: Option<&Cursor>,
        select: &Selector,
    ) -> Result<Step, HistoryError> {
        let (start, _) = self.start().await?;
        let mut starts = Vec::from_iter((0..self.layout.publish).map(|at| start.place(at)));
        if let Some(until) = until {
            starts = starts.into_iter().zip(self.places(until)?).map(|(a, b)| a.max(b)).collect();
        }
        let ends = self.places(from)?;
        let ranges = starts.into_iter().zip(ends).map(|(start, end)| start.min(end)..end);
        let mut step =
            self.step(from.incarnation(), ranges.collect(), Direction::Backward, select).await?;
        let oldest_ms = self.oldest_ms();
        step.messages.retain(|past| past.message.batch().received_at_ms() >= oldest_ms);
        Ok(step)
    }

    /// Returns `None` if there is no such message, or it is hidden.
    pub(crate) async fn find(&self, id: SourceId) -> Result<Option<MessageRef>, HistoryError> {
        let (partition, number) = (id.position.partition, number_of(id.position.offset));
        if id.incarnation != self.index.era() {
            return Err(HistoryError::Gone);
        }
        if partition >= self.layout.publish
            || !self.frontier.reach(Topic::Publish.partition(partition), number.next()).await?
        {
            return Ok(None);
        }
        self.retention.kept().await?.before(partition, number)?;
        let page = self.pages.first(partition, number..number.next()).await?;
        let found = page.messages(page.places()).find(|it| it.place == (number, id.index));
        let Some(found) = found else { return Ok(None) };
        if found.routed.batch.received_at_ms() < self.oldest_ms() {
            return Err(HistoryError::Gone);
        }
        let batch = &found.routed.batch;
        Ok((!self.retention.policy().hides(batch, &batch.view(found.index)))
            .then(|| found.message()))
    }

    /// A cursor precedes all records of the partitions that were added after it was made.
    fn places(&self, cursor: &Cursor) -> Result<Vec<Place>, HistoryError> {
        let (places, count) = (cursor.places(), self.layout.publish as usize);
        let counts = self.index.first_layout().publish as usize..=count;
        if cursor.incarnation() != self.index.era() || !counts.contains(&places.len()) {
            return Err(HistoryError::Gone);
        }
        let places = (0..count).map(|partition| places.get(partition).copied().unwrap_or_default());
        let first = (RecordNumber::FIRST, 0);
        Ok(places.map(|(offset, index)| first.max((number_of(offset), index))).collect())
    }

    /// The page at which reading `range` begins. `None` if the range is empty.
    async fn page(
        &self,
        partition: u32,
        range: Range<Place>,
        direction: Direction,
    ) -> Result<Option<Arc<Page>>, HistoryError> {
        if range.is_empty() {
            return Ok(None);
        }
        let mut numbers =
            range.start.0..if range.end.1 > 0 { range.end.0.next() } else { range.end.0 };
        if let Some(tenant) = &self.tenant {
            let wanted = match direction {
                Direction::Forward => numbers.start,
                Direction::Backward => RecordNumber::new(numbers.end.get() - 1),
            };
            // An older snapshot serves the readers that the newest has overtaken.
            for (id, link) in self.index.bookmarks().await?.snapshots() {
                let snapshot = link.load(&self.scans).await?;
                let (end, _) = snapshot.end.place(partition);
                if wanted >= end {
                    numbers.start = numbers.start.max(end);
                    break;
                }
                if range.start >= snapshot.start_of(tenant).place(partition) {
                    return self
                        .pages
                        .spared((id, snapshot), tenant, partition, wanted)
                        .await
                        .map(Some);
                }
            }
        }
        if !self.frontier.reach(Topic::Publish.partition(partition), numbers.end).await? {
            return Err(HistoryError::Gone);
        }
        Ok(Some(match direction {
            Direction::Forward => self.pages.first(partition, numbers).await?,
            Direction::Backward => self.pages.last(partition, numbers).await?,
        }))
    }

    async fn step(
        &self,
        era: LogIncarnation,
        ranges: Vec<Range<Place>>,
        direction: Direction,
        select: &Selector,
    ) -> Result<Step, HistoryError> {
        let loads = (0..).zip(ranges.clone()).map(|(at, range)| self.page(at, range, direction));
        let pages = try_join_all(loads).await?;
        let lanes = pages.iter().zip(ranges);
        let lanes = lanes.map(|(page, range)| Lane::new(page.as_deref(), range, direction));
        Ok(merge(era, lanes.collect(), &self.retention.policy(), select))
    }
}

/// One partition during a step.
struct Lane<'a> {
    direction: Direction,
    messages: Peekable<Box<dyn Iterator<Item = Accepted<'a>> + 'a>>,
    /// Where these messages end, and where the whole read ends.
    page_end: Place,
    end: Place,
}

impl<'a> Lane<'a> {
    fn new(page: Option<&'a Page>, range: Range<Place>, direction: Direction) -> Self {
        let (Range { start, end }, covered) = (range.clone(), page.map_or(range, Page::places));
        let all = page.into_iter().flat_map(move |page| page.messages(start..end));
        let (messages, page_end, end): (Box<dyn Iterator<Item = _> + 'a>, _, _) = match direction {
            Direction::Forward => (Box::new(all), covered.end.min(end), end),
            Direction::Backward => (Box::new(all.rev()), covered.start.max(start), start),
        };
        Self { direction, messages: messages.peekable(), page_end, end }
    }

    /// The lowest rank is next. A lane that needs another page ranks first, which ends the step.
    fn rank(&mut self) -> Option<u64> {
        match (self.messages.peek(), self.direction) {
            (Some(next), Direction::Forward) => Some(next.routed.batch.received_at_ms()),
            (Some(next), Direction::Backward) => Some(!next.routed.batch.received_at_ms()),
            (None, _) => (self.page_end != self.end).then_some(0),
        }
    }

    fn place(&mut self) -> Place {
        let behind = u32::from(self.direction == Direction::Backward);
        self.messages.peek().map_or(self.page_end, |next| (next.place.0, next.place.1 + behind))
    }
}

fn merge(
    era: LogIncarnation,
    mut lanes: Vec<Lane<'_>>,
    policy: &HistoryPolicy,
    select: &Selector,
) -> Step {
    let (mut messages, mut scanned, mut bytes) = (Vec::new(), 0, 0);
    while bytes < STEP_BYTES
        && let Some((_, partition)) =
            lanes.iter_mut().zip(0_u32..).filter_map(|(lane, at)| Some((lane.rank()?, at))).min()
        && let Some(next) = lanes[partition as usize].messages.next()
    {
        let view = next.routed.batch.view(next.index);
        bytes += size_of::<PastMessage>() + view.bytes();
        if !policy.hides(&next.routed.batch, &view) {
            scanned += 1;
            if select(&next.routed.batch, &view) {
                let position = Position { partition, offset: LogOffset::new(next.place.0.get()) };
                let id = SourceId { incarnation: era, position, index: next.place.1 };
                messages.push(PastMessage { id, message: next.message() });
            }
        }
    }
    let is_last = lanes.iter_mut().all(|lane| lane.rank().is_none());
    let next = cursor(era, lanes.iter_mut().map(Lane::place).collect());
    Step { messages, next, scanned, is_last }
}

fn starts_of(numbers: &[RecordNumber]) -> Vec<Place> {
    numbers.iter().map(|number| (*number, 0)).collect()
}

/// Cursors and IDs have numbers instead of positions, which is exact within an era.
pub(crate) fn number_of(offset: LogOffset) -> RecordNumber {
    RecordNumber::new(offset.get())
}

fn cursor(era: LogIncarnation, places: Vec<Place>) -> Cursor {
    let places = places.into_iter().map(|(number, index)| (LogOffset::new(number.get()), index));
    Cursor::new(era, places.collect())
}
