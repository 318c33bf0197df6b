//! Writes a dispatcher's copies to the queue logs and the downlinks.

use std::sync::Arc;

use sluice_cluster_control::{Address, Channel, DownlinkSender};
use sluice_cluster_queues::{AppendRecord, Copies, Source};
use sluice_cluster_services::{LogId, LogWriter, NewRecord, OnWritten, Topic, Written};
use sluice_storage::LogOffset;
use sluice_telemetry::fail_point;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::Instant;

use super::completion::SentRound;
use super::context::Context;
use super::round::{QueueWrite, Round, cost, item_bytes, queued_bytes};
use super::window::Window;
use crate::codec;
use crate::notice::{Item, Notice};
use crate::past::Ruling;
use crate::record::{Content, Entry};
use crate::split::split;

/// While this much output is not stored, the dispatcher waits. A larger record goes alone.
const MAX_UNSTORED_BYTES: usize = 4 << 20;

/// Keeps its writers for life, so that the output has no gaps. If one fails, the dispatcher starts
/// again from its checkpoint. Copies for this node take the downlink too, because they would
/// otherwise overtake those of the log's previous dispatcher.
pub(super) struct Output<'a> {
    node: &'a Context,
    queue_logs: Vec<Arc<dyn LogWriter>>,
    /// The dispatcher of the retained log has no rulings.
    rulings: Arc<dyn LogWriter>,
    downlink: DownlinkSender,
    windows: Vec<Window>,
    unstored_bytes: Arc<Semaphore>,
    /// The appends of the current round.
    writes: Vec<(oneshot::Receiver<Written>, Option<QueueWrite>)>,
    sent: mpsc::Sender<SentRound>,
}

impl<'a> Output<'a> {
    pub(super) fn new(node: &'a Context, log: LogId, sent: mpsc::Sender<SentRound>) -> Self {
        let writer = |log| node.control.services().logs.writer(log);
        Self {
            node,
            queue_logs: node.control.layout().logs(Topic::Queue).map(writer).collect(),
            rulings: writer(LogId::rulings(log.partition)),
            downlink: node.control.downlink().sender(Channel::Routing),
            windows: (0..node.control.layout().queue).map(Window::new).collect(),
            unstored_bytes: Arc::new(Semaphore::new(MAX_UNSTORED_BYTES)),
            writes: Vec::new(),
            sent,
        }
    }

    /// Appends a marker as part of the next round.
    pub(super) async fn mark(&mut self, log: LogId, control: LogOffset) {
        let on_written = self.track(0, None).await;
        let marker = Entry::new(control, Content::Marker).encode();
        self.node.control.services().logs.writer(log).append(marker, on_written);
    }

    pub(super) async fn send(&mut self, round: Round, control: LogOffset) {
        let queued_at = (!round.queued.is_empty()).then(Instant::now);
        for (address, items) in round.direct {
            for items in split(items, item_bytes) {
                self.send_direct(address, items).await;
            }
        }
        for (partition, parts) in round.queued {
            for parts in split(parts, queued_bytes) {
                self.send_queued(partition, &parts, control).await;
            }
        }
        for rulings in split(round.rulings, Ruling::bytes) {
            let record = NewRecord::new(codec::encode(&rulings));
            let on_written = self.track(record.value.len(), None).await;
            self.rulings.append(record, on_written);
        }
        let forward_bytes = round.sequel.forwards.iter().map(|record| record.value.len()).sum();
        let sent = SentRound {
            forward_memory: self.reserve(forward_bytes).await,
            writes: std::mem::take(&mut self.writes),
            queued_at,
            sequel: round.sequel,
        };
        // The receiver ends only together with this dispatcher.
        self.sent.send(sent).await.ok();
    }

    async fn send_queued(&mut self, partition: u32, parts: &[Copies], control: LogOffset) {
        let mut record = AppendRecord::default();
        parts.iter().for_each(|part| record.push(part));
        let copies = parts.iter().map(|part| part.recipients.len()).sum();
        let write = QueueWrite { partition, cost: cost(copies, record.bytes()) };
        let on_written = self.track(record.bytes(), Some(write)).await;
        let record = record.finish(self.node.control.address(), control, self.node.queues.limits());
        fail_point::hit("queue.appending");
        self.queue_logs[partition as usize].append(record, on_written);
    }

    async fn send_direct(&mut self, address: Address, items: Vec<(Source, Item)>) {
        let copies = items.iter().map(|(_, item)| item.copies()).sum();
        let bytes = items.iter().map(item_bytes).sum();
        let on_written = self.track(bytes, None).await;
        let milestone = self.node.milestones.add(address, cost(copies, bytes));
        self.downlink.send(address, &Notice::Output { items, milestone }.encode(), on_written);
    }

    /// Waits for room, and returns the callback for an append of this round.
    async fn track(&mut self, bytes: usize, queue_write: Option<QueueWrite>) -> OnWritten {
        let mut step = None;
        if let Some(QueueWrite { partition, cost }) = queue_write
            && !self.node.control.is_repair()
            && !self.node.shortage.affects(partition)
        {
            step = self.windows[partition as usize].admit(&self.node.queues, cost).await;
        }
        let memory = self.reserve(bytes).await;
        let (sender, receiver) = oneshot::channel();
        self.writes.push((receiver, queue_write));
        Box::new(move |written| {
            drop(memory);
            // The dispatcher may have stopped.
            if let (Ok(number), Some(step)) = (written, step) {
                step.send(number).ok();
            }
            sender.send(written).ok();
        })
    }

    async fn reserve(&self, bytes: usize) -> OwnedSemaphorePermit {
        let permits = bytes.min(MAX_UNSTORED_BYTES) as u32;
        let acquired = Arc::clone(&self.unstored_bytes).acquire_many_owned(permits).await;
        acquired.expect("the semaphore is never closed")
    }
}
