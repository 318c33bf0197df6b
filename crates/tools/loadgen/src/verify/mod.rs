//! `sluice verify`: checks that a broker keeps the promise of a QoS while its nodes fail.
//!
//! It drives one event loop of the load generator, reconnects its clients, and gives each pair of a
//! publisher and a subscriber an oracle. Only a broker that answers can be blamed for a missing
//! message, because one that is down may deliver the message when it is back.

mod absences;
mod args;
mod report;

use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use absences::Absences;
pub use args::VerifyArgs;
use report::Report;
use sluice_oracle::Counts;
use tokio::signal::unix::{SignalKind, signal};

use crate::pair::{Pair, SharedPair};
use crate::plan::LoadPlan;
use crate::run_state::{RunState, SECOND_NS};
use crate::sessions;
use crate::tally::Timeline;
use crate::worker::LoadWorker;

/// The interval at which clients reconnect, and at which a phase can end.
const STEP_NS: u64 = SECOND_NS / 10;
/// The oracles remember each unknown message, so publishing ends early at this number.
const MAX_UNKNOWN: u64 = 1_000_000;
/// A duplicate can follow the last message, so each client then waits for this many more answers.
const FINAL_ROUNDS: u32 = 5;

/// Runs the check, and prints its progress and its results.
pub fn verify(args: &VerifyArgs) -> ExitCode {
    let report = check(args).unwrap_or_else(|error| Report::not_started(args.qos, error));
    // If the output is closed, the exit code has to be enough.
    crate::print(&report, args.json).ok();
    report.exit_code()
}

fn check(args: &VerifyArgs) -> Result<Report, String> {
    let run = RunState::new(LoadPlan::new(args.load(), crate::run_tag())?);
    let pairs: Vec<_> = (0..args.clients).map(|_| SharedPair::default()).collect();
    let mut check = Check::new(args, &run, &pairs).map_err(|error| error.to_string())?;
    let report = check.run();
    check.worker.disconnect_all();
    if check.worker.tally().ready > 0 {
        sessions::remove(&run.plan);
    }
    report
}

struct Check<'a> {
    args: &'a VerifyArgs,
    run: &'a RunState,
    worker: LoadWorker<'a>,
    pairs: &'a [SharedPair],
    absences: Absences<'a>,
    /// Set by Ctrl-C, which ends the current phase.
    interrupted: Arc<AtomicBool>,
    start_ns: u64,
    next_progress_ns: u64,
}

impl<'a> Check<'a> {
    fn new(args: &'a VerifyArgs, run: &'a RunState, pairs: &'a [SharedPair]) -> io::Result<Self> {
        let absences = Absences::new(args, run, pairs);
        let (worker, interrupted) = (LoadWorker::new(run, 0, pairs)?, catch_interrupts()?);
        Ok(Self {
            args,
            run,
            worker,
            pairs,
            absences,
            interrupted,
            start_ns: 0,
            next_progress_ns: 0,
        })
    }

    fn run(&mut self) -> Result<Report, String> {
        self.connect()?;
        let published = self.publish();
        self.worker.stop_publishing();
        let end_ns = self.run.now_ns();
        self.absences.end(&mut self.worker).map_err(event_loop_error)?;
        let drained = self.drain(end_ns);
        let mut report = Report::new(self.args, self.pairs, self.worker.tally(), drained);
        report.set_times(self.pairs, self.start_ns, end_ns);
        report.set_outages(self.args, self.absences.outages());
        Ok(report.judge(published.err()))
    }

    /// Any failure ends the check, because it is more likely a wrong argument than an outage.
    fn connect(&mut self) -> Result<(), String> {
        while self.worker.tally().ready < self.run.plan.connections() {
            self.step(self.timeout_ns() / 3)?;
            if let Some(error) = self.run.first_error() {
                return Err(format!("a client could not connect and subscribe: {error}"));
            }
            if self.worker.tally().downgrade > 0 {
                return Err(format!("the broker does not grant QoS {}", self.args.qos));
            }
            if self.is_interrupted() {
                return Err("interrupted before all clients had connected".to_owned());
            }
        }
        Ok(())
    }

    fn publish(&mut self) -> Result<(), String> {
        let start_ns = self.run.now_ns();
        let window_to_ns = start_ns + u64::from(self.args.secs) * SECOND_NS;
        self.start_ns = start_ns;
        self.pairs.iter().for_each(|pair| pair.borrow_mut().progress_ns = start_ns);
        let timeline = Timeline { start_ns, window_from_ns: start_ns, window_to_ns };
        self.run.timeline.get_or_init(|| timeline);
        while self.run.now_ns() < window_to_ns && !self.is_interrupted() {
            if self.counts().unknown > MAX_UNKNOWN {
                return Err(format!("publishing ended early, at {MAX_UNKNOWN} unknown messages"));
            }
            self.step(self.timeout_ns() / 3)?;
            self.absences.step(&mut self.worker).map_err(event_loop_error)?;
            self.show_progress("publishing");
        }
        Ok(())
    }

    /// Waits until all messages have arrived, or the broker has had its chance to deliver them.
    fn drain(&mut self, end_ns: u64) -> Result<(), String> {
        let drain_ns = u64::from(self.args.drain) * SECOND_NS;
        let (mut connects, mut connected_ns) = (self.worker.tally().ready, end_ns);
        let (mut rounds, mut round_ns) = (0, end_ns);
        while !self.is_interrupted() {
            let heard_ns = self.step(STEP_NS)?;
            self.show_progress("waiting");
            let now_ns = self.run.now_ns();
            if self.worker.tally().ready > connects {
                (connects, connected_ns) = (self.worker.tally().ready, now_ns);
            }
            if connected_ns == now_ns || !self.is_complete() {
                (rounds, round_ns) = (0, now_ns);
            } else if heard_ns > round_ns {
                (rounds, round_ns) = (rounds + 1, now_ns);
            }
            let latest = |time: fn(&Pair) -> u64| {
                self.pairs.iter().map(|pair| time(&pair.borrow())).fold(end_ns, u64::max)
            };
            // The missing messages may be queued behind duplicates.
            let delivery_ns = latest(|pair| pair.delivery_ns);
            if rounds == FINAL_ROUNDS || heard_ns > delivery_ns.max(connected_ns) + drain_ns {
                return Ok(());
            }
            if now_ns > latest(|pair| pair.progress_ns) + 2 * drain_ns + self.timeout_ns() {
                return Err(if now_ns < delivery_ns + drain_ns {
                    "the broker was still repeating messages at the end (raise --drain)".to_owned()
                } else {
                    "the broker did not keep all clients connected at the end".to_owned()
                });
            }
        }
        Err("interrupted while waiting for the last messages".to_owned())
    }

    /// Whether all messages have arrived, and no publisher would resend a packet.
    fn is_complete(&self) -> bool {
        let (Counts { sent, ok, .. }, tally) = (self.counts(), self.worker.tally());
        ok == sent && (self.args.qos == 0 || tally.acked + tally.refused == sent)
    }

    /// Serves the clients for a moment. Returns the result of [`LoadWorker::keep_connected`].
    fn step(&mut self, ping_after_ns: u64) -> Result<u64, String> {
        let until_ns = self.run.now_ns() + STEP_NS;
        while self.run.now_ns() < until_ns {
            self.worker.turn().map_err(event_loop_error)?;
        }
        self.worker.keep_connected(ping_after_ns, self.timeout_ns()).map_err(event_loop_error)
    }

    /// Prints one line per second, so that the effect of each failure stays visible.
    fn show_progress(&mut self, phase: &str) {
        let elapsed_ns = self.run.now_ns() - self.start_ns;
        if elapsed_ns < self.next_progress_ns {
            return;
        }
        let seconds = elapsed_ns / SECOND_NS;
        self.next_progress_ns = (seconds + 1) * SECOND_NS;
        let Counts { sent, ok, lost, .. } = self.counts();
        let (connected, wanted) = self.worker.connected();
        let away = match 2 * self.pairs.len() - wanted {
            0 => String::new(),
            count => format!(", {count} kept offline"),
        };
        let error = self.run.take_error().map(|error| format!(" ({error})")).unwrap_or_default();
        let line = format!(
            "{seconds:>4} s {phase}: {sent} sent, {ok} ok, {lost} outstanding, \
             {connected} of {wanted} connected{away}{error}\n"
        );
        io::stderr().write_all(line.as_bytes()).ok();
    }

    fn counts(&self) -> Counts {
        self.pairs.iter().map(|pair| pair.borrow().oracle.counts()).sum()
    }

    fn timeout_ns(&self) -> u64 {
        u64::from(self.args.timeout) * SECOND_NS
    }

    fn is_interrupted(&self) -> bool {
        self.interrupted.swap(false, Ordering::Relaxed)
    }
}

fn event_loop_error(error: impl std::fmt::Display) -> String {
    format!("event loop: {error}")
}

/// Returns a flag that each SIGINT sets.
fn catch_interrupts() -> io::Result<Arc<AtomicBool>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut interrupts = runtime.block_on(async { signal(SignalKind::interrupt()) })?;
    let interrupted = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&interrupted);
    std::thread::Builder::new().name("signals".to_owned()).spawn(move || {
        while runtime.block_on(interrupts.recv()).is_some() {
            flag.store(true, Ordering::Relaxed);
        }
    })?;
    Ok(interrupted)
}
