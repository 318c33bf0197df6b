//! Appends addressed copies to the log. An addressed copy is a message for one specific queue, so
//! the dispatcher does not match it against subscriptions.
//!
//! Shared subscriptions use such copies to record which member gets a message, and to move messages
//! between queues. Addressed copies also record which messages the rate limit for DEVICE queues
//! (`mqtt.rate-limits.device-persisted-messages`) has refused, so that a replay of the log refuses
//! the same ones.

use std::sync::Arc;
use std::time::Duration;

use sluice_mqtt::{ClientId, Delivery};
use sluice_storage::{
    AddressedCopy, AddressedKind, AddressedRecord, AppendOutcome, Batch, BatchBuilder, CopyOrigin,
    Incarnation, LocalLog, MessageRef, MessageView, PendingAppend, Position, QueueKey,
    pending_append,
};
use sluice_telemetry::{Direction, DropReason, Throttle, record_dropped};
use tokio::time::Instant;

use super::decisions::Decisions;
use crate::groups::members::GroupMembers;

/// Delay before a failed append is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How many bytes of records [`append_all`] builds before it waits for the log. The last record may
/// exceed this limit.
const MAX_BUILT_BYTES: usize = 16 << 20;
/// How long an append that may be given up waits for disk space if the log cannot free any. The log
/// keeps everything that is not routed yet, so waiting could be the very reason for that.
const SPACE_WAIT: Duration = Duration::from_secs(5);

static DROP_LOG: Throttle = Throttle::per_minute();

/// The queue that the copies are addressed to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Destination {
    pub(crate) queue: QueueKey,
    /// Distinguishes the queue from earlier and later queues with the same key.
    pub(crate) incarnation: Incarnation,
}

impl Destination {
    /// The backlog of a shared group. The incarnation is a placeholder: the dispatcher determines
    /// the real one when it reads the record.
    pub(crate) fn backlog(queue: QueueKey) -> Self {
        Self { queue, incarnation: Incarnation::NONE }
    }
}

/// A log record to append: copies of messages from one publisher, addressed to one queue.
#[derive(Clone, Debug)]
pub(crate) struct AddressedAppend(Record);

#[derive(Clone, Debug)]
enum Record {
    Built(AddressedRecord),
    /// Copies of the messages at `indices` in `source`. A message can match thousands of groups, so
    /// it is copied only when its record is appended.
    Selected {
        to: Destination,
        source: Arc<Batch>,
        indices: Vec<usize>,
        copies: Arc<[AddressedCopy]>,
    },
}

impl AddressedAppend {
    /// `copies[i]` describes the copy of message `indices[i]` in `source`.
    pub(crate) fn new(
        to: Destination,
        source: &Arc<Batch>,
        indices: Vec<usize>,
        copies: Vec<AddressedCopy>,
    ) -> Self {
        Self(Record::Selected { to, source: Arc::clone(source), indices, copies: copies.into() })
    }

    /// Creates a record of refused copies. `refused` yields the index of each message in `source`,
    /// and the client that would have received it. The record contains the client ID in place of
    /// the topic, and no payload.
    pub(crate) fn refused<'a>(
        source: &Batch,
        refused: impl Iterator<Item = (usize, &'a ClientId)>,
        copies: Vec<AddressedCopy>,
    ) -> Self {
        let publisher = Arc::clone(source.publisher());
        let mut builder = BatchBuilder::new(publisher, source.received_at_ms());
        for (index, client_id) in refused {
            let topic = client_id.as_str();
            builder.push(&MessageView {
                topic,
                properties: &[],
                payload: &[],
                ..source.view(index)
            });
        }
        Self(Record::Built(AddressedRecord::refusals(builder.finish(), copies.into())))
    }

    /// Creates a record that moves copies from other queues. All messages must have the same
    /// publisher and time of receipt. Returns `None` if there are none.
    pub(crate) fn moved(
        to: Destination,
        copies: impl Iterator<Item = (MessageRef, AddressedCopy)>,
    ) -> Option<Self> {
        let (messages, copies): (Vec<MessageRef>, Vec<AddressedCopy>) = copies.unzip();
        let batch = Batch::of_messages(&messages)?;
        let record = AddressedRecord::new(to.queue, to.incarnation, batch, copies.into());
        Some(Self(Record::Built(record)))
    }

    /// The approximate size of the record, or 0 if it is already built.
    fn bytes_to_build(&self) -> usize {
        match &self.0 {
            Record::Built(_) => 0,
            Record::Selected { to, source, indices, .. } => {
                // A client can make each of these names 64 KiB long.
                let names = to.queue.name().len() + source.publisher().client_id.as_str().len();
                names + indices.iter().map(|index| source.message_bytes(*index)).sum::<usize>()
            }
        }
    }

    /// The approximate size of the record, unless the log stores it as a link.
    pub(crate) fn bytes(&self) -> usize {
        match &self.0 {
            Record::Built(record) => record.to().name().len() + record.batch().body().len(),
            Record::Selected { .. } => self.bytes_to_build(),
        }
    }

    /// Counts the copies of a record that [`append_all`] has given up, unless they are still in
    /// their old queues.
    pub(crate) fn count_dropped(&self, log: &dyn LocalLog, members: &GroupMembers) {
        let (record, journal) = (self.to_record(), log.journal());
        let (batch, reason) = (record.batch(), DropReason::QueueLimitExceeded);
        debug_assert_eq!(record.kind(), AddressedKind::Copies);
        let copies = record.copies().iter().enumerate();
        for (index, copy) in copies.filter(|(_, copy)| copy.source_entry().is_none()) {
            let backlog = copy.group().and_then(|group| members.backlog_of(group));
            let group = backlog.as_ref().unwrap_or(record.to()).name();
            record_dropped(reason, Direction::Outbound, group, batch.view(index).topic, 1);
            journal.note_dropped(group, reason, batch, index);
            if let Some(suppressed) = DROP_LOG.ready() {
                tracing::error!(
                    group,
                    suppressed,
                    "the disk is full; dropping messages that are on their way to shared groups"
                );
            }
        }
    }

    /// Whether other queues keep all its messages until the record is stored.
    fn is_still_queued(&self) -> bool {
        self.copies().iter().all(|copy| copy.source_entry().is_some())
    }

    fn copies(&self) -> &[AddressedCopy] {
        match &self.0 {
            Record::Built(record) => record.copies(),
            Record::Selected { copies, .. } => copies,
        }
    }

    fn to_record(&self) -> AddressedRecord {
        match &self.0 {
            Record::Built(record) => record.clone(),
            Record::Selected { to, source, indices, copies } => {
                let message = |index: &usize| MessageRef::new(Arc::clone(source), *index);
                let batch = Batch::of_messages(&indices.iter().map(message).collect::<Vec<_>>());
                let batch = batch.expect("a record has at least one message");
                let Destination { queue, incarnation } = to.clone();
                AddressedRecord::new(queue, incarnation, batch, Arc::clone(copies))
            }
        }
    }

    fn start(&self, log: &dyn LocalLog) -> PendingAppend {
        let (callback, pending) = pending_append();
        // The callback serves only this append, so any ID will do.
        let append_id = 0;
        log.append_addressed(self.to_record(), callback, append_id);
        pending
    }
}

/// Creates the copy of a message for the backlog of a group.
pub(crate) fn backlog_copy(message: &MessageRef, origin: CopyOrigin) -> AddressedCopy {
    let view = message.view();
    AddressedCopy {
        delivery: Delivery { qos: view.qos, retain: view.retain },
        subscription_ids: Arc::default(),
        origin,
    }
}

/// The latest attempt to append a record.
struct AppendAttempt<'a> {
    append: &'a AddressedAppend,
    pending: PendingAppend,
    /// An earlier attempt may have been stored as well.
    in_doubt: bool,
}

/// The result of [`append_all`].
#[derive(Default)]
pub(crate) struct AppendedRecords<'a> {
    /// The position of the last record. If any was given up, no earlier record is above it either.
    pub(crate) last: Position,
    /// The records for which the disk has no room.
    pub(crate) given_up: Vec<&'a AddressedAppend>,
}

/// Appends all records to the log. Retries while the disk fails or is full. Only copies that are still
/// in a queue, or that the operator has chosen to drop, are given up after [`SPACE_WAIT`].
/// Meanwhile, the dispatcher lags behind, so publishers are paused (IN-8). Until
/// this returns, the dispatcher must not commit a position past the original messages.
///
/// A record can contain decisions, such as which member of a shared group gets a message. If a
/// retry may have stored a decision twice, `decisions` is told so that it can detect the duplicate.
pub(crate) async fn append_all<'a>(
    log: &dyn LocalLog,
    mut appends: &'a [AddressedAppend],
    mut decisions: Option<&mut Decisions>,
) -> AppendedRecords<'a> {
    let mut appended = AppendedRecords::default();
    while !appends.is_empty() {
        let (first, rest) = appends.split_at(count_within_limit(appends));
        append_together(log, first, decisions.as_deref_mut(), &mut appended).await;
        appends = rest;
    }
    appended
}

fn lacks_room<'a>(
    log: &dyn LocalLog,
    appends: impl Iterator<Item = &'a AddressedAppend>,
) -> Option<Duration> {
    log.lacks_room(appends.map(|append| append.bytes() as u64).sum())
}

/// How many of the first records may be appended together. See [`MAX_BUILT_BYTES`].
fn count_within_limit(appends: &[AddressedAppend]) -> usize {
    let mut bytes = 0;
    let last = appends.iter().position(|append| {
        bytes += append.bytes_to_build();
        bytes >= MAX_BUILT_BYTES
    });
    last.map_or(appends.len(), |last| last + 1)
}

/// Like [`append_all`], but starts all appends at once, so that they share a disk sync.
async fn append_together<'a>(
    log: &dyn LocalLog,
    appends: &'a [AddressedAppend],
    mut decisions: Option<&mut Decisions>,
    AppendedRecords { last, given_up }: &mut AppendedRecords<'a>,
) {
    let start = |append, in_doubt| AppendAttempt {
        append,
        pending: AddressedAppend::start(append, log),
        in_doubt,
    };
    let started = Instant::now();
    let mut attempts: Vec<AppendAttempt<'a>> =
        appends.iter().map(|append| start(append, false)).collect();
    while !attempts.is_empty() {
        let mut failed = Vec::new();
        for AppendAttempt { append, mut pending, in_doubt } in attempts {
            match pending.outcome().await {
                AppendOutcome::Stored(position) => {
                    *last = position.max(*last);
                    if in_doubt && let Some(decisions) = &mut decisions {
                        let stored = append.copies().iter().filter_map(AddressedCopy::decision);
                        stored.for_each(|decision| decisions.record_reappend(decision, position));
                    }
                }
                AppendOutcome::NotStored => failed.push((append, in_doubt)),
                AppendOutcome::InDoubt => failed.push((append, true)),
            }
        }
        if !failed.is_empty() {
            let full_for = lacks_room(log, failed.iter().map(|(append, _)| *append));
            let waited = full_for.map(|full_for| full_for.max(started.elapsed()));
            let may_give_up =
                log.drops_when_full() || failed.iter().all(|(append, _)| append.is_still_queued());
            if may_give_up
                && waited.is_some_and(|it| it >= SPACE_WAIT && log.has_failed_to_free_space(it))
            {
                given_up.extend(failed.iter().map(|(append, _)| *append));
                let end = log.end(last.partition);
                *last = Position { offset: end.offset.saturating_sub(1), ..end };
                return;
            }
            tracing::warn!(appends = failed.len(), "cannot append to the publish log; will retry");
            tokio::time::sleep(RETRY_DELAY).await;
        }
        attempts = failed.into_iter().map(|(append, in_doubt)| start(append, in_doubt)).collect();
    }
}
