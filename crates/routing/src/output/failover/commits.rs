//! In a cluster, delays each commit of the dispatcher until Redis, which holds the DEVICE queues,
//! can no longer lose the messages that the commit covers.
//!
//! After a restart, the log is routed again from the last commit. A position may therefore be
//! committed only when all messages below it are durably stored in their queues.

use std::collections::VecDeque;
use std::time::Duration;

use sluice_storage::{LogOffset, Position};
use tokio::time::Instant;

/// The minimum time between snapshots of the dispatcher's state. A longer interval means more
/// messages to route again after a restart.
const SNAPSHOT_INTERVAL: Duration = Duration::from_millis(250);
/// The limit for pending commits. At the limit, a new commit replaces the last one in the list. The
/// oldest commits are kept, because they become safe first.
const MAX_PENDING: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct PendingCommits {
    pending: VecDeque<PendingCommit>,
    last_snapshot: Option<Instant>,
}

#[derive(Debug)]
struct PendingCommit {
    position: Position,
    state: Vec<u8>,
    /// When all messages below the position were first known to be stored. `None` until then.
    stored_at: Option<Instant>,
}

impl PendingCommits {
    /// Registers a commit: everything below `position` has been routed, and `state` is the
    /// dispatcher's state at that position. Does nothing if the last snapshot is too recent.
    pub(crate) fn routed(&mut self, position: Position, state: impl FnOnce() -> Vec<u8>) {
        if self.last_snapshot.is_some_and(|time| time.elapsed() < SNAPSHOT_INTERVAL) {
            return;
        }
        self.last_snapshot = Some(Instant::now());
        if self.pending.len() == MAX_PENDING {
            self.pending.pop_back();
        }
        self.pending.push_back(PendingCommit { position, state: state(), stored_at: None });
    }

    /// Removes all commits that are safe, and returns the newest of them. All messages below
    /// `stored_below` are stored, and anything stored before `durable_before` can no longer be
    /// lost. If `durable_before` is `None`, no commit is safe.
    pub(crate) fn take_safe(
        &mut self,
        stored_below: LogOffset,
        durable_before: Option<Instant>,
    ) -> Option<(Position, Vec<u8>)> {
        let now = Instant::now();
        let stored =
            self.pending.iter_mut().take_while(|commit| commit.position.offset <= stored_below);
        for commit in stored {
            commit.stored_at.get_or_insert(now);
        }
        let durable_before = durable_before?;
        let is_safe =
            |commit: &PendingCommit| commit.stored_at.is_some_and(|time| time <= durable_before);
        let count = self.pending.iter().take_while(|commit| is_safe(commit)).count();
        let newest = self.pending.drain(..count).next_back()?;
        Some((newest.position, newest.state))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::at;

    #[tokio::test(start_paused = true)]
    async fn a_commit_waits_until_its_messages_are_stored_durably() {
        let mut commits = PendingCommits::default();
        commits.routed(at(10), || vec![1]);
        commits.routed(at(20), || unreachable!("too early for another snapshot"));
        tokio::time::advance(SNAPSHOT_INTERVAL).await;
        commits.routed(at(30), || vec![3]);
        let stored = Instant::now();
        assert_eq!(commits.take_safe(LogOffset::new(9), Some(stored)), None);
        assert_eq!(
            commits.take_safe(LogOffset::new(10), None),
            None,
            "no commit is safe while Redis may still lose the messages"
        );
        assert_eq!(
            commits.take_safe(LogOffset::new(10), stored.checked_sub(SNAPSHOT_INTERVAL)),
            None
        );
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(commits.take_safe(LogOffset::new(40), Some(stored)), Some((at(10), vec![1])));
        assert_eq!(
            commits.take_safe(LogOffset::new(40), Some(Instant::now())),
            Some((at(30), vec![3]))
        );
    }

    /// INV-5.
    #[tokio::test(start_paused = true)]
    async fn pending_commits_are_bounded_and_the_oldest_stays() {
        let mut commits = PendingCommits::default();
        for offset in 1..1000 {
            commits.routed(at(offset), Vec::new);
            tokio::time::advance(SNAPSHOT_INTERVAL).await;
        }
        assert_eq!(commits.pending.len(), MAX_PENDING);
        assert_eq!(
            commits.take_safe(LogOffset::new(1), Some(Instant::now())),
            Some((at(1), Vec::new()))
        );
        assert_eq!(
            commits.take_safe(LogOffset::new(999), Some(Instant::now())),
            Some((at(999), Vec::new()))
        );
    }
}
