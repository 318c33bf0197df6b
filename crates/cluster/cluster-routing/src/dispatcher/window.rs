//! Limits how far a dispatcher gets ahead of the owner of a queue partition.

use std::collections::VecDeque;
use std::time::Duration;

use sluice_cluster_queues::Queues;
use sluice_cluster_services::RecordNumber;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// The cost that may be unapplied. It is small, because the requests of clients wait behind it.
const WINDOW: usize = 2048;
const COST_PER_STEP: usize = WINDOW / 4;
/// A dispatcher stops waiting for an owner that makes no progress for this long.
const PATIENCE: Duration = Duration::from_secs(2);

/// The window moves in *steps* of one or more records.
pub(super) struct Window {
    partition: u32,
    /// The number of each step's last record, once that is stored, and the cost of the step.
    steps: VecDeque<(oneshot::Receiver<RecordNumber>, usize)>,
    cost_since_step: usize,
    /// The owner did not get beyond this record in time.
    stuck_at: Option<RecordNumber>,
}

impl Window {
    pub(super) fn new(partition: u32) -> Self {
        Self { partition, steps: VecDeque::new(), cost_since_step: 0, stuck_at: None }
    }

    /// Waits for room, and adds a record. If it ends a step, returns a sender for its number.
    pub(super) async fn admit(
        &mut self,
        queues: &Queues,
        cost: usize,
    ) -> Option<oneshot::Sender<RecordNumber>> {
        while self.steps.iter().map(|(_, cost)| cost).sum::<usize>() >= WINDOW
            && let Some((oldest, _)) = self.steps.pop_front()
        {
            if let Ok(number) = oldest.await {
                self.wait(queues, number).await;
            }
        }
        self.cost_since_step += cost;
        (self.cost_since_step >= COST_PER_STEP).then(|| {
            let (sender, receiver) = oneshot::channel();
            self.steps.push_back((receiver, std::mem::take(&mut self.cost_since_step)));
            sender
        })
    }

    async fn wait(&mut self, queues: &Queues, number: RecordNumber) {
        let applied = Some(queues.applied(self.partition));
        if applied != self.stuck_at {
            let waited = timeout(PATIENCE, queues.wait_applied(self.partition, number)).await;
            self.stuck_at = applied.filter(|_| waited.is_err());
        }
    }
}
