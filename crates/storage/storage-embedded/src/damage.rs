//! Keeps track of stored data that cannot be read. Such data is skipped, so that everything else is
//! delivered. Each case is logged once, and the node's health is degraded until the next start.

use std::collections::BTreeSet;

use parking_lot::Mutex;

/// Further cases of damage beyond this number are neither logged nor counted.
const RECORDS_MAX: usize = 1000;

#[derive(Debug, Default)]
pub(super) struct Damage {
    records: Mutex<BTreeSet<String>>,
}

impl Damage {
    /// Records and logs one case of damage. `description` names the file or the queue.
    pub(super) fn report(&self, description: &str) {
        let mut records = self.records.lock();
        if records.len() < RECORDS_MAX && records.insert(description.to_owned()) {
            tracing::error!(description, "skipping stored data that cannot be read");
        }
    }

    /// Returns `None` if no damage has been found.
    pub(super) fn summary(&self) -> Option<String> {
        let records = self.records.lock();
        let first = records.first()?;
        let count = records.len();
        Some(format!("skipped unreadable data in {count} place(s); for example: {first}"))
    }
}
