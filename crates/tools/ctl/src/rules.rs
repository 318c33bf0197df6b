//! `sluice ctl rules`.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use serde::Serialize;
use serde_json::{Value, json};

use super::client::Client;
use super::error::CtlError;
use super::output::{Output, TableColumn, text};
use super::rewrite_changes::{PreviewArgs, change};

/// The kinds of rules, with their fields.
const KINDS: [(&str, &[&str]); 4] = [
    ("rewrite", &["action", "source_topic", "re", "dest_topic"]),
    ("sender", &["topic_filter"]),
    ("streams", &["name", "topic_filter"]),
    ("auto-subscribe", &["topic", "qos", "rh", "rap", "nl"]),
];

fn kind_names() -> [&'static str; KINDS.len()] {
    KINDS.map(|(name, _)| name)
}

#[derive(Debug, Subcommand)]
pub(crate) enum RulesCommand {
    /// List the rules of one kind, or of all kinds.
    List {
        #[arg(value_parser = kind_names())]
        kind: Option<String>,
    },
    /// Add a rule at the end of its list.
    #[command(subcommand)]
    Add(NewRule),
    /// Remove a rule.
    Remove {
        #[arg(value_parser = kind_names())]
        kind: String,
        /// The number that `list` shows.
        number: usize,
        #[command(flatten)]
        preview: PreviewArgs,
    },
    /// Replace all rules of one kind.
    Set {
        #[arg(value_parser = kind_names())]
        kind: String,
        /// A JSON array, as `list KIND --json` prints it.
        file: PathBuf,
        #[command(flatten)]
        preview: PreviewArgs,
    },
    /// Move the subscriptions that do not follow the rewrite rules yet.
    Apply {
        #[command(flatten)]
        preview: PreviewArgs,
    },
    /// Show what the rewrite rules make of a topic or filter.
    Test {
        topic: String,
        /// The value of ${clientid}.
        #[arg(long)]
        client_id: Option<String>,
        /// The value of ${username}.
        #[arg(long)]
        username: Option<String>,
    },
}

#[derive(Debug, Serialize, Subcommand)]
#[serde(tag = "kind", content = "rule", rename_all = "kebab-case")]
pub(crate) enum NewRule {
    /// Replace topics, for example: 'old/#' '^old/(.+)$' 'new/$1'.
    Rewrite {
        /// A filter that selects the topics.
        source_topic: String,
        /// A regular expression, whose groups become $1, $2 and so on.
        re: String,
        /// The new topic. It can also contain ${clientid} and ${username}.
        dest_topic: String,
        /// Rewrite the topics of messages, the filters of subscriptions, or both.
        #[arg(long, default_value = "all", value_parser = ["publish", "subscribe", "all"])]
        action: String,
        #[serde(skip)]
        #[command(flatten)]
        preview: PreviewArgs,
    },
    /// Add the user properties $clientid, $client_username and $timestamp to messages.
    Sender { topic_filter: String },
    /// Let clients replay the past messages of some topics.
    Streams { name: String, topic_filter: String },
    /// Subscribe each client when it connects.
    AutoSubscribe {
        /// A filter, which can contain ${clientid}, ${username}, ${host} and ${port}.
        topic: String,
        /// 0, 1 or 2.
        #[arg(long, default_value_t = 0)]
        qos: u8,
        /// Retain Handling: send retained messages always (0), the first time (1), or never (2).
        #[arg(long, default_value_t = 0)]
        rh: u8,
        /// Retain As Published: 0 or 1.
        #[arg(long, default_value_t = 0)]
        rap: u8,
        /// No Local: 0 or 1.
        #[arg(long, default_value_t = 0)]
        nl: u8,
    },
}

pub(crate) fn rules(
    client: &mut Client,
    command: RulesCommand,
    output: &Output,
) -> Result<(), CtlError> {
    let path = |kind: &str| format!("/api/rules/{kind}");
    match command {
        RulesCommand::List { kind: Some(kind) } => {
            show(&kind, &client.get(&path(&kind), &[])?, output)
        }
        RulesCommand::List { kind: None } => {
            let all = client.get("/api/rules", &[])?;
            output.value(&all, |output| {
                kind_names().into_iter().try_for_each(|kind| {
                    output.line(&format!("{kind}:"))?;
                    show(kind, &all[kind], output)?;
                    output.line("")
                })
            })
        }
        RulesCommand::Add(ref new @ NewRule::Rewrite { preview, .. }) => {
            change_and_show(client, &json!({ "add": json!(new)["rule"] }), preview, output)
        }
        RulesCommand::Set { kind, file, preview } if kind == "rewrite" => {
            change_and_show(client, &json!({ "replace": read_list(&file)? }), preview, output)
        }
        RulesCommand::Remove { kind, number, preview } if kind == "rewrite" => {
            let saved = change(client, &json!({ "remove": number }), preview, output)?;
            saved.map_or(Ok(()), |_| output.notice("removed"))
        }
        RulesCommand::Apply { preview } => change(client, &json!({}), preview, output).map(drop),
        RulesCommand::Set { preview, .. } | RulesCommand::Remove { preview, .. }
            if preview.dry_run =>
        {
            Err(CtlError::Other("only rewrite rules have a --dry-run".into()))
        }
        RulesCommand::Add(new) => {
            let new = json!(new);
            let kind = text(&new["kind"]);
            show(&kind, &client.post(&path(&kind), &new["rule"])?, output)?;
            note_missing_history(client, &kind, output)
        }
        RulesCommand::Remove { kind, number, .. } => {
            client.delete(&format!("{}/{number}", path(&kind)), &[])?;
            output.notice("removed")
        }
        RulesCommand::Set { kind, file, .. } => {
            show(&kind, &client.put(&path(&kind), &read_list(&file)?)?, output)?;
            note_missing_history(client, &kind, output)
        }
        RulesCommand::Test { topic, client_id, username } => {
            let [id, name] = [client_id, username].map(Option::unwrap_or_default);
            let query = [("topic", &*topic), ("clientId", &*id), ("username", &*name)];
            let body = client.get("/api/rewrite-test", &query)?;
            output.value(&body, |output| {
                for action in ["publish", "subscribe"] {
                    if let Some(explanation) = body[action]["explanation"].as_str() {
                        output.line(&format!("{action:11}{explanation}"))?;
                    }
                }
                Ok(())
            })
        }
    }
}

fn change_and_show(
    client: &mut Client,
    edit: &Value,
    preview: PreviewArgs,
    output: &Output,
) -> Result<(), CtlError> {
    change(client, edit, preview, output)?.map_or(Ok(()), |list| show("rewrite", &list, output))
}

fn note_missing_history(client: &mut Client, kind: &str, output: &Output) -> Result<(), CtlError> {
    // The rules are saved, so a failure of this request must not fail the command.
    if kind == "streams" && client.get("/api/history", &[]).is_ok_and(|it| it["enabled"] == false) {
        output
            .note("message history is off, so clients cannot replay streams (docs/history.md)")?;
    }
    Ok(())
}

fn show(kind: &str, list: &Value, output: &Output) -> Result<(), CtlError> {
    let fields = KINDS.iter().filter(|(name, _)| *name == kind).flat_map(|(_, fields)| *fields);
    let cell = |name: &'static str| move |row: &Value| text(&row["rule"][name]);
    let cells: Vec<_> = fields.map(|name| (name.to_uppercase(), cell(name))).collect();
    let number = |row: &Value| text(&row["number"]);
    let mut columns: Vec<TableColumn<'_>> = vec![("NUMBER", &number)];
    for (title, cell) in &cells {
        columns.push((title, cell));
    }
    let rules = list.as_array().into_iter().flatten().zip(1..);
    let rows = rules.map(|(rule, number)| json!({ "number": number, "rule": rule })).collect();
    output.value(list, |output| output.rows(&rows, &columns))
}

fn read_list(file: &Path) -> Result<Value, CtlError> {
    let failed = |error: String| CtlError::Other(format!("{}: {error}", file.display()));
    let text = sluice_user_files::read_text(file).map_err(|error| failed(error.to_string()))?;
    let list: Value =
        serde_json::from_str(&text).map_err(|error| failed(format!("invalid JSON: {error}")))?;
    if list.is_array() { Ok(list) } else { Err(failed("expected a JSON array of rules".into())) }
}
