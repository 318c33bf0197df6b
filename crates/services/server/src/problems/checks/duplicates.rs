//! Devices that share a client ID, and so keep disconnecting each other.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ahash::HashMap;
use sluice_events::history::{ClientEvent, ClientEventKind};
use sluice_mqtt::ReasonCode;
use sluice_telemetry::problems::{Finding, ProblemKind};

use super::words::{Examples, count};

/// A device on a bad network also takes over its own session. So each take-over has a weight, by
/// how much it points to a second device, and a series is a problem at this sum.
const MIN_WEIGHT: u64 = 120;
/// A device takes longer to notice a dead link, but a displaced one is told.
const AT_ONCE_MS: u64 = 6000;
/// A displaced device usually reconnects within this time.
const QUICK_MS: u64 = 20_000;
const MAX_ADDRESSES: usize = 4;
/// A longer pause ends a series of take-overs.
const MAX_PAUSE_MS: u64 = 60_000;
/// Further clients are noticed once others have had such a pause.
const MAX_TRACKED: usize = 10_000;

/// The take-overs in a row of one client ID.
#[derive(Default)]
struct Series {
    weight: u64,
    last_ms: u64,
    /// The latest first.
    addresses: Vec<IpAddr>,
}

impl Series {
    fn add(&mut self, address: Option<IpAddr>, at_ms: u64) {
        let takes_turns = self.addresses.iter().skip(1).any(|known| Some(*known) == address);
        let pause_ms = if self.weight == 0 { u64::MAX } else { at_ms.saturating_sub(self.last_ms) };
        self.weight += match (pause_ms, takes_turns) {
            (..AT_ONCE_MS, _) | (..QUICK_MS, true) => 15,
            (_, true) => 4,
            (_, false) => 1,
        };
        self.last_ms = at_ms;
        self.addresses.retain(|known| Some(*known) != address);
        self.addresses.splice(..0, address);
        self.addresses.truncate(MAX_ADDRESSES);
    }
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
            series.add(event.address, at_ms);
        } else if series.weight < MIN_WEIGHT {
            return;
        }
        if self.series.len() < MAX_TRACKED {
            self.series.insert(event.client_id.clone(), series);
        }
    }

    pub(super) fn check(&mut self, now_ms: u64) -> Option<Finding> {
        self.series.retain(|_, series| series.last_ms + self.pause_ms > now_ms);
        let shared = self.series.iter().filter(|(_, series)| series.weight >= MIN_WEIGHT);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pace_and_the_addresses_decide_how_many_takeovers_are_a_problem() {
        for (pause_s, hosts, expected) in
            [(1, 1, 9), (13, 2, 10), (40, 2, 32), (13, 1, 120), (13, 200, 120)]
        {
            let mut series = Series::default();
            let needed = (1..=200).find(|number: &u8| {
                series.add(
                    Some([192, 0, 2, number % hosts].into()),
                    u64::from(*number) * pause_s * 1000,
                );
                series.weight >= MIN_WEIGHT
            });
            assert_eq!(needed, Some(expected), "every {pause_s} s from {hosts} hosts");
        }
    }
}
