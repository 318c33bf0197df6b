//! The interface between the dispatcher and the output of its engine.

use std::ops::Range;
use std::sync::Arc;

use sluice_storage::{Batch, DecisionKey, LogBatch, LogConsumer, LogOffset, Position};

use super::cluster::ClusterOutput;
use super::local::LocalOutput;
use super::picks::Picks;
use crate::addressed::decisions::Decisions;
use crate::matching::copies::MatchedCopies;

/// Stores or sends the copies that matching has found.
pub(crate) enum Output {
    Local(LocalOutput),
    Cluster(ClusterOutput),
}

impl Output {
    /// Takes over work from other nodes. Call this before matching the batch. Returns the messages
    /// for which this node has to pick group members now.
    pub(crate) async fn take_over(
        &mut self,
        batch: &LogBatch,
        decisions: &mut Decisions,
    ) -> Vec<(DecisionKey, Arc<Batch>)> {
        match self {
            Self::Local(_) => Vec::new(),
            Self::Cluster(output) => output.take_over(batch, decisions).await,
        }
    }

    /// Delivers a range of the batch: the copies for matching subscriptions, and the addressed
    /// copies, whose log records already name their queues. A copy is stored in the session's queue
    /// before it is sent (DEV-1).
    ///
    /// The caller must pass `picks` to [`Self::append_picks`] before it calls
    /// [`Self::mark_routed`] or [`Self::commit`].
    pub(crate) async fn deliver(
        &mut self,
        batch: &Arc<LogBatch>,
        range: Range<usize>,
        matches: &Arc<MatchedCopies>,
        decisions: &mut Decisions,
        picks: &mut Picks,
    ) {
        match self {
            Self::Local(output) => output.deliver(batch, range, matches, decisions, picks).await,
            Self::Cluster(output) => output.deliver(batch, range, matches, decisions, picks).await,
        }
    }

    /// Appends the picks to the log, and waits until they are stored.
    pub(crate) async fn append_picks(&mut self, picks: Picks, decisions: &mut Decisions) {
        match self {
            Self::Local(output) => output.append_picks(picks, decisions).await,
            Self::Cluster(output) => output.append_picks(picks, decisions).await,
        }
    }

    /// Tells the waiting tasks that everything below `offset` is routed.
    pub(crate) fn mark_routed(&self, offset: LogOffset) {
        match self {
            Self::Local(output) => output.mark_routed(offset),
            Self::Cluster(output) => output.mark_routed(offset),
        }
    }

    /// Commits as much as is stored safely. `end` is the dispatcher's position, or `None` if a
    /// restart must not resume there. `encode_state` returns the state at that position.
    pub(crate) fn commit(
        &mut self,
        consumer: &mut dyn LogConsumer,
        end: Option<Position>,
        mut encode_state: impl FnMut() -> Vec<u8>,
    ) {
        match (self, end) {
            (Self::Local(_), Some(end)) => consumer.commit(end, &mut encode_state),
            (Self::Local(_), None) => {}
            (Self::Cluster(output), _) => output.commit(consumer, end, encode_state),
        }
    }
}
