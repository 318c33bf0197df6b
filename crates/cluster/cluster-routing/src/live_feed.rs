//! Shows administrators the messages of all partitions. This node reads them only while somebody
//! watches.

use std::time::Duration;

use futures_util::future::join_all;
use sluice_cluster_control::Control;
use sluice_cluster_services::{LogId, Read, ReadFrom, RecordNumber, Topic};
use sluice_routing::LiveMessages;
use sluice_storage::StorageError;
use sluice_telemetry::clock;

use crate::record::{Content, Entry};

/// How often to check whether anybody still watches, and the pause before a reader starts again.
const INTERVAL: Duration = Duration::from_secs(1);
/// A reader starts this far before the end, for the messages that arrive while it looks that up.
const LOOK_BACK_RECORDS: u64 = 64;
/// A reader that is further behind skips to the end.
const MAX_LAG_RECORDS: u64 = 10_000;

pub(crate) async fn run(control: &Control, live: &LiveMessages) {
    loop {
        live.observed().await;
        let readers = control.layout().logs(Topic::Publish).map(|log| follow(control, live, log));
        let unobserved = async {
            while live.is_observed() {
                tokio::time::sleep(INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = unobserved => {}
            _ = join_all(readers) => {}
        }
    }
}

async fn follow(control: &Control, live: &LiveMessages, log: LogId) {
    loop {
        if let Err(error) = show_new_messages(control, live, log).await {
            tracing::debug!(%log, %error, "cannot read live messages; will retry");
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Returns when the reader has fallen behind.
async fn show_new_messages(
    control: &Control,
    live: &LiveMessages,
    log: LogId,
) -> Result<(), StorageError> {
    let started_ms = clock::wall_ms();
    let logs = &control.services().logs;
    let bounds = logs.bounds(log).await?;
    let from = RecordNumber::new(bounds.end.get().saturating_sub(LOOK_BACK_RECORDS));
    let mut reader = logs.reader(log, ReadFrom::Number(from.max(bounds.first)));
    while reader.known_end().get() - reader.next_number().get() <= MAX_LAG_RECORDS {
        let Read::Records(records) = reader.next().await? else { break };
        for record in records {
            if let Content::Publish { messages, .. } = Entry::decode(&record.value)?.content
                && (RecordNumber::at(record.position) >= bounds.end
                    || messages.batch.received_at_ms() >= started_ms)
            {
                live.offer(&messages.batch);
            }
        }
        tokio::task::yield_now().await;
    }
    Ok(())
}
