//! Finds the saved state and the checkpoints of a cluster whose logs have gaps, for a repair.

use std::collections::BTreeSet;

use bytes::Bytes;
use sluice_cluster_services::{Layout, LogId, Logs, ReadFrom, RecordNumber};
use sluice_storage::{LogIncarnation, LogOffset, RunId, StorageError};
use xxhash_rust::xxh3::Xxh3Default;

use crate::checkpoint::ChunkHeader;
use crate::reader::{decode_record, next_records};
use crate::record::{Body, ControlRecord, StoredCheckpoint, StoredState, decode};
use crate::state::ClusterState;
use crate::tables::SavedState;

pub fn check_record(value: &Bytes) -> Result<(), StorageError> {
    decode::<ControlRecord>(value, "a control record").map(drop)
}

pub fn check_chunk(value: &Bytes) -> Result<(), StorageError> {
    decode::<ChunkHeader>(value, "a chunk of a checkpoint").map(drop)
}

pub fn check_state(value: &Bytes) -> Result<(), StorageError> {
    SavedState::decode(value).map(drop)
}

/// Adds the runs whose `Join` is in a gap, because none of their records would count. `layout`
/// applies only if no saved state is readable. `has_tables` says that tables were saved, or may have
/// been. Otherwise the cluster is new, and a whole control log is all that it needs.
pub async fn state_to_replay(
    logs: &dyn Logs,
    saved: Option<Bytes>,
    layout: Layout,
    has_tables: bool,
) -> Result<Bytes, StorageError> {
    let bounds = logs.bounds(LogId::CONTROL).await?;
    let mut has_gap = saved.is_none();
    let mut saved = match saved {
        Some(saved) => SavedState::decode(&saved)?,
        None if !has_tables && bounds.first == RecordNumber::FIRST => {
            SavedState::new(ClusterState::new(LogIncarnation::NONE, layout, LogOffset::ZERO))
        }
        None => SavedState::new(unknown_state(layout, bounds.first)),
    };
    let (mut replayed, start) = (saved.cluster.clone(), saved.cluster.position());
    let mut known: BTreeSet<_> = replayed.addresses().map(|address| address.run()).collect();
    let mut reader = logs.reader(LogId::CONTROL, ReadFrom::After(start));
    while reader.next_number() < bounds.end {
        for stored in next_records(&mut *reader).await? {
            let (position, record) = (stored.position, decode_record(&stored)?.record);
            has_gap |= RecordNumber::at(position) != RecordNumber::at(replayed.position()).next();
            // A run numbers nothing but its `Join`s until it has joined.
            let has_joined = record.sequence > 0 && !matches!(record.body, Body::Join { .. });
            let is_member = replayed.members().by_run(record.run).is_some();
            if has_joined && known.insert(record.run) && has_gap && !is_member {
                let (node, layout) = (record.run.to_string(), replayed.layout());
                let body = Body::Join { node, layout, read_to: position };
                let join = ControlRecord { run: record.run, sequence: 0, body };
                replayed.apply(position, &join);
                saved.cluster.apply(position, &join);
            }
            replayed.apply(position, &record);
        }
    }
    // This record only sets the position back.
    saved.cluster.apply(start, &ControlRecord { run: RunId::NONE, sequence: 0, body: Body::Probe });
    Ok(saved.encode())
}

/// A state before the log's first record, in which all checkpoints are lost.
fn unknown_state(layout: Layout, first: RecordNumber) -> ClusterState {
    let mut cluster =
        ClusterState::new(LogIncarnation::NONE, layout, LogOffset::new(first.get() - 1));
    let nowhere = RecordNumber::default();
    let lost = StoredCheckpoint {
        position: LogOffset::ZERO,
        control_position: LogOffset::ZERO,
        state: StoredState::Chunks { first: nowhere, last: nowhere, checksum: 0 },
    };
    layout.worked_logs().for_each(|log| cluster.set_first_checkpoint(log, lost.clone()));
    cluster
}

/// The newest state that is complete in a checkpoint log, and passes `accept`. The message history
/// keeps states that no control record names any more, so their positions are unknown.
pub async fn last_intact_state<T>(
    logs: &dyn Logs,
    chunk_log: LogId,
    accept: impl Fn(Bytes) -> Option<T>,
) -> Result<Option<T>, StorageError> {
    let bounds = logs.bounds(chunk_log).await?;
    let mut reader = logs.reader(chunk_log, ReadFrom::Number(bounds.first));
    let (mut intact, mut state, mut hasher) = (None, Vec::new(), Xxh3Default::new());
    while reader.next_number() < bounds.end {
        for record in next_records(&mut *reader).await? {
            let (ChunkHeader { checksum, offset }, chunk) = decode(&record.value, "a chunk")?;
            if offset == 0 {
                (state, hasher) = (Vec::new(), Xxh3Default::new());
            }
            if offset == state.len() {
                state.extend_from_slice(&chunk);
                hasher.update(&chunk);
                if hasher.digest() == checksum {
                    intact = accept(std::mem::take(&mut state).into()).or(intact);
                }
            }
        }
    }
    Ok(intact)
}
