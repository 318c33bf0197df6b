//! Applies the queue log again, from before some messages until their copies have left their queues.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use sluice_cluster_control::{Control, StoredCheckpoint};
use sluice_cluster_queues::{CopyName, Queues, Tracer};
use sluice_cluster_services::{Layout, LogId, RecordNumber};
use sluice_mqtt::{ClientId, TopicFilter};
use sluice_storage::facts::{Gap, GroupFate, QueueFate};
use sluice_storage::{HistoryError, QueueKey};
use tokio::sync::Mutex;

use crate::index::Index;
use crate::origin::Origin;
use crate::scan::{Scans, in_time};

/// Copies, each with its index in the question and its origin.
type Wanted<'a> = BTreeMap<CopyName, (usize, &'a Origin)>;

const UNKNOWN: QueueFate = QueueFate::Unknown(Gap::NotRecorded);

pub(crate) struct Fates {
    control: Control,
    queues: Queues,
    scans: Arc<Scans>,
    index: Arc<Index>,
    /// A tracer has the whole state of a partition in memory, so a node runs one at a time.
    turn: Mutex<()>,
}

impl Fates {
    pub(crate) fn new(
        control: &Control,
        queues: &Queues,
        scans: &Arc<Scans>,
        index: &Arc<Index>,
    ) -> Self {
        Self {
            control: control.clone(),
            queues: queues.clone(),
            scans: Arc::clone(scans),
            index: Arc::clone(index),
            turn: Mutex::new(()),
        }
    }

    pub(crate) async fn in_queues(
        &self,
        copies: &[(Origin, QueueKey)],
    ) -> Result<Vec<QueueFate>, HistoryError> {
        let mut fates = vec![UNKNOWN; copies.len()];
        for (log, wanted) in self.by_log(copies) {
            let _turn = self.turn.lock().await;
            let tracer = self.trace(log, &wanted, false).await?;
            let found = in_time(log, tracer.fates_in_queues()).await?;
            wanted.values().zip(found).for_each(|((at, _), fate)| fates[*at] = fate);
        }
        Ok(fates)
    }

    /// Each copy is named by its origin, its publisher and its group.
    pub(crate) async fn in_groups(
        &self,
        copies: Vec<(Origin, ClientId, Arc<str>)>,
    ) -> Result<Vec<GroupFate>, HistoryError> {
        let spreads = self.control.spreads();
        let copies = &Vec::from_iter(copies.into_iter().map(|(origin, publisher, group)| {
            let target = |group| spreads.target(&group, &publisher, origin.control);
            let queue = QueueKey::DeviceGroup(TopicFilter::new(&group).map_or(group, target));
            (origin, queue)
        }));
        let mut fates = vec![GroupFate::Unassigned(UNKNOWN); copies.len()];
        for (log, wanted) in self.by_log(copies) {
            let _turn = self.turn.lock().await;
            let found = self.trace(log, &wanted, true).await?.fates_in_groups();
            wanted.values().zip(found).for_each(|((at, _), fate)| fates[*at] = fate);
        }
        Ok(fates)
    }

    fn by_log<'a>(&self, copies: &'a [(Origin, QueueKey)]) -> BTreeMap<LogId, Wanted<'a>> {
        let (layout, mut wanted) = (self.control.layout(), BTreeMap::<_, Wanted<'a>>::new());
        for (at, (origin, queue)) in copies.iter().enumerate() {
            let name = (origin.source, queue.name().into());
            wanted.entry(layout.queue_log(queue)).or_default().insert(name, (at, origin));
        }
        wanted
    }

    /// Starts in the log that had the queues of `current` at the first bookmark, and follows its
    /// splits.
    async fn trace(
        &self,
        current: LogId,
        wanted: &Wanted<'_>,
        is_for_groups: bool,
    ) -> Result<Tracer, HistoryError> {
        let bookmarks = Vec::from_iter(wanted.values().map(|(_, origin)| &*origin.bookmark));
        let is_used = |layout| bookmarks.iter().any(|it| it.has_layout(layout));
        let past = self.control.past_layouts().into_iter();
        let past: Vec<_> = past.skip_while(|it| !is_used(it.layout)).collect();
        let layout = |step: usize| past.get(step).map_or(self.control.layout(), |it| it.layout);
        let mut log = layout(0).parent_of(current);
        let mut earlier = self.checkpoints(layout(0), log).await?;
        let before = bookmarks.iter().map(|it| it.position(log)).min().unwrap_or_default();
        let mut later = earlier.split_off(earlier.partition_point(|it| it.position() <= before));
        let (mut next, state) = self.load_last(log, &earlier).await?;
        let names = wanted.keys().cloned().collect();
        let mut tracer = Tracer::new(&self.queues, &state, names, is_for_groups)?;
        drop(state);
        for (step, past) in (1..).zip(&past) {
            let last = past.queue_ends[log.partition as usize];
            let end = RecordNumber::at(last).next();
            self.follow(&mut tracer, log, next..end, &later).await?;
            if tracer.is_finished() {
                return Ok(tracer);
            }
            let child = layout(step).parent_of(current);
            tracer.split(log, last, layout(step), child);
            (log, next) = (child, if child == log { end } else { RecordNumber::FIRST });
            later = self.checkpoints(layout(step), log).await?;
        }
        let end = self.scans.bounds(log).await?.end;
        self.follow(&mut tracer, log, next..end, &later).await?;
        Ok(tracer)
    }

    /// Applies these records until the tracer is finished. `later` are checkpoints among them.
    async fn follow(
        &self,
        tracer: &mut Tracer,
        log: LogId,
        Range { start: mut next, end }: Range<RecordNumber>,
        mut later: &[StoredCheckpoint],
    ) -> Result<(), HistoryError> {
        loop {
            let mut scan = self.scans.open(log, next..later.first().map_or(end, after)).await;
            while !tracer.is_finished()
                && let Some(record) = scan.next().await?
            {
                tracer.apply(&record)?;
            }
            drop(scan);
            if tracer.is_finished() || later.is_empty() {
                return Ok(());
            }
            let reached = self.skip(tracer, log, later).await?;
            (next, later) = (after(&later[reached]), &later[reached + 1..]);
        }
    }

    /// A copy can wait for days. This takes the tracer from the first of these checkpoints to the
    /// last one before which nothing happens to its copies, and returns the index of that one.
    async fn skip(
        &self,
        tracer: &mut Tracer,
        log: LogId,
        checkpoints: &[StoredCheckpoint],
    ) -> Result<usize, HistoryError> {
        let (mut reached, mut too_late) = (0, checkpoints.len());
        let mut probe = too_late - 1;
        while probe > reached && tracer.has_all() {
            match self.load(log, &checkpoints[probe]).await? {
                Some(state) if tracer.skip_to(&state)? => reached = probe,
                Some(_) | None => too_late = probe,
            }
            probe = usize::midpoint(reached, too_late);
        }
        Ok(reached)
    }

    /// Those from the time of one layout, in ascending order.
    async fn checkpoints(
        &self,
        layout: Layout,
        log: LogId,
    ) -> Result<Vec<StoredCheckpoint>, HistoryError> {
        let bookmarks = self.index.bookmarks().await?;
        let bookmarks = bookmarks.iter().filter(|it| it.has_layout(layout));
        let mut all: Vec<_> = bookmarks.map(|it| it.checkpoints[&log].clone()).collect();
        all.sort_by_key(StoredCheckpoint::position);
        all.dedup_by_key(|it| it.position());
        Ok(all)
    }

    /// The state of the last checkpoint that still exists, and the record that follows it.
    async fn load_last(
        &self,
        log: LogId,
        checkpoints: &[StoredCheckpoint],
    ) -> Result<(RecordNumber, Bytes), HistoryError> {
        for checkpoint in checkpoints.iter().rev() {
            if let Some(state) = self.load(log, checkpoint).await? {
                return Ok((after(checkpoint), state));
            }
        }
        Err(HistoryError::Gone)
    }

    /// A node that is behind the control log can bookmark a checkpoint that is already deleted.
    async fn load(
        &self,
        log: LogId,
        checkpoint: &StoredCheckpoint,
    ) -> Result<Option<Bytes>, HistoryError> {
        Ok(in_time(log, self.control.load_old_state(log, checkpoint)).await?)
    }
}

fn after(checkpoint: &StoredCheckpoint) -> RecordNumber {
    RecordNumber::at(checkpoint.position()).next()
}
