//! Applies control records.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sluice_cluster_services::{Layout, LogId, Topic};
use sluice_storage::cluster::Members;
use sluice_storage::{LogIncarnation, LogOffset, RunId};

use super::generations::Generations;
use super::placement::Placement;
use super::spreads::Spreads;
use crate::record::{Body, ControlRecord, Loss, SavedUpTo, StoredCheckpoint, StoredState};

/// A run, and the partition of the downlink that it reads.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize,
)]
pub struct Address {
    run: RunId,
    slot: u32,
}

impl Address {
    pub const fn new(run: RunId, slot: u32) -> Self {
        Self { run, slot }
    }

    pub const fn run(self) -> RunId {
        self.run
    }

    pub(crate) const fn log(self) -> LogId {
        Topic::Downlink.partition(self.slot)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecordedCheckpoint {
    /// The position of its control record.
    pub(crate) recorded: LogOffset,
    pub(crate) stored: StoredCheckpoint,
}

/// A layout that the cluster had before it got more partitions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastLayout {
    pub layout: Layout,
    /// For each queue partition, its last record before it was split.
    pub queue_ends: Vec<LogOffset>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LiveRun {
    slot: u32,
    /// Of its last record that was not transient.
    sequence: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterState {
    incarnation: LogIncarnation,
    layout: Layout,
    /// The last record that was applied.
    position: LogOffset,
    members: Members,
    runs: BTreeMap<RunId, LiveRun>,
    placement: Placement,
    checkpoints: BTreeMap<LogId, Generations<RecordedCheckpoint>>,
    saved: Generations<SavedUpTo>,
    last_settle: LogOffset,
    /// The newest record that a worker has reported, and the position of its report.
    seen: BTreeMap<LogId, (LogOffset, LogOffset)>,
    /// The last loss of each log.
    losses: BTreeMap<LogId, Loss>,
    /// Oldest first. The saved state has them only if there are any.
    #[serde(skip)]
    pub(crate) past_layouts: Vec<PastLayout>,
    /// The same holds for these.
    #[serde(skip)]
    pub(crate) spreads: Arc<Spreads>,
}

impl ClusterState {
    /// A cluster without members, whose workers start with empty states.
    pub(crate) fn new(incarnation: LogIncarnation, layout: Layout, position: LogOffset) -> Self {
        let mut cluster = Self {
            incarnation,
            layout,
            position,
            members: Members::default(),
            runs: BTreeMap::new(),
            placement: Placement::default(),
            checkpoints: BTreeMap::new(),
            saved: Generations::new(SavedUpTo::default()),
            last_settle: LogOffset::ZERO,
            seen: BTreeMap::new(),
            losses: BTreeMap::new(),
            past_layouts: Vec::new(),
            spreads: Arc::default(),
        };
        let empty = StoredCheckpoint {
            position: LogOffset::ZERO,
            control_position: LogOffset::ZERO,
            state: StoredState::Inline(Bytes::new()),
        };
        layout.worked_logs().for_each(|log| cluster.set_first_checkpoint(log, empty.clone()));
        cluster
    }

    /// This cluster with more partitions, and without members.
    pub(crate) fn grown(&self, layout: Layout, first: BTreeMap<LogId, StoredCheckpoint>) -> Self {
        let end = |log| first.get(&log).map_or(LogOffset::ZERO, StoredCheckpoint::position);
        let queue_ends = self.layout.logs(Topic::Queue).map(end).collect();
        let mut grown = Self {
            losses: self.losses.clone(),
            past_layouts: self.past_layouts.clone(),
            spreads: Arc::clone(&self.spreads),
            ..Self::new(self.incarnation, layout, self.position)
        };
        grown.past_layouts.push(PastLayout { layout: self.layout, queue_ends });
        first.into_iter().for_each(|(log, stored)| grown.set_first_checkpoint(log, stored));
        grown
    }

    pub(crate) fn set_first_checkpoint(&mut self, log: LogId, stored: StoredCheckpoint) {
        let first = RecordedCheckpoint { recorded: self.position, stored };
        self.checkpoints.insert(log, Generations::new(first));
    }

    /// Returns whether the record counts. A heartbeat counts if its writer has made progress.
    pub(crate) fn apply(&mut self, position: LogOffset, record: &ControlRecord) -> bool {
        self.position = position;
        let run = record.run;
        let is_admitted = self.admit(record);
        match &record.body {
            Body::Found { .. } => false,
            Body::Messages(body) => !body.is_empty(),
            Body::Join { node, layout, read_to } => {
                *layout == self.layout && self.join(node, run, *read_to)
            }
            // The record with which the writer joined may be among the lost ones.
            Body::Lost(loss) => self.lose(*loss),
            _ if !is_admitted => false,
            Body::Leave => self.end(run, false),
            Body::Fail(other) => self.end(*other, true),
            Body::Ready => {
                self.placement.add(run, self.layout);
                true
            }
            // Of two runs that report each other, one must keep working.
            Body::Relieve(other) => self.placement.is_ready(run) && self.placement.remove(*other),
            Body::Heartbeat { read_to, .. } => self.members.set_read_to(run, *read_to),
            Body::Probe => true,
            Body::Rows(rows) => {
                for share in self.spreads.ended_by(rows) {
                    Arc::make_mut(&mut self.spreads).end(&share, position);
                }
                true
            }
            Body::Spread(spread) => {
                let floor = self.floor();
                Arc::make_mut(&mut self.spreads).apply(spread, position, self.layout.queue, floor)
            }
            Body::Checkpoint(log, stored) => self.add_checkpoint(*log, stored),
            Body::Saved(up_to) => {
                self.saved.set(*up_to);
                true
            }
            Body::Seen(records) => {
                for &(log, record) in records {
                    if record > self.seen(log).0 {
                        self.seen.insert(log, (record, position));
                    }
                }
                true
            }
            Body::Settle { previous } => self.settle(*previous),
        }
    }

    /// Whether the writer is alive, and the record is in order. A record that was in doubt can be
    /// stored behind later ones, which it must not undo.
    fn admit(&mut self, record: &ControlRecord) -> bool {
        let Some(run) = self.runs.get_mut(&record.run) else { return false };
        let is_in_order = record.sequence > run.sequence;
        if is_in_order && !record.body.is_transient() {
            run.sequence = record.sequence;
        }
        is_in_order
    }

    fn join(&mut self, node: &str, run: RunId, read_to: LogOffset) -> bool {
        if let Some(earlier) = self.members.get(node) {
            if earlier.joined > read_to {
                return false;
            }
            self.end(earlier.run, true);
        }
        self.members.join(self.position, node, run);
        let readers = |slot: &u32| self.runs.values().filter(|run| run.slot == *slot).count();
        let slot = (0..self.layout.partitions(Topic::Downlink)).min_by_key(readers).unwrap_or(0);
        self.runs.insert(run, LiveRun { slot, sequence: 0 });
        true
    }

    fn end(&mut self, run: RunId, failed: bool) -> bool {
        self.runs.remove(&run);
        self.placement.remove(run);
        self.members.end(self.position, run, failed)
    }

    /// Each loss counts once, so that restarted nodes do not end each other's runs again.
    fn lose(&mut self, loss: Loss) -> bool {
        if self.may_be_lost(loss.log, loss.position) {
            return false;
        }
        self.losses.insert(loss.log, loss);
        let affected = self.members.alive().filter(|(_, member)| member.joined <= loss.seen_by);
        for run in affected.map(|(_, member)| member.run).collect::<Vec<_>>() {
            self.end(run, true);
        }
        true
    }

    fn add_checkpoint(&mut self, log: LogId, stored: &StoredCheckpoint) -> bool {
        let Some(checkpoints) = self.checkpoints.get_mut(&log) else { return false };
        if stored.is_behind(&checkpoints.newest().stored) {
            return false;
        }
        checkpoints.set(RecordedCheckpoint { recorded: self.position, stored: stored.clone() });
        true
    }

    fn settle(&mut self, previous: LogOffset) -> bool {
        if previous != self.last_settle {
            return false;
        }
        self.last_settle = self.position;
        self.checkpoints.values_mut().for_each(Generations::settle);
        self.saved.settle();
        self.members.forget_departed(previous);
        true
    }

    pub(crate) fn incarnation(&self) -> LogIncarnation {
        self.incarnation
    }

    pub(crate) fn layout(&self) -> Layout {
        self.layout
    }

    pub(crate) fn position(&self) -> LogOffset {
        self.position
    }

    pub(crate) fn members(&self) -> &Members {
        &self.members
    }

    pub(crate) fn placement(&self) -> &Placement {
        &self.placement
    }

    /// `None` unless the run is alive.
    pub(crate) fn address_of(&self, run: RunId) -> Option<Address> {
        self.runs.get(&run).map(|live| Address::new(run, live.slot))
    }

    pub(crate) fn addresses(&self) -> impl Iterator<Item = Address> {
        self.runs.iter().map(|(run, live)| Address::new(*run, live.slot))
    }

    pub(crate) fn checkpoints(&self, log: LogId) -> Option<&Generations<RecordedCheckpoint>> {
        self.checkpoints.get(&log)
    }

    /// The lowest control position from which a dispatcher can start.
    pub(crate) fn floor(&self) -> LogOffset {
        let dispatchers = self.checkpoints.iter().filter(|(log, _)| log.topic != Topic::Queue);
        let positions = dispatchers.map(|(_, saved)| saved.newest().stored.control_position);
        positions.min().unwrap_or_default()
    }

    pub(crate) fn saved(&self) -> &Generations<SavedUpTo> {
        &self.saved
    }

    pub(crate) fn last_settle(&self) -> LogOffset {
        self.last_settle
    }

    pub(crate) fn seen(&self, log: LogId) -> (LogOffset, LogOffset) {
        self.seen.get(&log).copied().unwrap_or_default()
    }

    pub(crate) fn losses(&self) -> impl Iterator<Item = &Loss> {
        self.losses.values()
    }

    /// Whether the position is at or below that of a record that is known to be lost.
    pub(crate) fn may_be_lost(&self, log: LogId, position: LogOffset) -> bool {
        self.losses.get(&log).is_some_and(|loss| position <= loss.position)
    }
}
