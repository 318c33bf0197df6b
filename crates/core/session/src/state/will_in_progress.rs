//! State shared by a session and the task that publishes its Will. See `lifecycle::wills`.

use std::sync::Arc;

use parking_lot::Mutex;
use sluice_storage::{Batch, Epoch, PendingAppend};
use tokio::sync::Notify;

/// A pending Will that a task of this node is publishing.
pub(crate) struct WillInProgress {
    /// The epoch of the Will's connection.
    pub(crate) epoch: Epoch,
    pub(crate) batch: Arc<Batch>,
    pub(crate) is_retained: bool,
    pub(crate) retry: Mutex<WillRetry>,
    /// Wakes the task when a take-over has retried the append for it.
    pub(crate) retried_early: Notify,
}

pub(crate) enum WillRetry {
    /// The last attempt is not known to have failed.
    NotNeeded,
    /// The last attempt has failed.
    Needed,
    /// A take-over has already appended the Will again. The task waits for these appends: one for
    /// the message and, if it is retained, possibly another for its table row.
    Appended(Vec<PendingAppend>),
}
