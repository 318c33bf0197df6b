//! Devices that share a client ID, and so keep disconnecting each other.

use ahash::HashMap;
use sluice_events::history::{ClientEvent, ClientEventKind};
use sluice_mqtt::ReasonCode;
use sluice_telemetry::problems::{Finding, ProblemKind};

use super::words::{Examples, count};

/// A device that changes its network also takes over its own session, but not this often in a row.
const MIN_TAKEOVERS: u64 = 4;
/// A longer pause ends a series of take-overs.
const MAX_PAUSE_MS: u64 = 60_000;
/// Further clients are noticed once others have had such a pause.
const MAX_TRACKED: usize = 10_000;

pub(super) struct Duplicates {
    pause_ms: u64,
    /// For each client ID, the number of take-overs in a row and the time of the last one.
    series: HashMap<Box<str>, (u64, u64)>,
}

impl Duplicates {
    pub(super) fn new(window_ms: u64) -> Self {
        Self { pause_ms: window_ms.min(MAX_PAUSE_MS), series: HashMap::default() }
    }

    pub(super) fn observe(&mut self, event: &ClientEvent, at_ms: u64) {
        if event.kind != ClientEventKind::Disconnected {
            return;
        }
        let series = self.series.get(&event.client_id);
        let series = series.filter(|(_, last_ms)| last_ms + self.pause_ms > at_ms);
        let earlier = series.map_or(0, |(takeovers, _)| *takeovers);
        let is_takeover = event.reason_code == Some(ReasonCode::SessionTakenOver.byte());
        if is_takeover && (earlier > 0 || self.series.len() < MAX_TRACKED) {
            self.series.insert(event.client_id.clone(), (earlier + 1, at_ms));
        } else if earlier < MIN_TAKEOVERS {
            self.series.remove(&event.client_id);
        }
    }

    pub(super) fn check(&mut self, now_ms: u64) -> Option<Finding> {
        self.series.retain(|_, (_, last_ms)| *last_ms + self.pause_ms > now_ms);
        let shared = self.series.iter().filter(|(_, (takeovers, _))| *takeovers >= MIN_TAKEOVERS);
        let ids = shared.clone().count() as u64;
        (ids > 0).then(|| {
            Finding::new(
                ProblemKind::DuplicateClientId,
                "connections with the same client ID keep disconnecting each other",
                count(ids, "client ID"),
                "Give each device its own client ID. The client's timeline shows their addresses.",
            )
            .with_clients(Examples::of(shared.map(|(id, _)| &**id)))
        })
    }
}
