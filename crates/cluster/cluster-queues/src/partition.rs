//! The state of one queue partition, as a function of its log.
//!
//! Nothing here reads a clock, a setting or a table. So all nodes that have applied the same
//! records have the same state, whichever checkpoint they have started from.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sluice_cluster_control::Address;
use sluice_cluster_services::{Layout, LogId, Record, Topic};
use sluice_mqtt::ClientId;
use sluice_storage::{LogOffset, NearlyFull, StorageError};
use sluice_telemetry::DropReason;

use crate::application::Applications;
use crate::burst::{Cut, Level, Limited};
use crate::codec::{self, StoredMessage, take};
use crate::device::Devices;
use crate::drops::Drops;
use crate::effects::{Effects, Output, Size};
use crate::group::Groups;
use crate::payloads::{Contents, NewPayload, PayloadId, Payloads};
use crate::record::{Content, Copies, GroupCopy, Header, OfPart, Part, Recipient, Source};
use crate::trace::Trace;

/// How many runs a partition remembers, to recognise their repeated records.
const MAX_WRITERS: usize = 1024;

/// The owner's decisions about the whole partition.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Upkeep {
    /// Answered with `()`, which shows that the writer's earlier requests are applied.
    Barrier,
    /// The writer counts the drops so far.
    CountDrops,
    /// Queues above this size drop their oldest messages. Only releases up to 0.3.0 write this, when
    /// memory is short. The limit applies once, and does not stay in the state.
    Trim(Size),
    /// Neither Kafka nor Redis has these payloads. An owner that lags can also report payloads that
    /// another has freed. That does no harm, because the record that frees them precedes this one.
    Lost(BTreeSet<PayloadId>),
    Cut(Cut),
}

impl OfPart for Upkeep {
    const PART: Part = Part::Partition;
}

/// The newest record of a run.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Writer {
    serial: u64,
    control: LogOffset,
}

#[derive(Default, Serialize, Deserialize)]
struct Parts {
    devices: Devices,
    groups: Groups,
    applications: Applications,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Partition {
    /// The last copies from each log, including the queue logs that this partition was split from.
    sources: BTreeMap<LogId, Source>,
    writers: BTreeMap<Address, Writer>,
    payloads: Payloads,
    drops: Drops,
    parts: Parts,
}

impl Partition {
    /// An empty checkpoint is that of a new partition.
    pub(crate) fn decode(checkpoint: &[u8]) -> Result<Self, StorageError> {
        if checkpoint.is_empty() { Ok(Self::default()) } else { Ok(codec::decode(checkpoint)?.0) }
    }

    pub(crate) fn encode(&self) -> Bytes {
        codec::encode(self).into()
    }

    /// Returns the record's header, and its number of copies. After an error, the state is of no
    /// more use.
    pub(crate) fn apply(
        &mut self,
        record: &Record,
        output: &mut Output,
    ) -> Result<(Header, usize), StorageError> {
        self.apply_traced(record, output, None)
    }

    pub(crate) fn apply_traced(
        &mut self,
        record: &Record,
        output: &mut Output,
        trace: Option<&mut Trace>,
    ) -> Result<(Header, usize), StorageError> {
        let (header, mut body) = codec::decode::<Header>(&record.value)?;
        if !self.admit(&header) {
            return Ok((header, 0));
        }
        let position = self.continued(record.position);
        let fx = &mut Effects::new(position, header, &mut self.payloads, &mut self.drops, output)
            .with_trace(trace);
        let mut count = 0;
        while !body.is_empty() {
            if header.content != Content::Copies {
                self.parts.apply_request(&mut body, fx)?;
                continue;
            }
            let copies: Copies = take(&mut body)?;
            count += copies.recipients.len();
            if self.sources.get(&copies.source.log).is_none_or(|last| *last < copies.source) {
                self.sources.insert(copies.source.log, copies.source);
                self.parts.append(copies, fx);
            }
        }
        self.parts.devices.send_pushes(fx);
        Ok((header, count))
    }

    /// A position of this partition's log, as if that continued the logs that it was split from.
    /// Payloads are named by it, so that new ones rank above inherited ones.
    pub(crate) fn continued(&self, position: LogOffset) -> LogOffset {
        let queue_logs = Topic::Queue.partition(0)..=Topic::Queue.partition(u32::MAX);
        self.sources.range(queue_logs).fold(position, |sum, (_, end)| sum + end.position.get())
    }

    /// Turns the state after the record `end` of `parent` into that of `log` in a later layout.
    pub(crate) fn split(&mut self, parent: LogId, end: LogOffset, layout: Layout, log: LogId) {
        let stays = |name: &str| layout.queue_log_of_name(name) == log;
        let Parts { devices, groups, applications } = &mut self.parts;
        devices.retain(stays, &mut self.payloads);
        groups.retain(stays, &mut self.payloads);
        applications.retain(stays, &mut self.payloads);
        if log != parent {
            self.sources.insert(parent, Source { log: parent, position: end, index: 0, part: 0 });
            self.drops = Drops::default();
        }
    }

    pub(crate) fn is_past(&self, source: Source) -> bool {
        self.sources.get(&source.log).is_some_and(|last| *last >= source)
    }

    /// Returns `false` for a repeated record of requests.
    fn admit(&mut self, header: &Header) -> bool {
        if self.writers.len() >= MAX_WRITERS
            && !self.writers.contains_key(&header.writer)
            && let Some((oldest, _)) = self.writers().min_by_key(|(_, control)| *control)
        {
            self.writers.remove(&oldest);
        }
        let writer = self.writers.entry(header.writer).or_default();
        writer.control = writer.control.max(header.control);
        match header.content {
            Content::Requests { serial } if serial <= writer.serial => return false,
            Content::Requests { serial } => writer.serial = serial,
            Content::Copies => {}
        }
        true
    }

    /// Call this after each batch of records. It changes nothing that a checkpoint has.
    pub(crate) fn end_batch(&mut self, output: &mut Output) {
        self.parts.groups.push_leases(output);
    }

    /// Tells every connection what waits for it.
    pub(crate) fn announce(&self, output: &mut Output) {
        self.parts.devices.announce(output);
        self.parts.groups.announce(output);
        self.parts.applications.announce(output);
    }

    /// The size of the largest queue, as [`Upkeep::Trim`] measures it.
    pub(crate) fn largest(&mut self) -> Size {
        let Parts { devices, groups, applications } = &mut self.parts;
        devices.largest().max(groups.largest()).max(applications.largest())
    }

    pub(crate) fn longer_than(&self, messages: u64) -> impl Iterator<Item = Limited> {
        self.devices().longer_than(messages).chain(self.groups().longer_than(messages))
    }

    /// The queues that have entries in the index.
    pub(crate) fn contents(&self) -> impl Iterator<Item = Contents<'_>> {
        let Parts { devices, groups, applications } = &self.parts;
        devices.contents().chain(groups.contents()).chain(applications.contents())
    }

    /// `limit` is that of one client's queue.
    pub(crate) fn level(&self, queue: &Limited, limit: u64) -> Option<Level> {
        match queue {
            Limited::Device(client_id) => self.devices().level(client_id, limit),
            Limited::Group(filter) => self.groups().level(filter, limit),
        }
    }

    /// Leaves out APPLICATION queues, whose sizes only Kafka knows.
    pub(crate) fn nearly_full(&self, limit: Size, burst_budget: u64) -> NearlyFull {
        let level = |queue: Limited| self.level(&queue, limit.messages);
        let bursts = self.longer_than(limit.messages).filter_map(level);
        let has_room = !NearlyFull::is_near(bursts.map(|b| b.burst_bytes()).sum(), burst_budget);
        let mut found = NearlyFull::default();
        let mut offer = |name: &str, size: Size, limit: Size, queue: fn(&str) -> Limited| {
            let (messages, bytes) = ((size.messages, limit.messages), (size.bytes, limit.bytes));
            if has_room
                && NearlyFull::is_near(size.messages, limit.messages)
                && !NearlyFull::is_near(size.bytes, limit.bytes)
                && let Some(level) = level(queue(name)).filter(|level| level.has_reader)
            {
                found.offer_burst(name, messages, level.activity.taken);
            } else {
                found.offer(name, &[messages, bytes]);
            }
        };
        for (name, size) in self.parts.devices.sizes() {
            offer(name, size, limit, |name| Limited::Device(ClientId::new(name)));
        }
        for (filter, size, limit) in self.parts.groups.usage(limit) {
            offer(filter, size, limit, |filter| Limited::Group(filter.into()));
        }
        found
    }

    /// The runs that have written to this partition, each with its highest control position.
    pub(crate) fn writers(&self) -> impl Iterator<Item = (Address, LogOffset)> {
        self.writers.iter().map(|(address, writer)| (*address, writer.control))
    }

    pub(crate) fn drops(&self) -> &Drops {
        &self.drops
    }

    pub(crate) fn payloads(&self) -> &Payloads {
        &self.payloads
    }

    pub(crate) fn devices(&self) -> &Devices {
        &self.parts.devices
    }

    pub(crate) fn groups(&self) -> &Groups {
        &self.parts.groups
    }

    pub(crate) fn applications(&self) -> &Applications {
        &self.parts.applications
    }

    /// For building a first checkpoint.
    pub(crate) fn parts_mut(
        &mut self,
    ) -> (&mut Devices, &mut Groups, &mut Applications, &mut Payloads) {
        let Parts { devices, groups, applications } = &mut self.parts;
        (devices, groups, applications, &mut self.payloads)
    }
}

impl Parts {
    fn append(&mut self, copies: Copies, fx: &mut Effects<'_>) {
        let Copies { source, message: StoredMessage(message), is_live, recipients } = copies;
        let message = &message;
        fx.with_payload(message, message.expires_at_ms(), |payload, fx| {
            fx.trace_arrival(source, &recipients, payload.id);
            for recipient in recipients {
                match recipient {
                    Recipient::Device(copy) => self.devices.append(copy, payload, is_live, fx),
                    Recipient::Application(copy) => self.applications.append(&copy, payload, fx),
                    Recipient::Group(copy) => self.append_to_group(&copy, payload, fx),
                    Recipient::RateLimited(client_id) => {
                        fx.dropped_message(DropReason::RateLimits, client_id.as_str(), message);
                    }
                }
            }
        });
    }

    fn append_to_group(&mut self, copy: &GroupCopy, payload: NewPayload<'_>, fx: &mut Effects<'_>) {
        if !self.applications.divert(copy, payload, &mut self.groups, fx) {
            self.groups.append(copy, payload, fx);
        }
        if copy.delivery.qos.is_acknowledged()
            && self.groups.backlog(&copy.filter).is_some_and(|backlog| !backlog.application)
        {
            fx.count_device_copy(true);
        }
    }

    fn apply_request(
        &mut self,
        body: &mut &[u8],
        fx: &mut Effects<'_>,
    ) -> Result<(), StorageError> {
        let Self { devices, groups, applications } = self;
        let (part, question) = take(body)?;
        fx.begin_request(question);
        match part {
            Part::Devices => devices.apply(take(body)?, fx),
            Part::Groups => groups.apply(&take(body)?, |filter| applications.overflow(filter), fx),
            Part::Applications => applications.apply(take(body)?, groups, fx),
            Part::Partition => match take(body)? {
                Upkeep::Barrier => fx.answer(&(), Vec::new()),
                Upkeep::CountDrops => fx.hand_over_drops(),
                Upkeep::Trim(limit) => {
                    devices.trim(limit, fx);
                    groups.trim(limit, fx);
                    applications.trim(limit, fx);
                }
                Upkeep::Lost(lost) => {
                    devices.lose(&lost, fx);
                    groups.lose(&lost, fx);
                    applications.lose(&lost, fx);
                }
                Upkeep::Cut(cut) => match &cut.queue {
                    Limited::Device(client_id) => devices.cut(client_id.as_str(), &cut, fx),
                    Limited::Group(filter) => groups.cut(filter, &cut, fx),
                },
            },
        }
        Ok(())
    }
}
