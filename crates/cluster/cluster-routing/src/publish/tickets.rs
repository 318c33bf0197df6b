//! This node's records that are not routed yet.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_storage::AppendCallback;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Who is told when a record is routed.
pub(super) enum Waiter {
    Publisher(Arc<dyn AppendCallback>, u64),
    Task(oneshot::Sender<()>),
}

/// The admission gate limits the open tickets, by way of [`Self::lag`].
#[derive(Default)]
pub(crate) struct Tickets(Mutex<Ledger>);

#[derive(Default)]
struct Ledger {
    next_number: u64,
    open: BTreeMap<u64, OpenTicket>,
    bytes: u64,
}

struct OpenTicket {
    since: Instant,
    bytes: u64,
    waiter: Waiter,
}

impl Tickets {
    pub(super) fn open(&self, bytes: usize, waiter: Waiter) -> u64 {
        let ticket = OpenTicket { since: Instant::now(), bytes: bytes as u64, waiter };
        let mut ledger = self.0.lock();
        let number = ledger.next_number;
        ledger.next_number += 1;
        ledger.bytes += ticket.bytes;
        ledger.open.insert(number, ticket);
        number
    }

    /// `copies` is `None` if no receipt will come. Only the first call for a ticket counts.
    pub(crate) fn close(&self, number: u64, copies: Option<u64>) {
        let mut ledger = self.0.lock();
        let Some(ticket) = ledger.open.remove(&number) else { return };
        ledger.bytes -= ticket.bytes;
        drop(ledger);
        match ticket.waiter {
            Waiter::Publisher(callback, append_id) => callback.on_routed(append_id, copies),
            Waiter::Task(routed) if copies.is_some() => _ = routed.send(()).ok(),
            Waiter::Task(_) => {}
        }
    }

    /// The size of the records, and the age of the oldest.
    pub(crate) fn lag(&self) -> (u64, Duration) {
        let ledger = self.0.lock();
        let oldest = ledger.open.values().next();
        (ledger.bytes, oldest.map(|ticket| ticket.since.elapsed()).unwrap_or_default())
    }

    pub(crate) fn older_than(&self, age: Duration) -> Vec<u64> {
        let ledger = self.0.lock();
        let old = ledger.open.iter().take_while(|(_, ticket)| ticket.since.elapsed() >= age);
        old.map(|(number, _)| *number).collect()
    }
}
