//! Splits the queue partitions of a stopped cluster (docs/decisions/043).
//!
//! This only writes payloads, under names that mean the same in a partition and in its parent. So
//! it can be interrupted and repeated. The owners later delete the payloads that they do not need.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use sluice_cluster_control::{Checkpoint, Control, Growth};
use sluice_cluster_services::{LogId, Logs, NewRecord, Read, ReadFrom, Topic, write_all};
use sluice_storage::{LogOffset, StorageError};
use sluice_telemetry::fail_point;
use tokio::time::timeout;

use crate::codec::{decode_message, encode_message};
use crate::effects::Output;
use crate::index_sizes::IndexSize;
use crate::node::Queues;
use crate::owner::shelf_name;
use crate::partition::Partition;
use crate::payload_log::PayloadScan;
use crate::payloads::PayloadId;

const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// The payloads that each new partition still lacks.
type Wanted = BTreeMap<LogId, BTreeSet<PayloadId>>;

impl Queues {
    /// Adds the checkpoints and the rows of all queue partitions, and stores their payloads. No
    /// node may be writing to the queue log.
    pub async fn split(&self, growth: &mut Growth) -> Result<(), StorageError> {
        let control = self.requests().control();
        let (old, new) = (control.layout(), growth.layout);
        let mut sizes = vec![IndexSize::default(); new.queue as usize];
        for parent in old.logs(Topic::Queue) {
            let (end, whole) = replay(control, parent).await?;
            let mut wanted = Wanted::new();
            for log in new.logs(Topic::Queue).filter(|log| old.parent_of(*log) == parent) {
                let mut part = Partition::decode(&whole)?;
                part.split(parent, end, new, log);
                let mut checkpoint = Checkpoint { state: part.encode(), ..Checkpoint::default() };
                if log == parent {
                    checkpoint.position = end;
                } else {
                    wanted.insert(log, part.payloads().ids().collect());
                }
                growth.checkpoints.insert(log, checkpoint);
                let (bytes, longest_queue) =
                    (part.payloads().index_bytes(), part.largest().messages);
                sizes[log.partition as usize] =
                    IndexSize { bytes, peak_bytes: bytes, longest_queue, ..IndexSize::default() };
            }
            copy_payloads(control, parent, wanted).await?;
            fail_point::hit("growth.split");
        }
        growth.rows.extend(self.owners().cluster_index()?.rows_after_split(sizes));
        Ok(())
    }
}

/// Returns the last position of a log, and the state there. Saves its payloads, as an owner would.
async fn replay(control: &Control, log: LogId) -> Result<(LogOffset, Bytes), StorageError> {
    let logs = &*control.services().logs;
    let Checkpoint { mut position, state, .. } = control.load_checkpoint(log).await?;
    let mut state = Partition::decode(&state)?;
    let mut reader = logs.reader(log, ReadFrom::After(position));
    let end = logs.bounds(log).await?.end;
    let incomplete = || StorageError::Unavailable(format!("cannot read the log {log} to its end"));
    while reader.next_number() < end {
        let read = timeout(READ_TIMEOUT, reader.next()).await.map_err(|_| incomplete())?;
        let Read::Records(records) = read? else { return Err(incomplete()) };
        let mut output = Output::default();
        for record in &records {
            state.apply(record, &mut output)?;
            position = record.position;
        }
        let held = output.added.iter().filter(|(id, _)| state.payloads().contains(*id));
        save(logs, log, held.map(|(id, message)| (*id, encode_message(message))).collect()).await?;
    }
    Ok((position, state.encode()))
}

/// If neither Kafka nor the cache has a payload, its new owner counts the loss.
async fn copy_payloads(
    control: &Control,
    parent: LogId,
    mut wanted: Wanted,
) -> Result<(), StorageError> {
    let (logs, cache) = (&*control.services().logs, &control.services().cache);
    let mut scan = PayloadScan::open(logs, Topic::Payload.partition(parent.partition)).await?;
    while wanted.values().any(|ids| !ids.is_empty())
        && let Some(mut records) = scan.next().await?
    {
        records.retain(|(_, value)| decode_message(value).is_ok());
        for (log, ids) in &mut wanted {
            let found = records.iter().filter(|(id, _)| ids.remove(id));
            save(logs, *log, found.cloned().collect()).await?;
        }
    }
    let shelf = shelf_name(control.incarnation(), parent.partition);
    for (log, ids) in wanted {
        for id in ids {
            if let Some(value) = cache.get(&shelf, vec![id.key()]).await?.pop().flatten() {
                save(logs, log, vec![(id, value)]).await?;
            }
        }
    }
    Ok(())
}

async fn save(
    logs: &dyn Logs,
    queue_log: LogId,
    payloads: Vec<(PayloadId, Bytes)>,
) -> Result<(), StorageError> {
    let writer = logs.writer(Topic::Payload.partition(queue_log.partition));
    let records = payloads.into_iter().map(|(id, value)| NewRecord::with_key(id.key(), value));
    write_all(&*writer, records).await?;
    Ok(())
}
