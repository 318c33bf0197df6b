//! Tracks the background work without which Kafka's disk fills up.
//!
//! A check cannot try this work out: initializing transactions, for example, would fence the node
//! that is using them. So the threads that do the work record its outcome here.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_storage::StorageError;
use tokio::time::Instant;

/// Shorter failures are normal while Kafka elects new leaders.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Duty {
    WriteCommits,
    /// Copying rows to the table topics, in transactions.
    WriteTables,
    DeleteRecords,
}

/// The duties that are failing, each with the time from which to report it, and its last error.
#[derive(Debug, Default)]
pub(super) struct Duties(Mutex<BTreeMap<Duty, (Instant, StorageError)>>);

impl Duties {
    pub(super) fn record(&self, duty: Duty, outcome: &Result<(), StorageError>) {
        let mut failing = self.0.lock();
        let earlier = failing.remove(&duty);
        let Err(error) = outcome else { return };
        let report_from = if matches!(error, StorageError::Rejected(_)) {
            Instant::now()
        } else {
            earlier.map_or(Instant::now() + GRACE_PERIOD, |(time, _)| time)
        };
        failing.insert(duty, (report_from, error.clone()));
    }

    /// The duties that Kafka has denied, or that keep failing.
    pub(super) fn failing(&self) -> Vec<(Duty, StorageError)> {
        let failing = self.0.lock();
        let due = failing.iter().filter(|(_, (report_from, _))| *report_from <= Instant::now());
        due.map(|(duty, (_, error))| (*duty, error.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_temporary_error_is_reported_only_while_it_persists() {
        let duties = Duties::default();
        for expected in [0, 0, 1] {
            duties.record(Duty::WriteTables, &Err(StorageError::Unavailable("timeout".into())));
            assert_eq!(duties.failing().len(), expected);
            tokio::time::advance(GRACE_PERIOD / 2).await;
        }
        duties.record(Duty::WriteTables, &Ok(()));
        assert!(duties.failing().is_empty());
    }
}
