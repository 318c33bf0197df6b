//! Coordinates the worker threads through the phases of a benchmark: connect, warm up, measure,
//! drain (wait for outstanding messages), stop.

use std::io::{self, IsTerminal, Write as _};
use std::thread;
use std::time::Duration;

use super::args::Pattern;
use super::process::WatchedProcess;
use super::publisher::SEND_GRACE_NS;
use super::run_state::{RunState, SECOND_NS};
use super::tally::{Latencies, Tally, Timeline};
use super::worker::LoadWorker;

const CLEAR_LINE: &str = "\r\x1b[2K";
/// How often to sample the CPU time and memory of the watched processes.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// How often to check whether connecting or draining has finished.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The delay before the warm-up. It exceeds the workers' poll timeout, so that all threads start at
/// the same time.
const START_DELAY_NS: u64 = 50_000_000;
/// Connecting fails if no client has made progress for this long.
const CONNECT_TIMEOUT_NS: u64 = 15_000_000_000;

/// The raw results of a benchmark.
#[derive(Debug)]
pub(super) struct RawResults {
    pub(super) total: Tally,
    pub(super) latencies: Latencies,
    pub(super) processes: Vec<WatchedProcess>,
    pub(super) connect_secs: f64,
    pub(super) drain_secs: f64,
}

/// Starts the threads, and waits for the end of the benchmark.
pub(super) fn run(run: &RunState) -> Result<RawResults, String> {
    let own_pid = std::process::id();
    let pids = run.plan.args.pids.iter().copied().chain([own_pid]);
    let mut processes = pids.map(WatchedProcess::new).collect::<Result<Vec<_>, _>>()?;
    thread::scope(|scope| {
        let threads: Vec<_> = (0..u32::from(run.plan.args.threads))
            .map(|index| scope.spawn(move || run_worker(run, index)))
            .collect();
        let phases = run_phases(run, &mut processes);
        run.stop();
        let mut latencies = Latencies::new();
        for thread in threads {
            latencies.add(&thread.join().map_err(|_| "a worker thread panicked".to_owned())?);
        }
        let (connect_secs, drain_secs) = phases?;
        let total = run.sum();
        Ok(RawResults { total, latencies, processes, connect_secs, drain_secs })
    })
}

fn run_worker(run: &RunState, index: u32) -> Latencies {
    match LoadWorker::new(run, index, &[]) {
        Ok(worker) => worker.run(),
        Err(error) => {
            run.report_error(|| format!("event loop: {error}"));
            run.stop();
            Latencies::new()
        }
    }
}

/// Returns the durations of connecting and draining, in seconds.
fn run_phases(run: &RunState, processes: &mut [WatchedProcess]) -> Result<(f64, f64), String> {
    let args = &run.plan.args;
    let mut status = StatusLine::new(args.json);
    let connect_ns = wait_for_connections(run, &mut status)?;
    if args.pattern == Pattern::Idle {
        // Give the broker a second to process the last connections, except with `--warm 0`.
        thread::sleep(Duration::from_secs(args.warm.min(1)));
    }
    let start_ns = run.now_ns() + START_DELAY_NS;
    // The measurement window follows the warm-up.
    let window_from_ns = start_ns + args.warm * SECOND_NS;
    let window_to_ns = window_from_ns + args.secs * SECOND_NS;
    let timeline = Timeline { start_ns, window_from_ns, window_to_ns };
    run.timeline.set(timeline).map_err(|_| "the run was started twice")?;
    monitor_until(run, processes, &mut status, window_from_ns, "warming up");
    for process in &mut *processes {
        process.window_start = process.sample();
        process.window_end = process.window_start;
    }
    monitor_until(run, processes, &mut status, window_to_ns, "measuring");
    for process in &mut *processes {
        process.window_end = process.sample();
    }
    let drain_ns = drain(run, &mut status, window_to_ns);
    Ok((connect_ns as f64 / 1e9, drain_ns as f64 / 1e9))
}

/// Shows the progress in one line of the terminal.
struct StatusLine {
    terminal: Option<io::Stderr>,
    next_update_ns: u64,
}

impl StatusLine {
    fn new(quiet: bool) -> Self {
        let terminal = Some(io::stderr()).filter(|stderr| !quiet && stderr.is_terminal());
        Self { terminal, next_update_ns: 0 }
    }

    fn show(&mut self, now_ns: u64, text: impl FnOnce() -> String) {
        let Some(terminal) = &mut self.terminal else { return };
        if now_ns >= self.next_update_ns {
            self.next_update_ns = now_ns + SECOND_NS / 10;
            write!(terminal, "{CLEAR_LINE}{}", text()).ok();
        }
    }
}

impl Drop for StatusLine {
    fn drop(&mut self) {
        if let Some(terminal) = &mut self.terminal {
            write!(terminal, "{CLEAR_LINE}").ok();
        }
    }
}

/// Waits until all clients have connected. With the `idle` pattern, some of them may fail. Returns
/// the elapsed time in nanoseconds.
fn wait_for_connections(run: &RunState, status: &mut StatusLine) -> Result<u64, String> {
    let total = run.plan.connections();
    let start_ns = run.now_ns();
    let mut last_done = 0;
    let mut last_progress_ns = start_ns;
    loop {
        let now_ns = run.now_ns();
        let sum = run.sum();
        let done = sum.ready + sum.failed;
        if sum.failed > 0 && run.plan.args.pattern != Pattern::Idle {
            let error = run.first_error().unwrap_or_default();
            return Err(format!("{} of {total} connections failed: {error}", sum.failed));
        }
        if run.stopped() {
            return Err(run.first_error().unwrap_or_default());
        }
        if done >= total {
            if sum.ready == 0 && total > 0 {
                let error = run.first_error().unwrap_or_default();
                return Err(format!("all {total} connections failed: {error}"));
            }
            return Ok(now_ns - start_ns);
        }
        if done > last_done {
            (last_done, last_progress_ns) = (done, now_ns);
        } else if now_ns - last_progress_ns > CONNECT_TIMEOUT_NS {
            return Err(format!("timeout: only {done} of {total} clients are connected"));
        }
        status.show(now_ns, || format!("connecting: {done} of {total}"));
        thread::sleep(POLL_INTERVAL);
    }
}

/// Waits until `until_ns`. Meanwhile, samples the processes and updates the status line.
fn monitor_until(
    run: &RunState,
    processes: &mut [WatchedProcess],
    status: &mut StatusLine,
    until_ns: u64,
    phase: &'static str,
) {
    let mut before = run.sum();
    let mut before_ns = run.now_ns();
    loop {
        let now_ns = run.now_ns();
        if now_ns >= until_ns {
            return;
        }
        let left = Duration::from_nanos(until_ns - now_ns);
        thread::sleep(left.min(SAMPLE_INTERVAL));
        for process in &mut *processes {
            process.sample();
        }
        let sum = run.sum();
        let now_ns = run.now_ns();
        let elapsed_secs = (now_ns - before_ns) as f64 / 1e9;
        // The last interval can be too short for a meaningful rate.
        if elapsed_secs > 0.9 * SAMPLE_INTERVAL.as_secs_f64() {
            let rate = |now: u64, previous: u64| ((now - previous) as f64 / elapsed_secs).round();
            status.show(now_ns, || {
                let sent = rate(sum.sent, before.sent);
                let received = rate(sum.received, before.received);
                let outstanding = expected_messages(run, &sum).saturating_sub(sum.received);
                format!("{phase}: sent {sent}/s, received {received}/s, outstanding {outstanding}")
            });
            (before, before_ns) = (sum, now_ns);
        }
    }
}

/// The number of messages that subscribers should have received.
pub(super) fn expected_messages(run: &RunState, sum: &Tally) -> u64 {
    sum.sent.saturating_sub(sum.refused) * run.plan.subscribers_per_message()
}

/// Waits for outstanding messages and acknowledgements. Returns the elapsed time in nanoseconds.
fn drain(run: &RunState, status: &mut StatusLine, window_to_ns: u64) -> u64 {
    let deadline_ns = window_to_ns + run.plan.args.drain * SECOND_NS;
    // Messages that were due just before the end of the measurement may be sent slightly after it,
    // so do not finish at once.
    let earliest_ns = window_to_ns + SEND_GRACE_NS;
    loop {
        let now_ns = run.now_ns();
        let sum = run.sum();
        let messages = expected_messages(run, &sum).saturating_sub(sum.received);
        let acks = if run.plan.args.qos > 0 {
            sum.sent.saturating_sub(sum.acked + sum.refused)
        } else {
            0
        };
        let all_disconnected = run.plan.connections() > 0 && sum.closed >= sum.ready;
        let done = all_disconnected || (messages == 0 && acks == 0);
        let may_still_send = run.plan.subscribers_per_message() > 0 && now_ns < earliest_ns;
        if (done && !may_still_send) || now_ns >= deadline_ns {
            return now_ns.saturating_sub(window_to_ns);
        }
        status.show(now_ns, || {
            format!("waiting for {messages} messages and {acks} acknowledgements")
        });
        thread::sleep(POLL_INTERVAL);
    }
}
