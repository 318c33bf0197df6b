//! The publish log, as sessions see it.

use std::sync::{Arc, Weak};

use sluice_cluster_control::Control;
use sluice_cluster_services::{LogId, NewRecord, Topic, WriteError, Written};
use sluice_mqtt::QoS;
use sluice_storage::{
    AppendCallback, AppendOutcome, AppendSource, Batch, Durability, Epoch, LogOffset, Position,
    PublishLog, RetainingLog, is_integration,
};
use tokio::time::Instant;

use super::checks::{Checks, HeldAppend};
use super::partition::PartitionWriter;
use super::tickets::{Tickets, Waiter};
use crate::record::{Content, Entry, Messages, Ticket};
use crate::split::LIST_BYTES;

/// The room that a record needs beside its message: for recipients, a client ID and headers.
const RESERVED_BYTES: usize = LIST_BYTES + (68 << 10);

pub(crate) struct ClusterLog {
    control: Control,
    partitions: Vec<PartitionWriter>,
    tickets: Arc<Tickets>,
    checks: Arc<Checks>,
}

impl ClusterLog {
    pub(crate) fn new(control: &Control, tickets: &Arc<Tickets>, checks: &Arc<Checks>) -> Self {
        let writer = |log| PartitionWriter::new(&control.services().logs, log);
        Self {
            control: control.clone(),
            partitions: control.layout().logs(Topic::Publish).map(writer).collect(),
            tickets: Arc::clone(tickets),
            checks: Arc::clone(checks),
        }
    }

    /// A late QoS 2 message or PUBREL could belong to an exchange that the client's next connection
    /// has finished, and a late retained message would replace a newer one. A message that follows
    /// an ignored one must be ignored too, or it would overtake the retransmission.
    fn needs_check(&self, batch: &Batch) -> bool {
        let mut acknowledged = batch.views().filter(|message| message.qos.is_acknowledged());
        acknowledged.any(|message| message.retain || message.qos == QoS::ExactlyOnce)
            || self.checks.is_holding(batch.publisher().epoch)
    }

    fn ticket(&self, batch: &Batch, callback: &Arc<dyn AppendCallback>, append_id: u64) -> Ticket {
        let is_urgent = callback.waits_for_routing();
        let waiter = Waiter::Publisher(Arc::clone(callback), append_id);
        let number = self.tickets.open(batch.body().len(), waiter);
        Ticket { node: self.control.address(), number, is_urgent }
    }
}

impl RetainingLog for ClusterLog {
    fn append_and_retain(
        &self,
        batch: Arc<Batch>,
        retained: &[u32],
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let log = self.control.layout().publish_log(batch.publisher().client_id.as_str());
        let ticket = self.ticket(&batch, &callback, append_id);
        let is_repeatable = is_repeatable(&batch);
        let is_checked = is_repeatable && self.needs_check(&batch);
        // Any other QoS 1 message is checked if it is sent so late that it may follow its repetition.
        let late_from = (is_repeatable && !is_checked).then(|| self.control.clients_stay_until());
        let (publisher, awaits_forward) = (Arc::clone(batch.publisher()), !retained.is_empty());
        let append = HeldAppend {
            callback,
            append_id,
            connection: None,
            holds_next: is_checked,
            awaits_forward,
            passed: None,
        };
        let is_held = is_checked || awaits_forward;
        if is_held {
            let connection = is_checked.then(|| Arc::clone(&publisher));
            self.checks.hold(ticket.number, HeldAppend { connection, ..append.clone() });
        }
        let content =
            Content::Publish { messages: Messages::new(batch, retained.into()), is_checked };
        let entry = Entry { control: self.control.position(), ticket: Some(ticket), content };
        let (tickets, checks) = (Arc::clone(&self.tickets), Arc::clone(&self.checks));
        let record = NewRecord { late_from, ..entry.encode() };
        self.partitions[log.partition as usize].append(record, move |written| {
            let outcome = outcome(log, written);
            // The writer has looked at the same clock earlier, so this covers every marked record.
            if late_from.is_some_and(|from| from <= Instant::now()) {
                checks.check_late(ticket.number, append, publisher);
                checks.written(ticket.number, outcome);
            } else if is_held {
                checks.written(ticket.number, outcome);
            } else {
                append.callback.on_complete(append_id, outcome);
            }
            if written.is_err() {
                tickets.close(ticket.number, None);
            }
        });
    }
}

impl PublishLog for ClusterLog {
    fn append(
        &self,
        batch: Arc<Batch>,
        _: Durability,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        self.append_and_retain(batch, &[], callback, append_id);
    }

    fn max_message_bytes(&self) -> usize {
        self.control.services().logs.max_record_bytes().saturating_sub(RESERVED_BYTES)
    }

    fn retaining(&self) -> Option<&dyn RetainingLog> {
        Some(self)
    }

    fn lag(&self) -> (u64, u64) {
        let (unrouted, age) = self.tickets.lag();
        // Dispatchers do not wait for an owner that is stuck, so its log needs this limit too.
        let queue_logs = self.control.layout().logs(Topic::Queue);
        let unapplied: u64 = queue_logs.map(|log| self.control.progress(log).lag_bytes).sum();
        (unrouted + unapplied, age.as_millis() as u64)
    }

    fn problem(&self) -> Option<String> {
        self.control.services().logs.problem().or_else(|| self.control.problem())
    }

    fn damage(&self) -> Option<String> {
        self.control.damage()
    }

    fn set_source(&self, _: Weak<dyn AppendSource>) {}
}

/// Whether a client would send some of these messages again, on its next connection.
fn is_repeatable(batch: &Batch) -> bool {
    let publisher = batch.publisher();
    publisher.epoch != Epoch::NONE
        && !is_integration(publisher.client_id.as_str())
        && batch.views().any(|message| message.qos.is_acknowledged())
}

/// A writer learns only the number of its record, which stands in for the position.
fn outcome(log: LogId, written: Written) -> AppendOutcome {
    match written {
        Ok(number) => {
            let offset = LogOffset::new(number.get());
            AppendOutcome::Stored(Position { partition: log.partition, offset })
        }
        Err(WriteError::NotStored) => AppendOutcome::NotStored,
        Err(WriteError::InDoubt) => AppendOutcome::InDoubt,
    }
}
