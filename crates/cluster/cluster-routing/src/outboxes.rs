//! Offers the copies from this node's downlink to the outboxes of its clients.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_cluster_control::Watched;
use sluice_cluster_queues::{SessionCopy, Source};
use sluice_delivery::{Outgoing, SendLimits, SessionHandles};
use sluice_limits::quota::TokenReservation;
use sluice_routing::{RateLimits, Routing};
use sluice_storage::LogOffset;
use sluice_storage::facts::{CopyEvent, CopyKey, Journal};
use sluice_telemetry::{Direction, DropReason, metrics, record_dropped};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::notice::DirectCopies;
use crate::sources::HighestSources;
use crate::tables::Tables;

/// The size of the records that may wait for tokens of the throughput quota. The copies of further
/// records are dropped, and counted as `Rate limits`.
const MAX_WAITING_BYTES: usize = 64 << 20;

type DirectCopy<'a> = (&'a DirectCopies, &'a SessionCopy);

/// Never waits for an outbox (INV-4).
pub(crate) struct Outboxes {
    sessions: Arc<SessionHandles>,
    tables: Arc<Tables>,
    limits: Arc<RateLimits>,
    waiting: Mutex<WaitingRecords>,
    has_waiting: Notify,
    /// How many records have finished waiting.
    offered: Watched<u64>,
    /// The outboxes have got all copies up to these.
    reached: Mutex<HighestSources>,
    journal: Journal,
}

#[derive(Default)]
struct WaitingRecords {
    records: VecDeque<(Vec<DirectCopies>, Source, usize)>,
    bytes: usize,
    /// How many records have begun to wait.
    added: u64,
}

impl Outboxes {
    pub(crate) fn new(routing: &Routing, tables: &Arc<Tables>) -> Self {
        Self {
            sessions: Arc::clone(&routing.session_handles),
            tables: Arc::clone(tables),
            limits: Arc::clone(&routing.limits),
            waiting: Mutex::default(),
            has_waiting: Notify::new(),
            offered: Watched::new(0),
            reached: Mutex::default(),
            journal: Journal::default(),
        }
    }

    pub(crate) fn journal(&self) -> &Journal {
        &self.journal
    }

    pub(crate) fn reached(&self) -> Vec<Source> {
        self.reached.lock().iter().collect()
    }

    /// Delivers the copies of one record, which ends with the source `last`.
    pub(crate) fn deliver(&self, record: Vec<DirectCopies>, last: Source, bytes: usize) {
        // Records can still be waiting for a quota that a reload has removed.
        if self.limits.throughput.enabled().is_none() && self.waiting.lock().bytes == 0 {
            return self.offer(&record, last, &mut { TokenReservation::UNLIMITED });
        }
        // Tokens can take a round trip to Redis, for which the downlink must not wait.
        let mut waiting = self.waiting.lock();
        if waiting.bytes >= MAX_WAITING_BYTES {
            return copies_of(&record)
                .for_each(|copy| self.count_dropped(DropReason::RateLimits, copy));
        }
        waiting.bytes += bytes;
        waiting.added += 1;
        waiting.records.push_back((record, last, bytes));
        self.has_waiting.notify_one();
    }

    /// Waits until the outboxes have all copies that have arrived. Cancel safe: yes.
    pub(crate) async fn flush(&self) {
        let added = self.waiting.lock().added;
        self.offered.wait_for(|offered| (*offered >= added).then_some(())).await;
    }

    /// Charges waiting copies to the throughput quota (QUO-4), if there is one.
    pub(crate) async fn run(&self) {
        let quota = &self.limits.throughput;
        loop {
            self.has_waiting.notified().await;
            let records = std::mem::take(&mut self.waiting.lock().records);
            for (record, last, bytes) in records {
                let copies = copies_of(&record).count() as u64;
                let mut tokens = quota.reserve_up_to(copies).await;
                self.offer(&record, last, &mut tokens);
                quota.release(tokens);
                self.waiting.lock().bytes -= bytes;
                self.offered.change(|offered| *offered += 1);
            }
        }
    }

    /// Writes to each socket once.
    fn offer(&self, record: &[DirectCopies], last: Source, tokens: &mut TokenReservation) {
        let started = Instant::now();
        let mut copies: Vec<DirectCopy<'_>> = copies_of(record).collect();
        copies.sort_by_key(|(_, to)| (to.incarnation, &to.client_id));
        let is_same_session = |(_, a): &DirectCopy<'_>, (_, b): &DirectCopy<'_>| {
            a.incarnation == b.incarnation && a.client_id == b.client_id
        };
        for copies in copies.chunk_by(is_same_session) {
            self.offer_to_session(copies, tokens);
        }
        if !record.is_empty() {
            self.reached.lock().advance(last);
        }
        metrics::BATCH_DELIVERY_TIME.observe(started.elapsed());
    }

    fn offer_to_session(&self, copies: &[DirectCopy<'_>], tokens: &mut TokenReservation) {
        let SessionCopy { client_id, incarnation, .. } = copies[0].1;
        let session = self.sessions.by_client(client_id.as_str()).map(|handle| handle.snapshot());
        let session = session.filter(|it| it.incarnation == *incarnation).unwrap_or_default();
        let Some(outbox) = session.outbox else {
            // A persistent session is owed no QoS 0 messages once its connection has ended.
            for copy in copies {
                match session.persistent {
                    true => self.note(CopyEvent::Offline, *copy),
                    false => self.count_dropped(DropReason::SessionEnded, *copy),
                }
            }
            return;
        };
        // That also holds if the client is back: it may have had later messages on another node.
        let mut connected_at = LogOffset::ZERO;
        if session.persistent
            && let Some(newest) = self.tables.read().newest().session(client_id)
        {
            connected_at = newest.epoch.claim_offset();
            let earlier = copies.iter().filter(|(part, _)| part.control < connected_at);
            earlier.for_each(|copy| self.note(CopyEvent::Offline, *copy));
        }
        let current = copies.iter().filter(|(part, _)| part.control >= connected_at);
        let outgoing = current.map(|(part, to)| Outgoing {
            batch: part.message.0.batch(),
            index: part.message.0.index(),
            delivery: to.delivery,
            subscription_ids: &to.subscription_ids,
            quota_charged: false,
            group: None,
        });
        let rates = self.limits.outgoing.enabled();
        let subscriber = rates.map(|rates| (rates, rates.key(client_id.as_str())));
        outbox.offer(outgoing, &mut SendLimits { subscriber, tokens });
    }

    fn count_dropped(&self, reason: DropReason, copy @ (part, to): DirectCopy<'_>) {
        let topic = part.message.0.view().topic;
        record_dropped(reason, Direction::Outbound, to.client_id.as_str(), topic, 1);
        self.note(CopyEvent::Dropped(reason), copy);
    }

    fn note(&self, event: CopyEvent, (part, to): DirectCopy<'_>) {
        if self.journal.is_on() {
            let message = &part.message.0;
            let key = CopyKey::of(message.batch(), message.index(), to.delivery.retain);
            self.journal.note(to.client_id.as_str(), event, key);
        }
    }
}

fn copies_of(record: &[DirectCopies]) -> impl Iterator<Item = DirectCopy<'_>> {
    record.iter().flat_map(|copies| copies.recipients.iter().map(move |to| (copies, to)))
}
