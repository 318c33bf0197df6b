//! A problem, in the form in which nodes exchange and store it.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use serde::{Deserialize, Serialize};
use sluice_telemetry::problems::{Finding, ProblemKind, Severity};

/// How many of the affected clients a problem names.
pub(super) const MAX_CLIENTS: usize = 10;
pub(super) const MAX_NAME_BYTES: usize = 256;
const MAX_TEXT_BYTES: usize = 2048;

/// See [`Finding`] for the fields that both have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// `kind`, or `kind:subject`.
    pub id: String,
    /// Text, because a node of a later release can report further kinds.
    pub kind: String,
    pub subject: String,
    #[serde(with = "SeverityName")]
    pub severity: Severity,
    /// In milliseconds since the Unix epoch.
    pub since: u64,
    pub summary: String,
    pub affected: String,
    pub advice: String,
    pub clients: Vec<String>,
    /// Empty if the problem does not belong to particular nodes.
    pub nodes: Vec<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Severity", rename_all = "lowercase")]
pub(super) enum SeverityName {
    Warning,
    Critical,
}

impl Problem {
    pub(super) fn new(finding: Finding, node: Option<&str>, since: u64) -> Self {
        let kind = finding.kind.text().to_owned();
        let subject = shortened(finding.subject, MAX_NAME_BYTES);
        let clients = finding.clients.into_iter().take(MAX_CLIENTS);
        Self {
            id: if subject.is_empty() { kind.clone() } else { format!("{kind}:{subject}") },
            kind,
            subject,
            severity: finding.severity,
            since,
            summary: shortened(finding.summary, MAX_TEXT_BYTES),
            affected: shortened(finding.affected, MAX_TEXT_BYTES),
            advice: shortened(finding.advice, MAX_TEXT_BYTES),
            clients: clients.map(|client| shortened(client, MAX_NAME_BYTES)).collect(),
            nodes: node.map(str::to_owned).into_iter().collect(),
        }
    }

    pub fn known_kind(&self) -> Option<ProblemKind> {
        kind_named(&self.kind)
    }
}

pub(super) fn kind_named(name: &str) -> Option<ProblemKind> {
    ProblemKind::ALL.into_iter().find(|kind| kind.text() == name)
}

pub(super) fn shortened(text: String, max_bytes: usize) -> String {
    match text.len() > max_bytes {
        true => format!("{}…", &text[..text.floor_char_boundary(max_bytes)]),
        false => text,
    }
}

/// Combines the problems with the same ID. The texts come from the node where it is worst.
pub(super) fn merge(mut reported: Vec<Problem>) -> Vec<Problem> {
    reported.sort_by(|a, b| (b.severity, &a.nodes).cmp(&(a.severity, &b.nodes)));
    let mut merged: BTreeMap<String, (Problem, bool)> = BTreeMap::new();
    for problem in reported {
        match merged.entry(problem.id.clone()) {
            Entry::Vacant(entry) => {
                entry.insert((problem, false));
            }
            Entry::Occupied(entry) => {
                let (first, nodes_differ) = entry.into_mut();
                *nodes_differ |= first.summary != problem.summary && first.nodes != problem.nodes;
                add_missing(&mut first.nodes, problem.nodes);
                add_missing(&mut first.clients, problem.clients);
                first.clients.truncate(MAX_CLIENTS);
            }
        }
    }
    let finish = |(mut problem, nodes_differ): (Problem, bool)| {
        if nodes_differ && let Some(node) = problem.nodes.first() {
            problem.summary = format!("{} (on node {node})", problem.summary);
        }
        problem
    };
    merged.into_values().map(finish).collect()
}

fn add_missing(list: &mut Vec<String>, more: Vec<String>) {
    for name in more {
        if !list.contains(&name) {
            list.push(name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_findings_of_several_nodes_are_one_problem() {
        let on = |node: &str, summary: &str, is_critical| {
            let finding = Finding::new(ProblemKind::Memory, summary, "", "");
            let clients = vec!["both".to_owned(), format!("of {node}")];
            Problem::new(finding.critical_if(is_critical).with_clients(clients), Some(node), 1)
        };
        let (a, b) = (on("a", "high", false), on("b", "full", true));
        let merged = merge(vec![a.clone(), b.clone()]);
        assert_eq!(merged, merge(vec![b, a]));
        let [problem] = &merged[..] else { panic!("{merged:?}") };
        assert_eq!((problem.severity, &*problem.summary), (Severity::Critical, "full (on node b)"));
        assert_eq!(problem.nodes, ["b", "a"]);
        assert_eq!(problem.clients, ["both", "of b", "of a"]);
    }
}
