//! The parts of one connection's write side, and the decisions that need several of them. All
//! methods run under the outbox's lock, and none of them waits. A *copy* is one message for one
//! client (see [`Outgoing`]).

use sluice_limits::QUEUE_PAGE_BYTES;
use sluice_mqtt::codec::{self, AckKind};
use sluice_mqtt::{Delivery, PacketId, QoS, ReasonCode};
use sluice_storage::facts::{CopyEvent, CopyKey, Journal};
use sluice_storage::{Batch, Incarnation, Pace, PacketIdRange, QueueKey};
use sluice_telemetry::{ConnectionDrops, DropReason, metrics};
use tokio::time::Instant;

use super::client_topics::{ClientTopics, visible_topic};
use super::connection_metrics::ConnectionMetrics;
use super::copy_notes::{Age, CopyNotes};
use super::credit::Credit;
use super::delayed::DelayedMessages;
use super::encoder::{Encoder, SendOutcome};
use super::group_leases::GroupLeases;
use super::live_topics::LiveTopics;
use super::out_buffer::MAX_COPIED_PAYLOAD_BYTES;
use super::output::Output;
use super::packet_ids::{InFlight, PacketIds, Stage};
use super::questions::{Round, Source};
use super::queue_cursor::QueueCursor;
use super::socket::WriterState;
use super::unacked_group_messages::{ReturnedMessage, UnackedGroupMessages};
use super::{DeliveryConfig, OutboxSettings, Outgoing, SendLimits};

/// After this many leases in a row, other messages get half of the Receive Maximum.
const MAX_STREAK: u32 = 16;
/// An APPLICATION client with more unsent messages in its queue counts as slow (SHR-4).
const MAX_APPLICATION_UNSENT: u64 = 1024;

/// The buffered bytes, in-flight messages and delayed messages of one connection.
///
/// ```text
/// writable ──above high-water mark──→ non-writable ──below low-water mark──→ writable
/// non-writable, with a queue ──below low-water mark──→ paused ──drained, or timeout──→ writable
/// any ──close──→ closing: accepts nothing more, sends what is buffered ──→ closed
/// ```
///
/// A paused connection sends nothing from its queue. It is *drained* once the client has
/// acknowledged all messages in flight.
///
/// Credit does not affect these states. While none is left, QoS 1 and 2 messages wait in memory or
/// in the queue until the client acknowledges an earlier message.
pub(super) struct WriteState {
    pub(super) encoder: Encoder,
    pub(super) client_topics: ClientTopics,
    pub(super) output: Output,
    pub(super) writer: WriterState,
    pub(super) credit: Credit,
    pub(super) ids: PacketIds,
    /// Messages that cannot be sent yet and are not stored in a durable queue.
    pub(super) delayed: DelayedMessages,
    /// The position in the session's queue, if it has one.
    pub(super) queue: Option<Box<QueueCursor>>,
    /// Set in a cluster, from when the client joins a shared group until the outbox is closed.
    pub(super) leases: Option<Box<GroupLeases>>,
    pub(super) live_topics: LiveTopics,
    pub(super) unacked_group_messages: UnackedGroupMessages,
    pub(super) metrics: ConnectionMetrics,
    pub(super) notes: CopyNotes,
    drops: Option<Box<ConnectionDrops>>,
    /// Set by [`Self::close`]: no more messages are accepted.
    pub(super) closing: bool,
    /// A task is waiting for this state to change. Code that changes the state clears the flag and
    /// wakes the task.
    pub(super) has_waiters: bool,
}

/// A range of packet IDs that must be stored before the first of them is used.
#[derive(Debug)]
pub(super) struct IdReservation {
    pub(super) queue: QueueKey,
    pub(super) incarnation: Incarnation,
    pub(super) range: PacketIdRange,
}

impl WriteState {
    pub(super) fn new(
        settings: OutboxSettings,
        config: &DeliveryConfig,
        journal: Option<Journal>,
    ) -> Self {
        Self {
            credit: Credit::new(settings.receive_maximum),
            encoder: Encoder::new(settings, config),
            client_topics: ClientTopics::default(),
            output: Output::new(config),
            writer: WriterState::default(),
            ids: PacketIds::default(),
            delayed: DelayedMessages::default(),
            queue: None,
            leases: None,
            live_topics: LiveTopics::default(),
            unacked_group_messages: UnackedGroupMessages::default(),
            metrics: ConnectionMetrics::default(),
            notes: CopyNotes::new(journal),
            drops: None,
            closing: false,
            has_waiters: false,
        }
    }

    pub(super) fn settings(&self) -> &OutboxSettings {
        self.encoder.settings()
    }

    /// Attaches the session's queue. From now on, QoS 1 and 2 messages come from it.
    pub(super) fn attach_queue(&mut self, cursor: QueueCursor) {
        self.queue = Some(Box::new(cursor));
        self.pause_if_congested();
    }

    /// The queued message `seq` was sent or dropped.
    #[inline]
    pub(super) fn advance_queue_past(&mut self, seq: u64) {
        if let Some(cursor) = &mut self.queue {
            cursor.advance_past(seq);
        }
    }

    fn pause_if_congested(&mut self) {
        if !self.output.is_writable()
            && let Some(cursor) = &mut self.queue
        {
            cursor.pause.congested();
        }
    }

    /// Returns `true` if the connection has become writable again.
    pub(super) fn bytes_released(&mut self, bytes: usize) -> bool {
        let writable_again = self.output.release(bytes);
        self.update_backlog();
        if writable_again && let Some(cursor) = &mut self.queue {
            cursor.pause.writable(self.ids.len(), Instant::now(), jitter());
            cursor.has_priority_over_qos0 = cursor.has_more();
        }
        writable_again
    }

    fn update_backlog(&mut self) {
        let leased = self.leases.as_ref().map_or(0, |leases| leases.waiting_bytes());
        let of_groups = leased + self.unacked_group_messages.bytes();
        self.output.update_backlog(self.delayed.unreserved_bytes() + of_groups);
    }

    // === pausing the queue after the connection was non-writable (DEV-3) ===

    /// Ends the pause if no message is in flight any more.
    pub(super) fn resume_if_drained(&mut self) {
        if self.ids.len() == 0
            && let Some(cursor) = &mut self.queue
        {
            cursor.pause.drained(self.output.is_writable());
        }
    }

    /// When to check again whether a paused session can resume.
    pub(super) fn next_resume_check(&self) -> Option<Instant> {
        self.queue.as_deref()?.pause.next_check()
    }

    pub(super) fn check_whether_to_resume(&mut self) {
        if self.next_resume_check().is_some()
            && let Some(cursor) = &mut self.queue
        {
            let writable = self.output.is_writable();
            cursor.pause.check(self.ids.len(), writable, Instant::now(), jitter());
        }
    }

    /// Whether the next message of the queue could be sent now.
    pub(super) fn can_send_queued(&self) -> bool {
        self.has_capacity()
            && self.queue.as_deref().is_some_and(|cursor| cursor.pause.allows_sending())
            && !self.next_id_is_in_flight()
            && !self.awaits_answer(Source::Queue)
    }

    /// Two queued messages can have the same packet ID if a crash has undone the acknowledgement of
    /// the first. The second must wait until the client acknowledges the first again.
    fn next_id_is_in_flight(&self) -> bool {
        let next_id = self.queue.as_deref().and_then(QueueCursor::next_packet_id);
        next_id.is_some_and(|id| self.ids.get(id).is_some())
    }

    pub(super) fn should_read_queue(&self) -> bool {
        let Some(cursor) = self.queue.as_deref() else { return false };
        !self.closing
            && cursor.has_more()
            && !cursor.reading
            && self.can_send_queued()
            && cursor.is_ready_to_read()
    }

    /// Whether it is time to read a page of the queue. A read does not wait for an empty buffer,
    /// because QoS 0 messages may keep refilling it. But the previous page is written first: two
    /// pages could exceed the high-water mark, which would pause a client that keeps up.
    pub(super) fn is_read_due(&self) -> bool {
        self.queue.as_deref().is_some_and(|cursor| !cursor.page_is_buffered)
            && self.should_read_queue()
    }

    /// Whether the output should be written first, because a page on top of it could exceed the
    /// high-water mark. Each read is postponed only once, so that QoS 0 messages cannot starve it,
    /// even if the mark is smaller than a page.
    pub(super) fn should_postpone_read(&self, config: &DeliveryConfig) -> bool {
        self.queue.as_deref().is_some_and(|cursor| !cursor.read_was_postponed)
            && self.output.buffered() + QUEUE_PAGE_BYTES > config.write_buffer_high_bytes
    }

    /// Whether a QoS 0 copy would take buffer space that is reserved for the queue. Reading a page
    /// takes time, in which QoS 0 messages could make the connection non-writable again. So while
    /// the queue catches up after congestion, they may fill the buffer only halfway. Nothing is
    /// reserved while the queue waits for acknowledgements (RM-2, DEV-3).
    fn would_starve_queue(&self, batch: &Batch, index: usize, config: &DeliveryConfig) -> bool {
        let has_priority =
            |cursor: &QueueCursor| cursor.has_priority_over_qos0 && cursor.has_more();
        if !self.queue.as_deref().is_some_and(has_priority) || !self.can_send_queued() {
            return false;
        }
        let mut bytes = batch.message_bytes(index);
        if batch.view(index).payload.len() > MAX_COPIED_PAYLOAD_BYTES {
            bytes = bytes.max(batch.payload_memory(index));
        }
        self.output.buffered() + bytes > config.write_buffer_high_bytes / 2
    }

    /// Whether the buffer has space for message `index` of `batch`, if it is sent at `qos`.
    pub(super) fn has_space_for(
        &self,
        batch: &Batch,
        index: usize,
        qos: QoS,
        config: &DeliveryConfig,
    ) -> bool {
        self.output.is_writable()
            && (qos.is_acknowledged() || !self.would_starve_queue(batch, index, config))
    }

    /// Whether there is work for the writer task.
    pub(super) fn has_work(&self) -> bool {
        self.output.has_bytes()
            || self.encoder.questions.has_unstarted()
            || self.should_read_queue()
            || self.can_send_delayed()
            || self.leases.as_ref().is_some_and(|leases| self.can_send_lease(leases))
    }

    /// Whether the oldest waiting lease could be sent now.
    pub(super) fn can_send_lease(&self, leases: &GroupLeases) -> bool {
        let Some(lease) = leases.peek() else { return false };
        if self.awaits_answer(Source::Leases) {
            return false;
        }
        let Some(id) = lease.packet_id else { return self.output.is_writable() };
        let queue = self.queue.as_deref();
        // Reading the queue takes time, in which leases would use up all credit again.
        let must_yield = leases.streak >= MAX_STREAK
            && !leases.queue_is_slow
            && leases.in_flight_count() >= usize::from(self.settings().receive_maximum / 2)
            && (self.delayed.len() > 0 || queue.is_some_and(|cursor| cursor.has_more()));
        let can_publish = self.output.is_writable()
            && self.credit.left() > 0
            && queue.is_none_or(|cursor| cursor.pause.allows_sending())
            && !must_yield;
        // If a crash has undone an acknowledgement, a queued message may have the same ID.
        (lease.has_pubrec || can_publish) && self.ids.get(id).is_none()
    }

    /// Tells the groups if the client has become slow, or has caught up.
    #[inline]
    pub(super) fn report_pace(&mut self) {
        let Some(leases) = &mut self.leases else { return };
        let is_far_behind = self.queue.as_deref().is_some_and(|cursor| {
            cursor.queue.is_application() && cursor.unsent() > MAX_APPLICATION_UNSENT
        });
        leases.set_pace(match (leases.settings.skipped_when_slow, self.output.is_writable()) {
            (true, is_writable) if is_far_behind || !is_writable => Pace::Skipped,
            (false, false) => Pace::Slow,
            _ => Pace::Ready,
        });
    }

    /// Messages other than leases have had their turn.
    pub(super) fn end_lease_streak(&mut self) {
        if let Some(leases) = &mut self.leases {
            (leases.streak, leases.queue_is_slow) = (0, false);
        }
    }

    /// Allocates another range of packet IDs when few are left. The caller must store the result
    /// with `Outbox::store_reservation`.
    pub(super) fn reserve_ids(&mut self) -> Option<IdReservation> {
        let cursor = self.queue.as_deref_mut()?;
        let first_seq = cursor.next_reservation()?;
        if self.leases.as_ref().is_some_and(|leases| leases.is_resuming()) {
            return None;
        }
        let size = cursor.reservation_size();
        let missing = cursor.missing_ids();
        // The new range must not overlap IDs that are reserved or in flight. If too few IDs are
        // free, postpone the reservation: acknowledgements free more IDs while the reserved ones
        // are used up. Do not postpone it if the next message has no ID, or delivery would stall.
        let taken = cursor.unused_ids() as usize + self.ids.taken();
        let ids_are_scarce = taken + usize::from(size) > usize::from(u16::MAX);
        if ids_are_scarce && cursor.unused_ids() > 0 && missing.is_none() {
            return None;
        }
        let count = missing.unwrap_or(size).min(size);
        let (first_id, count) = self.ids.allocate_range(count)?;
        let range = PacketIdRange { first_seq, first_id, count };
        cursor.reservation_started(range);
        Some(IdReservation { queue: cursor.queue.clone(), incarnation: cursor.incarnation, range })
    }

    /// Buffers this many control packets, even if the connection is not writable (OUT-4).
    pub(super) fn control<T>(
        &mut self,
        packets: usize,
        encode: impl FnOnce(&mut Vec<u8>) -> T,
    ) -> T {
        metrics::SENT_CONTROL_PACKETS.add(packets as u64);
        let result = self.output.push(encode, &[]);
        self.pause_if_congested();
        result
    }

    /// Sends, delays or drops a copy that is not stored in a durable queue. Returns `false` if it
    /// has to go back to its shared group instead.
    pub(super) fn offer(
        &mut self,
        copy: &Outgoing<'_>,
        config: &DeliveryConfig,
        limits: &mut SendLimits<'_>,
    ) -> bool {
        let needs_ack = copy.delivery.qos.is_acknowledged();
        let group = copy.group.filter(|_| needs_ack);
        if self.closing {
            if group.is_some() {
                return false;
            }
            self.count_dropped(DropReason::SessionEnded, copy);
            return true;
        }
        // `has_capacity` is also false while messages are delayed, so this copy cannot overtake
        // them.
        let must_wait = (needs_ack && !self.has_capacity())
            || (group.is_some() && self.groups_must_wait())
            || self.holds_all_in_memory();
        // Permission to delay the copy in memory. `None` if a limit on delayed messages is reached.
        let (permit, reached_limit) =
            match must_wait.then(|| self.delayed.permit(copy, &self.output, config)).transpose() {
                Ok(permit) => (permit, None),
                Err(limit) => (None, Some(limit)),
            };
        let has_space = self.has_space_for(copy.batch, copy.index, copy.delivery.qos, config);
        let is_full = reached_limit.is_some() || !has_space;
        if is_full && group.is_some_and(|group| group.from_backlog) {
            return false;
        }
        if is_full && permit.is_none() {
            let reason = if has_space {
                metrics::FLOW_DROPS_OVERFLOW.inc();
                DropReason::InflightWindowExceeded
            } else {
                DropReason::ChannelNotWritable
            };
            self.count_dropped(reason, copy);
            if let Some(limit) = reached_limit {
                limit.warn(self.settings().client_id.as_str());
            }
            while let Some(newest) = self.delayed.pop_for_headroom(&config.delayed_memory) {
                self.count_dropped(reason, &newest.outgoing());
            }
        } else if !limits.allow(copy) {
            self.count_dropped(DropReason::RateLimits, copy);
        } else if let Some(permit) = permit {
            self.live_topics.remember(copy);
            self.delayed.push(copy, permit);
            self.notes.track(None, copy, Age::New);
        } else {
            self.live_topics.remember(copy);
            return self.send_now(copy, Age::New) || self.hold(copy, config);
        }
        true
    }

    /// Whether even a QoS 0 copy must wait, behind one that needs or has needed the topic service.
    #[inline]
    pub(super) fn holds_all_in_memory(&self) -> bool {
        self.awaits_answer(Source::Memory) || self.delayed.has_qos0()
    }

    /// Delays a copy for the topic service, or drops it at a limit. Returns `false` if it has to go
    /// back to its shared group instead.
    pub(super) fn hold(&mut self, copy: &Outgoing<'_>, config: &DeliveryConfig) -> bool {
        // Later messages need the answer even if this one cannot wait.
        self.ask_about(Source::Memory, [copy.topic()].into_iter());
        let is_stored = copy.group.is_some_and(|group| group.from_backlog);
        match self.delayed.permit(copy, &self.output, config) {
            Ok(permit) => {
                self.delayed.push(copy, permit);
                self.notes.track(None, copy, Age::New);
            }
            Err(_) if is_stored && copy.delivery.qos.is_acknowledged() => return false,
            Err(limit) => {
                self.count_dropped(DropReason::InflightWindowExceeded, copy);
                limit.warn(self.settings().client_id.as_str());
            }
        }
        true
    }

    #[inline]
    pub(super) fn awaits_answer(&self, source: Source) -> bool {
        self.encoder.questions.hold(source)
    }

    /// The questions about the next messages of a source. `client_topic` is as in [`Self::send_as`].
    pub(super) fn round<'a>(
        &self,
        source: Source,
        topics: impl Iterator<Item = &'a str>,
        client_topic: impl Fn(&ClientTopics, &str) -> Option<String>,
    ) -> Round {
        let OutboxSettings { mount, permissions, .. } = self.settings();
        let messages = topics.map(|topic| (topic, client_topic(&self.client_topics, topic)));
        Round::new(source, messages, |topic, client_topic| {
            visible_topic(mount, permissions.as_ref(), topic, client_topic).1
        })
    }

    /// Stops a source whose next message is [undecided](SendOutcome::Undecided).
    pub(super) fn ask_about<'a>(&mut self, source: Source, topics: impl Iterator<Item = &'a str>) {
        let round = self.round(source, topics, ClientTopics::restore);
        self.encoder.questions.open(round);
    }

    pub(super) fn can_send_delayed(&self) -> bool {
        let Some(next) = self.delayed.oldest() else { return false };
        let has_room = if next.needs_ack() { self.has_room() } else { self.output.is_writable() };
        has_room
            && (!next.is_of_group() || !self.groups_must_wait())
            && !self.closing
            && !self.awaits_answer(Source::Memory)
    }

    /// Sends delayed messages as far as the client's credit and the high-water mark allow.
    pub(super) fn send_delayed(&mut self, config: &DeliveryConfig) {
        while self.can_send_delayed() {
            let Some(next) = self.delayed.pop() else { break };
            let copy = next.outgoing();
            if next.has_timed_out(config.delayed_ttl) {
                metrics::FLOW_DROPS_TTL.inc();
                self.count_dropped(DropReason::InflightWindowExceeded, &copy);
                continue;
            }
            if self.send_now(&copy, next.age) {
                self.end_lease_streak();
            } else {
                self.delayed.put_back(next);
                let round =
                    self.round(Source::Memory, self.delayed.topics(), ClientTopics::restore);
                self.encoder.questions.open(round);
            }
        }
        self.delayed.free_if_empty();
    }

    /// Sends or drops a copy. The caller has checked that there is buffer space, and credit if the
    /// copy needs it. Returns `false` if it is [undecided](SendOutcome::Undecided).
    #[inline]
    pub(super) fn send_now(&mut self, copy: &Outgoing<'_>, age: Age) -> bool {
        let needs_id = copy.delivery.qos.is_acknowledged();
        let id = if needs_id { self.ids.allocate() } else { None };
        if needs_id && id.is_none() {
            self.count_dropped(DropReason::InternalError, copy);
            return true;
        }
        let dup = false;
        let sent = self.send(copy, id, dup);
        if let (SendOutcome::Sent, Some(id)) = (sent, id) {
            let key = self.notes.track(Some(id), copy, age);
            self.add_in_flight(id, 0, copy.delivery, key);
            self.unacked_group_messages.sent(id, copy);
        }
        self.count_unsent(sent, copy);
        sent != SendOutcome::Undecided
    }

    /// Takes a credit and marks the ID as in use. Must follow every successful [`Self::send`] at
    /// QoS 1 or 2. `seq` is 0 if the message is not from a queue.
    pub(super) fn add_in_flight(
        &mut self,
        id: PacketId,
        seq: u64,
        delivery: Delivery,
        key: CopyKey,
    ) {
        let holds_credit = self.credit.take();
        let (stage, expected) = match delivery.qos {
            QoS::ExactlyOnce => (Stage::Pubrec, AckKind::Pubrec),
            QoS::AtMostOnce | QoS::AtLeastOnce => (Stage::Puback, AckKind::Puback),
        };
        let is_new = self.ids.insert(id, InFlight { seq, key, stage, holds_credit });
        debug_assert!(is_new && holds_credit, "id {id:?} must be free, and credit available");
        self.start_ack_timer(id, expected);
    }

    /// Like [`Self::add_in_flight`], for a queued or leased copy. Only an MQTT 5 client can reject it.
    #[inline]
    pub(super) fn add_stored_in_flight(&mut self, id: PacketId, seq: u64, copy: &Outgoing<'_>) {
        let key =
            if self.settings().version.is_v5() { self.notes.key(copy) } else { CopyKey::NONE };
        self.add_in_flight(id, seq, copy.delivery, key);
    }

    /// Times how long the client takes to answer a packet that was just sent.
    fn start_ack_timer(&mut self, id: PacketId, expected: AckKind) {
        if let Some(cursor) = self.queue.as_deref_mut() {
            cursor.ack_timer.sent(id, expected);
        }
    }

    /// Buffers one PUBLISH, as far as [`Encoder::publish`] allows.
    pub(super) fn send(
        &mut self,
        copy: &Outgoing<'_>,
        id: Option<PacketId>,
        dup: bool,
    ) -> SendOutcome {
        self.send_as(copy, id, dup, ClientTopics::restore)
    }

    /// Like [`Self::send`], with another source for the topic that the client sees.
    #[inline]
    pub(super) fn send_as(
        &mut self,
        copy: &Outgoing<'_>,
        id: Option<PacketId>,
        dup: bool,
        client_topic: impl FnOnce(&ClientTopics, &str) -> Option<String>,
    ) -> SendOutcome {
        let client_topic = |topic: &str| client_topic(&self.client_topics, topic);
        let outcome =
            self.encoder.publish(copy, id, dup, client_topic, &mut self.output, &mut self.metrics);
        self.pause_if_congested();
        outcome
    }

    pub(super) fn pubrec_stored(&mut self, id: PacketId) {
        if self.ids.get(id).is_some_and(|entry| entry.stage == Stage::StoringPubrec) {
            self.ids.set_stage(id, Stage::Pubcomp);
            self.send_pubrel(id, ReasonCode::Success);
        }
    }

    /// PUBREL is a control packet and needs no credit (FLO-12).
    pub(super) fn send_pubrel(&mut self, id: PacketId, reason: ReasonCode) {
        let version = self.settings().version;
        self.start_ack_timer(id, AckKind::Pubcomp);
        self.control(1, |out| codec::encode_ack(AckKind::Pubrel, id, reason, version, out));
    }

    /// Writes as much as the socket accepts at once. The rest, and any error, is left to the writer
    /// task. Returns `true` if tasks waiting for buffer space should be woken.
    pub(super) fn write_now(&mut self) -> bool {
        let mut should_wake = false;
        while !self.closing
            && let Some(socket) = self.writer.idle_socket()
            && let Some(released) = self.output.write_with(|slices| socket.try_write(slices))
        {
            let client = &self.settings().client_id;
            // `step` refers to "Steps of a PUBLISH" in the crate documentation.
            tracing::trace!(step = 11, %client, bytes = released.sent, "writing at once");
            self.metrics.count_written(released.sent);
            should_wake |= self.bytes_released(released.memory) || self.output.buffered() == 0;
        }
        should_wake
    }

    /// The messages of shared groups that a client without a queue has not acknowledged, oldest
    /// first: those sent at QoS 1, then those not sent yet.
    pub(super) fn group_messages(&self) -> impl Iterator<Item = ReturnedMessage> {
        self.unacked_group_messages.iter().cloned().chain(self.delayed.group_messages())
    }

    /// Discards the messages that [`Self::group_messages`] returns. Call this only after
    /// [`Self::close`].
    pub(super) fn forget_group_messages(&mut self) {
        self.delayed = DelayedMessages::default();
        self.unacked_group_messages = UnackedGroupMessages::default();
    }

    /// Stops accepting messages. Drops delayed messages, except those that go back to shared
    /// groups.
    pub(super) fn close(&mut self) {
        if std::mem::replace(&mut self.closing, true) {
            return;
        }
        if let Some(leases) = self.leases.take() {
            leases.close();
        }
        let mut delayed = std::mem::take(&mut self.delayed);
        delayed.keep_group_messages(|copy| match copy.group {
            Some(_) => self.note(CopyEvent::Abandoned, copy),
            None => self.count_dropped(DropReason::SessionEnded, copy),
        });
        self.delayed = delayed;
        self.notes.note_abandoned(&self.encoder.settings().client_id);
        self.metrics.update(0, 0);
        self.output.close();
        self.live_topics = LiveTopics::default();
    }

    pub(super) fn note(&self, event: CopyEvent, copy: &Outgoing<'_>) {
        self.notes.note(&self.settings().client_id, event, copy);
    }

    pub(super) fn count_dropped(&mut self, reason: DropReason, copy: &Outgoing<'_>) {
        self.note(CopyEvent::Dropped(reason), copy);
        self.count_dropped_topic(reason, copy.batch.view(copy.index).topic);
    }

    pub(super) fn count_dropped_topic(&mut self, reason: DropReason, topic: &str) {
        let client = self.encoder.settings().client_id.as_str();
        self.drops.get_or_insert_default().count(reason, client, topic);
    }

    /// Counts the copy as dropped, unless it was sent or can still be sent.
    pub(super) fn count_unsent(&mut self, sent: SendOutcome, copy: &Outgoing<'_>) {
        match sent {
            SendOutcome::Sent | SendOutcome::Undecided => {}
            SendOutcome::TooLarge => self.count_dropped(DropReason::PacketTooLarge, copy),
            SendOutcome::Expired => self.count_dropped(DropReason::MessageExpired, copy),
            // The list of dropped messages must not bring back the topic.
            SendOutcome::Erased => self.count_dropped_topic(DropReason::Erased, ""),
            SendOutcome::Denied => {
                metrics::AUTHORIZATION_DELIVER.inc();
                self.count_dropped(DropReason::NotAuthorized, copy);
            }
        }
    }

    /// Updates the metrics of sent, in-flight and delayed messages, and the share of the backlog
    /// budget. Call this once before releasing the lock, rather than after each change.
    pub(super) fn update_metrics(&mut self) {
        self.update_backlog();
        if !self.closing {
            self.metrics.update(self.ids.len(), self.delayed.len());
        }
    }

    /// Whether there is buffer space and credit for a QoS 1 or 2 message, and no delayed message
    /// has to be sent first.
    pub(super) fn has_capacity(&self) -> bool {
        self.has_room() && !self.delayed.needs_credit()
    }

    fn has_room(&self) -> bool {
        self.output.is_writable() && self.credit.left() > 0 && self.ids.has_free()
    }

    /// Whether the unacknowledged messages of shared groups have reached their size limit.
    pub(super) fn groups_must_wait(&self) -> bool {
        self.unacked_group_messages.is_full(self.output.backlog())
    }

    /// Whether there is buffer space for a retained message, and credit if it has QoS 1 or 2.
    pub(super) fn accepts_retained(&self, needs_ack: bool) -> bool {
        !self.closing
            && self.output.is_writable()
            && (!needs_ack || self.has_capacity())
            && !self.awaits_answer(Source::Replay)
    }
}

/// A random number that spreads the checks of paused sessions over time.
fn jitter() -> u64 {
    ahash::RandomState::new().hash_one(0_u8)
}
