//! Limits how far a dispatcher gets ahead of each queue owner and each node.

use std::collections::VecDeque;
use std::time::Duration;

use sluice_cluster_control::Address;
use sluice_cluster_services::RecordNumber;
use tokio::sync::oneshot;

use super::context::Context;

/// The unconfirmed cost for a queue partition. It is small, because the requests of clients wait
/// behind it.
const QUEUE_WINDOW: usize = 2048;
const NODE_WINDOW: usize = 8192;
const MILESTONES_PER_WINDOW: usize = 4;
/// A dispatcher stops waiting for a destination that makes no progress for this long.
const PATIENCE: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Destination {
    /// Its milestones are the numbers of records.
    Queue(u32),
    Node(Address),
}

impl Destination {
    fn window(self) -> usize {
        match self {
            Self::Queue(_) => QUEUE_WINDOW,
            Self::Node(_) => NODE_WINDOW,
        }
    }

    fn reached(self, node: &Context) -> u64 {
        match self {
            Self::Queue(partition) => node.queues.applied(partition).get(),
            Self::Node(address) => node.milestones.reached(address),
        }
    }

    async fn wait(self, node: &Context, milestone: u64) {
        match self {
            Self::Queue(partition) => {
                node.queues.wait_applied(partition, RecordNumber::new(milestone)).await
            }
            Self::Node(address) => node.milestones.wait(address, milestone).await,
        }
    }
}

pub(super) struct Window {
    destination: Destination,
    /// Each milestone, once its record is stored, and the cost since the previous one.
    milestones: VecDeque<(oneshot::Receiver<u64>, usize)>,
    cost_since_milestone: usize,
    /// The destination did not get beyond this milestone in time.
    stuck_at: Option<u64>,
}

impl Window {
    pub(super) fn new(destination: Destination) -> Self {
        Self { destination, milestones: VecDeque::new(), cost_since_milestone: 0, stuck_at: None }
    }

    /// Waits for room, and adds a record. Returns a sender if the record is to be a milestone.
    pub(super) async fn admit(
        &mut self,
        node: &Context,
        cost: usize,
    ) -> Option<oneshot::Sender<u64>> {
        let window = self.destination.window();
        while self.milestones.iter().map(|(_, cost)| cost).sum::<usize>() >= window
            && let Some((oldest, _)) = self.milestones.pop_front()
        {
            if let Ok(milestone) = oldest.await {
                self.wait(node, milestone).await;
            }
        }
        self.cost_since_milestone += cost;
        (self.cost_since_milestone >= window / MILESTONES_PER_WINDOW).then(|| {
            let (sender, receiver) = oneshot::channel();
            self.milestones.push_back((receiver, std::mem::take(&mut self.cost_since_milestone)));
            sender
        })
    }

    async fn wait(&mut self, node: &Context, milestone: u64) {
        let reached = Some(self.destination.reached(node));
        if reached != self.stuck_at {
            let waited =
                tokio::time::timeout(PATIENCE, self.destination.wait(node, milestone)).await;
            self.stuck_at = reached.filter(|_| waited.is_err());
        }
    }
}
