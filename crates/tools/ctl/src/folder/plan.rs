//! Compares a folder with a broker, and lists the changes that may be needed.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::broker::{Objects, Stored};
use super::files::{Entry, Folder, Mistakes};
use super::kinds::{KINDS, Kind, SCHEMAS, Save, TENANTS, hidden, insert};
use super::secrets::Reference;
use super::yaml::descendants;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Action {
    Delete,
    Update,
    Create,
}

/// A change to one object, or to one list of rules.
pub(super) struct Change<'a> {
    pub(super) kind: &'static Kind,
    pub(super) action: Action,
    pub(super) label: String,
    /// One entry for an object. For rules, one for each, unless only the broker has it.
    pub(super) entries: Vec<Option<&'a Entry>>,
    pub(super) stored: Option<&'a Stored>,
    /// What to save, with its secrets.
    pub(super) new: Value,
    /// What to compare. Both have null for a secret that only the broker can compare.
    pub(super) before: Value,
    pub(super) after: Value,
    /// Pointers to the values that come from references.
    pub(super) references: Vec<String>,
    /// The dry run sets the remaining fields.
    pub(super) changed_secrets: Vec<String>,
    pub(super) saved: Value,
    /// What the broker says about the waiting messages that an integration would lose.
    pub(super) discards: Option<String>,
}

impl<'a> Change<'a> {
    fn new(kind: &'static Kind, action: Action, label: String, stored: Option<&'a Stored>) -> Self {
        let before = stored.map(|stored| kind.comparable(&stored.value)).unwrap_or_default();
        let (entries, new, after, references, changed_secrets, saved, discards) =
            Default::default();
        Self {
            kind,
            action,
            label,
            entries,
            stored,
            new,
            before,
            after,
            references,
            changed_secrets,
            saved,
            discards,
        }
    }

    pub(super) fn save(&self, has_new_secrets: bool) -> Save<'_> {
        let old = self.stored.map(|stored| &stored.view);
        Save { kind: self.kind, new: &self.new, old, has_new_secrets }
    }

    pub(super) fn is_needed(&self) -> bool {
        self.before != self.after || !self.changed_secrets.is_empty()
    }

    /// Adds the place to a message of the broker, and removes the secrets from it.
    pub(super) fn describe(&self, message: &str) -> String {
        let number = message.strip_prefix("rule ").and_then(|rest| rest.split(':').next());
        let index = number.and_then(|number| number.parse::<usize>().ok()?.checked_sub(1));
        let entry = self.entries.get(index.unwrap_or(0)).copied().flatten();
        let place = entry.map(|entry| format!("{}: ", entry.place_for(message).describe()));
        let mut message = message.to_owned();
        for secret in self.references.iter().filter_map(|pointer| self.new.pointer(pointer)) {
            // A very short secret would match parts of words.
            let plain = secret.as_str().filter(|text| text.len() > 3);
            for text in [secret.to_string().as_str()].into_iter().chain(plain) {
                message = message.replace(text, "(secret)");
            }
        }
        format!("{}{}: {message}", place.unwrap_or_default(), self.label)
    }
}

#[derive(Default)]
pub(super) struct Plan<'a> {
    /// In the order in which to make them.
    pub(super) changes: Vec<Change<'a>>,
    /// By kind, the objects that only the broker has, and that `--prune` would delete.
    pub(super) kept: BTreeMap<&'static str, usize>,
    /// The variables that are not set, so that the broker keeps its values.
    pub(super) unset: BTreeSet<String>,
    /// The bindings to remove first, because a schema loses their type.
    pub(super) unbound: Vec<&'a Stored>,
}

impl<'a> Plan<'a> {
    pub(super) fn new(
        folder: &'a Folder,
        broker: &'a Objects,
        prunes: impl Fn(&Kind) -> bool,
        mistakes: &mut Mistakes,
    ) -> Self {
        let mut plan = Self::default();
        for kind in KINDS.iter().filter(|kind| folder.has(kind)) {
            let start = plan.changes.len();
            match kind.is_ordered() {
                true => {
                    plan.add_rules(kind, folder.of(kind.name), broker.of(kind.name), prunes(kind))
                }
                false => plan.add_objects(kind, folder, broker, prunes(kind), mistakes),
            }
            // A deletion or an update can free what a new object needs.
            plan.changes[start..].sort_by_key(|change| change.action);
        }
        // Other objects refer to these.
        let is_last = |it: &Change<'_>| {
            it.action == Action::Delete && [TENANTS, SCHEMAS].contains(&it.kind.name)
        };
        plan.changes.sort_by_key(is_last);
        plan
    }

    pub(super) fn of(&self, kind: &'static str) -> impl Iterator<Item = &Change<'a>> {
        self.changes.iter().filter(move |change| change.kind.name == kind)
    }

    fn add_objects(
        &mut self,
        kind: &'static Kind,
        folder: &'a Folder,
        broker: &'a Objects,
        prunes: bool,
        mistakes: &mut Mistakes,
    ) {
        let stored = broker.of(kind.name).iter().map(|stored| (kind.key_of(&stored.value), stored));
        let (mut unmentioned, mut entries) = (BTreeMap::from_iter(stored), BTreeMap::new());
        for entry in folder.of(kind.name) {
            if let Some(first) = entries.insert(kind.key_of(&entry.value), entry) {
                let (here, label) = (&entry.place, kind.label(&entry.value));
                let first = &first.place;
                mistakes.add_with(|| {
                    format!("{}: {label} is also at {}", here.describe(), first.describe())
                });
            }
        }
        for (key, entry) in entries {
            self.add_object(kind, entry, unmentioned.remove(&key), mistakes);
        }
        let tenants = managed_tenants(kind, folder);
        for stored in unmentioned.into_values() {
            let is_managed = broker.is_of_tenant()
                || (tenants.contains(&stored.value["tenant"].as_str())
                    && stored.view["selfService"] != true);
            if is_managed && prunes {
                let label = kind.label(&stored.value);
                self.changes.push(Change::new(kind, Action::Delete, label, Some(stored)));
            } else if is_managed {
                *self.kept.entry(kind.name).or_default() += 1;
            }
        }
    }

    fn add_object(
        &mut self,
        kind: &'static Kind,
        entry: &'a Entry,
        stored: Option<&'a Stored>,
        mistakes: &mut Mistakes,
    ) {
        let action = if stored.is_some() { Action::Update } else { Action::Create };
        let mut change = Change::new(kind, action, kind.label(&entry.value), stored);
        (change.entries, change.new) = (vec![Some(entry)], entry.value.clone());
        for (pointer, value) in descendants(&entry.value) {
            let Some(reference) = Reference::of(value) else { continue };
            let resolved =
                match (reference.read(entry.place.folder()), change.before.pointer(&pointer)) {
                    (Ok(Some(text)), _) => text.into(),
                    (Ok(None), Some(old)) => {
                        self.unset.insert(reference.name().to_owned());
                        old.clone()
                    }
                    (failed, _) => {
                        let unset = || format!("the variable {} is not set", reference.name());
                        let error = failed.err().unwrap_or_else(unset);
                        mistakes.add(
                            &entry.place.inner(&pointer),
                            format!("{}: {error}", change.label),
                        );
                        continue;
                    }
                };
            if let Some(value) = change.new.pointer_mut(&pointer) {
                *value = resolved;
            }
            change.references.push(pointer);
        }
        change.after = kind.comparable(&change.new);
        let mut has_secrets = false;
        for pointer in stored.into_iter().flat_map(|stored| hidden(&stored.view)) {
            if change.after.pointer(pointer).is_some_and(|secret| !secret.is_null()) {
                insert(&mut change.after, pointer, Value::Null);
                has_secrets = true;
            }
        }
        if change.is_needed() || has_secrets {
            self.changes.push(change);
        }
    }

    /// Without `prunes`, a rule that only the broker has stays behind its present predecessor.
    fn add_rules(
        &mut self,
        kind: &'static Kind,
        entries: &'a [Entry],
        old: &[Stored],
        prunes: bool,
    ) {
        // The same key can occur twice, so equal rules are paired first.
        let mut partners = vec![None; old.len()];
        let mut unpaired = BTreeSet::from_iter(0..entries.len());
        for is_exact in [true, false] {
            for (old, partner) in old.iter().zip(&mut partners).filter(|(_, it)| it.is_none()) {
                let fits = |index: &usize| match &entries[*index].value {
                    new if is_exact => *new == old.value,
                    new => kind.key_of(new) == kind.key_of(&old.value),
                };
                *partner = unpaired.iter().copied().find(fits).inspect(|index| {
                    unpaired.remove(index);
                });
            }
        }
        let mut list = Vec::from_iter(
            entries.iter().zip(0..).map(|(it, index)| (Some(index), &it.value, Some(it))),
        );
        let mut predecessor = None;
        for (old, partner) in old.iter().zip(partners) {
            if partner.is_some() {
                predecessor = partner;
            } else if !prunes {
                list.push((predecessor, &old.value, None));
                *self.kept.entry(kind.name).or_default() += 1;
            }
        }
        list.sort_by_key(|(position, ..)| *position);
        let mut change = Change::new(kind, Action::Update, format!("{} rules", kind.name), None);
        change.before = old.iter().map(|old| old.value.clone()).collect();
        change.new = list.iter().map(|(_, rule, _)| (*rule).clone()).collect();
        change.after = change.new.clone();
        change.entries = list.iter().map(|(.., entry)| *entry).collect();
        self.changes.extend(change.is_needed().then_some(change));
    }
}

/// The tenants whose objects the folder lists completely. `None` stands for the objects without a
/// tenant. One tenant's folder must not delete those of others.
fn managed_tenants<'a>(kind: &Kind, folder: &'a Folder) -> BTreeSet<Option<&'a str>> {
    let own = folder.of(kind.name).iter().map(|entry| entry.value["tenant"].as_str());
    let mut tenants = BTreeSet::from_iter(own);
    // A forgotten `tenant` must not turn a tenant's folder into the operator's.
    tenants.remove(&None);
    if tenants.is_empty() || folder.0.len() > 1 {
        tenants.insert(None);
    }
    tenants.extend(folder.of(TENANTS).iter().map(|entry| entry.value["name"].as_str()));
    tenants
}
