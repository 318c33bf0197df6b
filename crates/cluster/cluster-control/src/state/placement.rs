//! Spreads the partitions over the runs that are ready to work.
//!
//! The runs differ by at most one in their number of queue partitions, of dispatchers, and of both
//! together. A partition moves only to reach this balance.
//!
//! Every node computes the placement itself, so a change of the result changes the data format.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sluice_cluster_services::{Layout, LogId, Topic};
use sluice_storage::RunId;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Placement {
    /// The partitions of each ready run.
    runs: BTreeMap<RunId, Vec<LogId>>,
}

impl Placement {
    pub(crate) fn ready(&self) -> impl Iterator<Item = RunId> {
        self.runs.keys().copied()
    }

    pub(crate) fn is_ready(&self, run: RunId) -> bool {
        self.runs.contains_key(&run)
    }

    pub(crate) fn workers(&self) -> impl Iterator<Item = (LogId, RunId)> {
        self.runs.iter().flat_map(|(run, logs)| logs.iter().map(|log| (*log, *run)))
    }

    pub(super) fn add(&mut self, run: RunId, layout: Layout) {
        let unplaced = layout.worked_logs().filter(|_| self.runs.is_empty()).collect();
        self.runs.entry(run).or_insert(unplaced);
        self.balance();
    }

    /// Returns `false` if the run was not ready.
    pub(super) fn remove(&mut self, run: RunId) -> bool {
        let Some(logs) = self.runs.remove(&run) else { return false };
        logs.into_iter().for_each(|log| self.place(log));
        self.balance();
        true
    }

    fn place(&mut self, log: LogId) {
        if let Some(logs) = self.runs.values_mut().min_by_key(|logs| load(logs, is_queue(log))) {
            logs.push(log);
        }
    }

    fn balance(&mut self) {
        while let Some(log) = self.take_surplus(true).or_else(|| self.take_surplus(false)) {
            self.place(log);
        }
    }

    /// Takes a partition of one kind from the busiest run, if moving it improves the balance.
    fn take_surplus(&mut self, queues: bool) -> Option<LogId> {
        let (of_kind, total) = self.runs.values().map(|logs| load(logs, queues)).min()?;
        let busiest = self.runs.values_mut().max_by_key(|logs| load(logs, queues))?;
        let index = busiest.iter().rposition(|log| is_queue(*log) == queues)?;
        (load(busiest, queues) > (of_kind + 1, total + 1)).then(|| busiest.remove(index))
    }
}

fn is_queue(log: LogId) -> bool {
    log.topic == Topic::Queue
}

/// The number of partitions of one kind, and of both.
fn load(logs: &[LogId], queues: bool) -> (usize, usize) {
    (logs.iter().filter(|log| is_queue(**log) == queues).count(), logs.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_balanced(placement: &Placement, layout: Layout) {
        let placed: BTreeMap<_, _> = placement.workers().collect();
        assert_eq!(placed.len(), layout.worked_logs().count());
        let measures: [fn(&[LogId]) -> usize; 3] =
            [|logs| load(logs, true).0, |logs| load(logs, false).0, <[_]>::len];
        for measure in measures {
            let counts = || placement.runs.values().map(|logs| measure(logs));
            assert!(counts().max().unwrap() - counts().min().unwrap() <= 1, "{placement:?}");
        }
    }

    #[test]
    fn partitions_stay_balanced_and_few_move() {
        for (publish, queue) in [(1, 1), (2, 2), (1, 12), (12, 12), (30, 7)] {
            let (layout, mut placement) = (Layout { publish, queue }, Placement::default());
            let share = |runs| layout.worked_logs().count().div_ceil(runs);
            for step in 0..61 {
                let before: BTreeMap<_, _> = placement.workers().collect();
                if step < 31 {
                    placement.add(RunId::new(step * 7 % 31), layout);
                } else {
                    assert!(placement.remove(RunId::new(step * 11 % 31)));
                }
                assert_balanced(&placement, layout);
                let moved = placement.workers().filter(|(log, run)| before.get(log) != Some(run));
                assert!(moved.count() <= share(placement.runs.len()) + 2, "step {step}");
            }
        }
    }
}
