//! Receives what a cluster reports about one batch: that it is stored, checked and routed.

use std::sync::Arc;

use parking_lot::Mutex;
use sluice_storage::{AppendCallback, AppendOutcome};

use super::admission::Ticket;

pub(super) struct ClusterAppend {
    /// `None` after the outcome, so that slow routing does not keep a closed connection in memory.
    publisher: Mutex<Option<Arc<dyn AppendCallback>>>,
    ticket: Mutex<Option<Ticket>>,
}

impl ClusterAppend {
    pub(super) fn new(publisher: Arc<dyn AppendCallback>, ticket: Ticket) -> Self {
        Self { publisher: Mutex::new(Some(publisher)), ticket: Mutex::new(Some(ticket)) }
    }
}

impl AppendCallback for ClusterAppend {
    fn on_complete(&self, append_id: u64, outcome: AppendOutcome) {
        let Some(publisher) = self.publisher.lock().take() else { return };
        publisher.on_complete(append_id, outcome);
    }

    fn on_awaiting_read_back(&self, append_id: u64) {
        let Some(publisher) = self.publisher.lock().clone() else { return };
        publisher.on_awaiting_read_back(append_id);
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
