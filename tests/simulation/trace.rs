//! The events of a run. They are hashed, and printed if a single seed runs. After a failure, the
//! last ones are shown.

use std::collections::VecDeque;
use std::fmt::Display;

use parking_lot::Mutex;
use tokio::time::Instant;

const LAST_LINES: usize = 60;

pub(crate) struct Trace {
    start: Instant,
    print: bool,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    hash: u64,
    lines: u64,
    last: VecDeque<String>,
    violation: Option<String>,
}

impl Trace {
    pub(crate) fn new(print: bool) -> Self {
        Trace { start: Instant::now(), print, inner: Mutex::default() }
    }

    pub(crate) fn is_printed(&self) -> bool {
        self.print
    }

    /// Simulated time since the start.
    pub(crate) fn now_ms(&self) -> u64 {
        self.start.elapsed().as_millis() as u64
    }

    pub(crate) fn note(&self, actor: &str, message: impl Display) {
        let line = format!("{:>9.3} {actor:<5} {message}", self.start.elapsed().as_secs_f64());
        if self.print {
            eprintln!("{line}");
        }
        let mut inner = self.inner.lock();
        // FNV-1a over all lines.
        let hash = line.bytes().fold(inner.hash ^ 0xCBF2_9CE4_8422_2325, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01B3)
        });
        inner.hash = hash;
        inner.lines += 1;
        if inner.last.len() == LAST_LINES {
            inner.last.pop_front();
        }
        inner.last.push_back(line);
    }

    /// Reports a failed check. The first failure ends the run.
    pub(crate) fn report_violation(&self, actor: &str, message: impl Display) {
        let message = message.to_string();
        self.note(actor, format_args!("VIOLATION: {message}"));
        let mut inner = self.inner.lock();
        if inner.violation.is_none() {
            let lines: Vec<&str> = inner.last.iter().map(String::as_str).collect();
            let text = format!("{actor}: {message}\nlast events:\n{}", lines.join("\n"));
            inner.violation = Some(text);
        }
    }

    pub(crate) fn violation(&self) -> Option<String> {
        self.inner.lock().violation.clone()
    }

    /// The number of events and their hash. Identical runs have the same fingerprint.
    pub(crate) fn fingerprint(&self) -> (u64, u64) {
        let inner = self.inner.lock();
        (inner.lines, inner.hash)
    }
}
