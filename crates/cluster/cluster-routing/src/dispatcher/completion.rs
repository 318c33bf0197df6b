//! Does what must wait until a dispatcher's output is stored.

use sluice_cluster_control::Control;
use sluice_cluster_services::{LogId, WriteError, Written, write};
use sluice_storage::StorageError;
use sluice_telemetry::{fail_point, metrics};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::time::Instant;

use super::round::{QueueWrite, Sequel};

/// How many rounds may wait for each stage. The previous stage then waits.
pub(super) const MAX_ROUNDS: usize = 256;

pub(super) struct SentRound {
    pub(super) writes: Vec<(oneshot::Receiver<Written>, Option<QueueWrite>)>,
    /// When the round was sent, if it has copies for queues.
    pub(super) queued_at: Option<Instant>,
    pub(super) forward_memory: OwnedSemaphorePermit,
    pub(super) sequel: Sequel,
}

/// Passes on each round when its output is stored. A forward waits for the earlier copies, which it
/// could otherwise overtake on its way through the retained log.
pub(super) async fn complete(
    control: &Control,
    mut sent: mpsc::Receiver<SentRound>,
    stored: mpsc::Sender<Sequel>,
) -> Result<(), StorageError> {
    let retained_log = control.services().logs.writer(LogId::RETAINED);
    let mut rounds = Vec::new();
    while sent.recv_many(&mut rounds, MAX_ROUNDS).await > 0 {
        let mut last_forward = None;
        for round in &mut rounds {
            for (written, queue_write) in &mut round.writes {
                let number = written.await.unwrap_or(Err(WriteError::InDoubt))?;
                round.sequel.queue_writes.extend(queue_write.map(|write| (write, number)));
            }
            if let Some(queued_at) = round.queued_at {
                fail_point::hit("queue.appended");
                metrics::DEVICE_BATCH_TIME.observe(queued_at.elapsed());
            }
            for forward in round.sequel.forwards.drain(..) {
                last_forward = Some(write(&*retained_log, forward));
            }
        }
        // The writer leaves no gaps, so the last outcome covers all.
        if let Some(written) = last_forward {
            written.await?;
        }
        for round in rounds.drain(..) {
            drop(round.forward_memory);
            // The receiver ends only together with this dispatcher.
            stored.send(round.sequel).await.ok();
        }
    }
    Ok(())
}
