//! Applies the queue log again, from before a message until its copies have left their queues.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use sluice_cluster_control::{Control, StoredCheckpoint};
use sluice_cluster_queues::{Queues, Tracer};
use sluice_cluster_services::{Layout, LogId, RecordNumber};
use sluice_storage::facts::{GroupFate, QueueFate};
use sluice_storage::{HistoryError, QueueKey};
use tokio::sync::Mutex;

use crate::index::Index;
use crate::origin::Origin;
use crate::scan::{Scans, in_time};

type Names = BTreeSet<Box<str>>;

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
        origin: &Origin,
        queues: &[QueueKey],
    ) -> Result<Vec<QueueFate>, HistoryError> {
        let mut fates = BTreeMap::new();
        for (log, names) in self.by_log(queues) {
            let _turn = self.turn.lock().await;
            let tracer = self.trace(origin, log, names.clone(), false).await?;
            for name in names {
                let fate = in_time(log, tracer.fate_in_queue(&name)).await?;
                fates.insert(name, fate);
            }
        }
        Ok(queues.iter().map(|queue| fates[queue.name()].clone()).collect())
    }

    pub(crate) async fn in_groups(
        &self,
        origin: &Origin,
        groups: &[QueueKey],
    ) -> Result<Vec<GroupFate>, HistoryError> {
        let mut fates = BTreeMap::new();
        for (log, names) in self.by_log(groups) {
            let _turn = self.turn.lock().await;
            let tracer = self.trace(origin, log, names.clone(), true).await?;
            fates.extend(names.iter().map(|name| (name.clone(), tracer.fate_in_group(name))));
        }
        Ok(groups.iter().map(|group| fates[group.name()].clone()).collect())
    }

    fn by_log(&self, queues: &[QueueKey]) -> BTreeMap<LogId, Names> {
        let mut names = BTreeMap::<_, Names>::new();
        for queue in queues {
            let log = self.control.layout().queue_log(queue);
            names.entry(log).or_default().insert(queue.name().into());
        }
        names
    }

    /// Starts in the log that had the queues of `current` at the bookmark, and follows its splits.
    async fn trace(
        &self,
        origin: &Origin,
        current: LogId,
        names: Names,
        is_for_groups: bool,
    ) -> Result<Tracer, HistoryError> {
        let past = self.control.past_layouts().into_iter();
        let past: Vec<_> = past.skip_while(|it| !origin.bookmark.has_layout(it.layout)).collect();
        let layout = |step: usize| past.get(step).map_or(self.control.layout(), |it| it.layout);
        let mut log = layout(0).parent_of(current);
        let mut earlier = self.checkpoints(layout(0), log).await?;
        let before = origin.bookmark.position(log);
        let mut later = earlier.split_off(earlier.partition_point(|it| it.position() <= before));
        let (mut next, state) = self.load_last(log, &earlier).await?;
        let mut tracer = Tracer::new(&self.queues, &state, origin.source, names, is_for_groups)?;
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
