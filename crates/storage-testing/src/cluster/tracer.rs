//! Traces what the nodes store, for debugging a simulation.

use std::sync::{Arc, OnceLock};

use sluice_storage::cluster::MembershipRecord;
use sluice_storage::{Batch, LogItem, LogOffset, QueueEntry};

use super::queue_server::{QueueChange, ServerReply, ServerWrite};
use super::shared_log::SharedRecord;

/// Receives the name of a node, and a description of the change that it has stored.
type TraceObserver = Box<dyn Fn(&str, String) + Send + Sync>;

/// Does nothing until an observer is set.
#[derive(Clone, Default)]
pub(super) struct Tracer(Arc<OnceLock<TraceObserver>>);

impl Tracer {
    pub(super) fn observe(&self, observer: TraceObserver) {
        // An existing observer is not replaced.
        drop(self.0.set(observer));
    }

    pub(super) fn record(&self, node: &str, describe: impl FnOnce() -> Option<String>) {
        if let Some(observer) = self.0.get()
            && let Some(text) = describe()
        {
            observer(node, text);
        }
    }
}

/// This many bytes of a payload are enough to identify a message.
const PAYLOAD_PREFIX_BYTES: usize = 12;

fn payload_prefix(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(PAYLOAD_PREFIX_BYTES)]).into_owned()
}

fn describe_batch(batch: &Batch) -> String {
    let message = |index| {
        let view = batch.view(index);
        format!("{:?} {} {:?}", view.kind, view.topic, payload_prefix(view.payload))
    };
    let messages: Vec<String> = (0..batch.len()).map(message).collect();
    let publisher = batch.publisher();
    format!("{}@{} {}", publisher.client_id, publisher.epoch, messages.join(", "))
}

/// Returns `None` for heartbeats. `is_void` means that the record has no effect, because its writer
/// was no longer a live member.
pub(super) fn describe_record(
    position: LogOffset,
    record: &SharedRecord,
    is_void: bool,
) -> Option<String> {
    let text = match record {
        SharedRecord::Messages { item: LogItem::Publishes(batch), .. } => describe_batch(batch),
        SharedRecord::Messages { item: LogItem::Addressed(record), .. } => {
            let origins: Vec<_> = record.copies().iter().map(|copy| &copy.origin).collect();
            format!("for {}: {} {origins:?}", record.to(), describe_batch(record.batch()))
        }
        SharedRecord::Rows { rows, .. } => {
            let row = |row: &sluice_storage::Row| {
                let key = String::from_utf8_lossy(&row.key);
                let value_len = row.value.as_ref().map(|value| value.len());
                format!("{:?} {key:?} {value_len:?}", row.table)
            };
            rows.iter().map(row).collect::<Vec<_>>().join(", ")
        }
        SharedRecord::Membership(MembershipRecord::Heartbeat { .. }) => return None,
        SharedRecord::Membership(membership) => format!("{membership:?}"),
    };
    Some(format!("log {position}{}: {text}", if is_void { " (void)" } else { "" }))
}

pub(super) fn describe_write(write: &ServerWrite, reply: &ServerReply) -> String {
    let entry = |entry: &QueueEntry| {
        format!(
            "{} {:?}",
            entry.source.position.offset,
            payload_prefix(entry.message.view().payload)
        )
    };
    let change = match &write.change {
        QueueChange::Append(entries) => {
            format!("append {}", entries.iter().map(entry).collect::<Vec<_>>().join(", "))
        }
        other => format!("{other:?}"),
    };
    let ServerWrite { queue, incarnation, epoch, .. } = write;
    format!("queue of {queue}, session {incarnation}, epoch {epoch}: {change} => {reply:?}")
}
