//! The uses of the log that the queues and their checkpoints have in common.

use std::sync::Arc;

use bytes::Bytes;
use sluice_storage::{AppendCallback, AppendOutcome, Durability, Incarnation, QueueKey};

use super::Queues;
use crate::format::queue_frame;
use crate::queue::meta::LogRange;
use crate::wal::{Frame, FrameKind, Wal};

pub(crate) fn log_range(wal: &Wal) -> LogRange {
    LogRange { incarnation: wal.incarnation(), offsets: wal.first()..wal.end() }
}

/// Writes the removal of a queue to the log. If that fails, the next checkpoint tries again.
pub(crate) fn submit_removal(
    wal: &Wal,
    queues: &Arc<Queues>,
    key: QueueKey,
    incarnation: Incarnation,
) {
    let metadata = queue_frame(&key, incarnation);
    let frame = Frame { kind: FrameKind::QueueRemove, metadata, body: Bytes::new(), decoded: None };
    let callback = RemovalCallback { queues: Arc::clone(queues), key, incarnation };
    wal.submit(frame, Durability::Durable, Arc::new(callback), 0);
}

struct RemovalCallback {
    queues: Arc<Queues>,
    key: QueueKey,
    incarnation: Incarnation,
}

impl AppendCallback for RemovalCallback {
    fn on_complete(&self, _append_id: u64, outcome: AppendOutcome) {
        if !matches!(outcome, AppendOutcome::Stored(_)) {
            self.queues.removal_failed(self.key.clone(), self.incarnation);
        }
    }
}
