//! Holds back the receipts of heavy publishers until their copies are nearly processed. The
//! admission gate thus sees the work that waits in queue logs and downlinks, and slows only the
//! publishers that cause it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use sluice_cluster_control::Address;
use sluice_cluster_services::RecordNumber;
use tokio::time::Instant;

use super::context::Context;
use super::round::{FanOut, QueueWrite};
use crate::record::Ticket;

/// The longest time for which a destination delays a receipt.
pub(super) const MAX_HOLD: Duration = Duration::from_secs(5);
/// A queue owner reports its progress promptly only after this cost, so less is not awaited.
const REPORTED_COST: usize = 128;

/// The admission gates limit their number.
pub(super) struct HeldReceipts<'a> {
    node: &'a Context,
    receipts: Vec<HeldReceipt>,
    tails: BTreeMap<u32, QueueTail>,
}

struct HeldReceipt {
    ticket: Ticket,
    copies: u64,
    milestones: Vec<(Address, u64)>,
    records: Vec<(u32, RecordNumber)>,
    until: Instant,
}

/// The end of this dispatcher's output for one queue partition.
#[derive(Default)]
struct QueueTail {
    /// The newest record that the owner will report promptly.
    awaited: RecordNumber,
    later: VecDeque<(RecordNumber, usize)>,
    later_cost: usize,
}

impl<'a> HeldReceipts<'a> {
    pub(super) fn new(node: &'a Context) -> Self {
        Self { node, receipts: Vec::new(), tails: BTreeMap::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.receipts.is_empty()
    }

    pub(super) fn add_write(&mut self, write: QueueWrite, number: RecordNumber) {
        let tail = self.tails.entry(write.partition).or_default();
        tail.later.push_back((number, write.cost));
        tail.later_cost += write.cost;
        while tail.later_cost >= REPORTED_COST
            && let Some((number, cost)) = tail.later.pop_front()
        {
            tail.awaited = number;
            tail.later_cost -= cost;
        }
    }

    pub(super) fn add(&mut self, ticket: Ticket, fan_out: &FanOut) {
        let sent = |node: &Address| (*node, self.node.milestones.sent(*node));
        let awaited = |partition: &u32| Some((*partition, self.tails.get(partition)?.awaited));
        self.receipts.push(HeldReceipt {
            ticket,
            copies: fan_out.copies,
            milestones: fan_out.nodes.iter().map(sent).collect(),
            records: fan_out.queue_partitions.iter().filter_map(awaited).collect(),
            until: Instant::now() + MAX_HOLD,
        });
    }

    /// Returns the receipts that need not wait beyond `due_by`, each with its number of copies.
    pub(super) fn release(&mut self, due_by: Instant) -> Vec<(Ticket, u64)> {
        let Context { milestones, queues, shortage, .. } = self.node;
        let released = self.receipts.extract_if(.., |held| {
            held.milestones.retain(|(node, milestone)| milestones.is_behind(*node, *milestone));
            // A receipt that waited for memory would close the gate for other publishers too.
            held.records.retain(|(partition, number)| {
                queues.applied(*partition) < *number && !shortage.affects(*partition)
            });
            held.until <= due_by || (held.milestones.is_empty() && held.records.is_empty())
        });
        released.map(|held| (held.ticket, held.copies)).collect()
    }
}
