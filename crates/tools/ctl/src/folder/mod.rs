//! `sluice ctl export`, `diff` and `apply`: a broker's configuration as a folder of YAML files.
//!
//! `kinds` is the table that drives the rest. `files` and `broker` read both sides into the same form,
//! `plan` compares them, `checks` looks for mistakes in the result, and `report` describes it.

mod broker;
mod checks;
mod export;
mod files;
mod kinds;
mod plan;
mod report;
mod secrets;
mod shape;
mod yaml;
mod yaml_writer;

use std::io::{self, IsTerminal};
use std::path::PathBuf;

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use self::broker::{Objects, tenant_of_caller};
use self::files::{Folder, Mistakes};
use self::kinds::{BINDINGS, KINDS, Kind, SCHEMAS, TENANTS, path_of};
use self::plan::{Action, Change, Plan};
use crate::client::Client;
use crate::error::CtlError;
use crate::output::{Output, text};

/// More deletions suggest a missing file, or devices that were provisioned in another way.
const UNCONFIRMED_DELETIONS: usize = 10;
const NAMED_VARIABLES: usize = 5;

#[derive(Debug, Subcommand)]
pub(crate) enum FolderCommand {
    /// Write tenants, credentials, rules, schemas, integrations and groups to a folder, as YAML.
    Export {
        folder: PathBuf,
        /// Replace the files of an earlier export.
        #[arg(long)]
        force: bool,
    },
    /// Show what `apply` would change. Exits with 5 if there is anything.
    Diff(CompareArgs),
    /// Check a folder of YAML files, and change the broker where it differs.
    Apply {
        #[command(flatten)]
        args: CompareArgs,
        /// Do not ask before deleting a tenant, an integration, waiting messages, or more than 10
        /// objects.
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct CompareArgs {
    /// A folder, or a single file.
    folder: PathBuf,
    /// Delete the objects that are missing from the folder's lists, or only those of some kinds.
    #[arg(long, value_name = "KINDS", num_args = 0..=1, require_equals = true, value_delimiter = ',',
        value_parser = KINDS.each_ref().map(|kind| kind.name))]
    prune: Option<Vec<String>>,
}

pub(crate) fn run(
    client: &mut Client,
    command: FolderCommand,
    output: &Output,
) -> Result<(), CtlError> {
    let (args, yes) = match command {
        FolderCommand::Export { folder, force } => {
            return export::export(client, &folder, force, output);
        }
        FolderCommand::Diff(args) => (args, None),
        FolderCommand::Apply { args, yes } => (args, Some(yes)),
    };
    let mut folder = Folder::read(&args.folder)?;
    let tenant = tenant_of_caller(client)?;
    if let Some(tenant) = &tenant {
        confine(&mut folder, tenant)?;
    }
    let is_needed = |kind: &Kind| match kind.name {
        TENANTS => tenant.is_none(),
        SCHEMAS | BINDINGS => [SCHEMAS, BINDINGS].iter().any(|name| folder.0.contains_key(name)),
        _ => folder.has(kind),
    };
    let broker = Objects::read(client, is_needed)?;
    let prunes = |kind: &Kind| {
        args.prune
            .as_ref()
            .is_some_and(|only| only.is_empty() || only.iter().any(|it| it == kind.name))
    };
    let mut mistakes = Mistakes::default();
    let mut plan = Plan::new(&folder, &broker, prunes, &mut mistakes);
    mistakes.expect_none()?;
    checks::dry_run(client, &mut plan, &mut mistakes, output)?;
    mistakes.expect_none()?;
    checks::check_tenants(&folder, &broker, &plan, &mut mistakes);
    checks::check_clients(&broker, &plan, &mut mistakes);
    checks::check_bindings(&broker, &mut plan, &mut mistakes);
    mistakes.expect_none()?;
    let is_drastic = show(client, &plan, output)?;
    match yes {
        _ if plan.changes.is_empty() => Ok(()),
        None => Err(CtlError::Differs),
        Some(false) if is_drastic => confirm(output).and_then(|()| apply(client, &plan, output)),
        Some(_) => apply(client, &plan, output),
    }
}

/// Fills in the caller's tenant, and refuses everything outside it.
fn confine(folder: &mut Folder, tenant: &str) -> Result<(), CtlError> {
    for kind in &KINDS {
        for entry in folder.0.get_mut(kind.name).into_iter().flatten() {
            if !kind.has_tenant() || entry.value.get("tenant").is_some_and(|it| it != tenant) {
                let place = entry.place.describe();
                let error = format!("{place}: you can manage only the credentials of {tenant}");
                return Err(CtlError::NotAllowed(error));
            }
            entry.value["tenant"] = tenant.into();
        }
    }
    folder.0.retain(|name, _| KINDS.iter().any(|kind| kind.name == *name && kind.has_tenant()));
    Ok(())
}

/// Prints the plan, and returns whether it needs a confirmation.
fn show(client: &mut Client, plan: &Plan<'_>, output: &Output) -> Result<bool, CtlError> {
    let count = |action| plan.changes.iter().filter(|change| change.action == action).count();
    let [created, updated, deleted] = [Action::Create, Action::Update, Action::Delete].map(count);
    let (mut changes, mut is_drastic) = (Vec::new(), deleted > UNCONFIRMED_DELETIONS);
    for change in &plan.changes {
        let preview = report::preview(client, change)?;
        is_drastic |= preview.deletes_data;
        let action = match change.action {
            Action::Create => "create",
            Action::Update => "update",
            Action::Delete => "delete",
        };
        changes.push(json!({ "action": action, "kind": change.kind.name, "object": change.label,
            "differences": report::differences(change), "preview": preview.lines }));
    }
    let all = json!({ "changes": changes, "kept": plan.kept, "unsetVariables": plan.unset });
    output.value(&all, |output| {
        for change in &changes {
            output.line(&format!("{} {}", text(&change["action"]), text(&change["object"])))?;
            let lines =
                ["differences", "preview"].into_iter().filter_map(|it| change[it].as_array());
            lines.flatten().try_for_each(|line| output.line(&format!("  {}", text(line))))?;
        }
        match changes.is_empty() {
            true => output.line("no changes"),
            false => output
                .line(&format!("{created} to create, {updated} to update, {deleted} to delete")),
        }
    })?;
    if !plan.kept.is_empty() {
        let kept = Vec::from_iter(plan.kept.iter().map(|(kind, count)| format!("{kind}: {count}")));
        output
            .note(&format!("not in the folder, and kept without --prune: {}", kept.join(", ")))?;
        if KINDS.iter().any(|kind| kind.is_ordered() && plan.kept.contains_key(kind.name)) {
            output.note(
                "a kept rule keeps its place, so it can match before the one that should replace \
                 it; `diff --prune` shows these rules",
            )?;
        }
    }
    if !plan.unset.is_empty() {
        let names = Vec::from_iter(plan.unset.iter().take(NAMED_VARIABLES).cloned()).join(", ");
        let more = plan.unset.len().checked_sub(NAMED_VARIABLES).filter(|more| *more > 0);
        let more = more.map(|more| format!(" and {more} more")).unwrap_or_default();
        output.note(&format!(
            "variables not set, so their secrets stay as they are: {names}{more}"
        ))?;
    }
    Ok(is_drastic)
}

fn confirm(output: &Output) -> Result<(), CtlError> {
    let mut answer = String::new();
    if io::stdin().is_terminal() && io::stderr().is_terminal() {
        output.progress("These deletions cannot be undone. Apply? [y/N] ");
        io::stdin().read_line(&mut answer)?;
    }
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CtlError::Other(format!(
            "nothing was changed: add --yes to delete a tenant, an integration, waiting messages, \
             or more than {UNCONFIRMED_DELETIONS} objects"
        ))),
    }
}

fn apply(client: &mut Client, plan: &Plan<'_>, output: &Output) -> Result<(), CtlError> {
    for change in plan.of(BINDINGS) {
        if change.stored.is_some_and(|old| plan.unbound.iter().any(|it| it.value == old.value)) {
            delete(client, change)?;
        }
    }
    let total = plan.changes.len();
    for (done, change) in plan.changes.iter().enumerate() {
        output.progress(&format!("applied {done} of {total}"));
        let result = make(client, change);
        output.progress("");
        let describe = |error: String| {
            let error = change.describe(&error);
            format!(
                "{error}\n{done} of {total} changes are applied; run the command again for the rest"
            )
        };
        let response = result.map_err(|error| match error {
            CtlError::NotAllowed(error) => CtlError::NotAllowed(describe(error)),
            other => CtlError::Other(describe(other.to_string())),
        })?;
        if let Some(warning) = response["warning"].as_str() {
            output.note(&change.describe(warning))?;
        }
    }
    output.notice("applied")
}

fn make(client: &mut Client, change: &Change<'_>) -> Result<Value, CtlError> {
    if change.action == Action::Delete {
        return delete(client, change).map(|()| Value::Null);
    }
    let save = change.save(!change.changed_secrets.is_empty());
    let body = (change.kind.body)(&save).map_err(CtlError::Other)?;
    if change.discards.is_some() {
        // The plan has shown how many, and the user has confirmed it.
        return client.post(&format!("{}&discard=true", change.kind.save), &body);
    }
    (change.kind.send)(client, &save, &body)
}

fn delete(client: &mut Client, change: &Change<'_>) -> Result<(), CtlError> {
    let (Some(path), Some(stored)) = (change.kind.delete, change.stored) else { return Ok(()) };
    match client.delete(&path_of(path, &stored.view), &[]) {
        Err(CtlError::NotFound(_)) => Ok(()),
        result => result,
    }
}
