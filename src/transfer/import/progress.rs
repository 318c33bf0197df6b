//! Shows the progress of a large import on standard error.

use std::io::{self, Write};

/// Smaller steps of an import are quick, and show nothing.
const MIN_ITEMS: usize = 1000;

/// Prints a line for each tenth of one step.
pub(super) struct Progress {
    step: &'static str,
    total: usize,
    done: usize,
}

impl Progress {
    pub(super) fn new(step: &'static str, total: usize) -> Self {
        Self { step, total, done: 0 }
    }

    pub(super) fn advance(&mut self, items: usize) {
        let before = self.done;
        self.done += items;
        let Self { step, total, done } = *self;
        if total >= MIN_ITEMS && done * 10 / total > before * 10 / total {
            // The import does not depend on its output.
            writeln!(io::stderr(), "{step}: {done} of {total}").ok();
        }
    }
}
