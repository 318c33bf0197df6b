//! Describes a change: its fields without their secrets, and what it would do to clients and messages.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::broker::list;
use super::kinds::{INTEGRATIONS, REWRITE, TENANTS, path_of};
use super::plan::{Action, Change};
use super::secrets;
use crate::client::Client;
use crate::error::CtlError;
use crate::output::text;
use crate::{rewrite_changes, tenants};

/// Only the longest queues of a tenant are named.
const NAMED_QUEUES: usize = 20;

/// Lines that begin with `-` for an old value, and `+` for a new one.
pub(super) fn differences(change: &Change<'_>) -> Vec<String> {
    let (mut before, mut after) = (change.before.clone(), change.after.clone());
    let secrets =
        [secrets::pointers(&before), secrets::pointers(&after), change.references.clone()];
    for pointer in BTreeSet::from_iter(secrets.concat()) {
        let (old, new) = (before.pointer_mut(&pointer), after.pointer_mut(&pointer));
        let is_new = old.is_some() && (old != new || change.changed_secrets.contains(&pointer));
        for (value, mask) in
            [(old, "(secret)"), (new, if is_new { "(new secret)" } else { "(secret)" })]
        {
            if let Some(value) = value {
                *value = mask.into();
            }
        }
    }
    let mut lines = Vec::new();
    if change.action != Action::Delete {
        compare(if after.is_array() { "rules" } else { "" }, &before, &after, &mut lines);
    }
    lines
}

fn compare(path: &str, old: &Value, new: &Value, lines: &mut Vec<String>) {
    if old == new {
        return;
    }
    let keys = [old, new].into_iter().filter_map(Value::as_object).flat_map(|it| it.keys());
    let keys = BTreeSet::from_iter(keys);
    if !keys.is_empty() && [old, new].iter().all(|it| it.is_object() || it.is_null()) {
        for key in keys {
            let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
            compare(&path, &old[key], &new[key], lines);
        }
        return;
    }
    let (start, whole) = (lines.len(), [('-', old), ('+', new)]);
    let [old, new] = [old, new].map(parts);
    // If the order has changed, the parts that both have matter too.
    let shared = |own: &[(String, String)], other: &[(String, String)]| {
        let other = BTreeSet::from_iter(other.iter().map(|(_, part)| part));
        Vec::from_iter(own.iter().map(|(_, part)| part.clone()).filter(|part| other.contains(part)))
    };
    let same = Some(shared(&old, &new)).filter(|same| *same == shared(&new, &old));
    let same = BTreeSet::from_iter(same.unwrap_or_default());
    for (sign, own, other) in [('-', &old, &new), ('+', &new, &old)] {
        for (index, entry @ (number, part)) in own.iter().enumerate() {
            if !same.contains(part) && other.get(index) != Some(entry) {
                lines.push(format!("{sign} {path}{number}: {part}"));
            }
        }
    }
    // For example an empty list, or other line ends.
    if lines.len() == start {
        let given = whole.iter().filter(|(_, value)| !value.is_null());
        lines.extend(given.map(|(sign, value)| format!("{sign} {path}: {value}")));
    }
}

/// The items of a list or the lines of a text, each with its number.
fn parts(value: &Value) -> Vec<(String, String)> {
    let numbered = |(part, number): (String, usize)| (format!("[{number}]"), part);
    match value {
        Value::Null => Vec::new(),
        Value::Array(items) => items.iter().map(Value::to_string).zip(1..).map(numbered).collect(),
        Value::String(text) if text.contains('\n') => {
            text.lines().map(str::to_owned).zip(1..).map(numbered).collect()
        }
        other => vec![(String::new(), other.to_string())],
    }
}

pub(super) struct Preview {
    pub(super) lines: Vec<String>,
    /// The change deletes data that the folder cannot restore.
    pub(super) deletes_data: bool,
}

pub(super) fn preview(client: &mut Client, change: &Change<'_>) -> Result<Preview, CtlError> {
    let deleted = change.stored.filter(|_| change.action == Action::Delete).map(|it| &it.view);
    match (change.kind.name, deleted) {
        (REWRITE, _) => {
            let report = client.post("/api/rewrite-preview", &json!({ "replace": change.new }))?;
            Ok(Preview {
                lines: rewrite_changes::describe(&report, "would move"),
                deletes_data: false,
            })
        }
        (TENANTS, Some(tenant)) => {
            let contents =
                client.get(&(path_of("/api/tenants/{name}", tenant) + "/contents"), &[])?;
            let name = text(&tenant["name"]);
            let mut lines = tenants::describe_contents(&name, &contents);
            lines.extend(queues_of_tenant(client, &name)?);
            Ok(Preview { lines, deletes_data: true })
        }
        (INTEGRATIONS, Some(integration)) => {
            let (queued, rejected) =
                (&integration["status"]["lagMessages"], &integration["deadLetters"]);
            let count = queued.as_u64().map_or("unknown".to_owned(), |count| count.to_string());
            let line =
                format!("queued messages that would go: {count}, and {rejected} dead letters");
            // Even if none waits: the count is a few seconds old, and more may arrive.
            Ok(Preview { lines: vec![line], deletes_data: true })
        }
        _ => Ok(Preview {
            lines: Vec::from_iter(change.discards.clone()),
            deletes_data: change.discards.is_some(),
        }),
    }
}

fn queues_of_tenant(client: &mut Client, tenant: &str) -> Result<Vec<String>, CtlError> {
    let size = NAMED_QUEUES.to_string();
    let query =
        [("tenant", tenant), ("sortProperty", "lag"), ("sortOrder", "DESC"), ("pageSize", &size)];
    let sessions = client.get("/api/v2/client-session", &query)?;
    let sessions = sessions["data"].as_array().into_iter().flatten();
    let sessions = sessions.map(|it| (format!("client {}", text(&it["clientId"])), &it["lag"]));
    let prefix = format!("{tenant}/");
    let groups = list(client, ("/api/subscription", "/data"), &[("textSearch", &prefix)])?;
    let groups =
        groups.iter().filter(|it| text(&it["topicFilter"]).starts_with(&prefix)).map(|it| {
            let [name, filter] = ["shareName", "topicFilter"].map(|field| text(&it[field]));
            (format!("group {name} of {filter}"), &it["waitingMessages"])
        });
    let queues =
        sessions.chain(groups).filter(|(_, count)| count.as_u64().is_some_and(|it| it > 0));
    let line = |(name, count): (String, &Value)| {
        format!("queued messages that would go: {count} for {name}")
    };
    let mut lines = Vec::from_iter(queues.map(line));
    if lines.len() >= NAMED_QUEUES {
        lines.push(format!(
            "for all queues, run: sluice ctl clients list --tenant {tenant} --by-backlog"
        ));
    }
    Ok(lines)
}
