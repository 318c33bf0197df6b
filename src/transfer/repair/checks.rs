//! Tells which records can be decoded, so that no later step meets another.

use sluice_cluster_control::salvage as control;
use sluice_cluster_services::{LogId, Record, Topic};
use sluice_routing::SubscriptionRow;
use sluice_session::OfflineSession;
use sluice_storage::{Row, StorageError, Table, retained_message};
use sluice_storage_cluster::kafka::RecordChecks;

pub(super) const CHECKS: RecordChecks =
    RecordChecks { log: check_record, row: check_row, state: control::check_state };

fn check_record(log: LogId, record: &mut Record) -> Result<(), StorageError> {
    match log.topic {
        Topic::Control => {
            sluice_conversion::translate(record)?;
            control::check_record(&record.value)
        }
        Topic::Publish | Topic::Retained => sluice_cluster_routing::check_record(&record.value),
        Topic::Queue => sluice_cluster_queues::check_record(&record.value),
        Topic::Payload => sluice_cluster_queues::check_payload(&record.value),
        Topic::Checkpoint => control::check_chunk(&record.value),
        Topic::Downlink | Topic::History => Ok(()),
    }
}

fn check_row(row: &Row) -> Result<(), StorageError> {
    let Some(value) = &row.value else { return Ok(()) };
    match row.table {
        Table::Sessions => OfflineSession::from_row(value).map(drop),
        Table::Subscriptions => {
            SubscriptionRow::parse_key(&row.key)?;
            SubscriptionRow::decode(value).map(drop)
        }
        Table::Retained => retained_message(value).map(drop),
        // A backup copies these without decoding them.
        Table::Credentials | Table::Blocked | Table::Settings | Table::Integrations => Ok(()),
    }
}
