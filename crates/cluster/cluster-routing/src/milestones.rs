//! How far each node has processed the copies from this node's dispatchers.
//!
//! No dispatcher waits for a node, because a slow one would delay the clients of all others.
//! Instead, the heavy publishers that have sent it copies wait for their receipts.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_cluster_control::Address;
use tokio::time::Instant;

/// The cost by which a node may be behind.
const WINDOW: u64 = 8192;
const COST_PER_MILESTONE: u64 = WINDOW / 4;
/// Nobody waits for a node that has confirmed nothing for this long.
const PATIENCE: Duration = Duration::from_secs(2);

/// A *milestone* is the total cost that was sent to a node up to some record.
#[derive(Default)]
pub(crate) struct Milestones(Mutex<BTreeMap<Address, NodeProgress>>);

#[derive(Default)]
struct NodeProgress {
    sent: u64,
    /// The last milestone that the node was asked to confirm.
    asked: u64,
    reached: u64,
    /// Since when the next confirmation is outstanding.
    waiting_since: Option<Instant>,
}

impl Milestones {
    /// Adds a record, and returns its milestone if the node is to confirm it.
    pub(crate) fn add(&self, node: Address, cost: usize) -> Option<u64> {
        let mut nodes = self.0.lock();
        let progress = nodes.entry(node).or_default();
        progress.sent += cost as u64;
        (progress.sent - progress.asked >= COST_PER_MILESTONE).then(|| {
            progress.waiting_since.get_or_insert_with(Instant::now);
            progress.asked = progress.sent;
            progress.asked
        })
    }

    pub(crate) fn confirm(&self, node: Address, milestone: u64) {
        if let Some(progress) = self.0.lock().get_mut(&node) {
            progress.reached = progress.reached.max(milestone);
            progress.waiting_since = (progress.reached < progress.asked).then(Instant::now);
        }
    }

    pub(crate) fn sent(&self, node: Address) -> u64 {
        self.0.lock().get(&node).map_or(0, |progress| progress.sent)
    }

    /// Whether the node is more than the window behind a milestone, and still makes progress.
    pub(crate) fn is_behind(&self, node: Address, milestone: u64) -> bool {
        self.0.lock().get(&node).is_some_and(|progress| {
            progress.reached + WINDOW < milestone
                && progress.waiting_since.is_some_and(|since| since.elapsed() < PATIENCE)
        })
    }

    pub(crate) fn retain(&self, alive: &[Address]) {
        self.0.lock().retain(|node, _| alive.contains(node));
    }
}
