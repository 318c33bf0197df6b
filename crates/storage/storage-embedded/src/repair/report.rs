//! What a repair has found, and what is lost.

use std::collections::BTreeSet;
use std::fmt;

use sluice_storage::{QueueKey, Table};
use sluice_storage_io::Space;

/// The line of a report under which its losses follow.
pub(super) const LOSSES_TITLE: &str = "Lost:";

/// The tables that decide who has access, and the consequences of losing some of their rows.
const ACCESS_RISKS: [(Table, &str); 5] = [
    (
        Table::Credentials,
        "a deleted credential, an old password or old topic rules may be valid again",
    ),
    (Table::Blocked, "a blocked client may no longer be blocked"),
    (
        Table::Settings,
        "the selection of authentication providers may be an earlier one or that of the \
         configuration, and a deleted administrator or an old password may be valid again",
    ),
    (Table::Subscriptions, "a removed subscription may receive messages again"),
    (Table::Integrations, "a deleted or disabled integration may send messages again"),
];

#[derive(Debug, Default)]
pub(crate) struct Report {
    /// Each entry names a file.
    pub(crate) damage: Vec<String>,
    /// Rows of these spaces may be lost. If the lost row was a change, an older version returns.
    pub(crate) incomplete: BTreeSet<Space>,
    /// The number of unreadable messages in each queue that has any.
    pub(crate) lost_messages: Vec<(QueueKey, u64)>,
    /// Messages in queues whose own record is lost.
    pub(crate) ownerless_messages: u64,
    /// The log has lost frames that no checkpoint covers, so their messages cannot be counted.
    pub(crate) has_lost_unrouted_messages: bool,
}

impl Report {
    fn losses(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (queue, count) in &self.lost_messages {
            let queue = queue.to_string();
            lines.push(format!("{count} message(s) in the queue of {}", queue.escape_debug()));
        }
        if self.ownerless_messages > 0 {
            let count = self.ownerless_messages;
            lines.push(format!("up to {count} message(s) in queues whose owner is unreadable"));
        }
        if self.has_lost_unrouted_messages {
            lines.push("any messages in the unreadable parts of the log".into());
        }
        let incomplete = self.incomplete.iter().filter_map(|space| contents(*space));
        lines.extend(incomplete.map(|contents| format!("possibly changes to {contents}")));
        lines
    }
}

/// Returns `None` for the spaces whose losses are counted per queue.
fn contents(space: Space) -> Option<&'static str> {
    Some(match space {
        Space::Entries | Space::Relocated => return None,
        Space::Meta => "the checkpoint (clients may receive old messages again)",
        Space::Queues => "queues (messages may be missing, or be delivered again)",
        Space::Table(Table::Sessions) => "sessions",
        Space::Table(Table::Subscriptions) => "subscriptions",
        Space::Table(Table::Retained) => "retained messages",
        Space::Table(Table::Credentials) => "credentials",
        Space::Table(Table::Blocked) => "blocked clients",
        Space::Table(Table::Settings) => "settings and administrators",
        Space::Table(Table::Integrations) => "integrations",
    })
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let losses = self.losses();
        if self.damage.is_empty() && losses.is_empty() {
            return writeln!(f, "The log and the state database are intact.");
        }
        section(f, "Damaged:", &self.damage)?;
        if losses.is_empty() {
            return writeln!(f, "Nothing is lost.");
        }
        section(f, LOSSES_TITLE, &losses)?;
        let risks =
            ACCESS_RISKS.iter().filter(|risk| self.incomplete.contains(&Space::Table(risk.0)));
        let risks: Vec<_> = risks.map(|risk| risk.1).collect();
        section(f, "ACCESS MAY BE WIDER THAN BEFORE. Check this before clients connect:", &risks)
    }
}

fn section(f: &mut fmt::Formatter<'_>, title: &str, lines: &[impl fmt::Display]) -> fmt::Result {
    if !lines.is_empty() {
        writeln!(f, "{title}")?;
    }
    lines.iter().try_for_each(|line| writeln!(f, "  {line}"))
}
