//! Many clients that have lost their connections, and have not come back.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sluice_events::history::{ClientEvent, ClientEventKind};
use sluice_telemetry::clock;
use sluice_telemetry::problems::{Finding, ProblemKind};

use super::fleet::Fleet;
use super::timing::{DAY_MS, EVENT_DELAY_MS, HOUR_MS, Lasting, RESTART_GRACE_MS};
use super::words::{Examples, count, peak_note};

const MIN_CLIENTS: u64 = 10;
/// Clients have this long to reconnect.
const GRACE_MS: u64 = 10_000;
/// The same for fewer than [`MIN_CLIENTS`], which can be away together by chance.
const SMALL_SITE_GRACE_MS: u64 = 30_000;
/// How many of the missing clients are remembered by name.
const MAX_NAMES: usize = 1000;

/// Survives a restart. Times are by the wall clock.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct SavedFleet {
    /// The most clients that were connected since a time, and that time.
    extent: Option<(u64, u64)>,
    unnamed: u64,
    outage: Option<Outage>,
    names: Vec<String>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Outage {
    since_ms: u64,
    /// How many clients were connected before.
    before: u64,
    most_missing: u64,
    reason: Box<str>,
}

#[derive(Default)]
pub(super) struct Disconnects {
    window_ms: u64,
    /// By the wall clock: when this node started, and the time of the oldest event that counts.
    started_ms: u64,
    from_ms: u64,
    fleet: Fleet,
    names: BTreeMap<Box<str>, u64>,
    last_reason: Box<str>,
    outage: Option<Outage>,
    are_missing: Lasting,
    are_back: Lasting,
}

impl Disconnects {
    pub(super) fn new(window_ms: u64) -> Self {
        let (fleet, started_ms) = (Fleet::new(window_ms), clock::wall_ms());
        Self { window_ms, started_ms, fleet, ..Self::default() }
    }

    pub(super) fn has_outage(&self) -> bool {
        self.outage.is_some()
    }

    pub(super) fn save(&self) -> SavedFleet {
        let by_wall_clock = |one: Outage| Outage { since_ms: clock::to_wall(one.since_ms), ..one };
        SavedFleet {
            extent: self.fleet.extent().map(|(clients, from)| (clients, clock::to_wall(from))),
            outage: self.outage.clone().map(by_wall_clock),
            unnamed: self.fleet.unnamed(),
            names: self.examples(),
        }
    }

    /// Call this before the first event. A crash has cut off `crashed` clients without events.
    pub(super) fn restore(&mut self, saved: SavedFleet, crashed: u64, now_ms: u64) {
        let recently_ms = self.started_ms.saturating_sub(self.window_ms + EVENT_DELAY_MS);
        let (clients, from_ms) = saved.extent.unwrap_or((0, recently_ms));
        self.from_ms = from_ms.min(self.started_ms).saturating_sub(EVENT_DELAY_MS);
        self.fleet.restore(clients, clock::to_steady(from_ms), saved.unnamed + crashed, now_ms);
        self.names = saved.names.into_iter().map(|name| (name.into(), now_ms)).collect();
        self.outage = saved.outage;
    }

    pub(super) fn observe(&mut self, event: &ClientEvent, now_ms: u64) {
        let time_ms = clock::to_steady(event.time);
        if time_ms < self.from_ms {
            return;
        }
        if self.fleet.observe(event, time_ms < self.started_ms, now_ms) {
            if self.names.len() < MAX_NAMES {
                self.names.insert(event.client_id.clone(), now_ms);
            }
            self.last_reason = event.reason.clone().unwrap_or_default();
        } else if event.kind == ClientEventKind::Connected {
            self.names.remove(&event.client_id);
        }
    }

    pub(super) fn check(&mut self, connected: u64, now_ms: u64) -> Option<Finding> {
        if self.is_over(connected, now_ms) {
            (self.outage, self.are_missing, self.are_back) = Default::default();
            self.fleet.reset();
        }
        self.fleet.sample(connected, now_ms);
        if self.outage.is_none() {
            self.names.retain(|_, at_ms| *at_ms + self.window_ms + RESTART_GRACE_MS > now_ms);
            self.outage = self.find_outage(connected, now_ms);
        }
        let outage = self.outage.as_mut()?;
        let missing = outage.before.saturating_sub(connected);
        outage.most_missing = outage.most_missing.max(missing);
        let peak = peak_note(missing, outage.most_missing);
        let finding = Finding::new(
            ProblemKind::MassDisconnect,
            format!("many clients were disconnected and have not returned: {}", outage.reason),
            format!("{missing} of {}{peak}", count(outage.before, "client")),
            "Check the network and the load balancer between the clients and the broker. The audit \
             log shows whether a change has disconnected them.",
        );
        Some(finding.critical_if(missing >= connected).with_clients(self.examples()))
    }

    fn examples(&self) -> Vec<String> {
        Examples::of(self.names.keys().map(|name| &**name))
    }

    fn find_outage(&mut self, connected: u64, now_ms: u64) -> Option<Outage> {
        let losses = self.fleet.missing(connected, now_ms);
        let large = losses.filter(|(before, missing)| *missing >= many_of(*before));
        let before = large.max().map_or(0, |(before, _)| before);
        let grace_ms = if before < MIN_CLIENTS { SMALL_SITE_GRACE_MS } else { GRACE_MS };
        if !self.are_missing.update(before > 0, now_ms, grace_ms.min(self.window_ms)) {
            return None;
        }
        let has_crashed = self.fleet.unnamed() >= many_of(before) / 2;
        let reason = if has_crashed { "the broker crashed" } else { &self.last_reason };
        Some(Outage { since_ms: now_ms, before, most_missing: 0, reason: reason.into() })
    }

    /// Whether the clients are back, or the smaller fleet has become normal.
    fn is_over(&mut self, connected: u64, now_ms: u64) -> bool {
        let Some(outage) = &self.outage else { return false };
        let missing = outage.before.saturating_sub(connected);
        let are_back =
            missing < many_of(outage.before).div_ceil(2) && !self.fleet.is_moving(now_ms);
        let patience_ms = if missing >= connected { DAY_MS } else { HOUR_MS };
        self.are_back.update(are_back, now_ms, self.fleet.steady_ms())
            || connected > 0 && outage.since_ms + patience_ms <= now_ms
    }
}

/// A quarter of a large fleet, or three quarters of a small one, but never a single client.
fn many_of(clients: u64) -> u64 {
    MIN_CLIENTS.max(clients / 4).min(clients - clients / 4).max(2)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each phase has its seconds, its connections, and its lost connections per second. Returns
    /// whether there was a problem during each phase.
    fn run<const N: usize>(phases: [(u64, u64, u64); N]) -> [bool; N] {
        let (mut check, mut now_ms) = (Disconnects::new(300_000), 1_000_000);
        phases.map(|(seconds, connected, lost)| {
            let problems = (0..seconds).filter_map(|_| {
                now_ms += 1000;
                for id in (0..lost).map(|n| (now_ms + n).to_string()) {
                    let event = ClientEvent::new(now_ms, ClientEventKind::Disconnected, &id, "a");
                    check.observe(&event, now_ms);
                }
                check.check(connected, now_ms)
            });
            problems.count() > 0
        })
    }

    #[test]
    fn ordinary_changes_are_no_problem() {
        assert_eq!(run([(600, 100, 20)]), [false], "sleeping devices come and go");
        assert_eq!(run([(60, 100, 0), (60, 0, 0)]), [false; 2], "all send DISCONNECT");
        assert_eq!(run([(60, 100, 0), (5, 0, 20), (60, 100, 0)]), [false; 3], "all return");
        assert_eq!(run([(60, 0, 0), (3, 100, 0), (60, 0, 9)]), [false; 3], "all wake briefly");
        assert_eq!(run([(60, 6, 0), (1, 3, 3), (60, 3, 0)]), [false; 3], "a few of a small site");
    }

    #[test]
    fn missing_clients_are_a_problem_until_they_return_or_an_hour_has_passed() {
        let ending_with =
            |n| run([(60, 100, 0), (1, 60, 40), (3000, 60, 0), (10, n, 0), (1, n, 0)])[4];
        assert!(ending_with(80));
        assert!(!ending_with(95));
        let gone = run([(60, 100, 0), (1, 60, 40), (3620, 60, 0), (60, 60, 0)]);
        assert_eq!(gone, [false, false, true, false]);
    }

    #[test]
    fn the_loss_of_most_clients_outlasts_an_hour() {
        assert!(run([(60, 9, 0), (1, 1, 8), (4000, 1, 0), (1, 1, 0)])[3]);
    }

    #[test]
    fn sleeping_devices_do_not_turn_a_planned_absence_into_an_outage() {
        let mut check = Disconnects { started_ms: 0, ..Disconnects::new(300_000) };
        let end =
            |id: u64| ClientEvent::new(1, ClientEventKind::Disconnected, &id.to_string(), "a");
        let first_problem = (1000..1400).find(|&second| {
            check.observe(&end(second), second * 1000);
            for id in (0..50).filter(|_| second == 1103) {
                check.observe(&ClientEvent { reason_code: Some(0x8B), ..end(id) }, second * 1000);
            }
            check.check(if second < 1100 { 100 } else { 50 }, second * 1000).is_some()
        });
        assert_eq!(first_problem, Some(1103 + 240 + 10));
    }

    /// Until a failed node is noticed, its last report still counts the clients that have moved.
    #[test]
    fn clients_that_have_moved_to_another_node_are_not_missing() {
        let mut check = Disconnects::new(300_000);
        for second in 1000..1100 {
            let step = match second {
                1020 => Some((ClientEventKind::Connected, "b")),
                1035 => Some((ClientEventKind::Disconnected, "a")),
                _ => None,
            };
            for (n, (kind, node)) in step.into_iter().cycle().take(50).enumerate() {
                check.observe(&ClientEvent::new(1, kind, &n.to_string(), node), second * 1000);
            }
            let connected = if (1020..1035).contains(&second) { 100 } else { 50 };
            assert_eq!(check.check(connected, second * 1000), None);
        }
    }
}
