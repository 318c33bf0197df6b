//! What the repair of a cluster has saved, and what it could not.

use std::fmt;

use sluice_cluster_queues::Findings;
use sluice_storage_cluster::kafka::Skipped;

const ACCESS_WARNING: &str = "\
ACCESS MAY BE WIDER THAN BEFORE: a skipped record may have blocked a client, deleted a credential,
an API key or an administrator, changed a password or enabled an authentication provider. Check
these before clients can connect. Sessions and subscriptions may be missing or outdated too.";

#[derive(Default)]
pub(super) struct Report {
    pub skipped: Skipped,
    pub may_lack_rows: bool,
    pub queues: Findings,
    pub sessions: usize,
    pub messages: u64,
}

impl Report {
    /// A skipped record counts, because nobody knows what it contained.
    pub(super) fn has_losses(&self) -> bool {
        !self.skipped.is_empty()
            || self.may_lack_rows
            || !self.queues.without_checkpoint.is_empty()
            || !self.queues.without_payload.is_empty()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { skipped, may_lack_rows, queues, sessions, messages } = self;
        if skipped.is_empty() {
            writeln!(f, "No record was skipped.")?;
        }
        for ((topic, partition), ranges) in skipped {
            for (first, last) in ranges.iter().map(|range| (range.start, range.end - 1)) {
                writeln!(f, "Skipped {topic}, partition {partition}, offsets {first} to {last}.")?;
            }
        }
        for log in &queues.without_checkpoint {
            writeln!(f, "{log} has lost its checkpoint: messages may be missing or repeated.")?;
        }
        for (queue, count) in &queues.without_payload {
            writeln!(f, "{queue}: {count} message(s) are left out, as their payloads are gone.")?;
        }
        // With intact tables, these sessions have simply ended.
        for (queue, count) in queues.without_session.iter().filter(|_| *may_lack_rows) {
            writeln!(f, "{queue}: {count} message(s) are left out, as their session is gone.")?;
        }
        if queues.over_limit > 0 {
            writeln!(f, "Full queues had dropped {} uncounted message(s).", queues.over_limit)?;
        }
        if *may_lack_rows {
            writeln!(f, "{ACCESS_WARNING}")?;
        }
        writeln!(f, "Readable: {sessions} sessions with {messages} waiting messages.")
    }
}
