//! The queue traits, as requests to the owners.

use std::sync::Arc;

use futures_util::future::try_join_all;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use sluice_mqtt::ClientId;
use sluice_storage::{
    AppendCallback, AppendOutcome, Appended, BoxFuture, Epoch, Incarnation, LogBatch,
    LogIncarnation, MessageRef, OwnLimits, PacketIdRange, Page, Position, QueueAppend,
    QueueAppender, QueueEntry, QueueInspector, QueueKey, QueueLifecycle, QueuePointer, QueueReader,
    QueueState, QueueSummary, QueuedMessage, SessionQueues, SourceId, StorageError, TenantStorage,
};

use super::open_queues::{OpenQueues, Opener};
use super::protocol::{
    AckReason, Backlogs, Change, Filling, Listed, Listing, Opened, Push, RemoveReason, Request,
    Summary,
};
use super::window;
use crate::codec::StoredMessage;
use crate::effects::NOTICE_BYTES;
use crate::requests::{LONG_WAIT, Requests, SHORT_WAIT};
use crate::sessions::Sessions;
use crate::settings::Settings;

/// Keeps a request well below the smallest limit for a record.
const SEQS_PER_REQUEST: usize = 8192;
/// Shares its record with `Open`, which saves a resumed session one round trip.
const FIRST_READ: Change = Change::Read { after: 0, max_messages: 64, max_bytes: 16 << 10 };

/// The connections of this node. The calls are hints, and can repeat.
pub trait QueueSink: Send + Sync {
    /// The queue has new entries, with consecutive sequence numbers. Their `source` is not set.
    fn offer(
        &self,
        client_id: &ClientId,
        incarnation: Incarnation,
        first_seq: u64,
        entries: &[QueueEntry],
        live: bool,
    );

    /// The queue has entries below `end` that were not offered.
    fn extended(&self, client_id: &ClientId, incarnation: Incarnation, end: u64);
}

/// One node's access to all DEVICE queues. Its callers pass only [`QueueKey::Device`].
pub(crate) struct DeviceQueues {
    requests: Requests,
    open: Mutex<OpenQueues>,
    message_limit: u64,
}

impl DeviceQueues {
    pub(crate) fn new(requests: Requests, settings: &Settings) -> Self {
        let open = Mutex::new(OpenQueues::new(settings.payload_share()));
        Self { requests, open, message_limit: settings.limits.messages }
    }

    pub(crate) fn receive(
        &self,
        push: Push,
        payloads: Vec<MessageRef>,
        sink: Option<&dyn QueueSink>,
    ) {
        let Push { client_id, epoch, is_live, listing: Listing { status, seqs, entries } } = push;
        let messages = join(entries, payloads);
        let mut open = self.open.lock();
        let Some(opener) = open.opener(&client_id).filter(|opener| opener.epoch == epoch) else {
            return;
        };
        let is_current =
            open.window(&client_id, opener, |window, room| window.pushed(status, &messages, room));
        // A connection calls this type while it holds its own lock.
        drop(open);
        let Some(sink) = sink else { return };
        let is_offered = is_current == Some(true) && !messages.is_empty();
        if is_offered {
            let entries: Vec<QueueEntry> = messages.into_iter().map(offered).collect();
            sink.offer(&client_id, opener.incarnation, seqs.start, &entries, is_live);
        }
        if !is_offered || seqs.end < status.next_seq {
            sink.extended(&client_id, opener.incarnation, status.next_seq);
        }
    }

    /// Closes the queues whose connection ended before it could use them.
    pub(crate) fn sweep(&self, sessions: &Sessions) {
        self.abandon_unread(|client_id, opener| opener.has_ended(client_id, sessions));
    }

    /// Like [`Self::sweep`], when all connections have ended.
    pub(crate) fn sweep_all(&self) {
        self.abandon_unread(|_, _| true);
    }

    fn abandon_unread(&self, has_ended: impl Fn(&ClientId, Opener) -> bool) {
        let unread = self.open.lock().unread();
        for (client_id, opener) in unread {
            if has_ended(&client_id, opener) && self.open.lock().close_if_unread(&client_id, opener)
            {
                let partition = self.requests.partition_of(client_id.as_str());
                self.send(&Target { partition, client_id, opener }, Change::Abandon);
            }
        }
    }

    fn target(&self, queue: &QueueKey, incarnation: Incarnation) -> Target {
        let client_id = queue.client().cloned().unwrap_or_else(|| ClientId::new(queue.name()));
        let opener = self.open.lock().caller(&client_id, incarnation);
        Target { partition: self.requests.partition_of(queue.name()), client_id, opener }
    }

    fn window<T>(
        &self,
        target: &Target,
        change: impl FnOnce(&mut window::Window, usize) -> T,
    ) -> Option<T> {
        self.open.lock().window(&target.client_id, target.opener, change)
    }

    fn send(&self, target: &Target, change: Change) {
        self.requests.send(target.partition, &target.request(change));
    }

    /// Sends the request at once. The future only waits for the answer.
    fn ask<A: DeserializeOwned + Send + 'static>(
        &self,
        target: &Target,
        change: Change,
    ) -> impl Future<Output = Result<(A, Vec<MessageRef>), StorageError>> + use<A> {
        // The owner may have to search the payload log for an old message.
        let patience = if matches!(change, Change::Read { .. }) { LONG_WAIT } else { SHORT_WAIT };
        let request = target.request(change);
        let answer = self.requests.ask_within::<Option<A>>(target.partition, &request, patience);
        async {
            let (answer, payloads) = answer.await?;
            Ok((answer.ok_or(StorageError::Fenced)?, payloads))
        }
    }

    fn acknowledge(&self, target: &Target, seqs: &[u64], sent_below: u64, reason: AckReason) {
        self.window(target, |window, _| {
            window.count_acks(seqs.len());
            window.discard_up_to(seqs.iter().copied().max().unwrap_or(0));
        });
        for seqs in seqs.chunks(SEQS_PER_REQUEST) {
            let change = Change::Ack { seqs: seqs.to_vec(), sent_below, reason };
            self.requests.send_soon(target.partition, &target.request(change));
        }
    }

    /// Also waits until the owner has applied all earlier requests of this node.
    async fn next_seq(&self, target: &Target) -> Result<Option<u64>, StorageError> {
        match self.ask::<Summary>(target, Change::Describe).await {
            Ok((summary, _)) => Ok(Some(summary.status.next_seq)),
            Err(StorageError::Fenced) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn backlogs_in(&self, partition: u32) -> Result<Vec<(QueueKey, u64)>, StorageError> {
        let opener = Opener { incarnation: Incarnation::default(), epoch: Epoch::NONE };
        let mut after = Target { partition, client_id: ClientId::new(""), opener };
        let mut all = Vec::new();
        loop {
            let (Backlogs { depths, has_more }, _) = self.ask(&after, Change::ListBacklogs).await?;
            for (name, depth) in depths {
                after.client_id = ClientId::new(&name);
                all.push((QueueKey::Device(after.client_id.clone()), depth));
            }
            if !has_more {
                return Ok(all);
            }
        }
    }

    /// The result is exact if no dispatcher adds to the queue at the same time.
    async fn fill(&self, append: QueueAppend) -> Result<Appended, StorageError> {
        let target = self.target(&append.queue, append.incarnation);
        let Some(first_seq) = self.next_seq(&target).await? else { return Ok(Appended::NoQueue) };
        let count = append.entries.len();
        for entry in append.entries {
            let QueueEntry { source, delivery, subscription_ids, expires_at_ms, .. } = entry;
            let message = StoredMessage(entry.message);
            let filling = Filling { source, message, delivery, subscription_ids, expires_at_ms };
            let request = target.request(Change::Fill(Box::new(filling)));
            self.requests.send_large(target.partition, &request).await?;
        }
        Ok(self.next_seq(&target).await?.map_or(Appended::NoQueue, |next_seq| {
            let added = next_seq.saturating_sub(first_seq) as usize;
            Appended::Added { first_seq, skipped: count.saturating_sub(added) }
        }))
    }
}

/// A queue, and the connection on whose behalf this node uses it.
struct Target {
    partition: u32,
    client_id: ClientId,
    opener: Opener,
}

impl Target {
    fn request(&self, change: Change) -> Request {
        let Opener { incarnation, epoch } = self.opener;
        Request { client_id: self.client_id.clone(), incarnation, epoch, change }
    }
}

fn join(entries: Vec<Listed>, payloads: Vec<MessageRef>) -> Vec<QueuedMessage> {
    entries.into_iter().zip(payloads).map(|(entry, message)| entry.with(message)).collect()
}

fn offered(queued: QueuedMessage) -> QueueEntry {
    let QueuedMessage { message, delivery, subscription_ids, expires_at_ms, group, .. } = queued;
    let source =
        SourceId { incarnation: LogIncarnation::NONE, position: Position::default(), index: 0 };
    QueueEntry { source, message, delivery, subscription_ids, expires_at_ms, group }
}

impl QueueLifecycle for DeviceQueues {
    fn open_with_epoch(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        epoch: Epoch,
    ) -> BoxFuture<'_, Result<QueueState, StorageError>> {
        let opener = Opener { incarnation, epoch };
        let target = Target { opener, ..self.target(queue, incarnation) };
        // Pushes can arrive before the caller sees the answer.
        self.open.lock().open(&target.client_id, opener);
        let answer = self.ask::<Opened>(&target, Change::Open);
        let first_page = self.ask::<Listing>(&target, FIRST_READ);
        Box::pin(async move {
            let (opened, _) = answer.await?;
            self.window(&target, |window, _| window.opened(&opened));
            if opened.status.depth > 0 {
                self.open.lock().set_first_page(&target.client_id, opener, Box::pin(first_page));
            }
            Ok(opened.into_state(incarnation))
        })
    }

    fn remove(&self, queue: &QueueKey, incarnation: Incarnation) {
        let target = self.target(queue, incarnation);
        self.open.lock().close(&target.client_id, target.opener);
        self.send(&target, Change::Remove(RemoveReason::SessionEnded));
    }
}

impl QueueReader for DeviceQueues {
    fn read(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        after: u64,
        max_messages: usize,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Page, StorageError>> {
        let target = self.target(queue, incarnation);
        let first_page = self.open.lock().mark_read(&target.client_id);
        Box::pin(async move {
            if let Some(first_page) = first_page {
                let (Listing { status, seqs, entries }, payloads) = first_page.await?;
                let messages = join(entries, payloads);
                self.window(&target, |window, room| window.listed(status, seqs, &messages, room));
            }
            let known = self.window(&target, |window, room| {
                let page = window.read(after, max_messages, max_bytes);
                page.ok_or_else(|| window.next_read_ahead(room))
            });
            let (messages_ahead, bytes_ahead) = match known {
                Some(Ok(page)) => return Ok(page),
                Some(Err(read_ahead)) => read_ahead,
                None => (0, 0),
            };
            let change = Change::Read {
                after,
                max_messages: max_messages.max(messages_ahead).min(SEQS_PER_REQUEST) as u32,
                max_bytes: max_bytes.min(NOTICE_BYTES).max(bytes_ahead) as u32,
            };
            let (Listing { status, seqs, entries }, payloads) = self.ask(&target, change).await?;
            let messages = join(entries, payloads);
            self.window(&target, |window, room| window.listed(status, seqs, &messages, room));
            Ok(window::page(&messages, max_messages, max_bytes, status.next_seq))
        })
    }
}

impl SessionQueues for DeviceQueues {
    fn ack(&self, queue: &QueueKey, incarnation: Incarnation, seqs: &[u64], sent_below: u64) {
        if seqs.is_empty() {
            return self.mark_sent(queue, incarnation, sent_below);
        }
        self.acknowledge(&self.target(queue, incarnation), seqs, sent_below, AckReason::Settled);
    }

    fn sync_acks<'a>(
        &'a self,
        queue: &'a QueueKey,
        incarnation: Incarnation,
    ) -> BoxFuture<'a, Result<(), StorageError>> {
        Box::pin(async move { self.next_seq(&self.target(queue, incarnation)).await.map(drop) })
    }

    fn close(&self, queue: &QueueKey, incarnation: Incarnation, sent_below: u64) {
        let target = self.target(queue, incarnation);
        self.open.lock().close(&target.client_id, target.opener);
        self.send(&target, Change::Close { sent_below });
    }

    fn mark_sent(&self, queue: &QueueKey, incarnation: Incarnation, sent_below: u64) {
        let change = Change::Ack { seqs: Vec::new(), sent_below, reason: AckReason::Settled };
        self.send(&self.target(queue, incarnation), change);
    }

    fn tenant_storage(&self) -> Option<&Arc<TenantStorage>> {
        Some(self.requests.tenants())
    }

    fn own_limits(&self) -> Option<&OwnLimits> {
        Some(self.requests.own_limits())
    }

    fn message_limit(&self, queue: &QueueKey) -> Option<u64> {
        Some(self.requests.own_limits().of(queue.name(), self.message_limit))
    }

    fn mark_received(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        seqs: &[u64],
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let target = self.target(queue, incarnation);
        let highest = seqs.iter().copied().max().unwrap_or(0);
        self.window(&target, |window, _| window.discard_up_to(highest));
        let mut chunks = seqs.chunks(SEQS_PER_REQUEST).map(<[u64]>::to_vec);
        let last = target.request(Change::Received(chunks.next_back().unwrap_or_default()));
        chunks.for_each(|seqs| self.send(&target, Change::Received(seqs)));
        let on_stored = move |outcome| callback.on_complete(append_id, outcome);
        self.requests.store(target.partition, &last, Box::new(on_stored));
    }

    /// Waits for the owner, because the queue ignores the range if a later connection has it.
    fn reserve_ids(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        range: PacketIdRange,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let target = self.target(queue, incarnation);
        let request = target.request(Change::ReserveIds(range.into()));
        self.requests.ask_then(target.partition, &request, move |answer| {
            let outcome = match answer {
                // If the session has ended, no later connection can conflict with these IDs.
                Ok(Some(true) | None) => AppendOutcome::Stored(Position::default()),
                Ok(Some(false)) => AppendOutcome::NotStored,
                Err(_) => AppendOutcome::InDoubt,
            };
            callback.on_complete(append_id, outcome);
        });
    }
}

impl QueueInspector for DeviceQueues {
    fn list(&self) -> Vec<(QueueKey, Incarnation)> {
        Vec::new()
    }

    fn depth(&self, queue: &QueueKey) -> u64 {
        queue.client().map_or(0, |client_id| self.open.lock().depth(client_id))
    }

    fn backlogs(&self) -> BoxFuture<'_, Result<Vec<(QueueKey, u64)>, StorageError>> {
        let parts = (0..self.requests.partitions()).map(|partition| self.backlogs_in(partition));
        let parts = try_join_all(parts);
        Box::pin(async { Ok(parts.await?.concat()) })
    }

    fn peek<'a>(
        &'a self,
        queue: &'a QueueKey,
        incarnation: Incarnation,
        after: u64,
        max_messages: usize,
        max_bytes: usize,
    ) -> BoxFuture<'a, Result<Page, StorageError>> {
        // Without an epoch, the owner does not take this for a read by the connection.
        let opener = Opener { incarnation, epoch: Epoch::NONE };
        let change = Change::Read {
            after,
            max_messages: max_messages.min(SEQS_PER_REQUEST) as u32,
            max_bytes: max_bytes.min(NOTICE_BYTES) as u32,
        };
        let answer = self.ask(&Target { opener, ..self.target(queue, incarnation) }, change);
        Box::pin(async move {
            let (Listing { status, entries, .. }, payloads) = answer.await?;
            Ok(Page { messages: join(entries, payloads), next_seq: status.next_seq })
        })
    }

    fn summary(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
    ) -> BoxFuture<'_, Result<QueueSummary, StorageError>> {
        let target = self.target(queue, incarnation);
        let answer = self.ask(&target, Change::Describe);
        Box::pin(async move {
            let (Summary { status, oldest_ms }, _) = answer.await?;
            Ok(QueueSummary { messages: status.depth, oldest_ms })
        })
    }
}

/// For restores and imports. Dispatchers write to the queue log themselves.
impl QueueAppender for DeviceQueues {
    fn append(
        &self,
        appends: Vec<QueueAppend>,
    ) -> BoxFuture<'_, Result<Vec<Appended>, StorageError>> {
        Box::pin(try_join_all(appends.into_iter().map(|append| self.fill(append))))
    }

    fn try_append_pointers(
        &self,
        _queue: &QueueKey,
        _incarnation: Incarnation,
        _batch: &LogBatch,
        _pointers: &[QueuePointer],
    ) -> bool {
        false
    }

    fn remove_entries(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        seqs: &[u64],
    ) -> BoxFuture<'_, Result<(), StorageError>> {
        let target = self.target(queue, incarnation);
        self.acknowledge(&target, seqs, 0, AckReason::Withdrawn);
        Box::pin(async move { self.next_seq(&target).await.map(drop) })
    }
}
