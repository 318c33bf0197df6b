//! Widens the denials that Sluice cannot apply exactly, so that they deny at least as much.

use std::collections::BTreeSet;

use sluice_security::{Action, Rule};

/// Replaces the first level that `usable` refuses, and those after it, with `#`. A `+` would not do,
/// because the value of a placeholder may contain slashes.
pub(crate) fn covering_filter(text: &str, usable: impl Fn(&str) -> Option<String>) -> String {
    let shortened = text.rmatch_indices('/').map(|(slash, _)| format!("{}/#", &text[..slash]));
    let mut candidates = std::iter::once(text.to_owned()).chain(shortened);
    candidates.find_map(|candidate| usable(&candidate)).unwrap_or_else(|| "#".into())
}

/// The first levels that start with `$`, of the topics that some rules allow. A leading wildcard does
/// not match these in Sluice. If it does in the other broker, a denial needs a copy for each.
#[derive(Default)]
pub(crate) struct DollarRoots(BTreeSet<String>);

impl DollarRoots {
    pub(crate) fn add(&mut self, allowed: &str) {
        let root = allowed.split('/').next().unwrap_or_default();
        if root.starts_with('$') && !root.contains("${") {
            self.0.insert(root.into());
        }
    }

    pub(crate) fn copies_of(&self, denied: &str) -> impl Iterator<Item = String> {
        let rest = if denied == "#" { Some("/#") } else { denied.strip_prefix('+') };
        self.0.iter().filter_map(move |root| Some(format!("{root}{}", rest?)))
    }

    /// Copies each denial that `matches_all` for the roots of the rules after it, and for these.
    pub(crate) fn extend_denials<T: Clone>(
        mut self,
        rules: Vec<(T, Rule)>,
        matches_all: impl Fn(&T, &Rule) -> bool,
    ) -> Vec<(T, Rule)> {
        let mut extended = Vec::new();
        for (context, rule) in rules.into_iter().rev() {
            if rule.action == Action::Allow {
                self.add(&rule.filter);
            } else if matches_all(&context, &rule) {
                let copy = |filter| (context.clone(), Rule { filter, ..rule.clone() });
                extended.extend(self.copies_of(&rule.filter).map(copy));
            }
            extended.push((context, rule));
        }
        extended.reverse();
        extended
    }
}
