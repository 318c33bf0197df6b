//! Follows the copies of messages through the routing decisions in the log, and through queues.

use std::ops::Range;

use ahash::{AHashMap, AHashSet};
use sluice_storage::facts::{Gap, QueueFate};
use sluice_storage::{
    AddressedKind, AddressedRecord, CopyOrigin, DecisionSubject, GroupId, HistoryError,
    Incarnation, LogItem, LogOffset, MovedFrom, PastMessage, QueueKey,
};

use super::reader::EmbeddedHistory;
use crate::checkpoint::Checkpointer;
use crate::chunks::cold_read::MessageReader;
use crate::history::notes::{self, Kind, LossNote};
use crate::links::Link;
use crate::log_items::log_item;
use crate::queue::losses::{Cause, Place};
use crate::wal::FrameKind;

/// A copy for a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct QueuedCopy {
    pub(super) queue: QueueKey,
    /// `None` for the backlog of a group, whose records do not name it.
    pub(super) incarnation: Option<Incarnation>,
    pub(super) place: Place,
}

/// What the log says about a message after its own record.
#[derive(Debug, Default)]
pub(super) struct Decisions {
    /// The clients and groups for which a rate limit has refused it.
    pub(super) refused: AHashSet<DecisionSubject>,
    pub(super) groups: AHashMap<GroupId, GroupTrail>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct GroupTrail {
    /// `None` if the message went straight to a connection.
    pub(super) last: Option<QueuedCopy>,
    moves: Vec<MovedFrom>,
    has_twin: bool,
}

impl GroupTrail {
    /// Moves are recognized by their content, which another message of that millisecond can share.
    pub(super) fn is_ambiguous(&self) -> bool {
        self.has_twin && !self.moves.is_empty()
    }
}

impl Decisions {
    fn add(&mut self, offset: LogOffset, record: &AddressedRecord, past: &PastMessage) {
        for (index, copy) in record.copies().iter().enumerate() {
            let own = copy.decision();
            let own =
                own.filter(|key| (key.position, key.index) == (past.id.position, past.id.index));
            if record.kind() == AddressedKind::Refusals {
                self.refused.extend(own.map(|key| key.subject));
                continue;
            }
            let is_equal = record.batch().view(index) == past.message.view();
            let Some(group) = copy.group().filter(|_| is_equal) else { continue };
            let trail = self.groups.entry(group).or_default();
            // Like the dispatcher, count only the first of repeated records.
            match &copy.origin {
                CopyOrigin::Moved(from) if !trail.moves.contains(from) => {
                    trail.has_twin |= *trail == GroupTrail::default() && own.is_none();
                    trail.moves.push(from.clone());
                }
                CopyOrigin::Decided(_)
                    if own.is_some() && trail.moves.is_empty() && trail.last.is_none() => {}
                CopyOrigin::Decided(_) => {
                    trail.has_twin |= own.is_none();
                    continue;
                }
                CopyOrigin::Moved(_) | CopyOrigin::RetainedOrImported => continue,
            }
            let has_queue = record.incarnation().get() & AddressedRecord::NO_QUEUE == 0;
            trail.last = (has_queue && copy.delivery.qos.is_acknowledged()).then(|| QueuedCopy {
                queue: record.to().clone(),
                incarnation: record.to().client().map(|_| record.incarnation()),
                place: (offset, index as u32),
            });
        }
    }
}

fn first_offset(messages: &[PastMessage]) -> LogOffset {
    messages.iter().map(|past| past.id.position.offset).min().unwrap_or_default()
}

/// Returns those of each message, in the same order.
pub(super) fn decisions(
    history: &EmbeddedHistory,
    messages: &[PastMessage],
) -> Result<Vec<Decisions>, HistoryError> {
    let mut by_time = AHashMap::<u64, Vec<usize>>::new();
    for (at, past) in messages.iter().enumerate() {
        by_time.entry(past.message.batch().received_at_ms()).or_default().push(at);
    }
    let (first, newest_ms) = (first_offset(messages), by_time.keys().copied().max().unwrap_or(0));
    let parts: Vec<_> = history.engine.recorder.read(|index| {
        let blocks = index.blocks_from(first);
        let blocks = blocks.filter(|(.., block)| block.oldest_copy_ms <= newest_ms);
        blocks.map(|(_, offsets, _)| offsets).collect()
    })?;
    let mut decisions: Vec<_> = messages.iter().map(|_| Decisions::default()).collect();
    let mut reader = MessageReader::new(&history.engine.wal, &*history.engine.database);
    for part in parts {
        history.scan(part, &mut |offset, kind, metadata, body| {
            if kind != FrameKind::Addressed {
                return Ok(true);
            }
            let item = match Link::decode(&body)? {
                None => log_item(offset, kind, metadata, &body, None)?,
                // An original that precedes all these messages is none of them, and may be gone.
                Some(link) if link.offset < first => return Ok(true),
                Some(link) if !by_time.contains_key(&link.received_at_ms) => return Ok(true),
                Some(link) => LogItem::Addressed(link.follow(metadata, &mut reader)?),
            };
            if let LogItem::Addressed(record) = item {
                for &at in by_time.get(&record.batch().received_at_ms()).into_iter().flatten() {
                    if record.batch().publisher() == messages[at].message.batch().publisher() {
                        decisions[at].add(offset, &record, &messages[at]);
                    }
                }
            }
            Ok(true)
        })?;
    }
    Ok(decisions)
}

/// The fates of some copies of these messages.
pub(super) fn fates(
    history: &EmbeddedHistory,
    messages: &[PastMessage],
    copies: &[QueuedCopy],
) -> Result<Vec<QueueFate>, HistoryError> {
    let (offset, mut places) = (first_offset(messages), Places::new());
    // The queues come first: an entry that has left its queue by now has its note saved below.
    let mut found: Vec<(QueueFate, Range<u64>)> = copies
        .iter()
        .map(|copy| (look_in_queue(&history.engine, copy, &mut places), 0..0))
        .collect();
    let mut by_name = AHashMap::<&str, Vec<usize>>::new();
    for (at, copy) in copies.iter().enumerate().filter(|(at, _)| found[*at].0 != QueueFate::Waiting)
    {
        by_name.entry(copy.queue.name()).or_default().push(at);
    }
    by_name.values_mut().for_each(|all| all.sort_by_key(|at| copies[*at].place));
    if !by_name.is_empty() {
        history.save_notes()?;
        let blocks = history.block_at(offset)?.0..u64::MAX;
        notes::scan(&*history.engine.database, Kind::Loss, blocks, &mut |record| {
            let note: LossNote<'_> = notes::take(record)?;
            let mut affected = by_name.get(note.queue).map_or(&[][..], Vec::as_slice);
            if !matches!(note.cause, Cause::LateAck | Cause::Closed) {
                affected =
                    &affected[affected.partition_point(|at| copies[*at].place < note.first)..];
                affected =
                    &affected[..affected.partition_point(|at| copies[*at].place <= note.last)];
            }
            for &at in affected {
                apply_note(&note, &copies[at], &mut found[at]);
            }
            Ok(())
        })?;
    }
    history.block_at(offset)?;
    Ok(found.into_iter().map(|(fate, _)| fate).collect())
}

const CONSUMED: QueueFate = QueueFate::Consumed { during: None };
const NO_RECORD: QueueFate = QueueFate::Unknown(Gap::NotRecorded);

/// `seqs` are the entries of the note from which `fate` has come.
fn apply_note(note: &LossNote<'_>, copy: &QueuedCopy, (fate, seqs): &mut (QueueFate, Range<u64>)) {
    if copy.incarnation.is_some_and(|incarnation| incarnation != note.incarnation) {
        return;
    }
    let is_covered = (note.first..=note.last).contains(&copy.place);
    match note.cause {
        Cause::LateAck if note.seqs.start < seqs.end && seqs.start < note.seqs.end => {
            let has_all = note.seqs.start <= seqs.start && seqs.end <= note.seqs.end;
            *fate = if has_all { CONSUMED } else { NO_RECORD };
        }
        Cause::LateAck => {}
        _ if matches!(fate, QueueFate::Dropped { .. }) || !seqs.is_empty() => {}
        // The queue had got the copy, and none of its earlier notes covers it.
        Cause::Closed if !is_covered && *fate == NO_RECORD => *fate = CONSUMED,
        // A later backlog of the group may have got the copy.
        Cause::Closed if copy.incarnation.is_none() || *fate != NO_RECORD => {}
        cause if is_covered => match cause.reason() {
            Some(reason) => {
                *fate = QueueFate::Dropped { reason, time_ms: Some(note.time_ms) };
                *seqs = note.seqs.clone();
            }
            None => *fate = QueueFate::Unknown(Gap::Lost),
        },
        _ => {}
    }
}

/// The entries that earlier searches have read, by queue number and sequence number.
type Places = AHashMap<(u64, u64), Option<Place>>;

/// Searches the queue, whose entries are in the order of the log. A copy that has left it counts as
/// consumed.
fn look_in_queue(engine: &Checkpointer, copy: &QueuedCopy, places: &mut Places) -> QueueFate {
    if copy.place.0 >= engine.recorder.routed() {
        return QueueFate::Waiting;
    }
    // Keeps checkpoints from deleting the chunks that the search has located.
    let _checkpoints = engine.progress.lock();
    let mut seqs = 0..u64::MAX;
    while !seqs.is_empty() {
        let shard = engine.queues.shard(&copy.queue);
        let queue = shard.queues.get(&copy.queue).filter(|queue| {
            copy.incarnation.is_none_or(|incarnation| incarnation == queue.meta().incarnation)
                && copy.place <= queue.newest_place()
        });
        let Some(queue) = queue else { return NO_RECORD };
        seqs.end = seqs.end.min(queue.meta().next_seq);
        let (middle, number) = (seqs.start.midpoint(seqs.end), queue.meta().number);
        let entry = queue.waiting_from(middle).filter(|(seq, _)| *seq < seqs.end);
        drop(shard);
        let entry = entry.map(|(seq, entry)| {
            let resolve = || entry.resolve(&*engine.database, number);
            (seq, *places.entry((number, seq)).or_insert_with(resolve))
        });
        match entry {
            Some((_, None)) => return QueueFate::Unknown(Gap::Lost),
            Some((_, Some(place))) if place == copy.place => return QueueFate::Waiting,
            Some((seq, Some(place))) if place < copy.place => seqs.start = seq + 1,
            Some(_) | None => seqs.end = middle,
        }
    }
    CONSUMED
}
