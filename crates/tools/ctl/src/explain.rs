//! `sluice ctl explain`.

use clap::Args;
use serde_json::Value;

use super::client::{Client, CtlError};
use super::output::{Output, TableColumn, text};
use super::periods::parse_since;

#[derive(Debug, Args)]
pub(crate) struct ExplainArgs {
    /// Explain the newest message of this topic or topic filter.
    #[arg(long, short, required_unless_present = "message")]
    topic: Option<String>,
    /// The client, or the name of the integration, that should have received the message.
    #[arg(long, value_name = "CLIENT_ID")]
    client: Option<String>,
    /// Only a message from this client.
    #[arg(long, value_name = "CLIENT_ID")]
    publisher: Option<String>,
    /// How far to go back, for example 30m or 2h, or a time such as 2026-12-20T08:00:00+01:00.
    #[arg(long, value_parser = parse_since)]
    since: Option<u64>,
    /// Ignore later messages. Takes the same values as --since.
    #[arg(long, value_parser = parse_since)]
    until: Option<u64>,
    /// Explain the message with this ID, which `sluice ctl messages` shows.
    #[arg(long, value_name = "ID", conflicts_with_all = ["topic", "publisher", "since", "until"])]
    message: Option<String>,
}

pub(crate) fn explain(
    client: &mut Client,
    args: &ExplainArgs,
    output: &Output,
) -> Result<(), CtlError> {
    let [since, until] = [args.since, args.until].map(|ms| ms.map(|ms| ms.to_string()));
    let query = [
        ("message", &args.message),
        ("topic", &args.topic),
        ("clientId", &args.client),
        ("publisher", &args.publisher),
        ("since", &since),
        ("until", &until),
    ];
    let query = query.into_iter().filter_map(|(name, value)| Some((name, value.as_deref()?)));
    let body = client.get("/api/messages/explain", &query.collect::<Vec<_>>())?;
    output.value(&body, |output| show(&body, output))
}

fn show(body: &Value, output: &Output) -> Result<(), CtlError> {
    let field = |name: &'static str| move |entry: &Value| text(&entry[name]);
    let list = |name: &str| body[name].as_array().map(Vec::as_slice).unwrap_or_default();
    let message = &body["message"];
    if !message.is_null() {
        let [publisher, topic, qos, size] =
            ["publisherName", "topic", "qos", "payloadSize"].map(|name| text(&message[name]));
        let time = output.time(&message["time"]);
        let unit = if size == "1" { "byte" } else { "bytes" };
        let will = if message["will"] == true { "its Will on " } else { "" };
        output.line(&format!(
            "{publisher} published {will}{topic} at {time} (QoS {qos}, {size} {unit})."
        ))?;
    }
    output.line(&text(&body["summary"]))?;
    let recipients: [TableColumn<'_>; 4] = [
        ("CLIENT", &field("name")),
        ("FILTER", &field("topicFilter")),
        ("OUTCOME", &|entry| text(&entry["outcome"]).to_lowercase().replace('_', " ")),
        ("DETAILS", &field("sentence")),
    ];
    let refusals: [TableColumn<'_>; 3] = [
        ("LAST REFUSED", &|entry| output.time(&entry["time"])),
        ("COUNT", &field("count")),
        ("DETAILS", &field("sentence")),
    ];
    for (name, columns) in [("recipients", &recipients[..]), ("refusals", &refusals[..])] {
        if !list(name).is_empty() {
            output.line("")?;
            output.rows(&body[name], columns)?;
        }
    }
    list("notes").iter().try_for_each(|note| output.note(&text(note)))
}
