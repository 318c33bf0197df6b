//! `sluice bench`: a load generator for any MQTT broker. Linux only (epoll, /proc). The module
//! `verify` builds `sluice verify` on it.
//!
//! It has its own event loops, and must be started outside a Tokio runtime. It uses no MQTT code
//! of the broker, and encodes and decodes MQTT with `mqttbytes` and its own `packet` module. If
//! it used Sluice's codec, a bug in that codec would affect both sides and go unnoticed.
//!
//! In a benchmark run, all clients first connect and subscribe. Then the publishers send messages
//! during a warm-up and a measurement window, after which the subscribers receive the remaining
//! messages (the drain phase). Each payload identifies its publisher, sequence number and send
//! time, so subscribers can find lost, duplicate and reordered messages, and measure latencies.
//! Throughput covers only the measurement window. Latencies include all messages that were *sent*
//! during it. With `--rate`, the send time is the scheduled time, so latencies also include any
//! delay in sending.

mod args;
mod churn;
mod conn;
mod coordinator;
mod handshake;
mod packet;
mod pair;
mod plan;
mod poller;
mod process;
mod publisher;
mod report;
mod run_state;
mod schedule;
mod session_tickets;
mod sessions;
mod subscriber;
mod tally;
mod target;
mod transport;
mod verify;
mod wire;
mod worker;

#[cfg(test)]
mod end_to_end;

use std::fmt::Display;
use std::io::{self, Write};
use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

pub use args::{BenchArgs, Pattern};
pub use verify::{VerifyArgs, verify};

/// The benchmark could not run. With `--strict`, code 1 means that it ran and found errors.
const EXIT_RUN_FAILED: u8 = 2;

/// Runs the load generator, and prints the results.
pub fn run(args: BenchArgs) -> ExitCode {
    match run_and_print(args) {
        Ok(code) => code,
        Err(error) => {
            writeln!(io::stderr(), "sluice bench: {error}").ok();
            ExitCode::from(EXIT_RUN_FAILED)
        }
    }
}

fn run_and_print(args: BenchArgs) -> Result<ExitCode, String> {
    let json = args.json;
    let strict = args.strict;
    let report = run_once(args)?;
    print(&report, json)?;
    Ok(if strict && !report.error_free() { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

fn print(report: &(impl serde::Serialize + Display), json: bool) -> Result<(), String> {
    let text = if json {
        serde_json::to_string(report).map_err(|error| error.to_string())? + "\n"
    } else {
        report.to_string()
    };
    io::stdout().write_all(text.as_bytes()).map_err(|error| error.to_string())
}

fn run_tag() -> u32 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    // The process ID distinguishes runs that start in the same millisecond.
    (since_epoch.as_millis() as u32) ^ std::process::id().rotate_left(16)
}

fn run_once(args: BenchArgs) -> Result<report::LoadReport, String> {
    let run = run_state::RunState::new(plan::LoadPlan::new(args, run_tag())?);
    let results = coordinator::run(&run);
    sessions::remove(&run.plan);
    Ok(report::LoadReport::new(&run, &results?))
}
