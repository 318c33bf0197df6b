//! Keeps the ticket of a batch until that is routed. A cluster reports this for each append. The
//! dispatcher of a single node reports its position.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_storage::{AppendCallback, AppendOutcome, Durability, LogOffset};
use tokio::time::Instant;

use super::admission::Ticket;

/// The list of unrouted tickets keeps at most this much space after a burst.
const KEPT_CAPACITY: usize = 4096;

pub(crate) struct GatedAppend {
    /// `None` in a cluster.
    unrouted: Option<Arc<Unrouted>>,
    durability: Durability,
    state: Mutex<AppendState>,
}

struct AppendState {
    /// `None` after the outcome, so that slow routing does not keep a closed connection in memory.
    publisher: Option<Arc<dyn AppendCallback>>,
    ticket: Option<Ticket>,
}

impl GatedAppend {
    pub(crate) fn new(
        publisher: Arc<dyn AppendCallback>,
        ticket: Ticket,
        durability: Durability,
        unrouted: Option<Arc<Unrouted>>,
    ) -> Self {
        let state = AppendState { publisher: Some(publisher), ticket: Some(ticket) };
        Self { unrouted, durability, state: Mutex::new(state) }
    }

    /// Returns the publisher's callback, which must get the outcome next.
    fn complete(&self, outcome: AppendOutcome) -> Option<Arc<dyn AppendCallback>> {
        let mut state = self.state.lock();
        let publisher = state.publisher.take()?;
        if let (Some(ticket), Durability::Durable) = (&mut state.ticket, self.durability) {
            ticket.synced();
        }
        let local = self.unrouted.as_ref().and_then(|list| Some((list, state.ticket.take()?)));
        drop(state);
        if let (Some((unrouted, ticket)), AppendOutcome::Stored(position)) = (local, outcome) {
            unrouted.add(position.offset, ticket);
        }
        Some(publisher)
    }
}

impl AppendCallback for GatedAppend {
    fn on_complete(&self, append_id: u64, outcome: AppendOutcome) {
        if let Some(publisher) = self.complete(outcome) {
            publisher.on_complete(append_id, outcome);
        }
    }

    fn on_complete_unflushed(
        self: Arc<Self>,
        append_id: u64,
        outcome: AppendOutcome,
    ) -> Option<Arc<dyn AppendCallback>> {
        self.complete(outcome)?.on_complete_unflushed(append_id, outcome)
    }

    fn on_awaiting_read_back(&self, append_id: u64) {
        let Some(publisher) = self.state.lock().publisher.clone() else { return };
        publisher.on_awaiting_read_back(append_id);
    }

    fn waits_for_routing(&self) -> bool {
        self.state.lock().ticket.as_ref().is_some_and(Ticket::has_permit)
    }

    fn on_routed(&self, _append_id: u64, copies: Option<u64>) {
        let ticket = self.state.lock().ticket.take();
        if let (Some(ticket), Some(_)) = (ticket, copies) {
            ticket.routed(copies, Instant::now());
        }
    }
}

/// The tickets of the stored batches that a single node has yet to route.
#[derive(Default)]
pub(crate) struct Unrouted(Mutex<UnroutedState>);

#[derive(Default)]
struct UnroutedState {
    /// In log order.
    tickets: VecDeque<(LogOffset, Ticket)>,
    routed_end: LogOffset,
}

impl Unrouted {
    fn add(&self, offset: LogOffset, ticket: Ticket) {
        let mut state = self.0.lock();
        if offset < state.routed_end {
            drop(state);
            return ticket.routed(None, Instant::now());
        }
        // An append without a sync can complete before earlier ones.
        let earlier = state.tickets.iter().rposition(|(other, _)| *other < offset);
        state.tickets.insert(earlier.map_or(0, |index| index + 1), (offset, ticket));
    }

    /// Returns the tickets below `end`. `copies` has the number for each record, in log order.
    pub(crate) fn routed(&self, copies: &[(LogOffset, u64)], end: LogOffset) {
        let mut state = self.0.lock();
        state.routed_end = end;
        let count = state.tickets.partition_point(|(offset, _)| *offset < end);
        let tickets: Vec<_> = state.tickets.drain(..count).collect();
        if state.tickets.is_empty() {
            state.tickets.shrink_to(KEPT_CAPACITY);
        }
        drop(state);
        let (now, mut records) = (Instant::now(), copies.iter().peekable());
        for (offset, ticket) in tickets {
            while records.next_if(|(other, _)| *other < offset).is_some() {}
            let record = records.next_if(|(other, _)| *other == offset);
            ticket.routed(record.map(|(_, copies)| *copies), now);
        }
    }
}
