//! Applies rate limits to the message copies (one per message and recipient) of a batch.
//!
//! * The DEVICE queue rate limit applies to copies for the durable queues of DEVICE clients
//!   (DEV-7). A copy that exceeds it is *refused*: it is dropped, and a *refusal* record is
//!   appended to the log, so that the same copy is dropped if the batch is routed again.
//! * The throughput quota applies to copies that are sent without being stored (QUO-4).

use std::borrow::Cow;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use sluice_delivery::{SessionHandle, SessionHandles, SessionSnapshot};
use sluice_limits::quota::TokenReservation;
use sluice_mqtt::ClientId;
use sluice_storage::{AddressedCopy, CopyOrigin, DecisionKey, DecisionSubject, LocalLog, LogBatch};
use sluice_telemetry::fail_point;

use crate::addressed::append::{AddressedAppend, append_all};
use crate::addressed::decisions::Decisions;
use crate::matching::copies::{MatchedCopies, MessageCopy, source_of};
use crate::parallel;
use crate::rate_limits::RateLimits;

/// The maximum number of refused copies per log record. Without a limit, a message to all clients
/// could create a very large record.
const REFUSALS_PER_RECORD: usize = 1000;

#[derive(Clone, Debug)]
struct RefusedCopy {
    copy: MessageCopy,
    decision: DecisionKey,
    client_id: ClientId,
}

/// Which copies of a batch may be stored in DEVICE queues.
#[derive(Debug, Default)]
pub(crate) struct QueueAdmission {
    /// How many copies of each message may still be stored. The key is the `item` and `index` of a
    /// [`MessageCopy`], which identify the message. `None` means no limit.
    remaining: Option<HashMap<(u32, u32), u64, ahash::RandomState>>,
    refused: Vec<RefusedCopy>,
}

impl QueueAdmission {
    /// Whether [`Self::filter`] would remove nothing.
    pub(super) fn admits_all(&self, decisions: &Decisions) -> bool {
        self.remaining.is_none() && decisions.is_empty()
    }

    /// Filters out a recipient's copies that must not be stored, and calls `on_refused` for each
    /// one. It skips the call for copies that were refused before a restart, because these have
    /// already been counted as dropped.
    pub(super) fn filter<'a>(
        &mut self,
        batch: &LogBatch,
        handle: &SessionHandle,
        session: &SessionSnapshot,
        copies: &'a [MessageCopy],
        decisions: &Decisions,
        mut on_refused: impl FnMut(&MessageCopy),
    ) -> Cow<'a, [MessageCopy]> {
        if !session.persistent || session.application || self.admits_all(decisions) {
            return Cow::Borrowed(copies);
        }
        let client = DecisionSubject::client(handle.client_id());
        let mut admitted = Vec::with_capacity(copies.len());
        for copy in copies {
            let (position, _) = source_of(batch, copy);
            let subject = copy.group.map_or(client, DecisionSubject::group);
            let decision = DecisionKey { position, index: copy.index, subject };
            if !copy.is_queueable() {
                admitted.push(copy.clone());
            } else if decisions.is_decided(&decision) {
                // Refused before a restart.
            } else if self.take_token(copy) {
                admitted.push(copy.clone());
            } else {
                on_refused(copy);
                let copy = copy.clone();
                let client_id = handle.client_id().clone();
                self.refused.push(RefusedCopy { copy, decision, client_id });
            }
        }
        Cow::Owned(admitted)
    }

    /// Uses up one of the tokens for the copy's message. Returns `false` if none is left.
    fn take_token(&mut self, copy: &MessageCopy) -> bool {
        let Some(remaining) = &mut self.remaining else { return true };
        match remaining.get_mut(&(copy.item, copy.index)) {
            Some(count) if *count > 0 => {
                *count -= 1;
                true
            }
            Some(_) | None => false,
        }
    }

    /// Creates the log records of the refused copies.
    fn refusals(&self, batch: &LogBatch) -> Vec<AddressedAppend> {
        let mut refused: Vec<&RefusedCopy> = self.refused.iter().collect();
        refused.sort_by_key(|refusal| refusal.decision);
        let by_item = refused.chunk_by(|a, b| a.copy.item == b.copy.item);
        by_item
            .flat_map(|refused| refused.chunks(REFUSALS_PER_RECORD))
            .map(|refused| {
                let (_, publishes) = source_of(batch, &refused[0].copy);
                let clients =
                    refused.iter().map(|refusal| (refusal.copy.index as usize, &refusal.client_id));
                let copies = refused.iter().map(|refusal| AddressedCopy {
                    delivery: refusal.copy.delivery,
                    subscription_ids: Arc::default(),
                    origin: CopyOrigin::Decided(refusal.decision),
                });
                AddressedAppend::refused(publishes, clients, copies.collect())
            })
            .collect()
    }
}

/// Takes the tokens for the copies of a batch.
pub(crate) struct OutputLimits {
    limits: Arc<RateLimits>,
    session_handles: Arc<SessionHandles>,
    log: Arc<dyn LocalLog>,
}

impl OutputLimits {
    pub(crate) fn new(
        limits: Arc<RateLimits>,
        session_handles: Arc<SessionHandles>,
        log: Arc<dyn LocalLog>,
    ) -> Self {
        Self { limits, session_handles, log }
    }

    /// Takes a token for each copy that goes to the DEVICE queue of a persistent session
    /// (DEV-7). If there are too few tokens, earlier messages have priority. Messages that are
    /// replayed after a restart need no tokens: their copies were already stored, or the refusals
    /// are in the log (INV-2).
    pub(super) async fn admit_to_queues(
        &self,
        batch: &LogBatch,
        range: &Range<usize>,
        matches: &MatchedCopies,
    ) -> QueueAdmission {
        let Some(quota) = self.limits.device_queues.enabled() else {
            return QueueAdmission::default();
        };
        let first_offset = batch.items[range.clone()].first().map(|(position, _)| position.offset);
        if first_offset.is_none_or(|offset| offset < self.limits.log_end_at_startup) {
            return QueueAdmission::default();
        }
        // One entry for each copy that needs a token: the `item` and `index` of its message.
        let mut copies: Vec<(u32, u32)> = Vec::new();
        for recipient in matches.iter() {
            let Some(handle) = self.session_handles.by_id(recipient.handle_id) else { continue };
            let SessionSnapshot { persistent, application, .. } = handle.snapshot();
            if persistent && !application {
                let queued = recipient.copies.iter().filter(|copy| copy.is_queueable());
                copies.extend(queued.map(|copy| (copy.item, copy.index)));
            }
        }
        let tokens = quota.reserve_up_to(copies.len() as u64).await;
        if tokens.available() >= copies.len() as u64 {
            return QueueAdmission::default();
        }
        copies.sort_unstable();
        copies.truncate(tokens.available() as usize);
        let mut remaining = HashMap::default();
        for message in copies {
            *remaining.entry(message).or_insert(0) += 1;
        }
        QueueAdmission { remaining: Some(remaining), refused: Vec::new() }
    }

    /// Appends the refusals to the log. They must be there before any later copy is stored in a
    /// queue (INV-2).
    pub(super) async fn append_refusals(
        &self,
        admission: &QueueAdmission,
        batch: &LogBatch,
        decisions: &mut Decisions,
    ) {
        let refusals = admission.refusals(batch);
        if !refusals.is_empty() {
            fail_point::hit("copies.refused");
            append_all(&*self.log, &refusals, Some(decisions)).await;
        }
    }

    /// Whether several threads should deliver these copies. Throughput tokens cannot be shared
    /// between threads, so a quota rules this out.
    pub(super) fn allows_parallel(&self, matches: &MatchedCopies) -> bool {
        self.limits.throughput.enabled().is_none()
            && parallel::is_large_fan_out(matches.iter().len(), matches.copies())
    }

    /// Reserves throughput tokens for the copies that are sent to connected clients directly: those
    /// that are neither stored in a queue nor for a shared group.
    pub(super) async fn reserve_tokens(&self, matches: &MatchedCopies) -> TokenReservation {
        let Some(quota) = self.limits.throughput.enabled() else {
            return TokenReservation::UNLIMITED;
        };
        let mut copies = 0;
        for recipient in matches.iter() {
            let handle = self
                .session_handles
                .by_id(recipient.handle_id)
                .filter(|handle| handle.is_connected());
            let Some(handle) = handle else { continue };
            let persistent = handle.is_persistent();
            let is_charged =
                |copy: &&MessageCopy| copy.group.is_none() && !(persistent && copy.is_queueable());
            copies += recipient.copies.iter().filter(is_charged).count() as u64;
        }
        quota.reserve_up_to(copies).await
    }

    pub(super) fn release_tokens(&self, tokens: TokenReservation) {
        self.limits.throughput.release(tokens);
    }
}
