//! Sends the copies that bypass the durable queues: those at QoS 0, and those for sessions without
//! a queue.

use std::sync::Arc;

use sluice_delivery::{GroupCopy, Outbox, Outgoing, SendLimits, SessionHandle, SessionSnapshot};
use sluice_limits::quota::TokenReservation;
use sluice_limits::{RateKey, RateTable};
use sluice_storage::{DecisionKey, LogBatch, QueueEntry, SourceId};
use sluice_telemetry::DropReason;

use super::drops::count_dropped;
use crate::matching::copies::{MatchedCopies, MessageCopy, source_of};
use crate::parallel;
use crate::rate_limits::RateLimits;
use crate::replay::Replay;
use crate::subscriptions::table::Subscriptions;

/// A recipient whose copies are delivered by a parallel job. It has no shared-group copies.
pub(crate) struct ParallelRecipient {
    /// Its index in the matched copies.
    pub(crate) index: usize,
    pub(crate) handle: Arc<SessionHandle>,
    pub(crate) session: SessionSnapshot,
}

/// Splits recipients into lists, one per job.
pub(super) fn split_into_jobs(
    matches: &MatchedCopies,
    recipients: Vec<ParallelRecipient>,
) -> Vec<Vec<ParallelRecipient>> {
    parallel::split_recipients(recipients, |recipient| {
        matches.recipient(recipient.index).copies.len()
    })
}

/// Offers copies to outboxes. It never waits for one (INV-4).
pub(crate) struct DirectSender {
    limits: Arc<RateLimits>,
    replay: Replay,
    subscriptions: Arc<Subscriptions>,
}

impl DirectSender {
    pub(crate) fn new(
        limits: &Arc<RateLimits>,
        replay: Replay,
        subscriptions: &Arc<Subscriptions>,
    ) -> Self {
        Self { limits: Arc::clone(limits), replay, subscriptions: Arc::clone(subscriptions) }
    }

    /// Sends the copies that bypass the durable queue to the connection. Returns the shared-group
    /// copies that another member must get, because this client cannot take them.
    pub(crate) fn offer_unqueued<'a>(
        &self,
        batch: &LogBatch,
        handle: &SessionHandle,
        session: SessionSnapshot,
        copies: impl Iterator<Item = &'a MessageCopy> + Clone,
        tokens: &mut TokenReservation,
    ) -> Vec<&'a MessageCopy> {
        let unqueued = copies.filter(|copy| !copy.is_queueable() || !session.persistent);
        let Some(outbox) = session.outbox else {
            if session.persistent {
                // QoS 0 messages are not kept for offline clients.
                for copy in unqueued.filter(|copy| copy.is_sampled) {
                    let (position, publishes) = source_of(batch, copy);
                    if !self.replay.contains(position) {
                        let topic = publishes.view(copy.index as usize).topic;
                        self.subscriptions.samples().offline.note([topic]);
                    }
                }
                return Vec::new();
            }
            let (undelivered, dropped): (Vec<&MessageCopy>, Vec<&MessageCopy>) =
                unqueued.partition(|copy| copy.must_redeliver());
            for copy in dropped {
                if !self.replay.contains(source_of(batch, copy).0) {
                    count_dropped(DropReason::SessionEnded, handle, batch, copy);
                }
            }
            return undelivered;
        };
        let mut limits = SendLimits { subscriber: self.subscriber_limit(handle), tokens };
        let returned_indices =
            outbox.offer(unqueued.clone().map(|copy| outgoing(batch, copy)), &mut limits);
        returned_indices.into_iter().filter_map(|index| unqueued.clone().nth(index)).collect()
    }

    /// Like [`Self::offer_unqueued`], for many recipients, on all free worker threads.
    pub(super) async fn offer_in_parallel(
        self: &Arc<Self>,
        batch: &Arc<LogBatch>,
        matches: &Arc<MatchedCopies>,
        recipients: Vec<ParallelRecipient>,
    ) {
        if recipients.is_empty() {
            return;
        }
        let job = |recipients: Vec<ParallelRecipient>| {
            let sender = Arc::clone(self);
            let batch = Arc::clone(batch);
            let matches = Arc::clone(matches);
            async move {
                let mut tokens = TokenReservation::UNLIMITED;
                for ParallelRecipient { index, handle, session } in recipients {
                    let copies = matches.recipient(index).copies.iter();
                    sender.offer_unqueued(&batch, &handle, session, copies, &mut tokens);
                }
            }
        };
        parallel::run_all(split_into_jobs(matches, recipients).into_iter().map(job).collect())
            .await;
    }

    /// Sends addressed copies to a connection. Returns the shared-group copies that it cannot take.
    pub(super) fn offer_addressed(
        &self,
        handle: &SessionHandle,
        outbox: &Arc<Outbox>,
        entries: &[QueueEntry],
        from_backlog: bool,
    ) -> Vec<QueueEntry> {
        let outgoing = entries.iter().map(|entry| Outgoing {
            batch: entry.message.batch(),
            index: entry.message.index(),
            delivery: entry.delivery,
            subscription_ids: &entry.subscription_ids,
            quota_charged: true,
            group: group_source(entry).map(|source| GroupCopy { source, from_backlog }),
        });
        let mut tokens = TokenReservation::UNLIMITED;
        let mut limits =
            SendLimits { subscriber: self.subscriber_limit(handle), tokens: &mut tokens };
        let refused = outbox.offer(outgoing, &mut limits);
        refused.into_iter().map(|index| entries[index].clone()).collect()
    }

    /// The rate limit for QoS 0 messages to this subscriber.
    fn subscriber_limit(&self, handle: &SessionHandle) -> Option<(&RateTable, RateKey)> {
        let table = self.limits.outgoing.enabled()?;
        Some((table, table.key(handle.client_id().as_str())))
    }
}

fn outgoing<'a>(batch: &'a LogBatch, copy: &'a MessageCopy) -> Outgoing<'a> {
    let (position, publishes) = source_of(batch, copy);
    let source = |group| DecisionKey::for_group(position, copy.index, group);
    Outgoing {
        batch: publishes,
        index: copy.index as usize,
        delivery: copy.delivery,
        subscription_ids: copy.subscription_ids(),
        // A copy for a shared group was already charged to the throughput quota when the message
        // was published (see `Subscriptions::quota_cost`).
        quota_charged: copy.group.is_some(),
        group: copy.group.map(|group| GroupCopy { source: source(group), from_backlog: false }),
    }
}

/// If the entry belongs to a shared group, returns its [`GroupCopy::source`]: the message's
/// location in the log, and the group.
pub(super) fn group_source(entry: &QueueEntry) -> Option<DecisionKey> {
    let SourceId { position, index, .. } = entry.source;
    Some(DecisionKey::for_group(position, index, entry.group?))
}
