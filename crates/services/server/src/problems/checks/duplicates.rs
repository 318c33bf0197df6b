//! Devices that share a client ID, and so keep disconnecting each other.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ahash::HashMap;
use sluice_events::history::{ClientEvent, ClientEventKind};
use sluice_mqtt::ReasonCode;
use sluice_telemetry::problems::{Finding, ProblemKind};

use super::words::{Examples, count};

/// A device that changes its network also takes over its own session, but not this often in a row.
const MIN_TAKEOVERS: u64 = 32;
/// A displaced device usually reconnects within this time, so such a take-over counts several times.
const QUICK_MS: u64 = 20_000;
const QUICK_WEIGHT: u64 = 4;
const MAX_ADDRESSES: usize = 4;
/// A longer pause ends a series of take-overs.
const MAX_PAUSE_MS: u64 = 60_000;
/// Further clients are noticed once others have had such a pause.
const MAX_TRACKED: usize = 10_000;

/// The take-overs in a row of one client ID.
#[derive(Default)]
struct Series {
    takeovers: u64,
    last_ms: u64,
    addresses: Vec<IpAddr>,
}

pub(super) struct Duplicates {
    pause_ms: u64,
    series: HashMap<Box<str>, Series>,
}

impl Duplicates {
    pub(super) fn new(window_ms: u64) -> Self {
        Self { pause_ms: window_ms.min(MAX_PAUSE_MS), series: HashMap::default() }
    }

    pub(super) fn observe(&mut self, event: &ClientEvent, at_ms: u64) {
        if event.kind != ClientEventKind::Disconnected {
            return;
        }
        let series = self.series.remove(&event.client_id);
        let mut series = series.filter(|s| s.last_ms + self.pause_ms > at_ms).unwrap_or_default();
        if event.reason_code == Some(ReasonCode::SessionTakenOver.byte()) {
            series.takeovers += if at_ms < series.last_ms + QUICK_MS { QUICK_WEIGHT } else { 1 };
            series.last_ms = at_ms;
            let new_address = event.address.filter(|new| !series.addresses.contains(new));
            series.addresses.extend(new_address);
            series.addresses.truncate(MAX_ADDRESSES);
        } else if series.takeovers < MIN_TAKEOVERS {
            return;
        }
        if self.series.len() < MAX_TRACKED {
            self.series.insert(event.client_id.clone(), series);
        }
    }

    pub(super) fn check(&mut self, now_ms: u64) -> Option<Finding> {
        self.series.retain(|_, series| series.last_ms + self.pause_ms > now_ms);
        let shared = self.series.iter().filter(|(_, series)| series.takeovers >= MIN_TAKEOVERS);
        let ids = shared.clone().count() as u64;
        (ids > 0).then(|| {
            let all: BTreeSet<_> = shared.clone().flat_map(|(_, one)| &one.addresses).collect();
            let shown = Vec::from_iter(all.iter().take(MAX_ADDRESSES).map(ToString::to_string));
            let from = if all.is_empty() { "" } else { ", from " };
            let more = if all.len() > shown.len() { " and others" } else { "" };
            Finding::new(
                ProblemKind::DuplicateClientId,
                "connections with the same client ID keep disconnecting each other",
                format!("{}{from}{}{more}", count(ids, "client ID"), shown.join(", ")),
                "Either several devices share a client ID and each needs its own, or one device \
                 keeps reconnecting over an unstable network. The client's timeline shows the \
                 address of each connection.",
            )
            .with_clients(Examples::of(shared.map(|(id, _)| &**id)))
        })
    }
}
