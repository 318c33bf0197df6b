//! Receives what a cluster reports about one batch: that it is stored, checked and routed.

use std::sync::Arc;

use parking_lot::Mutex;
use sluice_storage::{AppendCallback, AppendOutcome};

use super::ack_window::AckWindow;
use super::admission::Ticket;

pub(super) struct ClusterAppend {
    /// `None` after the outcome, so that slow routing does not keep a closed connection in memory.
    window: Mutex<Option<Arc<AckWindow>>>,
    ticket: Mutex<Option<Ticket>>,
}

impl ClusterAppend {
    pub(super) fn new(window: &Arc<AckWindow>, ticket: Ticket) -> Self {
        Self { window: Mutex::new(Some(Arc::clone(window))), ticket: Mutex::new(Some(ticket)) }
    }
}

impl AppendCallback for ClusterAppend {
    fn on_complete(&self, append_id: u64, outcome: AppendOutcome) {
        let Some(window) = self.window.lock().take() else { return };
        window.on_complete(append_id, outcome);
    }

    fn on_awaiting_read_back(&self, append_id: u64) {
        let Some(window) = self.window.lock().clone() else { return };
        window.stop_timeout(append_id);
    }

    fn waits_for_routing(&self) -> bool {
        self.ticket.lock().as_ref().is_some_and(Ticket::has_permit)
    }

    fn on_routed(&self, _append_id: u64, copies: Option<u64>) {
        let ticket = self.ticket.lock().take();
        if let (Some(ticket), Some(copies)) = (ticket, copies) {
            ticket.routed(copies);
        }
    }
}
