//! Describes what an import has found.

use sluice_ctl::printable;
use sluice_migration::Import;
use sluice_security::CredentialValue;

use super::config_file::ConfigFile;

pub(super) struct Report<'a> {
    stops: Vec<String>,
    counts: Vec<String>,
    file: &'a ConfigFile,
    notes: Vec<String>,
    defaults: Vec<String>,
}

impl<'a> Report<'a> {
    pub(super) fn new(import: &Import, file: &'a ConfigFile) -> Self {
        let others = &import.other_credentials;
        let certificates = others
            .iter()
            .filter(|credential| matches!(credential.value, CredentialValue::Certificate(_)))
            .count();
        let subscriptions = import.sessions.iter().map(|session| session.subscriptions.len());
        let queued = import.sessions.iter().map(|session| session.queue.len());
        let queued = queued.chain(import.bridges.iter().map(|bridge| bridge.queue.len()));
        let counts = [
            ("users", import.credentials.len() + others.len() - certificates),
            ("certificate credentials", certificates),
            ("blocked clients", import.blocks.len()),
            ("persistent sessions", import.sessions.len()),
            ("subscriptions", subscriptions.sum()),
            ("queued messages", queued.sum()),
            ("retained messages", import.retained.len()),
            ("bridges", import.bridges.len()),
        ];
        let of_emqx = [
            ("message rules", import.rules.iter().map(|(_, list)| list.len()).sum()),
            ("integrations", import.integrations.len()),
        ];
        let counts = counts.into_iter().chain(of_emqx.into_iter().filter(|(_, count)| *count > 0));
        let counts = counts.map(|(name, count)| format!("{name}: {count}")).collect();
        let bullets = |lines: &[String]| lines.iter().map(|line| format!("* {line}")).collect();
        let (notes, defaults) = (bullets(&import.notes), bullets(&import.defaults));
        Self { stops: bullets(&import.stops), counts, file, notes, defaults }
    }

    /// The report for a dry run, or for an import that was rejected.
    pub(super) fn preview(&self) -> String {
        self.text("Would import", "Would add to")
    }

    /// The report for a successful import. `preexisting` names the credentials that Sluice has in
    /// addition to the imported ones.
    pub(super) fn result(&self, mut preexisting: Vec<String>) -> String {
        preexisting.sort();
        let heading = "These credentials are not from this import, and still work. Delete those \
                       that you have removed from the old broker";
        self.text("Imported", "Added to") + &section(heading, &preexisting)
    }

    fn text(&self, counts_heading: &str, file_heading: &str) -> String {
        let text = [
            section("Will stop working", &self.stops),
            section(counts_heading, &self.counts),
            section(
                &format!("{file_heading} {}", self.file.path.display()),
                &self.file.shown_lines(),
            ),
            section("Different in Sluice, or not imported", &self.notes),
            section("Different in Sluice by default", &self.defaults),
            section("Check these conflicts with your own settings", &self.file.conflicts),
        ];
        text.concat().trim_start().to_owned()
    }
}

/// Returns an empty line, the heading and the indented lines, or nothing if there are no lines.
/// The lines can contain text that clients have chosen, such as their IDs.
pub(super) fn section(heading: &str, lines: &[String]) -> String {
    if lines.is_empty() {
        String::new()
    } else {
        let lines: Vec<String> = lines.iter().map(|line| printable(line)).collect();
        format!("\n{heading}:\n  {}\n", lines.join("\n  "))
    }
}
