//! What each record of a log means. The output depends only on the checkpoint, the records, and the
//! tables at the log's control position, so two dispatchers of one log do no harm.

use std::sync::Arc;
use std::time::Duration;

use sluice_cluster_control::Checkpoint;
use sluice_cluster_queues::{Recipient, Source};
use sluice_cluster_services::{LogId, RecordNumber};
use sluice_storage::{Batch, BatchBuilder, LogOffset, MessageKind, MessageRef, StorageError};
use sluice_telemetry::metrics;
use tokio::time::Instant;

use super::context::Context;
use super::limits::{WillReservations, charge_will, limit_device_copies};
use super::output::Output;
use super::round::{FanOut, PendingCheckpoint, Round, Subject};
use super::state::DispatcherState;
use crate::notice::Cause;
use crate::past::Ruling;
use crate::record::{Content, Entry, Messages, Ticket};

/// A dispatcher starts again if it has waited this long for that of the retained log.
const DETOUR_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Dispatcher<'a> {
    node: &'a Context,
    /// The source of the next message. Its position is that of the current or last record.
    next: Source,
    /// The highest control position in the log so far.
    control: LogOffset,
    state: DispatcherState,
    /// The end of the log when this dispatcher started.
    first_new: RecordNumber,
    round: Round,
    matching_time: Duration,
    cost_since_checkpoint: usize,
    reservations: WillReservations<'a>,
    output: Output<'a>,
}

impl<'a> Dispatcher<'a> {
    pub(super) fn new(
        node: &'a Context,
        log: LogId,
        checkpoint: &Checkpoint,
        first_new: RecordNumber,
        output: Output<'a>,
    ) -> Result<Self, StorageError> {
        Ok(Self {
            node,
            next: Source { log, position: checkpoint.position, index: 0, part: 0 },
            control: checkpoint.control_position,
            state: DispatcherState::decode(&checkpoint.state)?,
            first_new,
            round: Round::default(),
            matching_time: Duration::ZERO,
            cost_since_checkpoint: 0,
            reservations: WillReservations::new(node.retained.table()),
            output,
        })
    }

    pub(super) fn control_position(&self) -> LogOffset {
        self.control
    }

    pub(super) fn cost_since_checkpoint(&self) -> usize {
        self.cost_since_checkpoint
    }

    pub(super) async fn process(
        &mut self,
        position: LogOffset,
        entry: Entry,
    ) -> Result<(), StorageError> {
        let Entry { control, ticket, content } = entry;
        self.next = Source { position, index: 0, ..self.next };
        if control > self.control {
            self.advance(control).await?;
        }
        // A gap can hide a claim or a PUBREL, so that a new message would look late or repeated.
        if self.node.control.is_repair()
            && let Content::Publish { mut messages, .. } = content
        {
            messages.skipped = DispatcherState::default().deduplicate(&messages.batch);
            return self.route(messages, None).await;
        }
        match content {
            Content::Publish { mut messages, is_checked } => {
                if !is_checked || self.is_connected(&messages.batch)? {
                    messages.skipped = self.state.deduplicate(&messages.batch);
                    self.note(&messages, None);
                    return self.route(messages, ticket).await;
                }
                messages.keep_only_qos_0();
                self.note(&messages, None);
                if messages.skipped.len() < messages.batch.len() {
                    return self.route(messages, ticket).await;
                }
            }
            Content::Forward { source, messages } => {
                if self.state.forwards().advance(source) {
                    self.deliver(&messages, control, ticket).await?;
                    self.round.sequel.routed.push(source);
                }
                return Ok(());
            }
            Content::Routed(source) => {
                self.state.end_detours(source);
                if self.state.has_endless_detour() {
                    self.end_all_detours().await?;
                }
            }
            Content::Replay { since, now_ms, copies } => {
                self.node.retained.wait_for_position(position).await;
                self.replay(since, now_ms, copies, ticket);
                self.send_if_full().await;
            }
            Content::Marker | Content::Rows(_) | Content::Expire { .. } => {}
        }
        self.round.sequel.receipts.extend(ticket.map(|ticket| (ticket, FanOut::default())));
        Ok(())
    }

    /// Raises the control position, and routes each Will at the row that has made it due.
    async fn advance(&mut self, control: LogOffset) -> Result<(), StorageError> {
        if self.node.control.position() < control {
            self.send().await;
            self.node.control.wait_for(control).await;
        }
        let wills: Vec<_> = {
            let history = self.node.tables.read();
            history.at(self.control).ok_or_else(superseded)?;
            let wills = history.wills_after(self.next.log, self.control);
            wills.take_while(|(due, _)| *due <= control).cloned().collect()
        };
        for (due, will) in wills {
            self.control = due;
            let messages = self.admit_will(will);
            self.note(&messages, Some(due));
            self.route(messages, None).await?;
        }
        self.control = control;
        Ok(())
    }

    /// Tells the history about the next batch to route, if its record does not show enough.
    fn note(&mut self, messages: &Messages, due_at: Option<LogOffset>) {
        if let Some(ruling) = Ruling::of(self.next, messages, due_at) {
            self.round.add_ruling(self.node, ruling);
        }
    }

    fn admit_will(&mut self, batch: Arc<Batch>) -> Messages {
        let mut messages = Messages::new(batch, Vec::new());
        for index in 0..messages.batch.len() as u32 {
            let message = MessageRef::new(Arc::clone(&messages.batch), index as usize);
            let will = self.next_subject(message, None);
            if !charge_will(self.node, &will) {
                messages.skipped.push(index);
                self.round.add_drops(self.node, &will, Cause::WillAboveQuota, 1);
                continue;
            }
            let view = will.message.view();
            metrics::WILLS_PUBLISHED.add((view.kind == MessageKind::Will).into());
            if view.retain {
                match self.reservations.admit(&will.message) {
                    true => messages.retained.push(index),
                    false => self.round.add_drops(self.node, &will, Cause::WillNotRetained, 1),
                }
            }
        }
        messages
    }

    fn is_connected(&self, batch: &Batch) -> Result<bool, StorageError> {
        let history = self.node.tables.read();
        Ok(history.at(self.control).ok_or_else(superseded)?.is_connected(batch.publisher()))
    }

    /// Retained messages take the detour through the retained log, which gives them one order. The
    /// publisher's later messages follow them, until they can no longer overtake. Even a duplicate
    /// is forwarded, because its acknowledgement waits for the forward.
    async fn route(
        &mut self,
        messages: Messages,
        ticket: Option<Ticket>,
    ) -> Result<(), StorageError> {
        let batch = Arc::clone(&messages.batch);
        let count =
            (0..batch.len()).filter(|&index| batch.kind(index) != MessageKind::Release).count();
        metrics::CONSUMED_TOTAL.add(count as u64);
        metrics::CONSUMED_SUCCESSFUL.add(count as u64);
        let publisher = &batch.publisher().client_id;
        let follows = count > 0 && self.state.is_on_detour(publisher);
        let retains = batch.views().any(|message| message.retain);
        if !follows && !retains {
            return self.deliver(&messages, self.control, ticket).await;
        }
        let first = self.next_subject(MessageRef::new(Arc::clone(&batch), 0), ticket);
        self.state.extend_detour(&batch, retains, first.source);
        let content = Content::Forward { source: first.source, messages };
        let forward = Entry { control: self.control, ticket, content }.encode();
        match forward.value.len() <= self.node.control.services().logs.max_record_bytes() {
            true => self.round.add_forward(forward),
            false => self.round.add_drops(self.node, &first, Cause::TooLarge, count),
        }
        self.send_if_full().await;
        Ok(())
    }

    /// Stops routing until the copies for all forwards are stored.
    async fn end_all_detours(&mut self) -> Result<(), StorageError> {
        let (marker, routed) = self.node.requests.with_receipt(Content::Marker);
        self.round.add_forward(marker);
        self.send().await;
        let late = |_| StorageError::Unavailable("the retained log is not being routed".into());
        tokio::time::timeout(DETOUR_TIMEOUT, routed).await.map_err(late)??;
        self.state.end_detours(self.next);
        Ok(())
    }

    /// A message that only follows a detour was acknowledged in its publish partition. So it is
    /// matched at that partition's control position, `published_at`, which a later UNSUBSCRIBE
    /// cannot overtake.
    async fn deliver(
        &mut self,
        messages: &Messages,
        published_at: LogOffset,
        ticket: Option<Ticket>,
    ) -> Result<(), StorageError> {
        let mut fan_out = FanOut::default();
        for index in 0..messages.batch.len() {
            let mut subject =
                self.next_subject(MessageRef::new(Arc::clone(&messages.batch), index), ticket);
            if !subject.message.view().retain {
                subject.control = published_at;
            }
            if !messages.is_skipped(index) {
                self.add_matches(&subject, &mut fan_out)?;
                self.send_if_full().await;
            }
        }
        self.round.sequel.receipts.extend(ticket.map(|ticket| (ticket, fan_out)));
        Ok(())
    }

    fn add_matches(&mut self, subject: &Subject, fan_out: &mut FanOut) -> Result<(), StorageError> {
        let started = Instant::now();
        let history = self.node.tables.read();
        history.at(self.control).ok_or_else(superseded)?;
        // The floor passes a forward only when its copies are stored (see `reports::save`).
        let Some(tables) = history.at(subject.control) else { return Ok(()) };
        let before = fan_out.copies;
        self.round.add_matches(self.node, tables, subject, fan_out);
        let copies = fan_out.copies - before;
        self.matching_time += started.elapsed();
        tracing::trace!(
            step = 8, client = %subject.message.batch().publisher().client_id,
            topic = subject.message.view().topic, position = subject.source.position.get(), copies,
            "matched"
        );
        Ok(())
    }

    /// This node's table may be ahead of the record. That does no harm: a value is left out only if
    /// it was deleted, or if the subscription gets a newer one live.
    fn replay(
        &mut self,
        since: LogOffset,
        now_ms: u64,
        copies: Vec<(String, Recipient)>,
        ticket: Option<Ticket>,
    ) {
        for (index, (topic, recipient)) in (0..).zip(copies) {
            if let Some(value) = self.node.retained.table().get_before(&topic, since) {
                self.next.index = index;
                let subject = self.next_subject(received_again(value, now_ms), ticket);
                self.round.add_replayed(self.node, &subject, recipient);
            }
        }
    }

    fn next_subject(&mut self, message: MessageRef, ticket: Option<Ticket>) -> Subject {
        let source = self.next;
        self.next.index += 1;
        Subject {
            message,
            source,
            control: self.control,
            writer: ticket.map(|ticket| ticket.node),
            may_repeat: RecordNumber::at(source.position) < self.first_new,
        }
    }

    pub(super) async fn mark(&mut self, control: LogOffset) {
        self.output.mark(self.next.log, control).await;
        self.send().await;
    }

    /// The checkpoint is saved once all output so far is stored. Call this between two records.
    pub(super) async fn checkpoint(&mut self) -> Result<(), StorageError> {
        self.state.prune(self.node.tables.read().at(self.control).ok_or_else(superseded)?);
        let checkpoint = Checkpoint {
            position: self.next.position,
            control_position: self.control,
            state: self.state.encode(),
        };
        let has_detours = self.state.has_detours();
        self.round.sequel.checkpoint = Some(PendingCheckpoint { checkpoint, has_detours });
        self.send().await;
        self.cost_since_checkpoint = 0;
        self.reservations.release();
        self.node.milestones.retain(&self.node.control.addresses());
        Ok(())
    }

    async fn send_if_full(&mut self) {
        if self.round.is_full() {
            self.send().await;
            tokio::task::yield_now().await;
        }
    }

    /// Ends the round.
    pub(super) async fn send(&mut self) {
        let mut round = std::mem::take(&mut self.round);
        if round.cost() > 0 {
            self.cost_since_checkpoint += round.cost();
            metrics::SUBSCRIPTION_LOOKUP.observe(std::mem::take(&mut self.matching_time));
            limit_device_copies(self.node, &mut round, self.first_new).await;
        }
        self.output.send(round, self.control).await;
    }
}

/// The floor has passed this dispatcher, so another one has saved a later checkpoint.
fn superseded() -> StorageError {
    StorageError::Fenced
}

/// A retained message may be older than a queue's time to live, so its copy counts as new. A
/// Message Expiry Interval still counts from the original time.
fn received_again(value: MessageRef, now_ms: u64) -> MessageRef {
    if value.expires_at_ms().is_some() {
        return value;
    }
    let mut builder = BatchBuilder::new(Arc::clone(value.batch().publisher()), now_ms);
    builder.push(&value.view());
    MessageRef::new(builder.finish(), 0)
}
