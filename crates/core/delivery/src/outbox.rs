//! The public interface to a connection's write side. The module `client_acks` handles
//! acknowledgements from the client, and `queue_delivery` sends the session's queued messages.
//!
//! A *copy* is one message for one client (see [`Outgoing`]).

use std::sync::{Arc, Weak};

use parking_lot::{Mutex, MutexGuard};
use sluice_mqtt::codec::{self, AckKind, EncodeLimits, MAX_PACKET_SIZE, Packet};
use sluice_mqtt::{PacketId, QoS, ReasonCode, RequestedFilter, TopicFilter};
use sluice_storage::facts::{CopyEvent, Journal, Sweep};
use sluice_storage::{Batch, QueueKey, QueueState, SessionQueues};
use sluice_topic_index::Trie;
use tokio::sync::Notify;

use super::client_topics::may_receive;
use super::copy_notes::Age;
use super::lease_sender::serve_groups;
use super::lock::Lock;
use super::output::OutputTap;
use super::pending_pubrecs::PendingPubrecs;
use super::questions::{Round, Source};
use super::queue_cursor::QueueCursor;
use super::write_state::WriteState;
use super::{
    DeliveryConfig, OutboxOwner, OutboxSettings, Outgoing, ReturnedMessage, SendLimits, Socket,
};

/// An acknowledgement of a message that the client has published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutgoingAck {
    pub kind: AckKind,
    pub id: PacketId,
    pub reason: ReasonCode,
}

/// The flow control state of one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutboxStatus {
    /// QoS 1 and 2 messages that were sent and not acknowledged.
    pub in_flight: u16,
    /// How many messages the client has acknowledged. Wraps around.
    pub acknowledged: u32,
    pub receive_maximum: u16,
    /// Messages held in memory because the session has no queue.
    pub delayed: usize,
    /// See [`Outbox::buffered`].
    pub buffered: usize,
    /// Sending is paused. Either the connection is not writable, or it has become writable again
    /// and delivery from the queue waits until the messages in flight are acknowledged (DEV-3).
    pub paused: bool,
}

/// Sends the retained messages for one SUBSCRIBE. The replay ends when this is dropped.
pub struct RetainedSender {
    outbox: Arc<Outbox>,
    replay_number: u64,
}

impl RetainedSender {
    /// Sends retained messages while there is capacity, skipping any that a live message has
    /// superseded. Returns how many it has processed. For the rest, the replay has to wait for
    /// [`Outbox::ready`].
    pub fn offer<'a>(&self, mut copies: impl Iterator<Item = Outgoing<'a>>) -> usize {
        let mut processed = 0;
        let mut state = self.outbox.state.lock();
        while let Some(copy) = copies.next() {
            if !state.accepts_retained(copy.delivery.qos.is_acknowledged()) {
                break;
            }
            let is_superseded = state.live_topics.was_sent_live(copy.topic(), self.replay_number);
            if !is_superseded && !state.send_now(&copy, Age::New) {
                let rest = [copy].into_iter().chain(copies);
                state.ask_about(Source::Replay, rest.map(Outgoing::topic));
                break;
            }
            processed += 1;
        }
        self.outbox.flush(state);
        processed
    }

    /// Whether a newly published retained message was sent on `topic` since the replay began.
    pub fn was_sent_live(&self, topic: &str) -> bool {
        self.outbox.state.lock().live_topics.was_sent_live(topic, self.replay_number)
    }
}

impl Drop for RetainedSender {
    fn drop(&mut self) {
        self.outbox.state.lock().live_topics.end_replay();
    }
}

/// The write side of one connection. Except for the `async` ones, all methods return at once and
/// hold the lock only for a short time.
pub struct Outbox {
    pub(super) state: Lock<WriteState>,
    pub(super) config: Arc<DeliveryConfig>,
    pub(super) queues: Arc<dyn SessionQueues>,
    pub(super) journal: Option<Journal>,
    /// Wakes the writer task: there is something to write to the socket or to read from the queue,
    /// or the outbox was closed.
    pub(super) writer: Notify,
    /// Wakes tasks waiting for buffer space, for credit, or for the end of the connection.
    pub(super) changed: Notify,
    /// Allocated on first use. If `state` is needed too, lock it first.
    pub(super) pubrecs: Mutex<Option<Box<PendingPubrecs>>>,
    /// Lets methods that take `&self` pass the outbox to storage callbacks and writer tasks.
    pub(super) this: Weak<Outbox>,
}

impl Outbox {
    pub fn new(
        settings: OutboxSettings,
        config: Arc<DeliveryConfig>,
        queues: Arc<dyn SessionQueues>,
    ) -> Arc<Self> {
        Self::with_journal(settings, config, queues, None)
    }

    /// The outbox notes in `journal` which copies it drops, and which stay unacknowledged.
    pub fn with_journal(
        settings: OutboxSettings,
        config: Arc<DeliveryConfig>,
        queues: Arc<dyn SessionQueues>,
        journal: Option<Journal>,
    ) -> Arc<Self> {
        let state = WriteState::new(settings, &config, journal.clone());
        Arc::new_cyclic(|this| Self {
            state: Lock::new(state),
            journal,
            config,
            queues,
            writer: Notify::new(),
            changed: Notify::new(),
            pubrecs: Mutex::default(),
            this: Weak::clone(this),
        })
    }

    pub fn settings(&self) -> OutboxSettings {
        self.state.lock().settings().clone()
    }

    /// Shows all later packets to `tap`.
    pub fn set_tap(&self, tap: Arc<dyn OutputTap>) {
        self.state.lock().output.set_tap(tap);
    }

    /// Attaches the session's queue. From now on, QoS 1 and 2 messages come from it, in order.
    pub fn attach_queue(&self, queue: QueueKey, queue_state: &QueueState) {
        let mut state = self.state.lock();
        if state.closing {
            return;
        }
        let cursor = QueueCursor::new(queue, queue_state);
        if let Some(id) = cursor.last_id() {
            state.ids.continue_after(id);
        }
        state.attach_queue(cursor);
        serve_groups(&mut state);
        self.wake_writer(state);
    }

    /// Attaches a socket that the outbox can write to without a writer task. The outbox starts such
    /// a task when it needs one, for example because the socket is full.
    pub fn attach_socket(&self, socket: Arc<dyn Socket>, owner: Weak<dyn OutboxOwner>) {
        let mut state = self.state.lock();
        state.writer.attach(socket, owner);
        if state.closing { self.wake_writer(state) } else { self.flush(state) }
    }

    /// Wakes the writer task, or starts one if there is none.
    fn wake_writer(&self, mut state: MutexGuard<'_, WriteState>) {
        if !state.writer.restart(&self.this) {
            drop(state);
            self.writer.notify_one();
        }
    }

    pub(super) fn set_closed(&self) {
        let mut state = self.state.lock();
        state.writer.close();
        self.wake_waiters(state);
    }

    /// Waits until the write side has ended, which happens some time after [`Self::close`].
    /// Cancel safe: yes.
    pub async fn closed(&self) {
        self.wait_until(|state| state.writer.is_closed()).await;
    }

    /// Writes as much as the socket accepts, and wakes the writer task for the rest. Must be called
    /// after every change that adds something to send.
    pub(super) fn flush(&self, mut state: MutexGuard<'_, WriteState>) {
        serve_groups(&mut state);
        state.notes.request_sweeps(&self.this);
        let has_space = state.write_now();
        state.report_pace();
        state.output.recycle();
        // A writer task that is writing checks for more work when it has finished. Waking it
        // earlier would cost a system call for each message to a client that does not read.
        let has_work = state.has_work() && !state.writer.is_writing();
        // The writer task also runs the timer that ends a pause in queue delivery (see `pause`).
        // Such a pause may just have begun.
        let wake_writer = has_work || (has_space && state.next_resume_check().is_some());
        state.update_metrics();
        let wake_waiters = has_space && std::mem::take(&mut state.has_waiters);
        if wake_writer {
            self.wake_writer(state);
        } else {
            drop(state);
        }
        if wake_waiters {
            self.changed.notify_waiters();
        }
    }

    pub(super) fn wake_waiters(&self, mut state: MutexGuard<'_, WriteState>) {
        if std::mem::take(&mut state.has_waiters) {
            drop(state);
            self.changed.notify_waiters();
        }
    }

    /// Cancel safe: yes.
    pub(super) async fn wait_until(&self, condition: impl Fn(&WriteState) -> bool) {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            {
                let mut state = self.state.lock();
                if condition(&state) {
                    return;
                }
                state.has_waiters = true;
            }
            changed.await;
        }
    }

    /// Sends, delays or drops copies that are not stored in a queue. Returns the positions in
    /// `copies` of those that must go back to their shared groups instead; usually there are none.
    pub fn offer<'a>(
        &self,
        copies: impl Iterator<Item = Outgoing<'a>>,
        limits: &mut SendLimits<'_>,
    ) -> Vec<usize> {
        let mut returned = Vec::new();
        let mut state = self.state.lock();
        // Delayed messages go first, or QoS 0 messages could refill the buffer before the writer
        // task runs.
        self.send_delayed_if_possible(&mut state);
        for (index, copy) in copies.enumerate() {
            if !state.offer(&copy, &self.config, limits) {
                returned.push(index);
            } else if let Some(group) = copy.group {
                state.note(CopyEvent::Taken(group.source.group()), &copy);
            }
        }
        self.flush(state);
        returned
    }

    /// Lists the shared-group messages that a client without a queue has not acknowledged, oldest
    /// first, up to `byte_budget`. Subtracts their size from the budget, or sets it to 0 if they do
    /// not all fit.
    pub fn group_messages(&self, byte_budget: &mut usize) -> Vec<ReturnedMessage> {
        let fits = |(message, _): &ReturnedMessage| {
            let bytes = message.batch().message_bytes(message.index());
            let fits = bytes <= *byte_budget;
            *byte_budget = if fits { *byte_budget - bytes } else { 0 };
            fits
        };
        self.state.lock().group_messages().take_while(fits).collect()
    }

    /// Stops accepting messages and returns those that must go back to their shared groups.
    pub fn close_and_list_group_messages(&self) -> Vec<ReturnedMessage> {
        let mut state = self.state.lock();
        state.close();
        state.group_messages().collect()
    }

    /// Call this once the messages from [`Self::close_and_list_group_messages`] are stored in their
    /// groups.
    pub fn forget_group_messages(&self) {
        self.state.lock().forget_group_messages();
    }

    /// Sends acknowledgements for packets that this client has sent.
    pub fn send_acks(&self, acks: &[OutgoingAck]) {
        if let Some(state) = self.encode_acks(acks) {
            self.flush(state);
        }
    }

    /// Like [`Self::send_acks`], but leaves the socket to [`Self::send_buffered`].
    pub fn buffer_acks(&self, acks: &[OutgoingAck]) {
        drop(self.encode_acks(acks));
    }

    pub fn send_buffered(&self) {
        let state = self.state.lock();
        if !state.closing {
            self.flush(state);
        }
    }

    fn encode_acks(&self, acks: &[OutgoingAck]) -> Option<MutexGuard<'_, WriteState>> {
        let mut state = self.state.lock();
        if state.closing {
            return None;
        }
        let version = state.settings().version;
        state.control(acks.len(), |out| {
            for ack in acks {
                codec::encode_ack(ack.kind, ack.id, ack.reason, version, out);
            }
        });
        Some(state)
    }

    /// Sends a control packet. If it is larger than the client's Maximum Packet Size, its Reason
    /// String and User Properties are left out (MQTT-3.2.2-19, PRP-3). If it is still too large,
    /// the outbox is closed.
    pub fn control(&self, packet: &Packet<'_>) {
        let mut state = self.state.lock();
        if state.closing {
            return;
        }
        let fits = Self::encode_control(&mut state, packet);
        self.flush(state);
        if !fits {
            // The packet must not be sent (MQTT-3.1.2-24), and the client would wait for it
            // forever.
            self.close(None);
        }
    }

    /// Returns `false` if the packet is too large for the client.
    fn encode_control(state: &mut WriteState, packet: &Packet<'_>) -> bool {
        let settings = state.settings();
        let version = settings.version;
        let limits = EncodeLimits {
            maximum_packet_size: settings.maximum_packet_size.unwrap_or(MAX_PACKET_SIZE),
            problem_information: settings.problem_information,
        };
        state.control(1, |out| codec::encode_within(packet, version, limits, out)).is_ok()
    }

    // === replay of retained messages ===

    /// Begins a replay of retained messages. Until it ends, the outbox remembers the topics on
    /// which it has sent live (newly published) retained messages. Call this before the
    /// subscription takes effect, so that no such message goes unnoticed.
    pub fn begin_retained_replay(self: &Arc<Self>) -> RetainedSender {
        let replay_number = self.state.lock().live_topics.begin_replay();
        RetainedSender { outbox: Arc::clone(self), replay_number }
    }

    /// Waits until there is buffer space for a retained message, and credit if `needs_ack` is set.
    /// Returns `false` if the outbox is closed. Cancel safe: yes.
    pub async fn ready(&self, needs_ack: bool) -> bool {
        self.wait_until(|state| state.closing || state.accepts_retained(needs_ack)).await;
        !self.state.lock().closing
    }

    /// Waits until at most `bytes` are buffered, or until the outbox is closed. The session task
    /// uses this to stop reading while it has too many unsent responses (OUT-4). Cancel safe: yes.
    pub async fn drained_to(&self, bytes: usize) {
        self.wait_until(|state| state.closing || state.output.buffered() <= bytes).await;
    }

    /// The number of bytes waiting to be written to the socket. A large payload is referenced
    /// rather than copied, so the whole allocation that contains it is counted.
    pub fn buffered(&self) -> usize {
        self.state.lock().output.buffered()
    }

    /// Whether more than `bytes` are buffered. Always `false` when the outbox is closed.
    pub fn exceeds(&self, bytes: usize) -> bool {
        let state = self.state.lock();
        !state.closing && state.output.buffered() > bytes
    }

    /// Asks the topic service, and lets the round's source continue.
    pub(super) async fn ask(self: Arc<Self>, round: Round) {
        let answers = tokio::select! {
            biased;
            () = self.wait_until(|state| state.closing) => return,
            answers = round.ask() => answers,
        };
        let mut state = self.state.lock();
        state.encoder.questions.end_round(answers);
        self.send_delayed_if_possible(&mut state);
        self.flush(state);
        self.wake_waiters(self.state.lock());
    }

    /// Whether the client is allowed to receive messages on this topic. This is also true while
    /// that is [undecided](super::Permission::Undecided).
    pub fn may_receive(&self, topic: &str) -> bool {
        let (mount, permissions, client_topic) = {
            let state = self.state.lock();
            let settings = state.settings();
            (
                settings.mount.clone(),
                settings.permissions.clone(),
                state.client_topics.restore(topic),
            )
        };
        may_receive(&mount, permissions.as_ref(), topic, client_topic.as_deref())
    }

    /// Records which filter the client has requested instead of `filter`. `None` means that there
    /// is no such subscription, or that it is not rewritten.
    pub fn set_requested_filter(&self, filter: &TopicFilter, requested: Option<RequestedFilter>) {
        self.state.lock().client_topics.set_requested(filter, requested);
    }

    /// Sets the filters from which subscriptions have been moved, for the messages that they have
    /// left behind. The last match decides, so the current filters follow, each with `None`.
    pub fn set_former_filters(&self, filters: Vec<(TopicFilter, Option<RequestedFilter>)>) {
        let mut former = None;
        for (position, (filter, own)) in filters.into_iter().enumerate() {
            let trie = former.get_or_insert_with(|| Box::new(Trie::new()));
            trie.insert(filter.plain(), position, own);
        }
        self.state.lock().client_topics.set_former(former);
    }

    /// The rewritten filters of the subscription that the client knows as `requested`.
    pub fn rewritten_filters(&self, requested: &TopicFilter) -> Vec<TopicFilter> {
        self.state.lock().client_topics.rewritten(requested)
    }

    pub fn is_writable(&self) -> bool {
        let state = self.state.lock();
        !state.closing && state.output.is_writable()
    }

    /// Whether the buffer has space for message `index` of `batch`, if it is sent at `qos`. Even a
    /// writable connection may have no space for a QoS 0 message while its queue catches up.
    pub fn has_space_for(&self, batch: &Batch, index: usize, qos: QoS) -> bool {
        let state = self.state.lock();
        !state.closing && state.has_space_for(batch, index, qos, &self.config)
    }

    /// How many QoS 1 and 2 messages of shared groups could be sent now.
    pub fn available_credit(&self) -> u16 {
        let state = self.state.lock();
        let can_send = !state.closing
            && state.output.is_writable()
            && state.delayed.len() == 0
            && !state.groups_must_wait();
        if can_send { state.credit.left() } else { 0 }
    }

    /// The number of QoS 1 and 2 messages that were sent and not acknowledged.
    pub fn in_flight(&self) -> u16 {
        self.state.lock().credit.in_flight()
    }

    /// Whether at least half of the client's Receive Maximum is in use, so that delivery may soon
    /// have to wait for acknowledgements.
    pub fn is_low_on_credit(&self) -> bool {
        let credit = self.state.lock().credit;
        credit.left() <= credit.in_flight()
    }

    /// The number of messages, and of bytes, that this connection has sent.
    pub fn totals(&self) -> (u64, u64) {
        self.state.lock().metrics.totals()
    }

    pub fn status(&self) -> OutboxStatus {
        let state = self.state.lock();
        let queue = state.queue.as_deref();
        OutboxStatus {
            in_flight: state.credit.in_flight(),
            acknowledged: state.metrics.acknowledged,
            receive_maximum: state.settings().receive_maximum,
            delayed: state.delayed.len(),
            buffered: state.output.buffered(),
            paused: !state.output.is_writable()
                || queue.is_some_and(|queue| !queue.pause.allows_sending()),
        }
    }

    // === closing ===

    /// Closes the write side. Sends what is buffered and then `last`, and accepts nothing more.
    /// If the outbox is already closing, `last` is not sent.
    pub fn close(&self, last: Option<&Packet<'_>>) {
        let mut state = self.state.lock();
        if !state.closing {
            if let Some(last) = last {
                // If the packet is too large for the client, the connection is closed without it.
                let _fits = Self::encode_control(&mut state, last);
            }
            if let Some(queue) = state.queue.take() {
                // This tells storage that the connection has ended, and which messages were sent on
                // it.
                self.queues.close(&queue.queue, queue.incarnation, queue.sent_below());
            }
            state.close();
        }
        let wake_waiters = std::mem::take(&mut state.has_waiters);
        self.wake_writer(state);
        if wake_waiters {
            self.changed.notify_waiters();
        }
    }

    /// Whether the outbox has been closed. It may still be writing its buffered bytes; use
    /// [`Self::closed`] to wait until it has finished.
    pub fn is_closing(&self) -> bool {
        self.state.lock().closing
    }

    #[cfg(test)]
    pub(super) fn is_closed(&self) -> bool {
        self.state.lock().writer.is_closed()
    }
}

impl Sweep for Outbox {
    fn sweep(&self) -> bool {
        let WriteState { notes, encoder, delayed, .. } = &mut *self.state.lock();
        notes.sweep(&encoder.settings().client_id, |visit| delayed.each_until_overdue(visit))
    }
}
