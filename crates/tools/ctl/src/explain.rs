//! `sluice ctl explain`.

use clap::Args;
use serde_json::{Value, json};

use super::client::Client;
use super::error::CtlError;
use super::output::{Output, TableColumn, text};
use super::periods::{parse_since, parse_until};

const DELIVERIES: &str = "/api/messages/deliveries";

#[derive(Debug, Args)]
pub(crate) struct ExplainArgs {
    /// A topic or topic filter. Its newest message is explained.
    #[arg(long, short, required_unless_present_any = ["message", "client"])]
    topic: Option<String>,
    /// The client, or the name of the integration, that should have received the messages. With
    /// --since or without --topic, lists all that it has missed.
    #[arg(long, value_name = "CLIENT_ID")]
    client: Option<String>,
    /// Only a message from this client.
    #[arg(long, value_name = "CLIENT_ID")]
    publisher: Option<String>,
    /// How far to go back, for example 30m or 2h, or a time such as 2026-12-20T08:00:00+01:00.
    #[arg(long, value_parser = parse_since)]
    since: Option<u64>,
    /// Ignore later messages. Takes the same values as --since.
    #[arg(long, value_parser = parse_until)]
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
    let query: Vec<_> = query.collect();
    if args.topic.is_none() && args.message.is_none() {
        let period = client.get(DELIVERIES, &query)?;
        return output.value(&json!({ "period": period }), |output| show_period(&period, output));
    }
    let mut body = client.get("/api/messages/explain", &query)?;
    if args.client.is_some() && args.since.is_some() {
        match client.get(DELIVERIES, &query) {
            Err(error) => {
                output.note(&format!(
                    "Only the newest message is explained. The period failed: {error}"
                ))?;
            }
            Ok(period) => body["period"] = period,
        }
    }
    output.value(&body, |output| {
        if let Some(period) = body.get("period").filter(|_| !body["message"].is_null()) {
            show_period(period, output)?;
            output.line("")?;
            output.line("The newest message:")?;
        }
        show(&body, output)
    })
}

fn show_period(period: &Value, output: &Output) -> Result<(), CtlError> {
    output.line(&text(&period["summary"]))?;
    let columns: [TableColumn<'_>; 5] = [
        ("FIRST", &|gap| output.time(&gap["since"])),
        ("LAST", &|gap| output.time(&gap["until"])),
        ("MESSAGES", &|gap| format!("{} {}", gap["count"], text(&gap["status"]).to_lowercase())),
        ("FIRST TOPIC", &|gap| text(&gap["topic"])),
        ("CAUSE", &|gap| text(&gap["sentence"])),
    ];
    if !period["gaps"][0].is_null() {
        output.line("")?;
        output.rows(&period["gaps"], &columns)?;
    }
    output.notes(period)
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
