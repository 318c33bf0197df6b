//! Checks all changes before the first is made: each in the broker's dry run, and the references
//! between objects here.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::broker::{DRY_RUN, Objects, Stored};
use super::files::{Folder, Mistakes};
use super::kinds::{BINDINGS, CREDENTIALS, SCHEMAS, TENANTS};
use super::plan::{Action, Change, Plan};
use crate::client::Client;
use crate::error::CtlError;
use crate::output::{Output, text};

/// The limits of one request.
const STEPS: usize = 200;
const STEPS_BYTES: usize = 900 << 10;

/// The fields in which two credentials for the same client agree.
const CLIENT_FIELDS: [&str; 7] =
    ["tenant", "realm", "clientId", "userName", "algorithm", "certCnPattern", "certCnIsRegex"];

/// Also removes the changes that turn out to be unnecessary.
pub(super) fn dry_run(
    client: &mut Client,
    plan: &mut Plan<'_>,
    mistakes: &mut Mistakes,
    output: &Output,
) -> Result<(), CtlError> {
    // The integrations are checked against each other, so they need a request of their own.
    for changes in plan.changes.chunk_by_mut(|a, b| a.kind.name == b.kind.name) {
        let (total, mut batch, mut bytes) = (changes.len(), Vec::new(), 0);
        for (done, change) in changes.iter_mut().enumerate() {
            let step = match step(change) {
                Ok(step) => step,
                Err(error) => {
                    mistakes.add_with(|| change.describe(&error));
                    continue;
                }
            };
            let size = step.to_string().len();
            if batch.len() == STEPS || bytes + size > STEPS_BYTES {
                output.progress(&format!("checked {done} of {total} {}", change.kind.name));
                send(client, std::mem::take(&mut batch), mistakes)?;
                bytes = 0;
            }
            bytes += size;
            batch.push((change, step));
        }
        send(client, batch, mistakes)?;
    }
    output.progress("");
    plan.changes.retain(Change::is_needed);
    Ok(())
}

fn step(change: &Change<'_>) -> Result<Value, String> {
    let kind = change.kind;
    let step = match change.stored.filter(|_| change.action == Action::Delete) {
        Some(Stored { view, .. }) => {
            json!({ "kind": kind.name, "delete": view.get("id").unwrap_or(&view[kind.key[0]]) })
        }
        None => json!({ "kind": kind.name, "save": (kind.body)(&change.save(true))? }),
    };
    if step.to_string().len() > STEPS_BYTES { Err("it is too large".into()) } else { Ok(step) }
}

fn send(
    client: &mut Client,
    batch: Vec<(&mut Change<'_>, Value)>,
    mistakes: &mut Mistakes,
) -> Result<(), CtlError> {
    let steps = Vec::from_iter(batch.iter().map(|(_, step)| step));
    let results = client.post(DRY_RUN, &json!({ "steps": steps }))?;
    for (index, (change, mut step)) in batch.into_iter().enumerate() {
        let result = &results[index];
        if let Some(error) = result["error"].as_str() {
            mistakes.add_with(|| change.describe(error));
        }
        let secrets = result["changedSecrets"].as_array().into_iter().flatten();
        change.changed_secrets = secrets.map(text).collect();
        change.saved = result["saved"].clone();
        change.discards = result["discards"].as_str().map(str::to_owned);
        // The broker may add settings, which must not count as a difference each time.
        if let Some(saved) = change.saved.as_object() {
            saved.iter().for_each(|(key, value)| step["save"][key] = value.clone());
            change.after = Stored::new(change.kind, step["save"].take()).value;
        }
    }
    Ok(())
}

/// The name of the object that the change deletes or replaces.
fn old_name<'a>(change: &Change<'a>, field: &str) -> Option<&'a str> {
    change.stored?.value[field].as_str()
}

pub(super) fn check_tenants(
    folder: &Folder,
    broker: &Objects,
    plan: &Plan<'_>,
    mistakes: &mut Mistakes,
) {
    let old = broker.of(TENANTS).iter().map(|stored| &stored.value);
    let all = old.chain(folder.of(TENANTS).iter().map(|entry| &entry.value));
    let existing = BTreeSet::from_iter(all.filter_map(|tenant| tenant["name"].as_str()));
    for change in plan.of(CREDENTIALS).filter(|_| !broker.is_of_tenant()) {
        if change.new["tenant"].as_str().is_some_and(|tenant| !existing.contains(tenant)) {
            mistakes.add_with(|| change.describe("this tenant does not exist"));
        }
    }
    let deletions = plan.of(TENANTS).filter(|change| change.action == Action::Delete);
    let deleted = BTreeSet::from_iter(deletions.map(|change| old_name(change, "name")));
    for entry in folder.of(CREDENTIALS) {
        if deleted.contains(&entry.value["tenant"].as_str()) {
            let error = "--prune would delete this tenant, because `tenants` does not list it";
            mistakes.add(&entry.place.inner("/tenant"), error);
        }
    }
}

/// Follows the changes in their order, because the broker refuses a conflict at any step.
pub(super) fn check_clients(broker: &Objects, plan: &Plan<'_>, mistakes: &mut Mistakes) {
    let client_of = |it: &Value| CLIENT_FIELDS.map(|field| it[field].to_string());
    let old = broker.of(CREDENTIALS).iter().map(|stored| &stored.value);
    let mut holders = BTreeMap::from_iter(old.map(|it| (client_of(it), &it["name"])));
    for change in plan.of(CREDENTIALS) {
        if let Some(stored) = change.stored {
            holders.remove(&client_of(&stored.value));
        }
        if change.action != Action::Delete
            && let Some(other) = holders.insert(client_of(&change.new), &change.new["name"])
        {
            let error = format!("the credential {} is for the same client", text(other));
            mistakes.add_with(|| change.describe(&error));
        }
    }
}

pub(super) fn check_bindings<'a>(
    broker: &'a Objects,
    plan: &mut Plan<'a>,
    mistakes: &mut Mistakes,
) {
    let old = broker.of(SCHEMAS).iter().map(|stored| &stored.view);
    let mut types = BTreeMap::from_iter(old.map(|it| (text(&it["name"]), &it["messageTypes"])));
    for change in plan.of(SCHEMAS) {
        let name =
            old_name(change, "name").map_or_else(|| text(&change.new["name"]), str::to_owned);
        types.insert(name, &change.saved["messageTypes"]);
    }
    let has_type = |binding: &Value| {
        let types = types.get(&text(&binding["schema"])).and_then(|types| types.as_array());
        types.is_some_and(|types| types.contains(&binding["messageType"]))
    };
    for change in plan.of(BINDINGS).filter(|it| it.action != Action::Delete && !has_type(&it.new)) {
        let error = match types.get(&text(&change.new["schema"])).filter(|it| it.is_array()) {
            Some(types) => format!("unknown messageType, expected one of {types}"),
            None => "this schema would not exist".to_owned(),
        };
        mistakes.add_with(|| change.describe(&error));
    }
    let mut unbound = Vec::new();
    for stored in broker.of(BINDINGS).iter().filter(|stored| !has_type(&stored.value)) {
        let [filter, schema] = ["topicFilter", "schema"].map(|field| stored.value[field].as_str());
        let Some(cause) = plan.of(SCHEMAS).find(|it| old_name(it, "name") == schema) else {
            continue;
        };
        if !plan.of(BINDINGS).any(|change| old_name(change, "topicFilter") == filter) {
            let [filter, name] = ["topicFilter", "messageType"].map(|it| text(&stored.value[it]));
            mistakes.add_with(|| cause.describe(&format!("{filter} would stay bound to {name}")));
        } else if cause.action == Action::Update {
            unbound.push(stored);
        }
    }
    plan.unbound = unbound;
}
