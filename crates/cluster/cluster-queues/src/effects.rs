//! All that a change may know and do outside its own part of the state.

use std::collections::BTreeSet;
use std::ops::RangeBounds;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sluice_cluster_control::Address;
use sluice_storage::{Epoch, LogOffset, MessageRef, OwnLimits};
use sluice_telemetry::DropReason;

use crate::burst::Limited;
use crate::codec;
use crate::drops::Drops;
use crate::payloads::{NewPayload, PayloadId, PayloadInfo, Payloads, placeholder};
use crate::record::{Header, Limits, OfPart, Part, Recipient, Source};
use crate::trace::{Key, Trace, TracedCopy};

/// The size of a queue, or a limit for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Size {
    pub messages: u64,
    pub bytes: u64,
}

impl Size {
    /// The larger number of messages, and the larger number of bytes.
    pub(crate) fn max(self, other: Self) -> Self {
        Self { messages: self.messages.max(other.messages), bytes: self.bytes.max(other.bytes) }
    }

    pub(crate) fn exceeds(self, limit: Self) -> bool {
        self.messages > limit.messages || self.bytes > limit.bytes
    }
}

/// Who gets a notice on its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Addressee {
    Part(Part),
    Question(u64),
}

/// An encoded notice that still lacks its payloads.
#[derive(Debug)]
pub(crate) struct Notice {
    pub node: Address,
    pub addressee: Addressee,
    pub body: Vec<u8>,
    pub payloads: Vec<PayloadId>,
}

/// The owner's work after some records. It never influences the state.
#[derive(Debug, Default)]
pub(crate) struct Output {
    pub notices: Vec<Notice>,
    /// In ascending order. Some may already be among the `freed`.
    pub added: Vec<(PayloadId, MessageRef)>,
    pub freed: Vec<PayloadId>,
    /// Drops, with the position and the writer of the record that has claimed them.
    pub drops: Vec<(LogOffset, Address, Drops)>,
    /// If the owner sets this, `long` gets the queues that have grown to more messages.
    pub long_above: Option<u64>,
    /// Likewise, for the queues that have limits of their own.
    pub own_limits: Option<Arc<OwnLimits>>,
    pub long: BTreeSet<Limited>,
}

impl Output {
    pub(crate) fn notify<N: OfPart>(
        &mut self,
        node: Address,
        notice: &N,
        payloads: Vec<PayloadId>,
    ) {
        self.push(node, Addressee::Part(N::PART), notice, payloads);
    }

    fn push(
        &mut self,
        node: Address,
        addressee: Addressee,
        notice: &impl Serialize,
        payloads: Vec<PayloadId>,
    ) {
        let mut body = Vec::with_capacity(96);
        codec::put(&mut body, notice);
        self.notices.push(Notice { node, addressee, body, payloads });
    }
}

/// The context in which one record is applied.
pub(crate) struct Effects<'a> {
    position: LogOffset,
    header: Header,
    question: u64,
    next_index: u64,
    payloads: &'a mut Payloads,
    drops: &'a mut Drops,
    output: &'a mut Output,
    trace: Option<&'a mut Trace>,
}

impl<'a> Effects<'a> {
    pub(crate) fn new(
        position: LogOffset,
        header: Header,
        payloads: &'a mut Payloads,
        drops: &'a mut Drops,
        output: &'a mut Output,
    ) -> Self {
        Self { position, header, question: 0, next_index: 0, payloads, drops, output, trace: None }
    }

    pub(crate) fn with_trace(self, trace: Option<&'a mut Trace>) -> Self {
        Self { trace, ..self }
    }

    pub(crate) fn trace_arrival(
        &mut self,
        source: Source,
        recipients: &[Recipient],
        payload: PayloadId,
    ) {
        if let Some(trace) = &mut self.trace {
            trace.arrive(source, recipients, payload, self.header.now_ms);
        }
    }

    /// Passes those of these copies for a client or group that are traced to `note`, with the time.
    pub(crate) fn trace(
        &mut self,
        name: &str,
        keys: impl IntoIterator<Item = Key>,
        note: impl Fn(&mut TracedCopy, u64),
    ) {
        if self.is_tracing() {
            keys.into_iter().for_each(|key| self.trace_range(name, key..=key, &note));
        }
    }

    pub(crate) fn trace_range(
        &mut self,
        name: &str,
        keys: impl RangeBounds<Key>,
        note: impl Fn(&mut TracedCopy, u64),
    ) {
        if let Some(trace) = &mut self.trace {
            trace.update(name, keys, |copy| note(copy, self.header.now_ms));
        }
    }

    pub(crate) fn trace_drop(
        &mut self,
        name: &str,
        reason: DropReason,
        keys: impl IntoIterator<Item = Key>,
    ) {
        self.trace(name, keys, |copy, now_ms| copy.discard(reason, now_ms));
    }

    pub(crate) fn trace_connection(&mut self, name: &str, epoch: Epoch) {
        self.trace_range(name, .., |copy, now_ms| copy.connect(epoch, now_ms));
    }

    pub(crate) fn is_tracing(&self) -> bool {
        self.trace.is_some()
    }

    /// The position of the record in the queue log, plus the ends of those that it was split from.
    pub(crate) fn position(&self) -> LogOffset {
        self.position
    }

    pub(crate) fn writer(&self) -> Address {
        self.header.writer
    }

    /// The writer's time. It can be earlier than that of the previous record.
    pub(crate) fn now_ms(&self) -> u64 {
        self.header.now_ms
    }

    /// The writer's position in the control log.
    pub(crate) fn control(&self) -> LogOffset {
        self.header.control
    }

    pub(crate) fn limits(&self) -> Limits {
        self.header.limits
    }

    /// Call this when a queue has grown.
    pub(crate) fn note_length(&mut self, messages: u64, queue: impl FnOnce() -> Limited) {
        if self.output.long_above.is_some_and(|limit| messages > limit) {
            self.output.long.insert(queue());
        } else if let Some(limits) = &self.output.own_limits {
            let queue = queue();
            if messages > limits.of(queue.name(), u64::MAX) {
                self.output.long.insert(queue);
            }
        }
    }

    /// Makes a message of this record a payload. It is freed unless `add` [holds](Self::hold) it.
    pub(crate) fn with_payload<T>(
        &mut self,
        message: &MessageRef,
        expires_at_ms: Option<u64>,
        add: impl FnOnce(NewPayload<'_>, &mut Self) -> T,
    ) -> T {
        let id = PayloadId::new(self.position, self.next_index);
        self.next_index += 1;
        let info = PayloadInfo::new(message, expires_at_ms, self.header.limits.ttl_ms);
        self.payloads.insert(id, info);
        self.output.added.push((id, message.clone()));
        let result = add(NewPayload { id, info, message }, self);
        self.release(id);
        result
    }

    /// Adds and holds a payload for a QoS 2 entry whose message is dropped, but whose exchange must
    /// still end with PUBREL.
    pub(crate) fn hold_placeholder(&mut self) -> PayloadId {
        self.with_payload(&placeholder(), None, |payload, fx| {
            fx.hold(payload.id);
            payload.id
        })
    }

    /// Call this for each entry that refers to the payload.
    pub(crate) fn hold(&mut self, id: PayloadId) {
        self.payloads.hold(id);
    }

    pub(crate) fn release(&mut self, id: PayloadId) {
        if self.payloads.release(id) {
            self.output.freed.push(id);
        }
    }

    pub(crate) fn payloads(&self) -> &Payloads {
        self.payloads
    }

    /// Counts dropped copies, once in the cluster. `name` is a client ID or a group's filter.
    pub(crate) fn dropped(&mut self, reason: DropReason, name: &str, count: u64) {
        self.drops.add(reason, name, "", count);
    }

    /// Like [`Self::dropped`], for a copy that reaches no queue.
    pub(crate) fn dropped_message(&mut self, reason: DropReason, name: &str, message: &MessageRef) {
        self.trace_drop(name, reason, [Key::Arriving]);
        self.drops.add(reason, name, message.view().topic, 1);
    }

    /// Counts a copy for a DEVICE client or a group of them, once in the cluster.
    pub(crate) fn count_device_copy(&mut self, is_stored: bool) {
        self.drops.add_device_copy(is_stored);
    }

    /// Sends a notice to a node, with the messages of these payloads. They are held, or belong to
    /// this record. Keep a notice within [`NOTICE_BYTES`], unless it has only one payload.
    ///
    /// Notices can repeat, and overtake those whose payloads must be loaded. After a notice was
    /// lost, the owner *announces* itself: nodes repeat their questions, and each part tells its
    /// connections what waits for them.
    pub(crate) fn notify<N: OfPart>(
        &mut self,
        node: Address,
        notice: &N,
        payloads: Vec<PayloadId>,
    ) {
        self.output.notify(node, notice, payloads);
    }

    /// Answers the current request, if its writer has asked for an answer.
    pub(crate) fn answer(&mut self, answer: &impl Serialize, payloads: Vec<PayloadId>) {
        if self.question != 0 {
            self.output.push(self.writer(), Addressee::Question(self.question), answer, payloads);
        }
    }

    pub(crate) fn begin_request(&mut self, question: u64) {
        self.question = question;
    }

    /// Gives all uncounted drops to the writer of this record.
    pub(crate) fn hand_over_drops(&mut self) {
        self.output.drops.push((self.position, self.header.writer, std::mem::take(self.drops)));
    }
}

/// The limit for the messages of one notice. Only the pages of a long backlog grow beyond it.
pub(crate) const NOTICE_BYTES: usize = 512 * 1024;
