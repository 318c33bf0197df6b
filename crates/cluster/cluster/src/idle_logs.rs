//! Appends a *filler*, a record without effect, to logs whose traffic has ended.
//!
//! Kafka closes a segment only at an append, and neither deletes nor compacts an open one. The
//! control, publish and retained logs always get heartbeats or markers, and a filler in a queue log
//! also causes a checkpoint.

use std::collections::BTreeMap;
use std::time::Duration;

use sluice_cluster_control::{Control, Downlink};
use sluice_cluster_queues::{AppendRecord, Limits};
use sluice_cluster_services::{Bounds, LogId, NewRecord, RecordNumber, Topic, write};
use tokio::time::sleep;

/// By default, this many rounds last longer than the shortest `segment.ms` that Sluice sets.
const IDLE_ROUNDS: u32 = 5;

pub(crate) async fn fill_idle_logs(control: Control, limits: Limits, round: Duration) {
    let logs = &control.services().logs;
    let mut idle = BTreeMap::<LogId, Idle>::new();
    loop {
        sleep(round).await;
        if !control.peers().is_table_writer() {
            continue;
        }
        let no_copies = AppendRecord::default();
        for (topic, filler) in [
            (Topic::Queue, no_copies.finish(control.address(), control.position(), limits)),
            (Topic::Downlink, Downlink::filler(control.address())),
            // Deletes a key that is too short for a payload.
            (Topic::Payload, NewRecord { key: "filler".into(), ..NewRecord::default() }),
        ] {
            for log in control.layout().logs(topic) {
                let Ok(bounds) = logs.bounds(log).await else { continue };
                let idle = idle.entry(log).or_default();
                if idle.is_due(topic, bounds)
                    && write(&*logs.writer(log), filler.clone()).await.is_ok()
                {
                    idle.filled();
                }
            }
        }
    }
}

/// For how long a log has had no records but fillers.
#[derive(Default)]
struct Idle {
    end: RecordNumber,
    rounds: u32,
    due_rounds: u32,
}

impl Idle {
    /// Counts a round.
    fn is_due(&mut self, topic: Topic, Bounds { first, end }: Bounds) -> bool {
        self.rounds += 1;
        if end != self.end {
            *self = Self { end, rounds: 0, due_rounds: IDLE_ROUNDS };
        }
        // A deletion always leaves the last record.
        let can_free_space = first < end && (topic == Topic::Payload || first.next() == end);
        can_free_space && self.rounds >= self.due_rounds
    }

    /// The segment may have been too young to close. But each filler costs a checkpoint or a
    /// compaction, so the pauses double.
    fn filled(&mut self) {
        (self.end, self.due_rounds) = (self.end.next(), 2 * self.rounds);
    }
}
