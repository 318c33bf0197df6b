//! The results and the verdict of `sluice verify`, as text or as JSON.

use std::fmt;
use std::process::ExitCode;

use serde::Serialize;
use sluice_oracle::Counts;

use super::absences::Outages;
use super::args::VerifyArgs;
use crate::pair::SharedPair;
use crate::tally::Tally;

#[derive(Clone, Copy, Debug, Default, Serialize)]
#[serde(rename_all = "lowercase")]
enum Verdict {
    Passed,
    Failed,
    #[default]
    Inconclusive,
}

/// `docs/verify.md` describes the fields.
#[derive(Debug, Default, Serialize)]
pub(super) struct Report {
    verdict: Verdict,
    /// The violations, or else the reasons why the broker cannot be judged.
    reasons: Vec<String>,
    /// Why a pass proves nothing about crashes.
    caveat: Option<&'static str>,
    qos: u8,
    seconds: f64,
    sent: u64,
    ok: u64,
    lost: u64,
    unknown: u64,
    pending: u64,
    duplicated: u64,
    reordered: u64,
    unexpected: u64,
    refused: u64,
    connections_lost: u64,
    sessions_lost: u64,
    outages: u64,
    queued_in_outages: u64,
    longest_pause_seconds: f64,
}

impl Report {
    pub(super) fn not_started(qos: u8, reason: String) -> Self {
        Self { qos, reasons: vec![reason], ..Self::default() }
    }

    /// `drained` tells whether the broker has had its chance to deliver the last messages.
    pub(super) fn new(
        args: &VerifyArgs,
        pairs: &[SharedPair],
        tally: &Tally,
        drained: Result<(), String>,
    ) -> Self {
        let counts: Counts = pairs.iter().map(|pair| pair.borrow().oracle.counts()).sum();
        // In MQTT 3.1.1, a broker may acknowledge a message that its topic rules deny.
        let is_silent = |pair: &&SharedPair| pair.borrow().oracle.counts().ok == 0;
        let in_doubt = pairs.iter().filter(|pair| drained.is_err() || is_silent(pair));
        let pending = in_doubt.map(|pair| pair.borrow().oracle.pending()).sum();
        let mut reasons = Vec::from_iter(drained.err());
        if let silent @ 1.. = pairs.iter().filter(is_silent).count() {
            reasons.push(format!(
                "{silent} of {} subscribers received nothing (check that the clients may use {}/#, \
                 and that all addresses belong to one cluster)",
                args.clients, args.topic_prefix
            ));
        }
        if counts.ok < counts.sent.div_ceil(2) {
            let (Counts { ok, sent, .. }, refused) = (counts, tally.refused);
            reasons.push(format!(
                "only {ok} of {sent} messages arrived, and the broker refused {refused}"
            ));
        }
        Self {
            reasons,
            qos: args.qos,
            sent: counts.sent,
            ok: counts.ok,
            lost: counts.lost - pending,
            unknown: counts.unknown,
            pending,
            duplicated: counts.duplicated,
            reordered: counts.reordered,
            unexpected: tally.unrelated,
            refused: tally.refused,
            connections_lost: tally.closed,
            sessions_lost: tally.sessions_lost,
            ..Self::default()
        }
    }

    /// The publishers have sent from `start_ns` to `end_ns`.
    pub(super) fn set_times(&mut self, pairs: &[SharedPair], start_ns: u64, end_ns: u64) {
        let seconds = |ns: u64| (ns / 1_000_000) as f64 / 1e3;
        let pauses = pairs.iter().map(|pair| {
            let pair = pair.borrow();
            pair.longest_pause_ns.max(end_ns.saturating_sub(pair.progress_ns))
        });
        self.longest_pause_seconds = seconds(pauses.max().unwrap_or(0));
        self.seconds = seconds(end_ns - start_ns);
    }

    pub(super) fn set_outages(&mut self, args: &VerifyArgs, Outages { count, queued }: Outages) {
        (self.outages, self.queued_in_outages) = (count, queued);
        self.caveat = match (count, queued) {
            (0, _) => Some("no connection was lost while messages were published"),
            (_, 1..) => None,
            _ if args.qos == 0 => Some("QoS 0 may lose messages"),
            _ if args.clients == 1 => Some("with --clients 1, no subscriber is kept offline"),
            _ => Some("no message was queued for an offline subscriber at that moment"),
        };
    }

    /// A violation outweighs any doubt about the rest of the run.
    pub(super) fn judge(mut self, doubt: Option<String>) -> Self {
        self.reasons.extend(doubt);
        let violations = [
            (self.lost, "lost"),
            (if self.qos == 1 { 0 } else { self.duplicated }, "duplicated"),
            (self.reordered, "reordered"),
            (self.unexpected, "unexpected"),
            (if self.qos == 0 { 0 } else { self.sessions_lost }, "of the sessions lost"),
        ];
        let violations = violations.iter().filter(|(count, _)| *count > 0);
        let violations = Vec::from_iter(violations.map(|(count, kind)| format!("{count} {kind}")));
        if !violations.is_empty() {
            (self.verdict, self.reasons) = (Verdict::Failed, violations);
        } else if self.reasons.is_empty() {
            self.verdict = Verdict::Passed;
        }
        self
    }

    pub(super) fn exit_code(&self) -> ExitCode {
        match self.verdict {
            Verdict::Passed => ExitCode::SUCCESS,
            Verdict::Failed => ExitCode::FAILURE,
            Verdict::Inconclusive => ExitCode::from(crate::EXIT_RUN_FAILED),
        }
    }

    fn write_counts(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let always = [
            ("sent", self.sent, ""),
            ("ok", self.ok, ""),
            ("lost", self.lost, "  acknowledged, never received"),
            ("unknown", self.unknown, "  not acknowledged, never received"),
            ("duplicated", self.duplicated, if self.qos == 1 { "  allowed at QoS 1" } else { "" }),
            ("reordered", self.reordered, ""),
        ];
        let if_any = [
            ("pending", self.pending, "  acknowledged, not received so far"),
            ("unexpected", self.unexpected, "  never sent to this subscriber"),
            ("refused", self.refused, ""),
            ("connections lost", self.connections_lost, ""),
            ("sessions lost", self.sessions_lost, ""),
            ("outages", self.outages, ""),
            ("queued", self.queued_in_outages, "  for offline subscribers when an outage began"),
        ];
        for (name, count, note) in always.iter().chain(if_any.iter().filter(|row| row.1 > 0)) {
            writeln!(out, "{name:<16} {count:>10}{note}")?;
        }
        writeln!(out, "longest pause    {:>10.2} s", self.longest_pause_seconds)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.sent > 0 {
            self.write_counts(out)?;
        }
        let (qos, reasons) = (self.qos, self.reasons.join("; "));
        match self.verdict {
            Verdict::Passed => {
                let caveat = self
                    .caveat
                    .map(|why| format!(", but this run proved nothing about crashes: {why}"));
                writeln!(out, "PASSED: no violation of QoS {qos}{}", caveat.unwrap_or_default())
            }
            Verdict::Failed => writeln!(out, "FAILED: the broker violated QoS {qos}: {reasons}"),
            Verdict::Inconclusive => {
                writeln!(out, "INCONCLUSIVE: the broker could not be judged: {reasons}")
            }
        }
    }
}
