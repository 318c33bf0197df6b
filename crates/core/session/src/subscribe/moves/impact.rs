//! Who is affected by a change of the rewrite rules.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// With these limits, the answer of a node fits into one record.
const MAX_LISTED: usize = 200;
const MAX_TEXT_BYTES: usize = 256;

macro_rules! kinds {
    ($($kind:ident = $name:literal,)*) => {
        /// Everything that stores a topic or a filter. A list has this order, so that the Wills of
        /// a fleet cannot displace an integration.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub enum AffectedKind { $($kind,)* }

        impl AffectedKind {
            pub const ALL: &[Self] = &[$(Self::$kind,)*];

            /// The name in the REST API.
            pub fn name(self) -> &'static str {
                match self { $(Self::$kind => $name,)* }
            }
        }
    };
}

kinds! {
    HistoryExclusion = "HISTORY_EXCLUSION",
    Integration = "INTEGRATION",
    Stream = "STREAM",
    SenderRule = "SENDER_RULE",
    SchemaBinding = "SCHEMA_BINDING",
    AutoSubscription = "AUTO_SUBSCRIPTION",
    Provider = "PROVIDER",
    Group = "GROUP",
    Subscription = "SUBSCRIPTION",
    Publisher = "PUBLISHER",
    Credential = "CREDENTIAL",
    Will = "WILL",
    DelayedMessage = "DELAYED_MESSAGE",
    RetainedMessage = "RETAINED_MESSAGE",
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Affected {
    pub kind: AffectedKind,
    /// A client ID, or another name.
    pub name: String,
    pub filter: String,
    /// The new filter, or why there is none.
    pub outcome: String,
}

/// Counts all entries, and keeps the first ones.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct AffectedList {
    pub total: u64,
    pub first: Vec<Affected>,
}

impl AffectedList {
    pub(crate) fn push(&mut self, kind: AffectedKind, name: &str, filter: &str, outcome: &str) {
        self.total += 1;
        if self.first.len() < MAX_LISTED {
            let [name, filter, outcome] = [name, filter, outcome].map(shortened);
            self.first.push(Affected { kind, name, filter, outcome });
        }
    }

    /// The clients with a Will or a delayed message, unless the list may lack one or shorten its ID.
    pub(crate) fn holders(&self) -> Option<BTreeSet<String>> {
        let kinds = [AffectedKind::Will, AffectedKind::DelayedMessage];
        let entries = self.first.iter().filter(|it| kinds.contains(&it.kind));
        let names = entries.map(|it| (it.name.len() <= MAX_TEXT_BYTES).then(|| it.name.clone()));
        let last = self.first.get(MAX_LISTED - 1);
        last.is_none_or(|it| it.kind > AffectedKind::DelayedMessage).then(|| names.collect())?
    }

    pub(crate) fn append(&mut self, other: Self) {
        self.total += other.total;
        self.first.extend(other.first);
        self.first.sort_by_key(|entry| entry.kind);
        self.first.truncate(MAX_LISTED);
    }

    /// Adds what only a later visit of the same sessions has found. Entries that are not listed
    /// cannot be compared, so the total is then a lower bound.
    pub(crate) fn merge(&mut self, mut later: Self) {
        later.first.retain(|new| {
            let key = (new.kind, &new.name, &new.filter);
            self.first.iter().all(|old| (old.kind, &old.name, &old.filter) != key)
        });
        let listed = (self.first.len() + later.first.len()) as u64;
        later.total = later.total.max(listed).saturating_sub(self.total);
        self.append(later);
    }
}

fn shortened(text: &str) -> String {
    match text.char_indices().find(|(offset, _)| *offset >= MAX_TEXT_BYTES) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Impact {
    pub(crate) moved: AffectedList,
    pub(crate) staying: AffectedList,
    /// The shared groups whose members move, each with one of the groups that they join.
    pub(crate) groups: BTreeMap<String, String>,
}

impl Impact {
    pub(crate) fn append(&mut self, other: Self) {
        self.moved.append(other.moved);
        self.staying.append(other.staying);
        self.groups.extend(other.groups);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_visit_adds_only_new_entries() {
        let [mut list, later] = [["a", "b"], ["b", "c"]].map(|names| {
            let mut list = AffectedList::default();
            for name in names {
                list.push(AffectedKind::Subscription, name, "old/#", "denied");
            }
            list
        });
        list.merge(later);
        assert_eq!(Vec::from_iter(list.first.iter().map(|it| it.name.as_str())), ["a", "b", "c"]);
        assert_eq!(list.total, 3);
    }
}
