//! Tracks the background work without which Kafka's disk fills up.
//!
//! A check cannot try this work out: initializing transactions, for example, would fence the node
//! that is using them. So the threads that do the work record its outcome here.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_cluster_services::Topic;
use sluice_storage::StorageError;
use tokio::time::Instant;

/// A duty that is not tried again within this time has moved to another node.
const FORGET_AFTER: Duration = Duration::from_mins(10);
/// Shorter failures are normal while Kafka elects new leaders.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Duty {
    /// Copying rows to the table topics, in transactions.
    WriteTables,
    DeleteRecords(Topic),
}

#[derive(Debug)]
struct Failure {
    since: Instant,
    last_attempt: Instant,
    /// Whether Kafka has denied the duty, or it has failed again after the grace period.
    is_lasting: bool,
    last_error: StorageError,
}

/// The duties whose last attempt has failed.
#[derive(Debug, Default)]
pub(super) struct Duties(Mutex<BTreeMap<Duty, Failure>>);

impl Duties {
    pub(super) fn record(&self, duty: Duty, outcome: &Result<(), StorageError>) {
        let mut failing = self.0.lock();
        let earlier = failing.remove(&duty);
        let Err(error) = outcome else { return };
        let since = earlier.as_ref().map_or_else(Instant::now, |failure| failure.since);
        let is_lasting = matches!(error, StorageError::Rejected(_))
            || earlier.is_some_and(|failure| failure.is_lasting || since.elapsed() >= GRACE_PERIOD);
        failing.insert(
            duty,
            Failure { since, last_attempt: Instant::now(), is_lasting, last_error: error.clone() },
        );
    }

    /// The duties that Kafka has denied, or that keep failing.
    pub(super) fn failing(&self) -> Vec<(Duty, StorageError)> {
        let mut failing = self.0.lock();
        failing.retain(|_, failure| failure.last_attempt.elapsed() < FORGET_AFTER);
        let lasting = failing.iter().filter(|(_, failure)| failure.is_lasting);
        lasting.map(|(duty, failure)| (*duty, failure.last_error.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_temporary_error_is_not_reported_before_a_retry_fails() {
        let duties = Duties::default();
        for expected in [0, 1] {
            duties.record(Duty::WriteTables, &Err(StorageError::Unavailable("timeout".into())));
            tokio::time::advance(GRACE_PERIOD * 2).await;
            assert_eq!(duties.failing().len(), expected);
        }
    }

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
