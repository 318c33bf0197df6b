//! The commands that search, export and summarize past messages.

use clap::{Args, Subcommand};
use serde_json::Value;

use super::client::Client;
use super::error::CtlError;
use super::output::{Output, TableColumn, client_name, field, text};
use super::periods::{parse_since, parse_until};
use super::schemas::decoded_line;

/// The largest page of `/api/messages`.
const PAGE_SIZE: usize = 5000;
const SHOWN_CHARS: usize = 100;
/// The broker counts topics and publishers up to this number.
const MAX_DISTINCT: u64 = 100;
/// The longest scan that the broker allows.
const SCAN_SECONDS: &str = "15";

#[derive(Debug, Args)]
pub(crate) struct MessagesArgs {
    #[command(subcommand)]
    command: Option<MessagesCommand>,
    #[command(flatten)]
    search: SearchArgs,
}

#[derive(Debug, Subcommand)]
enum MessagesCommand {
    /// List past messages, newest first. This is the default.
    Search(SearchArgs),
    /// Print all matching messages as JSON Lines, oldest first.
    Export(Selection),
    /// List one level of the topic tree, or find topics by name, with last values and rates.
    Tree(TreeArgs),
    /// List the course of a topic's number or JSON field, in up to 500 points.
    Values(ValuesArgs),
}

#[derive(Debug, Args)]
struct SearchArgs {
    #[command(flatten)]
    selection: Selection,
    /// Maximum number of messages.
    #[arg(long, short = 'n', default_value_t = 50)]
    limit: usize,
    /// List all messages.
    #[arg(long, conflicts_with = "limit")]
    all: bool,
}

#[derive(Debug, Args)]
struct Selection {
    /// Topic or MQTT topic filter [default: all topics]
    #[arg(long, short, value_name = "FILTER")]
    topic: Option<String>,
    /// Only messages from this client, or from the integration with this name.
    #[arg(long, value_name = "CLIENT_ID")]
    publisher: Option<String>,
    /// Only payloads that contain this text, in upper or lower case.
    #[arg(long, allow_hyphen_values = true)]
    text: Option<String>,
    #[command(flatten)]
    period: Period,
}

#[derive(Debug, Args)]
struct Period {
    /// How far to go back, for example 30m or 2h, or a time such as '2026-12-20 08:00:00'.
    #[arg(long, value_parser = parse_since)]
    since: Option<u64>,
    /// Where to end, in the same form [default: now]
    #[arg(long, value_parser = parse_until)]
    until: Option<u64>,
}

#[derive(Debug, Args)]
struct TreeArgs {
    /// List the level below this topic [default: the first level]
    parent: Option<String>,
    /// List the topics of all levels that contain this text, in upper or lower case.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    find: Option<String>,
    /// Begin at this name.
    #[arg(long, value_name = "NAME")]
    start: Option<String>,
    /// Maximum number of entries, up to 200.
    #[arg(long, short = 'n', default_value_t = 50)]
    limit: u32,
}

#[derive(Debug, Args)]
struct ValuesArgs {
    /// Topic, without wildcards.
    #[arg(long, short)]
    topic: String,
    /// JSON field, for example motor.rpm [default: the first number of the newest message]
    #[arg(long)]
    field: Option<String>,
    #[command(flatten)]
    period: Period,
}

/// A query parameter, which is omitted if it has no value.
type Parameter = (&'static str, Option<String>);

impl Period {
    fn parameters(&self) -> Vec<Parameter> {
        let ends = [("since", self.since), ("until", self.until)];
        ends.map(|(name, ms)| (name, ms.map(|ms| ms.to_string()))).into()
    }
}

impl Selection {
    fn parameters(self) -> Vec<Parameter> {
        let mut all = self.period.parameters();
        all.extend([
            ("topicFilter", self.topic),
            ("publisher", self.publisher),
            ("text", self.text),
        ]);
        all
    }
}

pub(crate) fn messages(
    client: &mut Client,
    args: MessagesArgs,
    output: &Output,
) -> Result<(), CtlError> {
    let Some(command) = args.command else { return search(client, args.search, output) };
    if args.search.selection.parameters().iter().any(|(_, value)| value.is_some()) {
        return Err(CtlError::Other("put the options after the name of the command".into()));
    }
    match command {
        MessagesCommand::Search(args) => search(client, args, output),
        MessagesCommand::Export(selection) => export(client, selection),
        MessagesCommand::Tree(args) => tree(client, args, output),
        MessagesCommand::Values(args) => values(client, args, output),
    }
}

fn get(client: &mut Client, path: &str, parameters: &[Parameter]) -> Result<Value, CtlError> {
    let present = parameters.iter().filter_map(|(name, value)| Some((*name, value.as_deref()?)));
    client.get(path, &present.collect::<Vec<_>>())
}

/// Passes each page to `print`, until the search is complete or has found `limit` messages.
fn each_page(
    client: &mut Client,
    parameters: &[Parameter],
    limit: usize,
    output: &Output,
    print: &mut dyn FnMut(&Value, &[Value]) -> Result<(), CtlError>,
) -> Result<(), CtlError> {
    let (mut found, mut cursor) = (0, None::<String>);
    loop {
        let is_first = cursor.is_none();
        let paging =
            [("cursor", cursor), ("limit", Some(PAGE_SIZE.min(limit - found).to_string()))];
        let page = get(client, "/api/messages", &[parameters, &paging].concat());
        output.progress("");
        let page = page?;
        let messages = page["data"].as_array().map(Vec::as_slice).unwrap_or_default();
        if is_first {
            output.notes(&page)?;
        }
        print(&page, messages)?;
        found += messages.len();
        let Some(next) = page["nextCursor"].as_str() else { return Ok(()) };
        if found >= limit {
            return output.note("there may be older messages; use --limit or --all");
        }
        cursor = Some(next.to_owned());
        let percent = 100.0 * page["progress"].as_f64().unwrap_or(0.0);
        output.progress(&format!("{percent:.0} % searched, {found} found; Ctrl-C cancels"));
    }
}

fn search(client: &mut Client, args: SearchArgs, output: &Output) -> Result<(), CtlError> {
    let time = |message: &Value| output.time(&message["time"]);
    let limit = if args.all { usize::MAX } else { args.limit };
    let mut is_empty = true;
    each_page(client, &args.selection.parameters(), limit, output, &mut |page, messages| {
        let columns: [TableColumn<'_>; 5] = [
            ("TIME", &time),
            ("ID", &field("id")),
            ("PUBLISHER", &|message| client_name(page, &message["publisher"])),
            ("TOPIC", &field("topic")),
            ("PAYLOAD", &preview),
        ];
        output.streamed_values(messages, |output| output.entries(messages, &columns, is_empty))?;
        is_empty &= messages.is_empty();
        Ok(())
    })?;
    if is_empty { output.notice("none found") } else { Ok(()) }
}

/// Reads pages instead of `/api/messages/export`, to show progress and to renew the token.
fn export(client: &mut Client, selection: Selection) -> Result<(), CtlError> {
    let json = true;
    let output = Output::new(json);
    let mut parameters = selection.parameters();
    parameters.push(("oldestFirst", Some("true".into())));
    each_page(client, &parameters, usize::MAX, &output, &mut |_, messages| {
        if messages.iter().any(|message| message["payload"].is_null()) {
            let reason = "an export requires the role administrator, or the grant --read-history";
            return Err(CtlError::NotAllowed(reason.into()));
        }
        output.streamed_values(messages, |_| Ok(()))
    })
}

fn preview(message: &Value) -> String {
    decoded_line(message, "preview", original_preview(message))
}

fn original_preview(message: &Value) -> String {
    let Some(size) = message["payloadSize"].as_u64() else { return String::new() };
    match message["payload"].as_str() {
        None => format!("({size} bytes, hidden)"),
        Some(_) if message["encoding"] == "BASE64" => format!("({size} bytes, binary)"),
        Some(payload) => {
            let shown: String = payload.chars().take(SHOWN_CHARS).collect();
            if (shown.len() as u64) < size { format!("{shown}… ({size} bytes)") } else { shown }
        }
    }
}

fn tree(client: &mut Client, args: TreeArgs, output: &Output) -> Result<(), CtlError> {
    let parameters = [
        ("parent", args.parent),
        ("textSearch", args.find),
        ("start", args.start),
        ("limit", Some(args.limit.to_string())),
        ("scanSeconds", Some(SCAN_SECONDS.into())),
    ];
    let level = get(client, "/api/topics/tree", &parameters)?;
    let distinct =
        |count: &Value| format!("{count}{}", if count == MAX_DISTINCT { "+" } else { "" });
    let rate = |branch: &Value| {
        branch["messagesPerSecond"].as_f64().map(|rate| format!("{rate:.2}")).unwrap_or_default()
    };
    let columns: [TableColumn<'_>; 8] = [
        ("TOPIC", &field("topic")),
        ("BELOW", &|branch| distinct(&branch["topicsBelow"])),
        ("MESSAGES", &field("messages")),
        ("PER SECOND", &rate),
        ("PUBLISHERS", &|branch| distinct(&branch["publishers"])),
        ("SUBSCRIBERS", &field("subscribers")),
        ("LAST", &|branch| output.time(&last_value(branch)["time"])),
        ("VALUE", &|branch| preview(last_value(branch))),
    ];
    output.table(&level, &columns)?;
    if let Some(next) = level["next"].as_str() {
        output.note(&format!("for more, pass the next name to --start: {next}"))?;
    }
    output.notes(&level)?;
    note_coverage(&level["coverage"], output)
}

fn last_value(branch: &Value) -> &Value {
    let (last, retained) = (&branch["last"], &branch["retained"]);
    let rank = |value: &Value| (value["time"].as_u64(), value["payload"].is_string());
    if rank(retained) > rank(last) { retained } else { last }
}

fn values(client: &mut Client, args: ValuesArgs, output: &Output) -> Result<(), CtlError> {
    let mut parameters = args.period.parameters();
    parameters.extend([
        ("topic", Some(args.topic)),
        ("field", args.field),
        ("scanSeconds", Some(SCAN_SECONDS.into())),
    ]);
    let series = get(client, "/api/messages/series", &parameters)?;
    let columns: [TableColumn<'_>; 5] = [
        ("TIME", &|point| output.time(&point["time"])),
        ("MEAN", &field("mean")),
        ("MIN", &field("min")),
        ("MAX", &field("max")),
        ("MESSAGES", &field("count")),
    ];
    output.table(&series, &columns)?;
    if !text(&series["field"]).is_empty() {
        output
            .note(&format!("field {}; the messages have {}", series["field"], series["fields"]))?;
    }
    if series["skipped"] != 0 {
        output.note(&format!("messages without this number: {}", series["skipped"]))?;
    }
    output.notes(&series)?;
    note_coverage(&series["coverage"], output)
}

fn note_coverage(coverage: &Value, output: &Output) -> Result<(), CtlError> {
    match coverage["complete"].as_bool() {
        Some(true) => Ok(()),
        Some(false) => {
            let since = output.time(&coverage["since"]);
            output.note(&format!("the time limit was reached; messages before {since} are missing"))
        }
        None => output.note("message history is off, so only retained messages are listed"),
    }
}
