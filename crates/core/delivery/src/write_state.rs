//! The state of one connection's write side. All methods run under the outbox's lock, and none of
//! them waits. A *copy* is one message for one client (see [`Outgoing`]).

use sluice_limits::QUEUE_PAGE_BYTES;
use sluice_mqtt::codec::{AckKind, PublishHeader};
use sluice_mqtt::{Delivery, PacketId, QoS};
use sluice_storage::facts::{CopyEvent, CopyKey};
use sluice_storage::{Batch, Incarnation, PacketIdRange, QueueKey};
use sluice_telemetry::{ConnectionDrops, CountGuard, DropReason, clock, metrics};
use tokio::time::Instant;

use super::alias::{AliasLookup, Aliases};
use super::backlog_memory::BacklogShare;
use super::client_topics::{ClientTopics, visible_topic};
use super::connection_metrics::ConnectionMetrics;
use super::copy_notes::{Age, CopyNotes};
use super::credit::Credit;
use super::delayed::DelayedMessages;
use super::group_leases::GroupLeases;
use super::live_topics::LiveTopics;
use super::out_buffer::{MAX_COPIED_PAYLOAD_BYTES, OutBuffer};
use super::packet_ids::{InFlight, PacketIds, Stage};
use super::queue_cursor::QueueCursor;
use super::socket::DirectSocket;
use super::unacked_group_messages::{ReturnedMessage, UnackedGroupMessages, pins_other_messages};
use super::watermark::{Crossing, Watermark};
use super::{DeliveryConfig, OutboxSettings, Outgoing, SendLimits};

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
    settings: OutboxSettings,
    /// `None` while there is nothing to write.
    pub(super) out: Option<Box<OutBuffer>>,
    pub(super) watermark: Watermark,
    pub(super) backlog: BacklogShare,
    /// The socket did not accept the last write.
    pub(super) socket_is_full: bool,
    /// While this guard exists, the metrics count the connection as non-writable.
    non_writable: Option<CountGuard>,
    pub(super) credit: Credit,
    pub(super) ids: PacketIds,
    aliases: Option<Box<Aliases>>,
    /// Set while the client has rewritten subscriptions.
    pub(super) client_topics: Option<Box<ClientTopics>>,
    /// Messages that cannot be sent yet and are not stored in a durable queue.
    pub(super) delayed: Option<Box<DelayedMessages>>,
    /// The position in the session's queue, if it has one.
    pub(super) queue: Option<Box<QueueCursor>>,
    /// Set in a cluster, from when the client joins a shared group until the outbox is closed.
    pub(super) leases: Option<Box<GroupLeases>>,
    /// Set while retained messages are replayed: the topics that the replay must skip, because the
    /// client was sent a newer retained message for them.
    pub(super) live_topics: Option<Box<LiveTopics>>,
    pub(super) unacked_group_messages: UnackedGroupMessages,
    /// Set by [`Self::close`]: no more messages are accepted.
    pub(super) closing: bool,
    /// Lets the outbox write to the socket directly, unless the writer task is writing.
    pub(super) socket: Option<DirectSocket>,
    /// The writer task has taken the buffer and is writing it.
    pub(super) writing: bool,
    /// No writer task is running. A new one can be started through [`Self::socket`].
    pub(super) writer_stopped: bool,
    /// The write side has ended, and no writer task will start again.
    pub(super) closed: bool,
    /// A task is waiting for this state to change. Code that changes the state clears the flag and
    /// wakes the task.
    pub(super) has_waiters: bool,
    pub metrics: ConnectionMetrics,
    drops: Option<Box<ConnectionDrops>>,
    pub(super) notes: CopyNotes,
}

/// A range of packet IDs that must be stored before the first of them is used.
#[derive(Debug)]
pub(super) struct IdReservation {
    pub(super) queue: QueueKey,
    pub(super) incarnation: Incarnation,
    pub(super) range: PacketIdRange,
}

/// The result of sending one copy of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SendOutcome {
    Sent,
    TooLarge,
    Expired,
    /// The client is not authorized to receive messages on this topic.
    Denied,
}

impl WriteState {
    pub(super) fn new(settings: OutboxSettings, config: &DeliveryConfig) -> Self {
        let alias_max = settings.topic_alias_maximum.min(config.topic_alias_max);
        let high = config.write_buffer_high_bytes;
        Self {
            out: None,
            watermark: Watermark::new(high, config.write_buffer_low_bytes),
            backlog: BacklogShare::new(&config.backlog_memory),
            socket_is_full: false,
            non_writable: None,
            credit: Credit::new(settings.receive_maximum),
            ids: PacketIds::default(),
            aliases: Aliases::new(alias_max, config.topic_alias_min_bytes),
            client_topics: None,
            delayed: None,
            queue: None,
            leases: None,
            live_topics: None,
            unacked_group_messages: UnackedGroupMessages::default(),
            closing: false,
            socket: None,
            writing: false,
            writer_stopped: false,
            closed: false,
            has_waiters: false,
            metrics: ConnectionMetrics::default(),
            drops: None,
            notes: CopyNotes::default(),
            settings,
        }
    }

    pub(super) fn settings(&self) -> &OutboxSettings {
        &self.settings
    }

    /// Attaches the session's queue. From now on, QoS 1 and 2 messages come from it.
    pub(super) fn attach_queue(&mut self, mut cursor: QueueCursor) {
        if !self.watermark.is_writable() {
            cursor.pause.congested();
        }
        self.queue = Some(Box::new(cursor));
    }

    fn buffer(&mut self) -> &mut OutBuffer {
        self.out.get_or_insert_with(OutBuffer::begin)
    }

    pub(super) fn has_output(&self) -> bool {
        self.out.as_ref().is_some_and(|out| !out.is_empty())
    }

    fn bytes_buffered(&mut self, bytes: usize) {
        let mut crossing = self.watermark.add(bytes);
        if crossing == Crossing::None
            && self.socket_is_full
            && self.backlog.is_too_large(self.watermark.buffered())
        {
            crossing = self.watermark.stop_early();
        }
        if crossing == Crossing::High {
            self.non_writable = Some(CountGuard::new(&metrics::NON_WRITABLE_CLIENTS));
            if let Some(cursor) = &mut self.queue {
                cursor.pause.congested();
            }
        }
    }

    /// Returns `true` if the connection has become writable again.
    pub(super) fn bytes_released(&mut self, bytes: usize) -> bool {
        let writable_again = self.watermark.remove(bytes) == Crossing::Low;
        self.socket_is_full = false;
        self.update_backlog();
        if writable_again {
            self.non_writable = None;
            if let Some(cursor) = &mut self.queue {
                cursor.pause.writable(self.ids.len(), Instant::now(), jitter());
                cursor.has_priority_over_qos0 = cursor.has_more();
            }
        }
        writable_again
    }

    fn update_backlog(&mut self) {
        let delayed = self.delayed.as_ref().map_or(0, |delayed| delayed.unreserved_bytes());
        let leased = self.leases.as_ref().map_or(0, |leases| leases.waiting_bytes());
        let of_groups = leased + self.unacked_group_messages.bytes();
        self.backlog.set(self.watermark.buffered() + delayed + of_groups);
    }

    // === pausing the queue after the connection was non-writable (DEV-3) ===

    /// Ends the pause if no message is in flight any more.
    pub(super) fn resume_if_drained(&mut self) {
        if self.ids.len() == 0
            && let Some(cursor) = &mut self.queue
        {
            cursor.pause.drained(self.watermark.is_writable());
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
            let writable = self.watermark.is_writable();
            cursor.pause.check(self.ids.len(), writable, Instant::now(), jitter());
        }
    }

    /// Whether the next message of the queue could be sent now.
    pub(super) fn can_send_queued(&self) -> bool {
        self.has_capacity()
            && self.queue.as_deref().is_some_and(|cursor| cursor.pause.allows_sending())
            && !self.next_id_is_in_flight()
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
            && self.watermark.buffered() + QUEUE_PAGE_BYTES > config.write_buffer_high_bytes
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
        self.watermark.buffered() + bytes > config.write_buffer_high_bytes / 2
    }

    /// Whether the buffer has space for message `index` of `batch`, if it is sent at `qos`.
    pub(super) fn has_space_for(
        &self,
        batch: &Batch,
        index: usize,
        qos: QoS,
        config: &DeliveryConfig,
    ) -> bool {
        self.watermark.is_writable()
            && (qos.is_acknowledged() || !self.would_starve_queue(batch, index, config))
    }

    /// Whether there is work for the writer task.
    pub(super) fn has_work(&self) -> bool {
        self.has_output()
            || self.should_read_queue()
            || self.can_send_delayed()
            || self.leases.as_ref().is_some_and(|leases| self.can_send_lease(leases))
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
        let (bytes, result) = self.buffer().push_with(encode);
        self.bytes_buffered(bytes);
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
            || (group.is_some() && self.unacked_group_messages.is_full(&self.backlog));
        // Permission to delay the copy in memory. `None` if a limit on delayed messages is reached.
        let (permit, reached_limit) =
            match must_wait.then(|| self.delay_permit(copy, config)).transpose() {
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
            self.release_headroom(reason, config);
        } else if !limits.allow(copy) {
            self.count_dropped(DropReason::RateLimits, copy);
        } else if let Some(permit) = permit {
            self.remember_live_topic(copy);
            self.delay(copy, permit);
        } else {
            self.remember_live_topic(copy);
            self.send_now(copy);
        }
        true
    }

    /// Sends a copy. The caller has checked that there is buffer space, and credit if the copy
    /// needs it.
    pub(super) fn send_now(&mut self, copy: &Outgoing<'_>) {
        if copy.delivery.qos.is_acknowledged() {
            self.send_with_new_id(copy, Age::New);
        } else {
            let dup = false;
            let sent = self.send(copy, None, dup);
            self.count_unsent(sent, copy);
        }
    }

    pub(super) fn send_with_new_id(&mut self, copy: &Outgoing<'_>, age: Age) {
        let Some(id) = self.ids.allocate() else {
            return self.count_dropped(DropReason::InternalError, copy);
        };
        let dup = false;
        let sent = self.send(copy, Some(id), dup);
        if sent == SendOutcome::Sent {
            let key = self.notes.track(Some(id), copy, age);
            self.add_in_flight(id, 0, copy.delivery, key);
            self.unacked_group_messages.sent(id, copy);
        }
        self.count_unsent(sent, copy);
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

    /// Times how long the client takes to answer a packet that was just sent.
    pub(super) fn start_ack_timer(&mut self, id: PacketId, expected: AckKind) {
        if let Some(cursor) = self.queue.as_deref_mut() {
            cursor.ack_timer.sent(id, expected);
        }
    }

    /// Encodes one PUBLISH into the buffer. Checks only permissions, size and expiry. A QoS 2
    /// message is retransmitted even if it has expired (QOS-8).
    pub(super) fn send(
        &mut self,
        copy: &Outgoing<'_>,
        id: Option<PacketId>,
        dup: bool,
    ) -> SendOutcome {
        self.send_as(copy, id, dup, Self::client_topic)
    }

    /// Like [`Self::send`], with another source for the topic that the client sees.
    #[inline]
    pub(super) fn send_as(
        &mut self,
        copy: &Outgoing<'_>,
        id: Option<PacketId>,
        dup: bool,
        client_topic: impl FnOnce(&Self, &str) -> Option<String>,
    ) -> SendOutcome {
        let view = copy.batch.view(copy.index);
        let client_topic = client_topic(self, view.topic);
        let OutboxSettings { mount, permissions, .. } = &self.settings;
        let topic = visible_topic(mount, permissions.as_ref(), view.topic, client_topic.as_deref());
        let Some(topic) = topic else { return SendOutcome::Denied };
        let properties =
            mount.own_properties(view.properties, copy.batch.publisher().client_id.as_str());
        let is_qos2_resend = dup && copy.delivery.qos == QoS::ExactlyOnce;
        // A Message Expiry Interval follows the wall clock, even if that clock jumps forward.
        let expiry_s = match copy.batch.expires_at_ms(copy.index) {
            None => None,
            Some(at_ms) => match at_ms.saturating_sub(clock::wall_ms()) {
                0 if !is_qos2_resend => return SendOutcome::Expired,
                // At least 1: an interval of 0 would tell the client that the message has expired,
                // which is not allowed for a retransmission (MQTT-4.3.3-7).
                left_ms => Some(u32::try_from(left_ms.div_ceil(1000).max(1)).unwrap_or(u32::MAX)),
            },
        };
        let v5 = self.settings.version.is_v5();
        let mut aliased = match &self.aliases {
            Some(aliases) => aliases.look_up(topic),
            None => AliasLookup::No,
        };
        let mut header = PublishHeader {
            version: self.settings.version,
            dup,
            qos: copy.delivery.qos,
            retain: copy.delivery.retain,
            topic: if matches!(aliased, AliasLookup::Known(_)) { "" } else { topic },
            packet_id: id,
            alias: match aliased {
                AliasLookup::No => None,
                AliasLookup::First(alias) | AliasLookup::Known(alias) => Some(alias),
            },
            expiry_s: if v5 { expiry_s } else { None },
            subscription_ids: if v5 { copy.subscription_ids } else { &[] },
            properties: if v5 { &properties } else { &[] },
            payload_len: view.payload.len(),
        };
        if let Some(max) = self.settings.maximum_packet_size
            && header.wire_len() > max as usize
        {
            // A new alias makes the packet larger, so it may still fit without one.
            aliased = AliasLookup::No;
            header = PublishHeader { topic, alias: None, ..header };
            if header.wire_len() > max as usize {
                return SendOutcome::TooLarge;
            }
        }
        // A shared payload keeps its whole batch in memory until the client has read it.
        let pins_batch = self.socket_is_full && pins_other_messages(copy.batch, copy.index);
        let share_payload = view.payload.len() > MAX_COPIED_PAYLOAD_BYTES && !pins_batch;
        let (bytes, encoded) = self.buffer().push_with(|out| {
            let encoded = header.encode(out).is_ok();
            if encoded && !share_payload {
                out.extend_from_slice(view.payload);
            }
            encoded
        });
        if !encoded {
            // The only possible error: properties have made the packet larger than MQTT allows.
            return SendOutcome::TooLarge;
        }
        self.bytes_buffered(bytes);
        if share_payload {
            let memory = copy.batch.payload_memory(copy.index);
            let held = self.buffer().push_shared(copy.batch.payload(copy.index), memory);
            self.bytes_buffered(held);
        }
        if let (AliasLookup::First(alias), Some(aliases)) = (aliased, &mut self.aliases) {
            aliases.remember(topic, alias);
        }
        self.metrics.count_sent(copy.delivery.qos, view.payload.len());
        // `step` refers to "Steps of a PUBLISH" in the crate documentation.
        tracing::trace!(step = 10, client = %self.settings.client_id, topic = view.topic,
            qos = copy.delivery.qos.bits(), id = id.map(PacketId::get), dup, "encoded");
        SendOutcome::Sent
    }

    /// The messages of shared groups that a client without a queue has not acknowledged, oldest
    /// first: those sent at QoS 1, then those not sent yet.
    pub(super) fn group_messages(&self) -> impl Iterator<Item = ReturnedMessage> {
        let unsent = self.delayed.iter().flat_map(|delayed| delayed.group_messages());
        self.unacked_group_messages.iter().cloned().chain(unsent)
    }

    /// Discards the messages that [`Self::group_messages`] returns. Call this only after
    /// [`Self::close`].
    pub(super) fn forget_group_messages(&mut self) {
        self.delayed = None;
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
        if let Some(mut delayed) = self.delayed.take() {
            delayed.keep_group_messages(|copy| match copy.group {
                Some(_) => self.note(CopyEvent::Abandoned, copy),
                None => self.count_dropped(DropReason::SessionEnded, copy),
            });
            self.delayed = Some(delayed);
        }
        self.note_abandoned();
        self.metrics.update(0, 0);
        self.non_writable = None;
        self.live_topics = None;
    }

    pub(super) fn count_dropped(&mut self, reason: DropReason, copy: &Outgoing<'_>) {
        self.note(CopyEvent::Dropped(reason), copy);
        self.count_dropped_topic(reason, copy.batch.view(copy.index).topic);
    }

    pub(super) fn count_dropped_topic(&mut self, reason: DropReason, topic: &str) {
        self.drops.get_or_insert_default().count(reason, self.settings.client_id.as_str(), topic);
    }

    /// Counts the copy as dropped, unless it was sent.
    pub(super) fn count_unsent(&mut self, sent: SendOutcome, copy: &Outgoing<'_>) {
        match sent {
            SendOutcome::Sent => {}
            SendOutcome::TooLarge => self.count_dropped(DropReason::PacketTooLarge, copy),
            SendOutcome::Expired => self.count_dropped(DropReason::MessageExpired, copy),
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
            let delayed = self.delayed_count();
            self.metrics.update(self.ids.len(), delayed);
        }
    }

    /// Whether there is buffer space and credit for a QoS 1 or 2 message, and no delayed message
    /// has to be sent first.
    pub(super) fn has_capacity(&self) -> bool {
        self.watermark.is_writable()
            && self.credit.left() > 0
            && self.ids.has_free()
            && self.delayed_count() == 0
    }
}

/// A random number that spreads the checks of paused sessions over time.
fn jitter() -> u64 {
    ahash::RandomState::new().hash_one(0_u8)
}
