//! Presents the control log of a converted cluster as if it had only records of the current format.
//!
//! An old node that was suspended during the conversion can still append messages, and acknowledges
//! them without reading the seal. The dispatchers route these from the control log. QoS 2 messages
//! are left out, because their publishers may have repeated them on a new node, and so are Wills,
//! which the new nodes publish.

use std::sync::Arc;

use bytes::Bytes;
use sluice_cluster_control::messages_record;
use sluice_cluster_services::{
    Bounds, LogId, LogReader, LogWriter, Logs, Read, ReadFrom, Record, RecordNumber,
};
use sluice_mqtt::QoS;
use sluice_storage::{Batch, BatchBuilder, BoxFuture, MessageKind, StorageError};

use crate::format_1::record::Content;
use crate::old_kafka::decode_old;
use crate::seal::SEAL_PREFIX;

pub(crate) struct ConvertedLogs(pub(crate) Arc<dyn Logs>);

impl Logs for ConvertedLogs {
    fn reader(&self, log: LogId, from: ReadFrom) -> Box<dyn LogReader> {
        let reader = self.0.reader(log, from);
        if log == LogId::CONTROL { Box::new(ControlReader(reader)) } else { reader }
    }

    fn writer(&self, log: LogId) -> Arc<dyn LogWriter> {
        self.0.writer(log)
    }

    fn scanner(&self, log: LogId, from: RecordNumber) -> Box<dyn LogReader> {
        self.0.scanner(log, from)
    }

    fn bounds(&self, log: LogId) -> BoxFuture<'_, Result<Bounds, StorageError>> {
        self.0.bounds(log)
    }

    fn trim(&self, log: LogId, below: RecordNumber) -> BoxFuture<'_, Result<(), StorageError>> {
        self.0.trim(log, below)
    }

    fn max_record_bytes(&self) -> usize {
        self.0.max_record_bytes()
    }

    fn problem(&self) -> Option<String> {
        self.0.problem()
    }

    fn throttled_until(&self) -> Option<tokio::time::Instant> {
        self.0.throttled_until()
    }
}

struct ControlReader(Box<dyn LogReader>);

impl LogReader for ControlReader {
    fn next(&mut self) -> BoxFuture<'_, Result<Read, StorageError>> {
        Box::pin(async {
            let mut read = self.0.next().await?;
            if let Read::Records(records) = &mut read {
                records.iter_mut().try_for_each(translate)?;
            }
            Ok(read)
        })
    }

    fn next_number(&self) -> RecordNumber {
        self.0.next_number()
    }

    fn known_end(&self) -> RecordNumber {
        self.0.known_end()
    }
}

/// Gives a control record the current format. Removes no record, because a gap between positions
/// would look like a loss.
pub fn translate(record: &mut Record) -> Result<(), StorageError> {
    let messages = match decode_old(record)?.map(|old| old.content) {
        None if !record.value.starts_with(SEAL_PREFIX) => return Ok(()),
        Some(Content::Publishes { batch, .. }) => routable(&batch),
        _ => Bytes::new(),
    };
    (record.key, record.value) = (Bytes::new(), messages_record(messages));
    Ok(())
}

fn routable(batch: &Batch) -> Bytes {
    let mut kept = BatchBuilder::new(Arc::clone(batch.publisher()), batch.received_at_ms());
    for view in batch.views() {
        if view.kind == MessageKind::Publish && view.qos != QoS::ExactlyOnce {
            kept.push(&view);
        }
    }
    if kept.len() == 0 { Bytes::new() } else { kept.finish().body().clone() }
}
