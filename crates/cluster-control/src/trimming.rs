//! Deletes the records that no node has needed for [some time](crate::Settings::retention).

use std::collections::BTreeMap;
use std::sync::Arc;

use sluice_cluster_services::{LogId, RecordNumber, Topic};
use tokio::time::sleep;

use crate::record::{Body, StoredState};
use crate::run::Run;
use crate::state::ClusterState;

pub(crate) async fn trim_logs(run: Arc<Run>) {
    let logs = &run.services.logs;
    let mut trimmed = BTreeMap::new();
    let mut downlink_ends = Vec::new();
    loop {
        let previous = run.state.lock().last_settle();
        sleep(run.settings.retention).await;
        if !run.peers.is_table_writer()
            || run.appender.submit(Body::Settle { previous }).await.is_err()
        {
            continue;
        }
        let mut unneeded = first_needed(&run.state.lock());
        // A run that has still not read these records exits.
        unneeded.append(&mut downlink_ends);
        for (log, below) in unneeded {
            let done = trimmed.entry(log).or_insert(RecordNumber::FIRST);
            if below > *done {
                match logs.trim(log, below).await {
                    Ok(()) => *done = below,
                    Err(error) => {
                        tracing::info!(%log, %error, "cannot delete old records; will retry");
                    }
                }
            }
        }
        for log in run.layout.logs(Topic::Downlink) {
            // A reader checks that the last record that it has read still exists.
            let last = |end: RecordNumber| RecordNumber::new(end.get() - 1);
            downlink_ends.extend(logs.bounds(log).await.map(|bounds| (log, last(bounds.end))));
        }
    }
}

/// The first record of each log that a settled checkpoint or the table topics depend on.
fn first_needed(state: &ClusterState) -> Vec<(LogId, RecordNumber)> {
    let mut needed = Vec::new();
    // The number of a lost record can belong to a later one now, which is still needed.
    let mut add = |log, position, number| {
        needed.extend((!state.may_be_lost(log, position)).then_some((log, number)));
    };
    let saved = state.saved().settled();
    add(LogId::CONTROL, saved.control, RecordNumber::at(saved.control));
    for log in state.layout().worked_logs() {
        let found = state.checkpoints(log).zip(state.layout().checkpoint_log(log));
        let Some((checkpoints, chunk_log)) = found else { continue };
        let mut position = checkpoints.settled().stored.position;
        if log == LogId::RETAINED {
            position = position.min(saved.retained);
        }
        add(log, position, RecordNumber::at(position));
        // With two workers, a later checkpoint can have the earlier chunks.
        let chunks = checkpoints.newest_first().map(|checkpoint| match checkpoint.stored.state {
            StoredState::Chunks { first, .. } => Some(first),
            StoredState::Inline(_) => None,
        });
        if let Some(first) = chunks.into_iter().flatten().min() {
            add(chunk_log, checkpoints.settled().recorded, first);
        }
    }
    needed
}
