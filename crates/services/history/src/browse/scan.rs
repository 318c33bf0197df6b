//! Reads the history into a summary.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use sluice_payloads::Decoded;
use sluice_storage::{History, HistoryError, MessageRef, Selector};
use sluice_telemetry::clock;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::query::Query;

/// The scans that a node runs at once. Further ones wait for their turn.
pub(super) static SCANS: Semaphore = Semaphore::const_new(2);

/// The messages on which a summary is based.
#[derive(Clone, Copy, Debug)]
pub struct Coverage {
    /// Older messages are not kept, or were not read.
    pub since_ms: u64,
    /// False if the time limit has ended the scan.
    pub is_complete: bool,
}

/// Passes the matching messages to `add`, newest first and off the network threads.
pub(super) async fn summarize<T: Send + 'static>(
    history: &dyn History,
    query: Query,
    time_limit: Duration,
    mut summary: T,
    add: fn(&mut T, &MessageRef, Option<Decoded>),
) -> Result<(T, Coverage), HistoryError> {
    let _permit = SCANS.acquire().await;
    let longer = query.longer_history(history);
    let history = longer.as_deref().unwrap_or(history);
    let (start, mut cursor) = query.range(history).await?;
    let reached_ms = Arc::new(AtomicU64::new(clock::wall_ms()));
    let select = selector(query.clone(), Arc::clone(&reached_ms));
    let deadline = Instant::now() + time_limit;
    loop {
        let mut step = history.read_back(&cursor, Some(&start), &select).await?;
        while !step.messages.is_empty() {
            let (view, decoded) = (query.view.clone(), query.decode_some(&step.messages).await);
            let round: Vec<_> = step.messages.drain(..decoded.len()).zip(decoded).collect();
            let added = tokio::task::spawn_blocking(move || {
                for (past, decoded) in round {
                    add(&mut summary, &view.shown_message(&past.message), decoded);
                }
                summary
            });
            summary = added.await.expect("adding a message to a summary does not panic");
            if let Some(next) = step.messages.first().filter(|_| Instant::now() >= deadline) {
                let since_ms = next.message.batch().received_at_ms();
                return Ok((summary, Coverage { since_ms, is_complete: false }));
            }
        }
        if step.is_last {
            let since_ms = history.kept().await?.since_ms.max(query.view.since_ms());
            return Ok((summary, Coverage { since_ms, is_complete: true }));
        }
        if Instant::now() >= deadline {
            let since_ms = reached_ms.load(Ordering::Relaxed);
            return Ok((summary, Coverage { since_ms, is_complete: false }));
        }
        cursor = step.next;
    }
}

/// Also sets `reached_ms` to the time of each message that is examined.
fn selector(query: Query, reached_ms: Arc<AtomicU64>) -> Selector {
    Arc::new(move |batch, message| {
        reached_ms.store(batch.received_at_ms(), Ordering::Relaxed);
        query.matches(batch, message) == Some(true)
    })
}
