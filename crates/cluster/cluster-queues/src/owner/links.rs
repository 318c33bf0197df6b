//! An owner's output to each node.
//!
//! The owner never waits for a node. If a downlink fails or falls behind, the notices for it are
//! discarded, and the owner announces itself to that node later.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use sluice_cluster_control::{Address, Channel, Control, DownlinkSender};
use sluice_cluster_services::RecordNumber;
use sluice_storage::{LogOffset, MessageRef};

use crate::bundle::Bundle;
use crate::effects::{Notice, Size};

/// With this much on its way to a node, notices with payloads wait.
const BUSY_BYTES: usize = 4 << 20;
/// With this much, all notices are discarded.
const MAX_BYTES: usize = 32 << 20;
/// A node's dispatchers hear at once when more than this is applied. Less waits for the next tick.
const REPORT_ABOVE: Size = Size { messages: 63, bytes: 64 << 10 };

struct Link {
    sender: DownlinkSender,
    bundle: Bundle,
    in_flight: Arc<AtomicUsize>,
    /// The node's applied copies that it has not heard of.
    unreported: Size,
    has_lost_notices: bool,
}

impl Link {
    fn bytes(&self) -> usize {
        self.in_flight.load(Ordering::Relaxed) + self.bundle.bytes()
    }
}

pub(super) struct Links {
    control: Control,
    partition: u32,
    next_bundle: Arc<AtomicU64>,
    links: BTreeMap<Address, Link>,
    /// These runs get no notices. The sweep needs time to disconnect all their queues.
    ended: BTreeSet<Address>,
    applied: RecordNumber,
    held_at: Option<RecordNumber>,
}

impl Links {
    pub(super) fn new(control: Control, partition: u32, next_bundle: Arc<AtomicU64>) -> Self {
        let (links, ended, applied) = Default::default();
        Self { control, partition, next_bundle, links, ended, applied, held_at: None }
    }

    fn link(&mut self, node: Address) -> &mut Link {
        self.links.entry(node).or_insert_with(|| Link {
            sender: self.control.downlink().sender(Channel::Queues),
            bundle: Bundle::default(),
            in_flight: Arc::default(),
            unreported: Size::default(),
            has_lost_notices: false,
        })
    }

    /// Takes the partition's writers, each with its control position. A dispatcher's position can
    /// precede its run, so a new run can seem to have ended until this node knows it.
    pub(super) fn find_ended(&mut self, writers: impl Iterator<Item = (Address, LogOffset)>) {
        let (as_of, alive) = (self.control.position(), self.control.addresses());
        let ended = writers.filter(|(node, known)| *known <= as_of && !alive.contains(node));
        let earlier = std::mem::replace(&mut self.ended, ended.map(|(node, _)| node).collect());
        earlier.into_iter().for_each(|node| self.mark_lost(node));
        self.links.retain(|node, _| !self.ended.contains(node));
    }

    pub(super) fn has_ended(&self, node: Address) -> bool {
        self.ended.contains(&node)
    }

    pub(super) fn is_busy(&self, node: Address) -> bool {
        self.links.get(&node).is_some_and(|link| link.bytes() >= BUSY_BYTES)
    }

    pub(super) fn add(&mut self, notice: &Notice, messages: impl Iterator<Item = MessageRef>) {
        let link = self.link(notice.node);
        match link.bytes() < MAX_BYTES {
            true => link.bundle.add(notice, messages),
            false => link.has_lost_notices = true,
        }
    }

    pub(super) fn mark_lost(&mut self, node: Address) {
        if !self.has_ended(node) {
            self.link(node).has_lost_notices = true;
        }
    }

    /// Starts an announcement to each node that has lost notices and can take new ones. The node
    /// then repeats its questions, so this is `postponed` while the answers would be lost again.
    pub(super) fn announce(&mut self, postponed: impl Fn(Address) -> bool) -> BTreeSet<Address> {
        let mut nodes = BTreeSet::new();
        for (node, link) in &mut self.links {
            if link.sender.has_failed() {
                link.sender = self.control.downlink().sender(Channel::Queues);
                link.has_lost_notices = true;
            }
            if link.has_lost_notices && link.bytes() < BUSY_BYTES && !postponed(*node) {
                link.has_lost_notices = false;
                link.bundle.announce();
                nodes.insert(*node);
            }
        }
        nodes
    }

    pub(super) fn count_copies(&mut self, writer: Address, copies: usize, bytes: usize) {
        let unreported = &mut self.link(writer).unreported;
        unreported.messages += copies as u64;
        unreported.bytes += bytes as u64;
    }

    pub(super) fn set_applied(&mut self, applied: RecordNumber) {
        self.applied = applied;
    }

    /// While the progress is held back, dispatchers hear of none, so that they wait.
    pub(super) fn hold_back(&mut self, holds_back: bool) {
        self.held_at = holds_back.then(|| self.held_at.unwrap_or(self.applied));
    }

    pub(super) fn flush(&mut self) {
        self.send(REPORT_ABOVE);
    }

    /// Like [`Self::flush`], but reports all progress.
    pub(super) fn flush_all(&mut self) {
        self.send(Size::default());
    }

    fn send(&mut self, report_above: Size) {
        let applied = self.held_at.unwrap_or(self.applied);
        for (node, link) in &mut self.links {
            let must_report = self.held_at.is_none() && link.unreported.exceeds(report_above);
            if link.bundle.bytes() == 0 && !must_report {
                continue;
            }
            if self.held_at.is_none() {
                link.unreported = Size::default();
            }
            let number = self.next_bundle.fetch_add(1, Ordering::Relaxed);
            let (bundle, max_bytes) =
                (std::mem::take(&mut link.bundle), link.sender.max_body_bytes());
            for record in bundle.finish(self.partition, number, applied, max_bytes) {
                let (in_flight, bytes) = (Arc::clone(&link.in_flight), record.len());
                in_flight.fetch_add(bytes, Ordering::Relaxed);
                let on_written = move |_| _ = in_flight.fetch_sub(bytes, Ordering::Relaxed);
                link.sender.send(*node, &record, Box::new(on_written));
            }
        }
    }
}
