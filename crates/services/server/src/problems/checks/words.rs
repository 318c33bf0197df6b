//! Numbers and names in the texts of findings.

use std::collections::BTreeSet;

use crate::problems::problem::MAX_CLIENTS;

/// For example "1 client" or "2 clients".
pub(super) fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// The history keeps a problem's last texts, so these must still show how large it was.
pub(super) fn peak_note(now: u64, peak: u64) -> String {
    if peak > now { format!(" ({peak} at the peak)") } else { String::new() }
}

pub(super) fn megabytes(bytes: u64) -> String {
    format!("{} MB", bytes / 1_000_000)
}

/// The first few names in alphabetical order, so that a problem keeps naming the same clients.
#[derive(Clone, Default)]
pub(super) struct Examples(BTreeSet<String>);

impl Examples {
    pub(super) fn add(&mut self, name: &str) {
        let is_full = self.0.len() >= MAX_CLIENTS;
        if name.is_empty() || is_full && self.0.last().is_some_and(|last| last.as_str() < name) {
            return;
        }
        if self.0.insert(name.to_owned()) && is_full {
            self.0.pop_last();
        }
    }

    pub(super) fn of<'a>(names: impl Iterator<Item = &'a str>) -> Vec<String> {
        let mut examples = Self::default();
        names.for_each(|name| examples.add(name));
        examples.names()
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.0.iter().cloned().collect()
    }
}
