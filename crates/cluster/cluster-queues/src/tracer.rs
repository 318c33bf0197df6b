//! Finds out what became of a message's copies, by applying an old part of the log again.

use std::collections::BTreeSet;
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
use crate::trace::{Place, Trace, TracedCopy, UNTRACED};

/// A private copy of one partition's state.
pub struct Tracer {
    topics: Arc<dyn Topics>,
    source: Source,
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
    /// `checkpoint` must precede the copies of the message.
    pub fn new(
        queues: &Queues,
        checkpoint: &[u8],
        source: Source,
        names: BTreeSet<Box<str>>,
        is_for_groups: bool,
    ) -> Result<Self, StorageError> {
        Ok(Self {
            topics: Arc::clone(queues.applications().topics()),
            source,
            state: Partition::decode(checkpoint)?,
            trace: Trace::new(source, names, is_for_groups),
        })
    }

    /// Whether no later record has further copies.
    pub fn has_all(&self) -> bool {
        self.trace.has_all() || self.state.is_past(Source { part: u32::MAX, ..self.source })
    }

    pub fn is_finished(&self) -> bool {
        self.has_all() && self.trace.open_copies().next().is_none()
    }

    pub fn apply(&mut self, record: &Record) -> Result<(), StorageError> {
        let (header, _) =
            self.state.apply_traced(record, &mut Output::default(), Some(&mut self.trace))?;
        if header.content != Content::Copies {
            self.follow_readers(header.now_ms)?;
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

    /// The queue log has only the positions of the readers of topics.
    fn follow_readers(&mut self, now_ms: u64) -> Result<(), StorageError> {
        let mut found = Vec::new();
        for (name, copy) in self.trace.open_copies() {
            if let Place::Topic(session, records) = &copy.place {
                let reader = self.reader(&self.state, name, *session, records, copy)?;
                let has_ended = !self.state.applications().is_current(name, *session);
                found.push((name.to_owned(), reader, has_ended));
            }
        }
        for (name, reader, has_ended) in found {
            let Some(copy) = self.trace.open_copy(&name) else { continue };
            match reader {
                Reader::Past(epoch) => copy.consume(epoch, now_ms),
                Reader::Before if has_ended => copy.discard(DropReason::SessionEnded, now_ms),
                Reader::Before => copy.fate = QueueFate::Waiting,
                Reader::Unclear => (copy.fate, copy.is_open) = (UNTRACED, !has_ended),
            }
        }
        Ok(())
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

    pub async fn fate_in_queue(&self, name: &str) -> Result<QueueFate, StorageError> {
        let Some(copy) = self.trace.copy(name) else { return Ok(UNTRACED) };
        let Place::Topic(session, records) = &copy.place else { return Ok(copy.fate.clone()) };
        // A reader also passes the records that the topic's retention has removed.
        let queue = QueueKey::Application(ClientId::new(name));
        Ok(match (self.topics.first_record(&queue, *session).await?, &copy.fate) {
            (Some(first), fate) if first <= records.start => fate.clone(),
            (_, fate @ QueueFate::Dropped { .. }) => fate.clone(),
            (Some(first), QueueFate::Waiting) if first >= records.end => {
                QueueFate::Dropped { reason: DropReason::QueueLimitExceeded, time_ms: None }
            }
            _ => QueueFate::Unknown(Gap::Gone),
        })
    }

    pub fn fate_in_group(&self, filter: &str) -> GroupFate {
        let Some(copy) = self.trace.copy(filter) else { return GroupFate::Unassigned(UNTRACED) };
        let holder = self.state.groups().holder_of(filter, copy.payload).filter(|_| copy.is_open);
        match (copy.member.clone().or(holder), copy.fate.clone()) {
            (Some(member), fate) => GroupFate::Member(ClientId::new(&member.client_id), fate),
            (None, QueueFate::Consumed { .. }) => GroupFate::Unqueued,
            (None, fate) => GroupFate::Unassigned(fate),
        }
    }
}
