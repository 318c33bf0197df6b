//! The memory of Redis. This check waits for the network, so it has a loop of its own.

use std::time::Duration;

use sluice_storage::{NodeReports, StorageUse};
use sluice_telemetry::problems::{self, Finding, ProblemKind};

use super::timing::Levels;

const INTERVAL: Duration = Duration::from_secs(5);
/// At 85 %, the nodes stop caching queued messages.
const HIGH_PERCENT: u64 = 75;
const SUBJECT: &str = "redis";

/// Returns at once on a single node.
pub(in crate::problems) async fn watch_redis_memory(redis: Option<&dyn NodeReports>) {
    let Some(redis) = redis else { return };
    let mut levels = Levels::default();
    loop {
        if let Ok(StorageUse { used_bytes, free_bytes }) = redis.memory().await {
            let percent =
                free_bytes.map_or(0, |free| used_bytes * 100 / (used_bytes + free).max(1));
            match levels.is_high(SUBJECT, percent, HIGH_PERCENT) {
                true => problems::raise(finding(percent)),
                false => problems::clear(ProblemKind::Memory, SUBJECT),
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

fn finding(percent: u64) -> Finding {
    Finding::new(
        ProblemKind::Memory,
        format!("Redis uses {percent} % of its memory limit"),
        "clients with long queues, which will get their messages from Kafka, more slowly",
        "Raise `maxmemory` in Redis, or remove sessions with long queues.",
    )
    .about(SUBJECT)
}
