//! Every node notes its position in the control log in the cache, under the same key. This
//! *witness* answers two questions that Kafka cannot answer:
//!
//! * **Has the control log lost its tail while no node ran?** Then it lacks the witnessed record.
//! * **Has only this node lost Kafka?** Then the witness advances without it, and its clients are
//!   better off elsewhere. If Kafka is down or elects a leader, the witness stands still, and
//!   disconnecting the clients of all nodes would only add a storm of reconnects.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use sluice_cluster_services::LogId;
use sluice_storage::LogOffset;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::losses;
use crate::record::{decode, encode};
use crate::run::Run;

const KEY: Bytes = Bytes::from_static(b"position");
/// Also the time limit for the cache.
const TICK: Duration = Duration::from_secs(1);
/// A node is isolated when it has read none of its records for this long, and was left behind.
const TICKS_TO_ISOLATE: u32 = 10;
/// It was left behind if the others may have advanced in this many of those ticks. A few mean
/// nothing, because nodes do not find a new Kafka leader at the same moment.
const TICKS_LEFT_BEHIND: u32 = 6;
/// Otherwise it stays ready for this long, which is longer than Kafka takes to replace a broker.
const TICKS_TO_STALL: u32 = 20;

struct Witness {
    run: Arc<Run>,
    shelf: String,
    /// The positions that the log skipped at startup, until they are compared with the witness.
    gaps: Vec<Range<LogOffset>>,
}

/// The time since this node last read one of its records.
#[derive(Default)]
struct Stall {
    ticks: u32,
    ticks_left_behind: u32,
    witnessed: LogOffset,
}

pub(crate) async fn keep_witness(run: Arc<Run>, gaps: Vec<Range<LogOffset>>) {
    let shelf = format!("control:{:016x}", run.state.lock().incarnation().get());
    let mut witness = Witness { run: Arc::clone(&run), shelf, gaps };
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut last_read, mut stall) = (0, Stall::default());
    loop {
        ticks.tick().await;
        let read = run.appender.read();
        if std::mem::replace(&mut last_read, read) < read {
            stall = Stall::default();
            stall.show(&run);
            witness.write().await;
        } else {
            stall.add_tick(witness.read().await);
            stall.show(&run);
        }
    }
}

impl Witness {
    /// `None` if the cache is unavailable, and zero if it has no witness.
    async fn read(&self) -> Option<LogOffset> {
        let get = self.run.services.cache.get(&self.shelf, vec![KEY]);
        let value = timeout(TICK, get).await.ok()?.ok()?.pop().flatten();
        let decoded = value.and_then(|value| decode(&value, "the witness").ok());
        Some(decoded.map_or(LogOffset::ZERO, |(position, _)| position))
    }

    async fn write(&mut self) {
        if !self.gaps.is_empty() {
            let Some(witnessed) = self.read().await else { return };
            if self.gaps.drain(..).any(|gap| gap.contains(&witnessed)) {
                losses::report(&self.run, LogId::CONTROL, witnessed, witnessed);
            }
        }
        let entry = (KEY, encode(&self.run.position()).into());
        // The cache reports its own problems.
        drop(timeout(TICK, self.run.services.cache.put(&self.shelf, vec![entry])).await);
    }
}

impl Stall {
    fn add_tick(&mut self, witnessed: Option<LogOffset>) {
        self.ticks += 1;
        // A node that reaches neither service has probably lost its network.
        self.ticks_left_behind += u32::from(witnessed != Some(self.witnessed));
        self.witnessed = witnessed.unwrap_or(self.witnessed);
    }

    fn show(&self, run: &Run) {
        let is_isolated = self.ticks >= TICKS_TO_ISOLATE
            && self.ticks_left_behind >= TICKS_LEFT_BEHIND
            && run.peers.members().alive().count() > 1;
        let is_stalled = is_isolated || self.ticks >= TICKS_TO_STALL;
        match (run.is_stalled.swap(is_stalled, Ordering::Relaxed), is_stalled) {
            (false, true) => tracing::warn!("this node's heartbeats do not return from Kafka"),
            (true, false) => tracing::info!("this node's heartbeats return from Kafka again"),
            _ => {}
        }
        run.peers.set_isolated(is_isolated || run.is_cut_off.load(Ordering::Relaxed));
    }
}
