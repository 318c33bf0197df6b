//! Tells publishers' nodes and other dispatchers which output is stored, and saves checkpoints.

use std::collections::BTreeMap;
use std::time::Duration;

use sluice_cluster_control::{Address, Channel};
use sluice_cluster_queues::Source;
use sluice_cluster_services::{LogId, OnWritten, WriteError};
use sluice_storage::{LogOffset, StorageError};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};

use super::completion::MAX_ROUNDS;
use super::context::Context;
use super::held::{HeldReceipts, MAX_HOLD};
use super::round::{PendingCheckpoint, Sequel};
use crate::notice::Notice;
use crate::record::{Content, Entry, Ticket};
use crate::sources::HighestSources;
use crate::split::split;

/// The shortest time between two reports.
const URGENT_INTERVAL: Duration = Duration::from_millis(25);
/// How long receipts are collected if nobody waits for them.
const ROUTINE_DELAY: Duration = Duration::from_millis(250);
/// A checkpoint is left out if its forwards are not routed within this time.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(30);
const RECEIPT_BYTES: usize = 20;

/// Reports are stored before the checkpoint that covers them, so the next dispatcher repeats any
/// that may be missing. Only the receipts that are still held can be lost in a crash.
pub(super) async fn report(
    node: &Context,
    mut stored: mpsc::Receiver<Sequel>,
    checkpoints: mpsc::Sender<PendingCheckpoint>,
) -> Result<(), StorageError> {
    let mut reports = Reports::new(node);
    let mut sequels = Vec::new();
    loop {
        let due = reports.next_due();
        // A report takes a round trip, so it must cover all rounds that were stored meanwhile.
        tokio::select! {
            biased;
            count = stored.recv_many(&mut sequels, MAX_ROUNDS) => if count == 0 {
                return reports.finish().await;
            },
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
        }
        let mut checkpoint = None;
        for sequel in sequels.drain(..) {
            reports.add(&sequel);
            checkpoint = sequel.checkpoint.or(checkpoint);
        }
        let now = Instant::now();
        if let Some(checkpoint) = checkpoint {
            reports.send(now + ROUTINE_DELAY).await?;
            // If two are still being saved, routing goes on, and a later one takes its place.
            checkpoints.try_send(checkpoint).ok();
        } else if reports.next_due().is_some_and(|due| due <= now) {
            reports.send(now).await?;
        }
    }
}

/// A checkpoint lets the floor rise, so it waits for the forwards that still need older tables.
pub(super) async fn save(
    node: &Context,
    log: LogId,
    mut checkpoints: mpsc::Receiver<PendingCheckpoint>,
) {
    while let Some(PendingCheckpoint { checkpoint, has_detours }) = checkpoints.recv().await {
        if has_detours {
            let routed = node.requests.route(LogId::RETAINED, Content::Marker);
            if !matches!(timeout(FORWARD_TIMEOUT, routed).await, Ok(Ok(_))) {
                continue;
            }
            let position = checkpoint.position;
            report_routed(node, Source { log, position, index: u32::MAX, part: 0 });
        }
        // A fenced node does not retry. It logs the reason when it exits.
        if let Err(error) = node.control.save_checkpoint(log, checkpoint).await
            && !node.control.peers().is_fenced()
        {
            tracing::warn!(%log, %error, "cannot save the checkpoint of a dispatcher; will retry");
        }
    }
}

/// Ends the detours up to `source`. This is not awaited, because a partition without a leader must
/// not hold up the others. If the record is lost, the partition's next checkpoint repeats it.
fn report_routed(node: &Context, source: Source) {
    let entry = Entry::new(LogOffset::ZERO, Content::Routed(source));
    node.control.services().logs.writer(source.log).append(entry.encode(), Box::new(drop));
}

struct Reports<'a> {
    node: &'a Context,
    /// The receipts for each node, and when they are due.
    receipts: BTreeMap<Address, (Instant, Vec<(u64, u64)>)>,
    held: HeldReceipts<'a>,
    routed: HighestSources,
    next_urgent: Instant,
}

impl<'a> Reports<'a> {
    fn new(node: &'a Context) -> Self {
        Self {
            node,
            receipts: BTreeMap::new(),
            held: HeldReceipts::new(node),
            routed: HighestSources::default(),
            next_urgent: Instant::now(),
        }
    }

    fn add(&mut self, sequel: &Sequel) {
        for (write, number) in &sequel.queue_writes {
            self.held.add_write(*write, *number);
        }
        for (ticket, fan_out) in &sequel.receipts {
            match ticket.is_urgent {
                true => self.held.add(*ticket, fan_out),
                false => self.add_receipt(*ticket, fan_out.copies),
            }
        }
        for source in &sequel.routed {
            self.routed.advance(*source);
        }
    }

    fn add_receipt(&mut self, ticket: Ticket, copies: u64) {
        let routine = || (Instant::now() + ROUTINE_DELAY, Vec::new());
        let (due, receipts) = self.receipts.entry(ticket.node).or_insert_with(routine);
        receipts.push((ticket.number, copies));
        if ticket.is_urgent {
            *due = self.next_urgent;
        }
    }

    fn next_due(&self) -> Option<Instant> {
        if !self.held.is_empty() || self.routed.iter().next().is_some() {
            return Some(self.next_urgent);
        }
        Some(self.receipts.values().map(|(due, _)| *due).min()?.max(self.next_urgent))
    }

    async fn finish(mut self) -> Result<(), StorageError> {
        self.send(Instant::now() + MAX_HOLD).await
    }

    async fn send(&mut self, due_by: Instant) -> Result<(), StorageError> {
        let control = &self.node.control;
        for (ticket, copies) in self.held.release(due_by) {
            self.add_receipt(ticket, copies);
        }
        self.next_urgent = Instant::now() + URGENT_INTERVAL;
        for source in std::mem::take(&mut self.routed).iter() {
            report_routed(self.node, source);
        }
        let downlink = control.downlink().sender(Channel::Routing);
        let mut writes = Vec::new();
        for (node, (_, receipts)) in self.receipts.extract_if(.., |_, (due, _)| *due <= due_by) {
            if control.address_of(node.run()).is_none() {
                continue;
            }
            for receipts in split(receipts, |_| RECEIPT_BYTES) {
                let (sender, written) = oneshot::channel();
                let on_written: OnWritten = Box::new(|written| _ = sender.send(written).ok());
                downlink.send(node, &Notice::Receipts(receipts).encode(), on_written);
                writes.push(written);
            }
        }
        for written in writes {
            written.await.unwrap_or(Err(WriteError::InDoubt))?;
        }
        Ok(())
    }
}
