//! Many clients that have lost their connections, and have not come back.
//!
//! Neither signal is enough alone. Sleeping devices often leave without DISCONNECT while others
//! arrive, and a fleet that disconnects properly lowers the number of connections.

use std::collections::{BTreeMap, VecDeque};

use sluice_events::history::{ClientEvent, ClientEventKind};
use sluice_mqtt::ReasonCode;
use sluice_telemetry::problems::{Finding, ProblemKind};

use super::timing::{Lasting, PLANNED_ABSENCE_MS};
use super::words::{Examples, count, peak_note};

const MIN_CLIENTS: u64 = 10;
/// Clients have this long to reconnect. A number of connections that has lasted for half as long
/// counts as normal.
const GRACE_MS: u64 = 10_000;
/// After a restart, clients have longer, because they have been backing off.
const RESTART_GRACE_MS: u64 = 60_000;
/// After this time, the smaller fleet counts as normal.
const MAX_DURATION_MS: u64 = 3_600_000;
/// How many of the missing clients are remembered by name.
const MAX_NAMES: usize = 1000;

struct Sample {
    at_ms: u64,
    connected: u64,
    /// The lowest recent value of `connected`.
    steady: u64,
    /// The values of [`Disconnects::lost`] and [`Disconnects::shut_down`].
    lost: u64,
    shut_down: u64,
}

#[derive(Default)]
pub(super) struct Disconnects {
    window_ms: u64,
    /// Counts the connections that have ended against their clients' will.
    lost: u64,
    /// Counts those of them that a clean shutdown has ended. They are excused for a while.
    shut_down: u64,
    excused_until_ms: u64,
    names: BTreeMap<Box<str>, u64>,
    last_reason: Box<str>,
    samples: VecDeque<Sample>,
    /// When many clients went missing, and how many were connected before.
    outage: Option<(u64, u64)>,
    most_missing: u64,
    lasting: Lasting,
    /// The clients that the last shutdown has disconnected, and when they should be back.
    awaited: Option<(u64, u64)>,
}

impl Disconnects {
    pub(super) fn new(window_ms: u64) -> Self {
        Self { window_ms, ..Self::default() }
    }

    pub(super) fn observe(&mut self, event: &ClientEvent, at_ms: u64) {
        if event.kind == ClientEventKind::Connected {
            self.names.remove(&event.client_id);
        } else if event.kind == ClientEventKind::Disconnected
            && !event.is_client_disconnect()
            && event.reason_code != Some(ReasonCode::SessionTakenOver.byte())
        {
            self.lost += 1;
            if event.reason_code == Some(ReasonCode::ServerShuttingDown.byte()) {
                self.shut_down += 1;
                self.excused_until_ms = at_ms + PLANNED_ABSENCE_MS.min(self.window_ms);
            }
            if self.names.len() < MAX_NAMES {
                self.names.insert(event.client_id.clone(), at_ms);
            }
            if self.outage.is_none() {
                self.last_reason = event.reason.clone().unwrap_or_default();
            }
        }
    }

    /// Takes the events from before this node started, for which there are no samples.
    pub(super) fn observe_earlier(&mut self, event: &ClientEvent, now_ms: u64) {
        if event.kind == ClientEventKind::Connected {
            self.awaited = None;
        } else if event.reason_code == Some(ReasonCode::ServerShuttingDown.byte()) {
            let due_ms = now_ms + RESTART_GRACE_MS.min(self.window_ms);
            self.awaited.get_or_insert((0, due_ms)).0 += 1;
        }
    }

    pub(super) fn check(&mut self, connected: u64, now_ms: u64) -> Option<Finding> {
        let grace_ms = GRACE_MS.min(self.window_ms);
        match self.outage {
            None => self.outage = self.sample(connected, now_ms, grace_ms).map(|n| (now_ms, n)),
            Some((since_ms, before)) => {
                let are_back = before.saturating_sub(connected) < many_of(before) / 2;
                if are_back || since_ms + MAX_DURATION_MS <= now_ms {
                    self.outage = None;
                    self.most_missing = 0;
                    self.samples.clear();
                }
            }
        }
        let is_due = self.lasting.update(self.outage.is_some(), now_ms, grace_ms);
        let (_, before) = self.outage.filter(|_| is_due)?;
        let missing = before.saturating_sub(connected);
        self.most_missing = self.most_missing.max(missing);
        let peak = peak_note(missing, self.most_missing);
        let finding = Finding::new(
            ProblemKind::MassDisconnect,
            format!("many clients were disconnected and have not returned: {}", self.last_reason),
            format!("{missing} of {}{peak}", count(before, "client")),
            "Check the network and the load balancer between the clients and the broker. The audit \
             log shows whether a change has disconnected them.",
        );
        let names = Examples::of(self.names.keys().map(|name| &**name));
        Some(finding.critical_if(missing >= connected).with_clients(names))
    }

    /// Returns the earlier number of connections, if many of them have been lost.
    fn sample(&mut self, connected: u64, now_ms: u64, grace_ms: u64) -> Option<u64> {
        let from_ms = now_ms.saturating_sub(self.window_ms + 2 * GRACE_MS);
        self.samples.retain(|sample| sample.at_ms > from_ms);
        self.names.retain(|_, at_ms| *at_ms > from_ms);
        let recent = self.samples.iter().rev().take_while(|s| s.at_ms + grace_ms / 2 > now_ms);
        let steady = recent.map(|sample| sample.connected).fold(connected, u64::min);
        let Self { lost, shut_down, excused_until_ms, .. } = *self;
        self.samples.push_back(Sample { at_ms: now_ms, connected, steady, lost, shut_down });
        let has_lost_many = |then: &&Sample| {
            let excused = if now_ms < excused_until_ms { shut_down - then.shut_down } else { 0 };
            let missing = then.steady.saturating_sub(connected).min(lost - then.lost - excused);
            missing >= many_of(then.steady)
        };
        let awaited = self.awaited.take_if(|(_, due_ms)| *due_ms <= now_ms).map(|(n, _)| n);
        let awaited = awaited.filter(|n| n.saturating_sub(connected) >= many_of(*n));
        self.samples.iter().filter(has_lost_many).map(|then| then.steady).chain(awaited).max()
    }
}

fn many_of(clients: u64) -> u64 {
    MIN_CLIENTS.max(clients / 4)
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
                check.lost += lost;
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
    }

    #[test]
    fn missing_clients_are_a_problem_until_they_return_or_an_hour_has_passed() {
        let ending_with = |last| run([(60, 100, 0), (1, 60, 40), (3000, 60, 0), last])[3];
        assert!(ending_with((1, 80, 0)));
        assert!(!ending_with((60, 95, 0)));
        let gone = run([(60, 100, 0), (1, 60, 40), (3600, 60, 0), (60, 60, 0)]);
        assert_eq!(gone, [false, false, true, false]);
    }
}
