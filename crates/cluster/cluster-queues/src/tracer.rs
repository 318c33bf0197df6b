//! Finds out what became of past copies, by applying an old part of the log again.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use sluice_cluster_services::{Layout, LogId, Record};
use sluice_mqtt::ClientId;
use sluice_storage::facts::{Gap, GroupFate, QueueFate};
use sluice_storage::{Epoch, Incarnation, LogOffset, QueueKey, StorageError};
use sluice_telemetry::DropReason;

use crate::application::{FORWARDED, Topics};
use crate::effects::Output;
use crate::node::Queues;
use crate::partition::Partition;
use crate::payloads::PayloadId;
use crate::record::{Content, Source};
use crate::trace::{CopyName, Key, Place, Trace, TracedCopy, UNTRACED};

/// A private copy of one partition's state.
pub struct Tracer {
    topics: Arc<dyn Topics>,
    /// The last traced message of each log.
    last: BTreeMap<LogId, Source>,
    state: Partition,
    trace: Trace,
}

/// Where the reader of a topic is, compared with a copy.
#[derive(PartialEq, Eq)]
enum Reader {
    Before,
    Past(Epoch),
    /// It has skipped records, or acknowledged some out of order.
    Unclear,
}

impl Tracer {
    /// `checkpoint` must precede all the copies.
    pub fn new(
        queues: &Queues,
        checkpoint: &[u8],
        names: BTreeSet<CopyName>,
        is_for_groups: bool,
    ) -> Result<Self, StorageError> {
        Ok(Self {
            topics: Arc::clone(queues.applications().topics()),
            last: names.iter().map(|(source, _)| (source.log, *source)).collect(),
            state: Partition::decode(checkpoint)?,
            trace: Trace::new(names, is_for_groups),
        })
    }

    /// Whether no later record has further copies.
    pub fn has_all(&self) -> bool {
        let is_past = |last: &Source| self.state.is_past(Source { part: u32::MAX, ..*last });
        self.trace.has_all() || self.last.values().all(is_past)
    }

    pub fn is_finished(&self) -> bool {
        self.has_all() && self.trace.open_copies().next().is_none()
    }

    pub fn apply(&mut self, record: &Record) -> Result<(), StorageError> {
        let (header, _) =
            self.state.apply_traced(record, &mut Output::default(), Some(&mut self.trace))?;
        if header.content != Content::Copies {
            while self.follow_readers(header.now_ms)? {}
        }
        Ok(())
    }

    /// Continues in `log` of a later layout. The tracer must have applied `parent` up to `end`.
    pub fn split(&mut self, parent: LogId, end: LogOffset, layout: Layout, log: LogId) {
        self.state.split(parent, end, layout, log);
    }

    /// Continues at a later checkpoint, unless something has happened to a copy before it.
    pub fn skip_to(&mut self, checkpoint: &[u8]) -> Result<bool, StorageError> {
        let later = Partition::decode(checkpoint)?;
        for (name, copy) in self.trace.open_copies() {
            let holders = |state: &Partition| state.payloads().holders_of(copy.payload);
            let is_unchanged = match &copy.place {
                Place::Topic(session, records) => {
                    later.applications().is_current(name, *session)
                        && self.reader(&later, name, *session, records, copy)? == Reader::Before
                }
                Place::Arriving | Place::Device { .. } | Place::Group | Place::Staged(..) => {
                    copy.fate == QueueFate::Waiting && holders(&later) == holders(&self.state)
                }
            };
            if !is_unchanged {
                return Ok(false);
            }
        }
        self.state = later;
        Ok(true)
    }

    /// The queue log has only the positions of the readers of topics. This closes the oldest copy
    /// of each topic if its fate is final, and returns whether there was one.
    fn follow_readers(&mut self, now_ms: u64) -> Result<bool, StorageError> {
        let mut found = Vec::new();
        for (name, copy) in self.trace.first_in_topics() {
            if let Place::Topic(session, records) = &copy.place {
                let reader = self.reader(&self.state, name, *session, records, copy)?;
                let has_ended = !self.state.applications().is_current(name, *session);
                if has_ended || matches!(reader, Reader::Past(_)) {
                    found.push((name.to_owned(), Key::Topic(copy.payload), reader));
                }
            }
        }
        for (name, key, reader) in &found {
            self.trace.update(name, *key..=*key, |copy| match reader {
                Reader::Past(epoch) => copy.consume(*epoch, now_ms),
                Reader::Before => copy.discard(DropReason::SessionEnded, now_ms),
                Reader::Unclear => copy.end(UNTRACED),
            });
        }
        Ok(!found.is_empty())
    }

    fn reader(
        &self,
        state: &Partition,
        name: &str,
        session: Incarnation,
        records: &Range<u64>,
        copy: &TracedCopy,
    ) -> Result<Reader, StorageError> {
        let Some((topic, epoch)) = state.applications().topic_of(name, session) else {
            return Ok(Reader::Unclear);
        };
        let delivered = self.topics.delivered(&topic)?;
        let last = delivered.last_source.filter(|source| source.incarnation == FORWARDED);
        let last = last.map(|source| PayloadId::new(source.position.offset, source.index.into()));
        let limit = if last.is_some() { records.end } else { records.start + 1 };
        Ok(if last >= Some(copy.payload) {
            Reader::Past(epoch)
        } else if delivered.next_record < limit && !delivered.has_later {
            Reader::Before
        } else {
            Reader::Unclear
        })
    }

    /// In the order of the names.
    pub async fn fates_in_queues(&self) -> Result<Vec<QueueFate>, StorageError> {
        let (mut fates, mut first_records) = (Vec::new(), BTreeMap::new());
        for ((_, name), copy) in self.trace.copies() {
            let Some(copy @ TracedCopy { place: Place::Topic(session, records), .. }) = copy else {
                fates.push(copy.as_ref().map_or(UNTRACED, |copy| copy.fate.clone()));
                continue;
            };
            let is_unclear = copy.is_open
                && self.reader(&self.state, name, *session, records, copy)? != Reader::Before;
            // A reader also passes the records that the topic's retention has removed.
            let first = match first_records.entry((name, session)) {
                Entry::Occupied(known) => *known.get(),
                Entry::Vacant(new) => {
                    let queue = QueueKey::Application(ClientId::new(name));
                    *new.insert(self.topics.first_record(&queue, *session).await?)
                }
            };
            fates.push(match (first, if is_unclear { UNTRACED } else { copy.fate.clone() }) {
                (Some(first), fate) if first <= records.start => fate,
                (_, fate @ QueueFate::Dropped { .. }) => fate,
                (Some(first), QueueFate::Waiting) if first >= records.end => {
                    QueueFate::Dropped { reason: DropReason::QueueLimitExceeded, time_ms: None }
                }
                _ => QueueFate::Unknown(Gap::Gone),
            });
        }
        Ok(fates)
    }

    /// In the order of the names.
    pub fn fates_in_groups(&self) -> Vec<GroupFate> {
        let mut holders = BTreeMap::new();
        let fates = self.trace.copies().iter().map(|((_, filter), copy)| {
            let Some(copy) = copy else { return GroupFate::Unassigned(UNTRACED) };
            let holders =
                holders.entry(filter).or_insert_with(|| self.state.groups().holders(filter));
            let holder = holders.get(&copy.payload).filter(|_| copy.is_open);
            match (copy.member.as_ref().or(holder), copy.fate.clone()) {
                (Some(member), fate) => GroupFate::Member(ClientId::new(&member.client_id), fate),
                (None, QueueFate::Consumed { .. }) => GroupFate::Unqueued,
                (None, fate) => GroupFate::Unassigned(fate),
            }
        });
        fates.collect()
    }
}
