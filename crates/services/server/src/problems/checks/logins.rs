//! Clients that were refused, and have not connected since.

use std::collections::BTreeMap;

use ahash::HashMap;
use sluice_events::history::{ClientEvent, ClientEventKind};
use sluice_mqtt::ReasonCode;
use sluice_telemetry::problems::{Finding, ProblemKind};

use super::words::{Examples, count, peak_note};

/// Fewer failures are more likely a typing error than a fault.
const MIN_FAILURES: u64 = 10;
/// Further clients are not counted.
const MAX_TRACKED: usize = 5000;
/// An administrator has asked for these refusals, or another check reports them.
const EXPECTED: [ReasonCode; 3] =
    [ReasonCode::Banned, ReasonCode::UseAnotherServer, ReasonCode::QuotaExceeded];

struct Failing {
    attempts: u64,
    last_ms: u64,
    reason: Box<str>,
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
}

impl Logins {
    pub(super) fn new(window_ms: u64) -> Self {
        Self { window_ms, by_client: HashMap::default(), peak: (0, 0) }
    }

    pub(super) fn observe(&mut self, event: &ClientEvent, at_ms: u64) {
        let is_expected = EXPECTED.iter().any(|code| event.reason_code == Some(code.byte()));
        if event.kind == ClientEventKind::Connected {
            self.by_client.remove(&event.client_id);
            if !self.by_client.is_empty() {
                self.by_client.remove(&stand_in(event));
            }
        } else if event.kind == ClientEventKind::Refused && !is_expected {
            let key =
                if event.client_id.is_empty() { stand_in(event) } else { event.client_id.clone() };
            let earlier = self.by_client.get(&key).map_or(0, |known| known.attempts);
            if earlier > 0 || self.by_client.len() < MAX_TRACKED {
                let reason = event.reason.clone().unwrap_or_default();
                let failing = Failing { attempts: earlier + 1, last_ms: at_ms, reason };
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
        if attempts < MIN_FAILURES {
            self.peak = (0, 0);
            return None;
        }
        let (reason, _) = reasons.into_iter().max_by_key(|(_, attempts)| *attempts)?;
        let clients = self.by_client.len() as u64;
        self.peak = (self.peak.0.max(attempts), self.peak.1.max(clients));
        let is_capped = self.by_client.len() == MAX_TRACKED;
        let at_least = if is_capped { "at least " } else { "" };
        let finding = Finding::new(
            ProblemKind::LoginsFailing,
            format!("{} logins have failed, most often with: {reason}", self.peak.0),
            format!("{at_least}{}{}", count(clients, "client"), peak_note(clients, self.peak.1)),
            "A client's timeline has the exact reason. The audit log shows whether a credential or \
             a provider has changed. Block clients that should not connect.",
        );
        let ids = self.by_client.keys().map(|id| &**id).filter(|id| !id.starts_with('\0'));
        let is_critical = is_capped || clients >= MIN_FAILURES.max(connected);
        Some(finding.critical_if(is_critical).with_clients(Examples::of(ids)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_that_recedes_still_shows_its_peak() {
        let mut logins = Logins::new(1000);
        let mut after = |kind: ClientEventKind, clients: u32| {
            for n in 0..clients {
                logins.observe(&ClientEvent::new(1, kind, &n.to_string(), "node"), 1);
            }
            logins.check(0, 2)
        };
        after(ClientEventKind::Refused, 100);
        let receding = after(ClientEventKind::Connected, 80).unwrap();
        assert!(receding.summary.starts_with("100 logins"), "{receding:?}");
        assert_eq!(receding.affected, "20 clients (100 at the peak)");
        assert_eq!(after(ClientEventKind::Connected, 100), None);
        assert_eq!(after(ClientEventKind::Refused, 10).unwrap().affected, "10 clients");
    }
}
