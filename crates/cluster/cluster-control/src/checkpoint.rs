//! Saves and loads the states of workers.
//!
//! A state goes to the checkpoint log in chunks. It counts once a control record names them.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sluice_cluster_services::{
    Layout, LogId, LogReader, Logs, NewRecord, Read, ReadFrom, RecordNumber, Topic, write,
};
use sluice_storage::{LogOffset, StorageError};
use sluice_telemetry::fail_point;
use xxhash_rust::xxh3::xxh3_64;

use crate::losses;
use crate::record::{Body, StoredCheckpoint, StoredState, decode, encode};
use crate::run::Run;
use crate::state::RecordedCheckpoint;

/// A state up to this size is part of its control record.
const MAX_INLINE_BYTES: usize = 128;
/// Chunks share their requests with messages, which they must not delay for long.
const MAX_CHUNK_BYTES: usize = 512 << 10;
const MAX_PENDING_CHUNKS: usize = 4;

/// The state of a worker after one record of its log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checkpoint {
    /// Zero before the first record.
    pub position: LogOffset,
    /// The position of the tables against which a dispatcher matches. Queue owners need none.
    pub control_position: LogOffset,
    pub state: Bytes,
}

/// Precedes the bytes of a chunk. The chunks of two workers can alternate.
#[derive(PartialEq, Serialize, Deserialize)]
pub(crate) struct ChunkHeader {
    /// Of the whole state.
    pub(crate) checksum: u64,
    pub(crate) offset: usize,
}

fn checkpoint_log(layout: Layout, log: LogId) -> LogId {
    layout.checkpoint_log(log).expect("only logs with a worker have checkpoints")
}

/// Newest first, and never empty.
fn recorded(run: &Run, log: LogId) -> Vec<RecordedCheckpoint> {
    let state = run.state.lock();
    let generations = state.checkpoints(log).expect("only logs with a worker have checkpoints");
    let mut all = generations.newest_first().map(Clone::clone).to_vec();
    all.dedup();
    all
}

pub(crate) fn newest(run: &Run, log: LogId) -> StoredCheckpoint {
    recorded(run, log).swap_remove(0).stored
}

pub(crate) async fn save(run: &Run, log: LogId, new: Checkpoint) -> Result<(), StorageError> {
    let stored = store(&*run.services.logs, run.layout, log, new).await?;
    let outcome = run.appender.submit(Body::Checkpoint(log, stored.clone())).await;
    fail_point::hit("commit.written");
    // If another worker is ahead, its checkpoint serves as well.
    if stored.is_behind(&recorded(run, log)[0].stored) { Ok(()) } else { outcome }
}

/// Writes the chunks, but no control record.
pub(crate) async fn store(
    logs: &dyn Logs,
    layout: Layout,
    log: LogId,
    Checkpoint { position, control_position, state }: Checkpoint,
) -> Result<StoredCheckpoint, StorageError> {
    if state.len() <= MAX_INLINE_BYTES {
        let state = StoredState::Inline(state);
        return Ok(StoredCheckpoint { position, control_position, state });
    }
    let writer = logs.writer(checkpoint_log(layout, log));
    let (checksum, size) = (xxh3_64(&state), MAX_CHUNK_BYTES.min(logs.max_record_bytes() / 2));
    let (mut pending, mut numbers) = (VecDeque::new(), Vec::new());
    for (index, chunk) in state.chunks(size).enumerate() {
        let mut value = encode(&ChunkHeader { checksum, offset: index * size });
        value.extend_from_slice(chunk);
        pending.push_back(write(&*writer, NewRecord::new(value)));
        if pending.len() == MAX_PENDING_CHUNKS
            && let Some(oldest) = pending.pop_front()
        {
            numbers.push(oldest.await?);
        }
    }
    for written in pending {
        numbers.push(written.await?);
    }
    let state =
        StoredState::Chunks { first: numbers[0], last: numbers[numbers.len() - 1], checksum };
    Ok(StoredCheckpoint { position, control_position, state })
}

pub(crate) async fn load(run: &Arc<Run>, log: LogId) -> Result<Checkpoint, StorageError> {
    let chunk_log = checkpoint_log(run.layout, log);
    // The floor is above a dispatcher's checkpoint only if Kafka has lost a later one. Read it
    // first, because it rises with the checkpoints.
    let floor = run.floor();
    let mut loaded = Checkpoint::default();
    for candidate in recorded(run, log) {
        loaded.position = candidate.stored.position;
        loaded.control_position = candidate.stored.control_position.max(floor);
        let open = |from| run.services.logs.reader(chunk_log, ReadFrom::Number(from));
        if let Some(state) = read_state(run, chunk_log, &candidate.stored, &open).await? {
            return Ok(Checkpoint { state, ..loaded });
        }
        // A node that is far behind may look for a checkpoint that was rightly deleted.
        run.appender.read_back().await?;
        if !recorded(run, log).contains(&candidate) {
            return Err(StorageError::Unavailable("the checkpoint has been replaced".into()));
        }
        losses::report(run, chunk_log, candidate.recorded, candidate.recorded);
    }
    if run.settings.is_repair && log.topic == Topic::Queue {
        return Err(StorageError::Damaged(format!("all checkpoints of the log {log} are lost")));
    }
    tracing::error!(%log, "all checkpoints are lost; continuing with an empty state");
    Ok(loaded)
}

/// See [`Control::load_old_state`](crate::Control::load_old_state).
pub(crate) async fn load_old(
    run: &Run,
    log: LogId,
    stored: &StoredCheckpoint,
) -> Result<Option<Bytes>, StorageError> {
    let chunk_log = checkpoint_log(run.layout, log);
    read_state(run, chunk_log, stored, &|from| run.services.logs.scanner(chunk_log, from)).await
}

/// Returns `None` if the log does not have the whole state.
async fn read_state(
    run: &Run,
    chunk_log: LogId,
    stored: &StoredCheckpoint,
    open: &(dyn Fn(RecordNumber) -> Box<dyn LogReader> + Sync),
) -> Result<Option<Bytes>, StorageError> {
    let (first, last, checksum) = match stored.state {
        StoredState::Inline(ref state) => return Ok(Some(state.clone())),
        StoredState::Chunks { first, last, checksum } => (first, last, checksum),
    };
    let bounds = run.services.logs.bounds(chunk_log).await?;
    if first < bounds.first || last >= bounds.end {
        return Ok(None);
    }
    let mut reader = open(first);
    let mut state = Vec::new();
    while reader.next_number() <= last {
        let Read::Records(records) = reader.next().await? else { return Ok(None) };
        for record in records {
            let (header, chunk) = decode(&record.value, "a chunk of a checkpoint")?;
            if (ChunkHeader { checksum, offset: state.len() }) == header {
                state.extend_from_slice(&chunk);
            }
        }
    }
    Ok((xxh3_64(&state) == checksum).then(|| state.into()))
}
