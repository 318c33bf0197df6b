//! Failing TLS handshakes. The counters decide, because the history records repeated failures from
//! one address only once a minute.

use std::collections::VecDeque;

use sluice_events::history::{ClientEvent, ClientEventKind};
use sluice_telemetry::problems::{Finding, ProblemKind};
use sluice_telemetry::{ListenerKind, RejectReason};

/// Port scanners cause a few failures on every public listener.
const MIN_FAILURES: u64 = 20;

#[derive(Default)]
pub(super) struct Handshakes {
    window_ms: u64,
    /// Times within the window, each with the number of failures before it.
    totals: VecDeque<(u64, u64)>,
    total: u64,
    /// The most failures within a window since the problem began.
    peak: u64,
    last: Option<ClientEvent>,
}

impl Handshakes {
    pub(super) fn new(window_ms: u64) -> Self {
        Self { window_ms, ..Self::default() }
    }

    pub(super) fn observe(&mut self, event: &ClientEvent) {
        if event.kind == ClientEventKind::TlsFailed {
            self.last = Some(event.clone());
        }
    }

    pub(super) fn check(&mut self, now_ms: u64) -> Option<Finding> {
        let reasons = [RejectReason::Tls, RejectReason::Certificate];
        let of_listener = |kind: ListenerKind| reasons.map(|reason| kind.rejected_so_far(reason));
        self.totals.retain(|(at_ms, _)| at_ms + self.window_ms > now_ms);
        self.totals.push_back((now_ms, self.total));
        self.total = ListenerKind::ALL.into_iter().flat_map(of_listener).sum();
        let failures = self.total - self.totals.front()?.1;
        self.peak = if failures >= MIN_FAILURES { self.peak.max(failures) } else { 0 };
        (self.peak > 0).then(|| {
            let last = self.last.as_ref();
            let reason = last.and_then(|event| Some(format!(": {}", event.reason.as_ref()?)));
            let place = last.and_then(|event| Some(format!(", for example at {}", event.address?)));
            Finding::new(
                ProblemKind::TlsFailing,
                format!("{} TLS handshakes have failed{}", self.peak, reason.unwrap_or_default()),
                format!("clients that use TLS{}", place.unwrap_or_default()),
                "Check the certificates of the listener and of the clients, and the clients' \
                 clocks. `sluice ctl clients events` lists the failures.",
            )
        })
    }
}
