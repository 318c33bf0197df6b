//! Deletes the records that no node has needed for [some time](crate::Settings::retention).

use std::collections::BTreeMap;
use std::sync::Arc;

use sluice_cluster_services::{LogId, RecordNumber, Topic};
use sluice_storage::BoxFuture;
use tokio::time::sleep;

use crate::record::Body;
use crate::run::Run;
use crate::state::ClusterState;

/// Names the first record that the history keeps of each log. It can only delay a deletion.
pub type Keeper = Box<dyn Fn() -> BoxFuture<'static, BTreeMap<LogId, RecordNumber>> + Send + Sync>;

pub(crate) async fn trim_logs(run: Arc<Run>, keeper: Option<Keeper>) {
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
        if let Some(keeper) = &keeper {
            unneeded = without_history(unneeded, keeper().await);
        }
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

/// The bookmarks come first, so that none outlives its records.
fn without_history(
    unneeded: Vec<(LogId, RecordNumber)>,
    kept: BTreeMap<LogId, RecordNumber>,
) -> Vec<(LogId, RecordNumber)> {
    let own = kept.iter().filter(|(log, _)| log.topic == Topic::History);
    let others = unneeded
        .into_iter()
        .map(|(log, below)| (log, kept.get(&log).map_or(below, |first| below.min(*first))));
    own.map(|(log, first)| (*log, *first)).chain(others).collect()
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
        let chunks = checkpoints.newest_first().map(|checkpoint| checkpoint.stored.first_chunk());
        if let Some(first) = chunks.into_iter().flatten().min() {
            add(chunk_log, checkpoints.settled().recorded, first);
        }
    }
    needed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_history_only_delays_deletions() {
        let at = |log, number| (log, RecordNumber::new(number));
        let [lagging, current, lost] =
            [0, 1, 2].map(|partition| Topic::Publish.partition(partition));
        let unneeded = vec![at(LogId::CONTROL, 7), at(lagging, 3), at(current, 9)];
        let kept = [at(lagging, 5), at(current, 5), at(lost, 5), at(LogId::BOOKMARKS, 2)];
        assert_eq!(
            without_history(unneeded, kept.into()),
            [at(LogId::BOOKMARKS, 2), at(LogId::CONTROL, 7), at(lagging, 3), at(current, 5)]
        );
    }
}
