//! Visits the readable messages of all queues, and counts the others.

use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use sluice_cluster_control::Control;
use sluice_cluster_services::{LogId, Topic};
use sluice_mqtt::{ClientId, PacketId, QoS};
use sluice_storage::{
    Incarnation, LogOffset, MessageRef, QueueKey, QueuedMessage, SourceId, StorageError,
};
use sluice_telemetry::DropReason;

use super::additions::{Addition, additions, for_group, unsent};
use super::replay::{Replay, Scan, ancestors};
use crate::application::{FORWARDED, TopicState};
use crate::group::{Groups, Holder};
use crate::partition::Partition;
use crate::payloads::{PayloadId, placeholder};
use crate::transfer::ExportedSessions;

/// Gets the messages of each queue in order. One that may have been sent has a packet ID.
pub type VisitMessage<'a> =
    dyn FnMut(&QueueKey, &QueuedMessage, Option<PacketId>) -> Result<(), StorageError> + 'a;

/// Visits the undelivered messages of a topic, also beyond [`TopicState::end`]. Returns the source
/// of the topic's last message.
pub type ReadTopic<'a> =
    dyn Fn(&TopicState, &mut VisitMessage<'_>) -> Result<Option<SourceId>, StorageError> + 'a;

/// The messages that are known, but were not visited.
#[derive(Debug, Default)]
pub struct Findings {
    /// These queue logs have lost the checkpoint that stands for their deleted records.
    pub without_checkpoint: Vec<LogId>,
    pub without_payload: BTreeMap<QueueKey, u64>,
    pub without_session: BTreeMap<QueueKey, u64>,
    /// Full queues have dropped this many, which no node has counted.
    pub over_limit: u64,
}

pub struct Salvage<'a> {
    pub control: &'a Control,
    pub sessions: &'a ExportedSessions,
    pub read_topic: &'a ReadTopic<'a>,
    pub visit: &'a mut VisitMessage<'a>,
    pub findings: &'a mut Findings,
}

/// For each APPLICATION session, the record of the queue log below which its topic has all copies.
type Forwarded = BTreeMap<QueueKey, LogOffset>;

impl<'a> Salvage<'a> {
    /// No queue owner may run. This blocks while it uses `scratch` and the callbacks.
    pub async fn run(self, scratch: &dyn FileExt) -> Result<(), StorageError> {
        let Self { control, sessions, read_topic, visit, findings } = self;
        // A group's own messages precede those of its parts, which therefore need a second pass.
        let mut has_parts = false;
        let others = &mut |queue: &QueueKey, message: &QueuedMessage, packet_id| {
            let is_part = queue.whole_group().is_some();
            has_parts |= is_part;
            if is_part { Ok(()) } else { visit(queue, message, packet_id) }
        };
        Salvage { control, sessions, read_topic, visit: others, findings }.pass(scratch).await?;
        if has_parts {
            let parts = &mut |queue: &QueueKey, message: &QueuedMessage, packet_id| {
                queue.whole_group().map_or(Ok(()), |group| visit(&group, message, packet_id))
            };
            let findings = &mut Findings::default();
            Salvage { control, sessions, read_topic, visit: parts, findings }.pass(scratch).await?;
        }
        Ok(())
    }

    async fn pass(mut self, scratch: &dyn FileExt) -> Result<(), StorageError> {
        for log in self.control.layout().logs(Topic::Queue) {
            let replay = Replay::run(self.control, log, scratch).await?;
            self.findings.without_checkpoint.extend((!replay.has_checkpoint).then_some(log));
            self.findings.over_limit += replay.state.drops().total(DropReason::QueueLimitExceeded);
            self.export_devices(&replay)?;
            self.export_groups(&replay)?;
            let forwarded = self.export_topics(&replay, log)?;
            let Replay { has_checkpoint, state, tail, .. } = replay;
            // Only a checkpoint tells how the partition names its payloads.
            let forwarded = if has_checkpoint { forwarded } else { Forwarded::new() };
            for ancestor in ancestors(self.control, log).into_iter().filter(|_| !has_checkpoint) {
                let scan = Scan::open(self.control, ancestor, None).await?;
                self.export_tail(log, &state, scan, &forwarded).await?;
            }
            self.export_tail(log, &state, tail, &forwarded).await?;
        }
        Ok(())
    }

    fn export_devices(&mut self, replay: &Replay<'_>) -> Result<(), StorageError> {
        for (client_id, state, entries) in replay.state.devices().export(replay.state.payloads()) {
            let queue = QueueKey::Device(client_id);
            let Some(queue) = self.target(&queue, state.incarnation, entries.len()) else {
                continue;
            };
            for (entry, payload) in entries {
                let (packet_id, message) =
                    (state.sent_id(entry.seq), replay.payloads.get(payload)?);
                self.export(&queue, message, packet_id, |message| entry.with(message))?;
            }
        }
        Ok(())
    }

    /// Unlike a backup, this returns a QoS 2 message to its group if the holder has no session,
    /// because the owner may have stopped before it sent the lease.
    fn export_groups(&mut self, replay: &Replay<'_>) -> Result<(), StorageError> {
        for (filter, entry, holder) in replay.state.groups().entries() {
            let (message, expires_at_ms) =
                (replay.payloads.get(entry.payload())?, entry.expires_at_ms());
            let unleased =
                |message| QueuedMessage { expires_at_ms, ..for_group(filter, message).message };
            let member = holder.as_ref().and_then(|Holder { member, .. }| {
                self.queue_of(&ClientId::new(&member.client_id), member.incarnation)
            });
            match (holder, member) {
                (Some(holder), Some(queue)) => {
                    self.export(queue, message, Some(holder.packet_id), |message| QueuedMessage {
                        delivery: holder.delivery,
                        has_pubrec: holder.has_pubrec,
                        subscription_ids: holder.subscription_id.into_iter().collect(),
                        ..unleased(message)
                    })?;
                }
                (Some(Holder { has_pubrec: true, .. }), None) => {}
                _ => self.export(&group(replay.state.groups(), filter), message, None, unleased)?,
            }
        }
        Ok(())
    }

    fn export_topics(
        &mut self,
        replay: &Replay<'_>,
        log: LogId,
    ) -> Result<Forwarded, StorageError> {
        let applications = replay.state.applications();
        // The state does not know a topic that was first used behind a gap.
        let unknown = self.sessions.values().filter(|(queue, incarnation)| {
            queue.is_application()
                && self.control.layout().queue_log(queue) == log
                && !applications.is_current(queue.name(), *incarnation)
        });
        let unknown = unknown.cloned().map(|(queue, incarnation)| {
            (TopicState { queue, incarnation, delivery: Vec::new(), end: 1 }, 1)
        });
        let mut forwarded = Forwarded::new();
        for (topic, first_seq) in Vec::from_iter(applications.topics().chain(unknown)) {
            let last = (self.read_topic)(
                &topic,
                &mut |queue, message, packet_id| match self.target(queue, topic.incarnation, 1) {
                    Some(to) if message.seq >= first_seq => (self.visit)(&to, message, packet_id),
                    Some(_) | None => Ok(()),
                },
            )?;
            let last = last.filter(|source| source.incarnation == FORWARDED);
            let last = last.map(|last| PayloadId::new(last.position.offset, last.index.into()));
            for (payload, delivery, ids) in applications.staged_after(&topic, last) {
                if let Some(queue) = self.target(&topic.queue, topic.incarnation, 1) {
                    let message = replay.payloads.get(payload)?;
                    self.export(&queue, message, None, |message| unsent(message, delivery, ids))?;
                }
            }
            // The later copies of a group can have bypassed its topic.
            let session = topic.queue.client().and_then(|id| self.queue_of(id, topic.incarnation));
            forwarded.extend(session.cloned().zip(last.map(PayloadId::position)));
        }
        Ok(forwarded)
    }

    async fn export_tail(
        &mut self,
        log: LogId,
        state: &Partition,
        mut tail: Scan,
        forwarded: &Forwarded,
    ) -> Result<(), StorageError> {
        // The layout is only assumed if the saved state is lost, and the past layouts with it.
        let grown = (!self.control.past_layouts().is_empty()).then(|| self.control.layout());
        let mut highest = BTreeMap::new();
        while let Some(record) = tail.next().await? {
            let added = additions(&record.value, |source| {
                let is_new = !state.is_past(source) && highest.get(&source.log) < Some(&source);
                highest.extend(is_new.then_some((source.log, source)));
                is_new
            })?;
            let position = state.continued(record.position);
            for Addition { queue, session, message } in added {
                let target = match queue.group_filter() {
                    _ if grown.is_some_and(|layout| layout.queue_log(&queue) != log) => None,
                    Some(filter) => Some(group(state.groups(), filter)),
                    None if forwarded.get(&queue) > Some(&position) => None,
                    None => self.target(&queue, session, 1),
                };
                if let Some(target) = target.filter(|_| message.delivery.qos.is_acknowledged()) {
                    (self.visit)(&target, &message, None)?;
                }
            }
        }
        Ok(())
    }

    /// Visits an entry of the state. `message` is `None` if its payload is missing.
    fn export(
        &mut self,
        queue: &QueueKey,
        message: Option<MessageRef>,
        packet_id: Option<PacketId>,
        with: impl FnOnce(MessageRef) -> QueuedMessage,
    ) -> Result<(), StorageError> {
        let is_missing = message.is_none();
        let mut queued = with(message.unwrap_or_else(placeholder));
        let mut is_kept = queued.delivery.qos.is_acknowledged();
        if is_missing {
            let queue = queue.whole_group().unwrap_or_else(|| queue.clone());
            *self.findings.without_payload.entry(queue).or_default() += 1;
            // Without PUBREL, the client would take a later message with this ID for a repeat.
            is_kept = packet_id.is_some() && queued.delivery.qos == QoS::ExactlyOnce;
            queued.has_pubrec = true;
        }
        if is_kept { (self.visit)(queue, &queued, packet_id) } else { Ok(()) }
    }

    /// The queue in the backup for these messages. Counts them if there is none.
    fn target(&mut self, queue: &QueueKey, session: Incarnation, count: usize) -> Option<QueueKey> {
        let Some(client_id) = queue.client() else { return Some(queue.clone()) };
        let target = self.queue_of(client_id, session);
        if target.is_none() && count > 0 {
            *self.findings.without_session.entry(queue.clone()).or_default() += count as u64;
        }
        target.cloned()
    }

    fn queue_of(&self, client_id: &ClientId, session: Incarnation) -> Option<&'a QueueKey> {
        self.sessions.get(client_id).filter(|(_, known)| *known == session).map(|(queue, _)| queue)
    }
}

/// A restore also finds the kind of a group from its members.
fn group(groups: &Groups, filter: &Arc<str>) -> QueueKey {
    match groups.backlog(filter).is_some_and(|backlog| backlog.application) {
        true => QueueKey::ApplicationGroup(Arc::clone(filter)),
        false => QueueKey::DeviceGroup(Arc::clone(filter)),
    }
}
