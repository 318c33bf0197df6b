//! Reads past messages from the log, one block at a time.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use sluice_storage::{
    Batch, BoxFuture, Cursor, History, HistoryError, HistoryFuture, HistoryPolicy, KeptRange,
    LogIncarnation, LogOffset, MessageKind, MessageRef, PastMessage, Position, Seek, Selector,
    SourceId, Step, StorageError,
};

use crate::checkpoint::{CheckpointKind, Checkpointer};
use crate::driver::Driver;
use crate::history::index::Index;
use crate::history::spared::{Spared, Start};
use crate::queue::losses::Place;
use crate::wal::{FrameKind, VisitFrame};

/// How long a read waits for the dispatcher to reach messages that are already acknowledged.
const ROUTING_WAIT: Duration = Duration::from_secs(10);
/// A reader at the end of a busy log collects messages for this long, instead of reading each write.
const TAIL_DELAY: Duration = Duration::from_millis(5);

#[derive(Clone)]
pub(crate) struct EmbeddedHistory {
    pub(super) engine: Arc<Checkpointer>,
    driver: Driver,
    /// Reads continue into the spared messages of this tenant.
    tenant: Option<Arc<str>>,
}

impl EmbeddedHistory {
    pub(crate) fn new(engine: &Arc<Checkpointer>, driver: Driver) -> Self {
        Self { engine: Arc::clone(engine), driver, tenant: None }
    }

    pub(super) fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, HistoryError> + Send + 'static,
    ) -> HistoryFuture<'_, T> {
        let history = self.clone();
        Box::pin(async move { self.driver.run_blocking(move || Ok(work(&history))).await? })
    }

    /// Puts all notes so far into the database. Blocks.
    pub(super) fn save_notes(&self) -> Result<(), HistoryError> {
        Ok(self.engine.write(CheckpointKind::Early)?)
    }

    /// The number and the offsets of the block that contains `offset`.
    pub(super) fn block_at(
        &self,
        offset: LogOffset,
    ) -> Result<(u64, Range<LogOffset>), HistoryError> {
        let find =
            |index: &Index| index.blocks_from(offset).next().map(|(number, at, _)| (number, at));
        let block = self.engine.recorder.read(find)?;
        block.filter(|(_, offsets)| offsets.contains(&offset)).ok_or(HistoryError::Gone)
    }

    fn spared<T>(&self, read: impl FnOnce(&Spared, &str) -> Option<T>) -> Option<T> {
        let tenant = self.tenant.as_deref()?;
        self.engine.saver.sparing.read(|spared| read(spared, tenant))?
    }

    /// The offsets around `offset` that one step can read: a block, or some spared messages.
    fn stretch_at(&self, offset: LogOffset) -> Result<Range<LogOffset>, HistoryError> {
        self.block_at(offset).map(|(_, offsets)| offsets).or_else(|error| {
            self.spared(|spared, tenant| Some(spared.at(tenant, offset)?.0)).ok_or(error)
        })
    }

    /// Where reads can begin.
    fn start(&self) -> Result<Start, HistoryError> {
        let visible = self.engine.recorder.read(Index::visible)?;
        let own = self.tenant.as_ref().and_then(|it| self.engine.saver.sparing.start_of(it));
        let own = own.filter(|own| own.offset < visible.start);
        Ok(own.unwrap_or(Start { offset: visible.start, since_ms: visible.since_ms }))
    }

    /// Visits the frames in a part of one block.
    pub(super) fn scan(
        &self,
        part: Range<LogOffset>,
        visit: VisitFrame<'_>,
    ) -> Result<(), HistoryError> {
        let Checkpointer { wal, recorder, .. } = &*self.engine;
        let scanned = wal.scan_past(part.clone(), visit);
        // A scan skips a segment that has been removed, and fails in one whose file was reused.
        let (_, block) = self.block_at(part.start)?;
        let Err(StorageError::Damaged(_)) = scanned else { return Ok(scanned.map(drop)?) };
        // Only a scan from the block's start can tell damage from a cursor inside a frame.
        let checked = wal.scan_past(block.clone(), &mut |_, _, _, _| Ok(true));
        if let Err(StorageError::Damaged(problem)) = checked {
            tracing::warn!(problem, "discarding the message history up to a damaged part");
            recorder.update(|index| index.trim(block.end, 0, u64::MAX));
        }
        Err(HistoryError::Gone)
    }

    /// Reads the messages in a part of one stretch. The step leads to the end of that part.
    fn step(
        &self,
        part: Range<Place>,
        oldest_ms: u64,
        select: &Selector,
    ) -> Result<Step, HistoryError> {
        let (policy, incarnation) = (self.policy(), self.engine.wal.incarnation());
        let offsets = part.start.0..frames_before(part.end);
        let duplicates = self.engine.recorder.read(|index| index.duplicates_in(&offsets))?;
        let mut step = self.last_step(part.end);
        let add = |step: &mut Step,
                   offset: LogOffset,
                   indices: &mut dyn Iterator<Item = u32>,
                   batch: Arc<Batch>| {
            for (at, (index, view)) in indices.zip(batch.views()).enumerate() {
                let is_visible = part.contains(&(offset, index))
                    && view.kind != MessageKind::Release
                    && batch.received_at_ms() >= oldest_ms
                    && !duplicates.contains(&(offset, index))
                    && !policy.hides(&batch, &view);
                step.scanned += u64::from(is_visible);
                if is_visible && select(&batch, &view) {
                    let id = SourceId {
                        incarnation,
                        position: Position { partition: 0, offset },
                        index,
                    };
                    let message = MessageRef::new(Arc::clone(&batch), at);
                    step.messages.push(PastMessage { id, message });
                }
            }
        };
        let scanned = self.block_at(offsets.start).and_then(|_| {
            self.scan(offsets.clone(), &mut |offset, kind, _, body| {
                if kind == FrameKind::Publishes {
                    add(&mut step, offset, &mut (0..), Arc::new(Batch::parse(body)?));
                }
                Ok(true)
            })
        });
        let (Err(HistoryError::Gone), Some(tenant)) = (&scanned, &self.tenant) else {
            return scanned.map(|()| step);
        };
        let frames = self.engine.saver.sparing.frames_at(tenant, offsets.start)?;
        let mut step = self.last_step(part.end);
        for (offset, indices, batch) in frames.ok_or(HistoryError::Gone)? {
            add(&mut step, offset, &mut indices.into_iter(), batch);
        }
        Ok(step)
    }

    fn last_step(&self, place: Place) -> Step {
        Step { messages: Vec::new(), next: self.cursor(place), scanned: 0, is_last: true }
    }

    fn cursor(&self, place: Place) -> Cursor {
        Cursor::new(self.engine.wal.incarnation(), vec![place])
    }

    fn place(&self, cursor: &Cursor) -> Result<Place, HistoryError> {
        match cursor.places() {
            [place] if self.is_own(cursor.incarnation()) => Ok(*place),
            _ => Err(HistoryError::Gone),
        }
    }

    fn is_own(&self, log: LogIncarnation) -> bool {
        log == self.engine.wal.incarnation()
    }

    fn oldest_ms(&self) -> u64 {
        let policy = self.policy();
        policy.oldest_ms(policy.now_ms())
    }

    /// Waits for the dispatcher. Returns `place`, or the end of the log if that is lower.
    async fn readable_up_to(&self, place: Place) -> Result<Place, StorageError> {
        let Checkpointer { wal, recorder, .. } = &*self.engine;
        let routed = recorder.wait_routed(frames_before(place).min(wal.end()));
        let late = |_| StorageError::Unavailable("routing is too far behind".into());
        tokio::time::timeout(ROUTING_WAIT, routed).await.map_err(late)?;
        Ok(place.min((recorder.routed(), 0)))
    }

    fn first_since(&self, time_ms: u64) -> Result<Cursor, HistoryError> {
        loop {
            let (start, first_block) =
                (self.start()?.offset, self.engine.recorder.read(Index::start)?);
            let spared = self.spared(|spared, tenant| spared.first_since(tenant, time_ms));
            if let Some(part) = spared.filter(|part| part.start.offset >= start) {
                match self.first_in(part.start.offset..part.end, time_ms) {
                    Err(HistoryError::Gone) if self.start()?.offset > start => continue,
                    found => return found,
                }
            }
            let part = self.engine.recorder.read(|index| {
                let mut blocks = index.blocks_from(start).filter(|(_, at, _)| at.start >= start);
                let found = blocks.find(|(.., block)| block.newest_ms >= time_ms);
                found.map_or(index.header().end..index.header().end, |(_, offsets, _)| offsets)
            })?;
            // A block may have been spared since the search among the spared messages.
            if self.tenant.is_some() && self.engine.recorder.read(Index::start)? != first_block {
                continue;
            }
            let mut first = part.end;
            if part.is_empty() {
                return Ok(self.cursor((first, 0)));
            }
            let scanned = self.scan(part.clone(), &mut |offset, kind, _, body| {
                if kind == FrameKind::Publishes && Batch::parse(body)?.received_at_ms() >= time_ms {
                    first = offset;
                }
                Ok(first == part.end)
            });
            // If the block has expired meanwhile, the answer is in a later one.
            if self.block_at(part.start).is_ok() {
                return scanned.map(|()| self.cursor((first, 0)));
            }
        }
    }

    /// Searches the spared messages of one part, which are all in its last block.
    fn first_in(&self, offsets: Range<LogOffset>, time_ms: u64) -> Result<Cursor, HistoryError> {
        let tenant = self.tenant.as_deref().unwrap_or_default();
        let frames = self.engine.saver.sparing.frames_at(tenant, offsets.start)?;
        let mut frames = frames.ok_or(HistoryError::Gone)?.into_iter();
        let first = frames.find(|(.., batch)| batch.received_at_ms() >= time_ms);
        Ok(self.cursor((first.map_or(offsets.end, |(offset, ..)| offset), 0)))
    }
}

/// The frames that start below the result contain all messages before this place.
fn frames_before((offset, index): Place) -> LogOffset {
    if index == 0 { offset } else { offset.next() }
}

impl History for EmbeddedHistory {
    fn policy(&self) -> Arc<HistoryPolicy> {
        self.engine.recorder.policy().unwrap_or_default()
    }

    fn set_policy(&self, policy: HistoryPolicy) {
        let is_change = policy.enabled != self.engine.recorder.is_on();
        self.engine.recorder.set_policy(policy, &self.engine.wal);
        if is_change {
            self.engine.checkpoint_trigger.request_now();
        }
    }

    fn prepare(&self) -> HistoryFuture<'_, ()> {
        Box::pin(async {
            if !self.engine.recorder.is_new() {
                return Ok(());
            }
            self.readable_up_to((self.engine.wal.end(), 0)).await?;
            let save = self.blocking(|history| {
                // The first checkpoint copies the base, and the second records that.
                history.save_notes()?;
                history.save_notes()?;
                Ok(history.engine.database.sync()?)
            });
            save.await
        })
    }

    fn kept(&self) -> HistoryFuture<'_, KeptRange> {
        let oldest_ms = self.oldest_ms();
        let kept = self.start().and_then(|start| {
            let spared = self.engine.saver.sparing.read(Spared::bytes).unwrap_or(0);
            let bytes = Some(self.engine.recorder.read(Index::visible)?.bytes + spared);
            Ok(KeptRange { since_ms: start.since_ms.max(oldest_ms), bytes })
        });
        Box::pin(std::future::ready(kept))
    }

    fn for_filter(&self, filter: &str) -> Option<Arc<dyn History>> {
        let tenants = &self.engine.saver.sparing.tenants;
        let tenant = tenants.tenant_of_topics(filter).filter(|_| tenants.has_tenants())?;
        Some(Arc::new(Self { tenant: Some(tenant.into()), ..self.clone() }))
    }

    fn seek(&self, to: Seek) -> HistoryFuture<'_, Cursor> {
        self.blocking(move |history| match to {
            Seek::Oldest => history.first_since(history.oldest_ms()),
            Seek::Time(time_ms) => history.first_since(time_ms.max(history.oldest_ms())),
            Seek::End => {
                history.engine.recorder.read(|index| history.cursor((index.header().end, 0)))
            }
        })
    }

    fn read<'a>(
        &'a self,
        from: &'a Cursor,
        until: Option<&'a Cursor>,
        select: &'a Selector,
    ) -> HistoryFuture<'a, Step> {
        Box::pin(async move {
            self.engine.recorder.read(|_| ())?;
            let from = self.place(from)?;
            let end = match until {
                Some(until) => self.readable_up_to(self.place(until)?).await?,
                None => (self.engine.recorder.routed(), 0),
            };
            if from >= end {
                return Ok(self.last_step(from));
            }
            let (to, select) = (end.min((self.stretch_at(from.0)?.end, 0)), Arc::clone(select));
            // The age limit does not apply: a cursor either gets every message, or `Gone`.
            let step = self.blocking(move |history| history.step(from..to, 0, &select)).await?;
            Ok(Step { is_last: to == end, ..step })
        })
    }

    fn read_back<'a>(
        &'a self,
        from: &'a Cursor,
        until: Option<&'a Cursor>,
        select: &'a Selector,
    ) -> HistoryFuture<'a, Step> {
        Box::pin(async move {
            let start = (self.start()?.offset, 0);
            let end = until.map_or(Ok(start), |until| self.place(until))?.max(start);
            let (from, select) =
                (self.readable_up_to(self.place(from)?).await?, Arc::clone(select));
            if from <= end {
                return Ok(self.last_step(from));
            }
            let step = self.blocking(move |history| {
                let to = end.max((history.stretch_at(frames_before(from) - 1)?.start, 0));
                let mut step = history.step(to..from, history.oldest_ms(), &select)?;
                step.messages.reverse();
                Ok(Step { next: history.cursor(to), is_last: to == end, ..step })
            });
            match step.await {
                Err(HistoryError::Gone) => Ok(self.last_step(from)),
                step => step,
            }
        })
    }

    fn wait<'a>(&'a self, cursor: &'a Cursor) -> BoxFuture<'a, ()> {
        Box::pin(async {
            tokio::time::sleep(TAIL_DELAY).await;
            if let Ok((offset, _)) = self.place(cursor) {
                self.engine.recorder.wait_routed(offset.next()).await;
            }
        })
    }

    fn message(&self, id: SourceId) -> HistoryFuture<'_, Option<PastMessage>> {
        Box::pin(async move {
            let visible = self.engine.recorder.read(Index::visible)?;
            if !self.is_own(id.incarnation) || id.position.offset < visible.start {
                return Err(HistoryError::Gone);
            }
            let end = (id.position.offset, id.index.saturating_add(1));
            if self.readable_up_to(end).await? < end {
                return Ok(None);
            }
            // The ID comes from a request, so it may point into the payload of another message.
            let start = (self.block_at(end.0)?.1.start, 0);
            let all: Selector = Arc::new(|_, _| true);
            let mut step = self.blocking(move |history| history.step(start..end, 0, &all)).await?;
            match step.messages.pop().filter(|last| last.id == id) {
                Some(found) if found.message.batch().received_at_ms() < self.oldest_ms() => {
                    Err(HistoryError::Gone)
                }
                found => Ok(found),
            }
        })
    }
}
