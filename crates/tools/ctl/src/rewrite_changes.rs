//! Changes the rewrite rules for `sluice ctl rules`, and says who is affected.

use std::io::{self, IsTerminal};

use clap::Args;
use serde_json::Value;

use super::client::Client;
use super::error::CtlError;
use super::output::{Output, text};

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct PreviewArgs {
    /// Only show who a change of the rewrite rules would affect.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// In a terminal, do not ask before a change that may cut somebody off.
    #[arg(long, short)]
    yes: bool,
}

/// Returns the new list, or `None` after a dry run.
pub(crate) fn change(
    client: &mut Client,
    edit: &Value,
    args: PreviewArgs,
    output: &Output,
) -> Result<Option<Value>, CtlError> {
    let can_ask = !args.yes && io::stdin().is_terminal() && io::stderr().is_terminal();
    if args.dry_run || can_ask {
        let preview = client.post("/api/rewrite-preview", edit)?;
        let lines = describe(&preview, "would move");
        if args.dry_run {
            output.value(&preview, |output| lines.iter().try_for_each(|line| output.line(line)))?;
            return Ok(None);
        }
        if preview["stayingCount"] != 0 || !entries(&preview["warnings"]).is_empty() {
            lines.iter().try_for_each(|line| output.note(line))?;
            confirm(output)?;
        }
    }
    let mut report = client.post("/api/rewrite-change", edit)?;
    describe(&report, "moved").iter().try_for_each(|line| output.note(line))?;
    Ok(Some(report["rules"].take()))
}

fn confirm(output: &Output) -> Result<(), CtlError> {
    output.progress("Save anyway? [y/N] ");
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CtlError::Other("the rules are unchanged".into())),
    }
}

fn entries(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

pub(crate) fn describe(report: &Value, verb: &str) -> Vec<String> {
    let rest = |list: &str| {
        let more = report[format!("{list}Count")].as_u64()?;
        let more = more.saturating_sub(entries(&report[list]).len() as u64);
        (more > 0).then(|| format!("  and {more} more"))
    };
    let mut lines = vec![format!("subscriptions that {verb}: {}", report["movedCount"])];
    for entry in entries(&report["moved"]) {
        let [id, from, to] = ["clientId", "from", "to"].map(|field| text(&entry[field]));
        lines.push(format!("  {id}: {from} -> {to}"));
    }
    lines.extend(rest("moved"));
    if report["stayingCount"] != 0 {
        lines.push(format!("cannot follow, and may lose messages: {}", report["stayingCount"]));
    }
    for entry in entries(&report["staying"]) {
        let kind = text(&entry["kind"]).to_lowercase().replace('_', " ");
        let [name, filter, reason] = ["name", "filter", "reason"].map(|field| text(&entry[field]));
        lines.push(format!("  {name} ({kind} {filter}): {reason}"));
    }
    lines.extend(rest("staying"));
    lines.extend(entries(&report["warnings"]).iter().map(|it| format!("warning: {}", text(it))));
    lines
}
