//! `sluice ctl problems`, and the problems in `sluice ctl status`.

use serde_json::{Value, json};

use super::arguments::ProblemsCommand;
use super::client::Client;
use super::error::CtlError;
use super::output::{Output, TableColumn, text};

const SILENCES: &str = "/api/problems/silences";

pub(crate) fn problems(
    client: &mut Client,
    command: ProblemsCommand,
    output: &Output,
) -> Result<(), CtlError> {
    let field = |name: &'static str| move |entry: &Value| text(&entry[name]);
    let time = |name: &'static str| move |entry: &Value| output.time(&entry[name]);
    match command {
        ProblemsCommand::List => {
            let body = client.get("/api/problems", &[])?;
            output.value(&body, |output| match items(&body["data"]) {
                [] => output.line("no problems"),
                problems => problems.iter().try_for_each(|problem| show(problem, output)),
            })
        }
        ProblemsCommand::History(limit) => {
            let body =
                client.get("/api/problems/history", &[("limit", &limit.limit.to_string())])?;
            let columns: [TableColumn<'_>; 5] = [
                ("SINCE", &time("since")),
                ("CLEARED", &time("until")),
                ("SEVERITY", &field("severity")),
                ("ID", &field("id")),
                ("PROBLEM", &field("summary")),
            ];
            output.table(&body, &columns)
        }
        ProblemsCommand::Silence { id, duration, forever, reason } => {
            let seconds = (!forever).then_some(duration.as_secs());
            let body = json!({ "id": id, "durationSeconds": seconds, "reason": reason });
            let silence = client.post(SILENCES, &body)?;
            output.value(&silence, |output| match forever {
                true => output.line("silenced"),
                false => output.line(&format!("silenced until {}", time("until")(&silence))),
            })
        }
        ProblemsCommand::Unsilence { id } => {
            client.delete(SILENCES, &[("id", &id)])?;
            output.notice("silence removed")
        }
        ProblemsCommand::Silences => {
            let columns: [TableColumn<'_>; 4] = [
                ("ID", &field("id")),
                ("UNTIL", &time("until")),
                ("BY", &field("by")),
                ("REASON", &field("reason")),
            ];
            output.table(&client.get(SILENCES, &[])?, &columns)
        }
        ProblemsCommand::TestWebhook => {
            client.post("/api/problems/webhook/test", &json!({}))?;
            output.notice("the webhook has accepted a test message")
        }
    }
}

/// The overview repeats a problem for each node.
pub(crate) fn show_overview_problems(overview: &Value, output: &Output) -> Result<(), CtlError> {
    let mut previous = &Value::Null;
    for entry in items(&overview["problems"]) {
        let details = &entry["details"];
        if details != previous {
            show(details, output)?;
        }
        previous = details;
    }
    match overview["silencedProblems"].as_u64() {
        None | Some(0) => Ok(()),
        Some(count) => output.line(&format!("silenced problems: {count} (sluice ctl problems)")),
    }
}

fn show(problem: &Value, output: &Output) -> Result<(), CtlError> {
    let severity = text(&problem["severity"]).to_uppercase();
    let silenced = if problem["silenced"] == true { " (silenced)" } else { "" };
    output.line(&format!("{severity}{silenced}: {}", text(&problem["summary"])))?;
    let list = |name: &str| items(&problem[name]).iter().map(text).collect::<Vec<_>>().join(", ");
    let lines = [
        ("id", text(&problem["id"])),
        ("since", output.time(&problem["since"])),
        ("affected", text(&problem["affected"])),
        ("clients", list("clients")),
        ("nodes", list("nodes")),
        ("to do", text(&problem["advice"])),
    ];
    for (title, value) in lines.iter().filter(|(_, value)| !value.is_empty()) {
        output.line(&format!("  {title:10}{value}"))?;
    }
    output.line("")
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}
