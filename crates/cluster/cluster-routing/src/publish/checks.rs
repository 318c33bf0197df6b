//! Completes checked appends (docs/decisions/015).
//!
//! A dispatcher ignores a checked record if its connection has ended at the partition's control
//! position. That position is below every heartbeat that is written after the record is stored. So
//! if the connection is still open after such a heartbeat, the record counts.

use std::collections::hash_map::Entry;
use std::sync::Arc;

use ahash::AHashMap;
use parking_lot::Mutex;
use sluice_cluster_control::Control;
use sluice_storage::{AppendCallback, AppendOutcome, Epoch, Position, Publisher};
use tokio::sync::Notify;

use crate::tables::Tables;

/// An append whose acknowledgement must wait after Kafka has stored it.
#[derive(Clone)]
pub(super) struct HeldAppend {
    pub(super) callback: Arc<dyn AppendCallback>,
    pub(super) append_id: u64,
    /// The connection that must still be open, if the append is checked.
    pub(super) connection: Option<Arc<Publisher>>,
    /// The connection's next appends are checked too. Not after an append that was only late, or a
    /// publisher that never pauses would stay checked forever.
    pub(super) holds_next: bool,
    /// The batch retains messages, and this node has not yet read them from the retained log.
    pub(super) awaits_forward: bool,
    /// Set when the append is stored and has passed its check.
    pub(super) passed: Option<Position>,
}

/// Appends are named by their tickets. The callers of the log limit their number.
#[derive(Default)]
pub(crate) struct Checks {
    state: Mutex<HeldAppends>,
    has_stored: Notify,
}

#[derive(Default)]
struct HeldAppends {
    by_ticket: AHashMap<u64, HeldAppend>,
    per_connection: AHashMap<Epoch, usize>,
    /// These wait for the next heartbeat.
    stored: Vec<(u64, Position)>,
}

impl Checks {
    /// Whether the connection has a checked append that is not complete.
    pub(super) fn is_holding(&self, connection: Epoch) -> bool {
        self.state.lock().per_connection.contains_key(&connection)
    }

    pub(super) fn hold(&self, ticket: u64, append: HeldAppend) {
        let mut state = self.state.lock();
        if let Some(connection) = append.connection.as_ref().filter(|_| append.holds_next) {
            *state.per_connection.entry(connection.epoch).or_default() += 1;
        }
        state.by_ticket.insert(ticket, append);
    }

    /// Checks an append after all. It may be held already, for its forward.
    pub(super) fn check_late(&self, ticket: u64, append: HeldAppend, connection: Arc<Publisher>) {
        self.state.lock().by_ticket.entry(ticket).or_insert(append).connection = Some(connection);
    }

    pub(super) fn written(&self, ticket: u64, outcome: AppendOutcome) {
        let AppendOutcome::Stored(position) = outcome else {
            return self.complete(ticket, outcome);
        };
        let Some(append) = self.get(ticket) else { return };
        if append.connection.is_none() {
            return self.pass(ticket, &append, position);
        }
        self.state.lock().stored.push((ticket, position));
        self.has_stored.notify_one();
    }

    pub(crate) fn forward_read(&self, ticket: u64) {
        self.advance(ticket, |append| append.awaits_forward = false);
    }

    /// Whether only the forward of this append is missing.
    pub(crate) fn has_passed(&self, ticket: u64) -> bool {
        self.state.lock().by_ticket.get(&ticket).is_some_and(|append| append.passed.is_some())
    }

    pub(crate) async fn run(&self, control: &Control, tables: &Tables) {
        loop {
            self.has_stored.notified().await;
            let stored = std::mem::take(&mut self.state.lock().stored);
            if stored.is_empty() {
                continue;
            }
            let is_read_back = control.read_back().await.is_ok();
            for (ticket, position) in stored {
                let Some(append) = self.get(ticket) else { continue };
                let is_open = |connection| tables.read().newest().is_connected(connection);
                match is_read_back && append.connection.as_deref().is_none_or(is_open) {
                    true => self.pass(ticket, &append, position),
                    false => self.complete(ticket, AppendOutcome::InDoubt),
                }
            }
        }
    }

    fn get(&self, ticket: u64) -> Option<HeldAppend> {
        self.state.lock().by_ticket.get(&ticket).cloned()
    }

    fn pass(&self, ticket: u64, append: &HeldAppend, position: Position) {
        if append.awaits_forward {
            append.callback.on_awaiting_read_back(append.append_id);
        }
        self.advance(ticket, |append| append.passed = Some(position));
    }

    fn advance(&self, ticket: u64, change: impl FnOnce(&mut HeldAppend)) {
        let finished = self.state.lock().by_ticket.get_mut(&ticket).and_then(|append| {
            change(append);
            append.passed.filter(|_| !append.awaits_forward)
        });
        if let Some(position) = finished {
            self.complete(ticket, AppendOutcome::Stored(position));
        }
    }

    pub(crate) fn complete(&self, ticket: u64, outcome: AppendOutcome) {
        let Some(append) = self.state.lock().by_ticket.remove(&ticket) else { return };
        // The connection's next append stays checked until the connection knows this outcome.
        append.callback.on_complete(append.append_id, outcome);
        let Some(connection) = append.connection.filter(|_| append.holds_next) else { return };
        if let Entry::Occupied(mut held) = self.state.lock().per_connection.entry(connection.epoch)
        {
            *held.get_mut() -= 1;
            if *held.get() == 0 {
                held.remove();
            }
        }
    }
}
