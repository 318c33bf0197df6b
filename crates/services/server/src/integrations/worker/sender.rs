//! Makes one attempt to send a batch, and stores the dead letters.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sluice_integrations::{Message, Outcome, Target, TemporaryError};
use sluice_payloads::Payloads;
use sluice_rules::RuleStore;
use sluice_session::integration_client;
use sluice_storage::MessageRef;
use sluice_storage::facts::{CopyEvent, CopyKey, Journal};
use sluice_telemetry::{Direction, DropReason, clock, record_dropped};
use tokio_util::sync::CancellationToken;

use super::message::WaitingMessage;
use crate::integrations::letter::DeadLetter;
use crate::integrations::status::{IntegrationState, SharedStatus};
use crate::integrations::store::Store;

/// The delay before retrying a failed write of dead letters.
const STORE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// State shared by all requests of one integration.
#[derive(Clone)]
pub(in crate::integrations) struct IntegrationSender {
    pub(in crate::integrations) id: Arc<str>,
    pub(in crate::integrations) target: Arc<dyn Target>,
    pub(in crate::integrations) store: Arc<Store>,
    pub(in crate::integrations) status: Arc<SharedStatus>,
    pub(in crate::integrations) rules: Arc<RuleStore>,
    /// Set if the target needs decoded payloads.
    pub(in crate::integrations) payloads: Option<Arc<Payloads>>,
    pub(in crate::integrations) journal: Journal,
    /// No request begins after this is cancelled.
    pub(in crate::integrations) stop: CancellationToken,
}

/// Which failures of an attempt are known to be the fault of the messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Blame {
    /// Rejections, unless there are too many in a row.
    FewRejections,
    AllRejections,
    /// All rejections, and an error that names a suspect.
    Suspects,
}

/// The result of one attempt to send a batch.
#[derive(Default)]
pub(super) struct SendResult {
    /// The sequence numbers of the completed messages.
    pub(super) completed: Vec<u64>,
    /// How many of the completed messages the retention limits had removed.
    pub(super) removed: usize,
    /// The messages to send again.
    pub(super) unsent: Vec<WaitingMessage>,
    pub(super) has_delivered: bool,
    /// The sequence number of a probe that the target has accepted after this attempt.
    pub(super) accepted_probe: Option<u64>,
    /// An earlier probe that need not be sent again, because only dead letters have preceded it.
    pub(super) completed_probe: Option<u64>,
    /// The streams whose messages were rejected, and must be held.
    pub(super) failed_streams: Vec<u64>,
    pub(super) suspect_stream: Option<u64>,
    /// Whether the unsent messages only wait for a rate limit of the target.
    pub(super) is_deferred: bool,
    /// Set if rejected messages are among the unsent ones. Contains the last reason.
    pub(super) rejection: Option<String>,
    pub(super) error: Option<TemporaryError>,
}

impl SendResult {
    /// Whether an accepted probe would help to turn the failed messages into dead letters.
    pub(super) fn can_use_probes(&self) -> bool {
        self.rejection.is_some() || self.error.as_ref().is_some_and(|error| error.suspect.is_some())
    }
}

impl IntegrationSender {
    /// Completes the messages that are erased, or that the queue has counted as lost, without
    /// sending them. Both can happen at any time between two attempts.
    pub(super) async fn send(&self, mut batch: Vec<WaitingMessage>, blame: Blame) -> SendResult {
        let first_seq = self.status.first_seq();
        let removed = batch.extract_if(.., |waiting| waiting.seq < first_seq);
        let removed: Vec<u64> = removed.map(|waiting| waiting.seq).collect();
        let erased = batch.extract_if(.., |waiting| self.store.is_erased(&waiting.stored));
        let erased: Vec<u64> = erased.map(|waiting| waiting.seq).collect();
        if !erased.is_empty() {
            let (client, count) = (integration_client(&self.id), erased.len() as u64);
            record_dropped(DropReason::Erased, Direction::Outbound, client.as_str(), "", count);
            self.status.skipped.fetch_add(count, Ordering::Relaxed);
        }
        let mut result =
            if batch.is_empty() { SendResult::default() } else { self.deliver(batch, blame).await };
        result.removed = removed.len();
        result.completed.extend(removed.into_iter().chain(erased));
        result
    }

    async fn deliver(&self, batch: Vec<WaitingMessage>, blame: Blame) -> SendResult {
        let streams: Vec<u64> = batch.iter().map(|waiting| waiting.stream).collect();
        let (stored, messages): (Vec<(u64, MessageRef)>, Vec<Message>) = batch
            .into_iter()
            .map(|waiting| ((waiting.seq, waiting.stored), waiting.message))
            .unzip();
        let is_stopped = || self.stop.is_cancelled();
        let (mut outcomes, error) = match self.target.deliver_until(&messages, &is_stopped).await {
            Ok(outcomes) => (outcomes.into_iter().map(Some).collect(), None),
            Err(mut error) => (std::mem::take(&mut error.outcomes), Some(error)),
        };
        let has_delivered = outcomes.contains(&Some(Outcome::Delivered));
        let mut result = SendResult { error, has_delivered, ..SendResult::default() };
        result.is_deferred = result.error.take_if(|error| error.is_deferral).is_some();
        if has_delivered {
            self.status.reset_rejections();
        }
        if blame == Blame::FewRejections {
            for (index, reason) in self.take_doubtful_rejections(&mut outcomes) {
                result.failed_streams.push(streams[index]);
                result.rejection = Some(reason);
            }
        }
        if let Some(index) = result.error.as_ref().and_then(|error| error.suspect) {
            if blame == Blame::Suspects {
                outcomes[index] = result.error.take().map(|error| Outcome::Rejected(error.message));
            } else {
                result.suspect_stream = Some(streams[index]);
            }
        }
        if self.record_outcomes(&stored, &outcomes).await.is_none() {
            outcomes.clear();
        }
        for (index, ((seq, stored), message)) in stored.into_iter().zip(messages).enumerate() {
            if outcomes.get(index).is_some_and(Option::is_some) {
                result.completed.push(seq);
            } else {
                result.unsent.push(WaitingMessage { seq, stream: streams[index], stored, message });
            }
        }
        result
    }

    /// Counts the rejections after the last delivered message. If the target seems to reject
    /// everything, removes them from `outcomes`, and returns their indexes and reasons.
    fn take_doubtful_rejections(&self, outcomes: &mut [Option<Outcome>]) -> Vec<(usize, String)> {
        let delivered = outcomes.iter().rposition(|outcome| *outcome == Some(Outcome::Delivered));
        let last = outcomes.iter().enumerate().skip(delivered.unwrap_or(0));
        let rejections: Vec<_> = last
            .filter_map(|(index, outcome)| match outcome {
                Some(Outcome::Rejected(reason)) => Some((index, reason.clone())),
                Some(Outcome::Delivered | Outcome::Skipped | Outcome::Outdated) | None => None,
            })
            .collect();
        if !self.status.add_rejections(rejections.len()) {
            return Vec::new();
        }
        rejections.iter().for_each(|(index, _)| outcomes[*index] = None);
        rejections
    }

    /// Stores rejected messages as dead letters, and counts the outcomes. Returns `None` if the
    /// integration stops before the dead letters are stored. All of `messages`, even the delivered
    /// ones, are then sent again when it resumes.
    async fn record_outcomes(
        &self,
        messages: &[(u64, MessageRef)],
        outcomes: &[Option<Outcome>],
    ) -> Option<()> {
        let mut sent = 0;
        let mut skipped = 0;
        let mut rejected = Vec::new();
        for ((seq, message), outcome) in messages.iter().zip(outcomes) {
            match outcome {
                None => {}
                Some(Outcome::Delivered) => sent += 1,
                Some(Outcome::Skipped) => skipped += 1,
                Some(Outcome::Outdated) => {
                    skipped += 1;
                    let (client, topic) = (integration_client(&self.id), message.view().topic);
                    let reason = DropReason::MessageExpired;
                    record_dropped(reason, Direction::Outbound, client.as_str(), topic, 1);
                }
                Some(Outcome::Rejected(reason)) => rejected.push(DeadLetter {
                    number: *seq,
                    reason: reason.clone(),
                    failed_ms: clock::wall_ms(),
                    // Copy the message out of its batch. Otherwise, the whole batch would count
                    // towards the size limit of the dead letters.
                    message: message.detached(),
                }),
            }
        }
        while !rejected.is_empty()
            && let Err(error) = self.store.add_dead_letters(&self.id, &rejected).await
        {
            tracing::warn!(
                integration = %self.id, %error, "cannot store dead letters; will retry"
            );
            tokio::select! {
                () = tokio::time::sleep(STORE_RETRY_DELAY) => {}
                () = self.stop.cancelled() => return None,
            }
        }
        if self.journal.is_on() && (skipped > 0 || !rejected.is_empty()) {
            self.note_undelivered(messages, outcomes);
        }
        self.status.sent.fetch_add(sent, Ordering::Relaxed);
        self.status.skipped.fetch_add(skipped, Ordering::Relaxed);
        self.status.rejected.fetch_add(rejected.len() as u64, Ordering::Relaxed);
        Some(())
    }

    fn note_undelivered(&self, messages: &[(u64, MessageRef)], outcomes: &[Option<Outcome>]) {
        let (client_id, now_ms) = (integration_client(&self.id), clock::wall_ms());
        for ((_, message), outcome) in messages.iter().zip(outcomes) {
            let is_expired = message.expires_at_ms().is_some_and(|at_ms| at_ms <= now_ms);
            let event = match outcome {
                None | Some(Outcome::Delivered) => continue,
                Some(Outcome::Skipped) if !is_expired => CopyEvent::Filtered,
                Some(Outcome::Skipped | Outcome::Outdated) => {
                    CopyEvent::Dropped(DropReason::MessageExpired)
                }
                Some(Outcome::Rejected(_)) => CopyEvent::Dropped(DropReason::DeliveryFailed),
            };
            let copy = CopyKey::of(message.batch(), message.index(), false);
            self.journal.note(client_id.as_str(), event, copy);
        }
    }

    /// Shows the error and the time of the next attempt in the status.
    pub(super) fn report_retry(&self, message: String, pause: Duration) {
        let next_ms = clock::wall_ms() + pause.as_millis() as u64;
        tracing::debug!(
            integration = %self.id, error = message, ?pause, "request failed; will retry"
        );
        self.status.set_state(IntegrationState::Retrying { error: message, next_ms });
        self.status.retries.fetch_add(1, Ordering::Relaxed);
    }
}
