//! How far each node has processed the output of this node's dispatchers.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use sluice_cluster_control::{Address, Watched};

/// A dispatcher attaches a *milestone*, a rising number, to some of its records for a node.
pub(crate) struct Milestones {
    next: AtomicU64,
    reached: Watched<BTreeMap<Address, u64>>,
}

impl Milestones {
    pub(crate) fn new() -> Self {
        Self { next: AtomicU64::new(1), reached: Watched::new(BTreeMap::new()) }
    }

    pub(crate) fn issue(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn reached(&self, node: Address) -> u64 {
        self.reached.borrow().get(&node).copied().unwrap_or(0)
    }

    /// Cancel safe: yes.
    pub(crate) async fn wait(&self, node: Address, milestone: u64) {
        self.reached.wait_for(|reached| (*reached.get(&node)? >= milestone).then_some(())).await;
    }

    pub(crate) fn confirm(
        &self,
        node: Address,
        milestone: u64,
        is_alive: impl Fn(Address) -> bool,
    ) {
        self.reached.change(|reached| {
            if !reached.contains_key(&node) {
                reached.retain(|node, _| is_alive(*node));
            }
            let highest = reached.entry(node).or_default();
            *highest = milestone.max(*highest);
        });
    }
}
