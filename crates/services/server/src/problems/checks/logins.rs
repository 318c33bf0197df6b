//! Clients that were refused, and have not connected since.

use std::collections::BTreeMap;

use ahash::{HashMap, HashSet, RandomState};
use sluice_events::history::{ClientEvent, ClientEventKind};
use sluice_mqtt::ReasonCode;
use sluice_telemetry::problems::{Finding, ProblemKind};

use super::words::{Examples, count, peak_note};

/// Fewer failures are more likely a typing error than a fault.
const MIN_FAILURES: u64 = 10;
/// The same for all clients together that have never connected. Every public port sees a few.
const MIN_FAILURES_OF_STRANGERS: u64 = 100;
/// Further clients are not counted. Strangers get only half of the room.
const MAX_TRACKED: usize = 10_000;
/// At least this many of the clients that were connected last count as known.
const MIN_KNOWN: usize = 50_000;
/// An administrator has asked for these refusals, or another check reports them.
const EXPECTED: [ReasonCode; 3] =
    [ReasonCode::Banned, ReasonCode::UseAnotherServer, ReasonCode::QuotaExceeded];

/// How the reason of a refusal by the database provider begins.
const DATABASE: &str = "DATABASE: ";
/// An outage of the login database gets this long to be reported as a problem of its own.
const DATABASE_GRACE_MS: u64 = 30_000;

fn is_database_failure(event: &ClientEvent) -> bool {
    event.reason_code == Some(ReasonCode::ServerUnavailable.byte())
        && event.reason.as_deref().is_some_and(|reason| reason.starts_with(DATABASE))
}

struct Failing {
    attempts: u64,
    last_ms: u64,
    reason: Box<str>,
    is_known: bool,
    is_database_failure: bool,
}

/// Hashes of the clients that have been connected, in two generations.
#[derive(Default)]
struct Known {
    hasher: RandomState,
    newer: HashSet<u64>,
    older: HashSet<u64>,
}

impl Known {
    fn add(&mut self, event: &ClientEvent) {
        if self.newer.len() >= 2 * MIN_KNOWN {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.extend(self.hashes(event));
    }

    fn contains(&self, event: &ClientEvent) -> bool {
        let [id, stand_in] = self.hashes(event);
        let hash = if event.client_id.is_empty() { stand_in } else { id };
        self.newer.contains(&hash) || self.older.contains(&hash)
    }

    fn hashes(&self, event: &ClientEvent) -> [u64; 2] {
        let stand_in = (event.address, &event.username);
        [self.hasher.hash_one(&event.client_id), self.hasher.hash_one(stand_in)]
    }
}

/// Identifies a client that leaves its ID to the broker. No client ID contains U+0000.
fn stand_in(event: &ClientEvent) -> Box<str> {
    format!("\0{:?} {:?}", event.address, event.username).into()
}

pub(super) struct Logins {
    window_ms: u64,
    /// By client ID, or by [`stand_in`].
    by_client: HashMap<Box<str>, Failing>,
    /// The most attempts and the most clients since the problem began.
    peak: (u64, u64),
    known: Known,
    /// The first and the last of the recent logins whose query has failed without an outage.
    failed_queries_ms: Option<(u64, u64)>,
}

impl Logins {
    pub(super) fn new(window_ms: u64) -> Self {
        let (by_client, known) = Default::default();
        Self { window_ms, by_client, peak: (0, 0), known, failed_queries_ms: None }
    }

    /// Forgets the refusals that `login-database-failing` explains.
    pub(super) fn excuse_database_outage(&mut self) {
        self.failed_queries_ms = None;
        self.by_client.retain(|_, failing| !failing.is_database_failure);
    }

    /// Notes a failed query, and returns whether queries have kept failing beyond the grace period.
    fn keeps_failing(&mut self, at_ms: u64) -> bool {
        let recent = self.failed_queries_ms.filter(|(_, last_ms)| last_ms + self.window_ms > at_ms);
        let first_ms = recent.map_or(at_ms, |(first_ms, _)| first_ms);
        self.failed_queries_ms = Some((first_ms, at_ms));
        first_ms + DATABASE_GRACE_MS <= at_ms
    }

    /// Takes events of any age.
    pub(super) fn learn(&mut self, event: &ClientEvent) {
        if [ClientEventKind::Connected, ClientEventKind::Disconnected].contains(&event.kind) {
            self.known.add(event);
        }
    }

    pub(super) fn observe(&mut self, event: &ClientEvent, at_ms: u64) {
        let is_expected = EXPECTED.iter().any(|code| event.reason_code == Some(code.byte()));
        if event.kind == ClientEventKind::Connected {
            self.by_client.remove(&event.client_id);
            if !self.by_client.is_empty() {
                self.by_client.remove(&stand_in(event));
            }
        } else if event.kind == ClientEventKind::Refused && !is_expected {
            let is_database_failure = is_database_failure(event);
            if is_database_failure && !self.keeps_failing(at_ms) {
                return;
            }
            let key =
                if event.client_id.is_empty() { stand_in(event) } else { event.client_id.clone() };
            let earlier = self.by_client.get(&key).map_or(0, |known| known.attempts);
            let is_known = self.known.contains(event);
            let room = if is_known { MAX_TRACKED } else { MAX_TRACKED / 2 };
            if earlier > 0 || self.by_client.len() < room {
                let reason = event.reason.clone().unwrap_or_default();
                let (attempts, last_ms) = (earlier + 1, at_ms);
                let failing = Failing { attempts, last_ms, reason, is_known, is_database_failure };
                self.by_client.insert(key, failing);
            }
        }
    }

    pub(super) fn check(&mut self, connected: u64, now_ms: u64) -> Option<Finding> {
        self.by_client.retain(|_, failing| failing.last_ms + self.window_ms > now_ms);
        let mut reasons: BTreeMap<&str, u64> = BTreeMap::new();
        for failing in self.by_client.values() {
            *reasons.entry(&failing.reason).or_default() += failing.attempts;
        }
        let attempts: u64 = reasons.values().sum();
        let known = self.by_client.values().filter(|failing| failing.is_known);
        let is_problem = known.clone().map(|failing| failing.attempts).sum::<u64>() >= MIN_FAILURES
            || self.by_client.values().any(|failing| failing.attempts >= MIN_FAILURES)
            || attempts >= MIN_FAILURES_OF_STRANGERS;
        if !is_problem {
            self.peak = (0, 0);
            return None;
        }
        let (reason, _) = reasons.into_iter().max_by_key(|(_, attempts)| *attempts)?;
        let clients = self.by_client.len() as u64;
        self.peak = (self.peak.0.max(attempts), self.peak.1.max(clients));
        let is_capped = self.by_client.len() >= MAX_TRACKED / 2;
        let at_least = if is_capped { "at least " } else { "" };
        let is_cause =
            |failing: &Failing| failing.is_database_failure && *failing.reason == *reason;
        let advice = if self.by_client.values().any(is_cause) {
            "Check the login database with `sluice ctl providers test`, for one of these clients."
        } else {
            "A client's timeline has the exact reason. The audit log shows whether a credential or \
             a provider has changed. Block clients that should not connect."
        };
        let finding = Finding::new(
            ProblemKind::LoginsFailing,
            format!("{} logins have failed, most often with: {reason}", self.peak.0),
            format!("{at_least}{}{}", count(clients, "client"), peak_note(clients, self.peak.1)),
            advice,
        );
        let ids = self.by_client.keys().map(|id| &**id).filter(|id| !id.starts_with('\0'));
        let is_critical =
            known.count() as u64 >= connected.clamp(MIN_FAILURES, MAX_TRACKED as u64 / 2);
        Some(finding.critical_if(is_critical).with_clients(Examples::of(ids)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_queries_count_only_if_no_outage_explains_them() {
        let mut logins = Logins::new(2 * DATABASE_GRACE_MS);
        let mut event = ClientEvent::new(1, ClientEventKind::Refused, "pump", "node");
        event.reason_code = Some(ReasonCode::ServerUnavailable.byte());
        event.reason = Some("DATABASE: no answer".into());
        for (at_ms, is_problem) in [(0, false), (DATABASE_GRACE_MS, true)] {
            (0..MIN_FAILURES).for_each(|_| logins.observe(&event, at_ms));
            assert_eq!(logins.check(0, at_ms).is_some(), is_problem);
        }
        logins.excuse_database_outage();
        assert_eq!(logins.check(0, DATABASE_GRACE_MS), None);
    }

    #[test]
    fn a_problem_that_recedes_still_shows_its_peak() {
        let mut logins = Logins::new(1000);
        let mut after = |kind: ClientEventKind, clients: u32| {
            for n in 0..clients {
                let event = ClientEvent::new(1, kind, &n.to_string(), "node");
                logins.learn(&event);
                logins.observe(&event, 1);
            }
            logins.check(0, 2)
        };
        after(ClientEventKind::Connected, 100);
        after(ClientEventKind::Refused, 100);
        let receding = after(ClientEventKind::Connected, 80).unwrap();
        assert!(receding.summary.starts_with("100 logins"), "{receding:?}");
        assert_eq!(receding.affected, "20 clients (100 at the peak)");
        assert_eq!(after(ClientEventKind::Connected, 100), None);
        assert_eq!(after(ClientEventKind::Refused, 10).unwrap().affected, "10 clients");
    }
}
