//! Collects the table rows for the delayed messages of one socket read.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use sluice_routing::DelayedReservation;
use sluice_security::Sender;
use sluice_storage::{AppendCallback, AppendOutcome, Durability, Row, TableStore};

use super::rules::Destination;
use crate::client::conn::Conn;

/// What a client's delayed message has in addition to other messages.
pub(super) struct Delay {
    pub(super) due_ms: u64,
    pub(super) sender: Bytes,
}

impl Delay {
    pub(super) fn of(destination: &Destination<'_>, conn: &Conn) -> Option<Self> {
        let due_ms = destination.due_ms()?;
        let sender = Sender::new(&conn.evidence, conn.grant.as_deref(), destination.replaced());
        Some(Self { due_ms, sender: sender.to_json() })
    }
}

#[derive(Default)]
pub(super) struct DelayedRows {
    rows: Vec<Row>,
    reservations: Vec<DelayedReservation>,
    bytes: usize,
}

struct ReleaseReservations(Mutex<Vec<DelayedReservation>>, Arc<dyn AppendCallback>);

impl DelayedRows {
    pub(super) fn push_message(&mut self, (rows, reservation): (Vec<Row>, DelayedReservation)) {
        rows.into_iter().for_each(|row| self.push(row));
        self.reservations.push(reservation);
    }

    pub(super) fn push(&mut self, row: Row) {
        self.bytes += row.key.len() + row.value.as_ref().map_or(0, |value| value.len());
        self.rows.push(row);
    }

    pub(super) fn len(&self) -> usize {
        self.rows.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn store(
        self,
        tables: &dyn TableStore,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let callback = ReleaseReservations(Mutex::new(self.reservations), callback);
        tables.put(self.rows, Durability::Durable, Arc::new(callback), append_id);
    }
}

impl AppendCallback for ReleaseReservations {
    fn on_complete(&self, append_id: u64, outcome: AppendOutcome) {
        let have_arrived = self.0.lock().drain(..).all(|reserved| reserved.has_arrived());
        let is_ignored = !have_arrived && matches!(outcome, AppendOutcome::Stored(_));
        self.1.on_complete(append_id, if is_ignored { AppendOutcome::InDoubt } else { outcome });
    }
}
