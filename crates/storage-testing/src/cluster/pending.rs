//! A node's appends that have not completed yet.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_storage::{AppendCallback, AppendOutcome};

struct NodeAppend {
    /// The node numbers its appends consecutively. The record in the log has the same number.
    number: u64,
    callback: Arc<dyn AppendCallback>,
    append_id: u64,
    outcome: Option<AppendOutcome>,
}

/// Pending appends, oldest first. Their callbacks run in this order, even if the outcomes arrive in
/// a different order.
#[derive(Default)]
pub(super) struct NodeAppends(Mutex<VecDeque<NodeAppend>>);

impl NodeAppends {
    pub(super) fn push(&self, number: u64, callback: Arc<dyn AppendCallback>, append_id: u64) {
        self.0.lock().push_back(NodeAppend { number, callback, append_id, outcome: None });
    }

    /// Sets the outcome of an append, unless it is already known.
    pub(super) fn complete(&self, number: u64, outcome: AppendOutcome) {
        let mut pending = self.0.lock();
        if let Some(append) = pending.iter_mut().find(|append| append.number == number) {
            append.outcome.get_or_insert(outcome);
        }
        drop(pending);
        self.run_callbacks();
    }

    /// Tells the callback that the log has stored its append, which completes once this node has
    /// read it back. Does nothing if the append is not in this list.
    pub(super) fn report_awaiting_reader(&self, number: u64) {
        let pending = self.0.lock();
        let Some(append) = pending.iter().find(|append| append.number == number) else { return };
        let (callback, append_id) = (Arc::clone(&append.callback), append.append_id);
        drop(pending);
        callback.on_awaiting_read_back(append_id);
    }

    /// Sets the outcome of every append that does not have one yet.
    pub(super) fn complete_all(&self, outcome: AppendOutcome) {
        for append in &mut *self.0.lock() {
            append.outcome.get_or_insert(outcome);
        }
        self.run_callbacks();
    }

    fn run_callbacks(&self) {
        loop {
            let mut pending = self.0.lock();
            let Some(outcome) = pending.front().and_then(|append| append.outcome) else { return };
            let Some(append) = pending.pop_front() else { return };
            drop(pending);
            append.callback.on_complete(append.append_id, outcome);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }
}
