//! `sluice ctl trace`: shows the packets of one client.

use std::io::{BufRead, BufReader};
use std::thread;
use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use serde_json::Value;

use super::client::Client;
use super::error::CtlError;
use super::output::{Output, text};
use super::periods::parse_period;

const MAX_DURATION: Duration = Duration::from_secs(3600);
const RESTART_DELAY: Duration = Duration::from_millis(100);
/// `--json` has more of a payload.
const SHOWN_PAYLOAD_BYTES: usize = 256;

#[derive(Debug, Args)]
pub(crate) struct TraceArgs {
    /// The client need not be connected yet.
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    client_id: String,
    /// For how long, for example 30s. At most 1h.
    #[arg(long = "for", default_value = "10m", value_parser = parse_duration)]
    duration: Duration,
}

fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = Some(parse_period(text)?).filter(|it| !it.is_zero() && *it <= MAX_DURATION);
    duration.ok_or_else(|| "expected a period between 1s and 1h".to_owned())
}

/// The broker ends the stream early when the token expires. The next request renews the token.
pub(crate) fn trace(
    client: &mut Client,
    args: &TraceArgs,
    output: &Output,
) -> Result<(), CtlError> {
    let started = SystemTime::now();
    let mut left = args.duration;
    while !left.is_zero() && !show_stream(client, &args.client_id, left, output)? {
        output.note("the trace was interrupted; packets may be missing")?;
        thread::sleep(RESTART_DELAY);
        left = args.duration.saturating_sub(started.elapsed().unwrap_or_default());
    }
    Ok(())
}

/// Returns whether the trace has reached its end.
fn show_stream(
    client: &mut Client,
    client_id: &str,
    duration: Duration,
    output: &Output,
) -> Result<bool, CtlError> {
    let seconds = duration.as_secs().max(1).to_string();
    let query = [("clientId", client_id), ("seconds", &seconds)];
    let response =
        client.stream("/api/client-session/trace", &query).map_err(|error| match error {
            CtlError::NotFound(_) => {
                CtlError::Other("the broker's release is too old for this command".into())
            }
            error => error,
        })?;
    for line in BufReader::new(response.into_body().into_reader()).lines() {
        let line = line?;
        let Some(data) = line.strip_prefix("data:") else { continue };
        let entry: Value = serde_json::from_str(data.trim_start()).unwrap_or_default();
        output.streamed_value(&entry, |output| show(&entry, output))?;
        if entry["type"] == "ENDED" {
            return Ok(true);
        }
    }
    Ok(false)
}

fn show(entry: &Value, output: &Output) -> Result<(), CtlError> {
    let second = output.time(&entry["time"]);
    let (_, second) = second.split_once(' ').unwrap_or_default();
    let time = format!("{second}.{:03}", entry["time"].as_u64().unwrap_or(0) % 1000);
    let connection = entry["connection"].as_u64().map(|number| format!("#{number}"));
    let sender = entry["from"].as_str().map(|from| format!("{}>", from.to_lowercase()));
    let (connection, sender) = (connection.unwrap_or_default(), sender.unwrap_or_default());
    let front = format!("{time} {connection:3} {sender:7}");
    output.line(&format!("{front} {}", summary(entry)))?;
    let Some(bytes) = entry["bytes"].as_str() else { return Ok(()) };
    let omitted = entry["omittedBytes"].as_u64().filter(|count| *count > 0);
    let omitted = omitted.map(|count| format!(" ({count} more not shown)")).unwrap_or_default();
    output.line(&format!("{:1$} bytes: {bytes}{omitted}", "", front.len()))
}

fn summary(entry: &Value) -> String {
    let Some(packet) = entry["packet"].as_str() else { return text(&entry["text"]) };
    if let Some(error) = entry["error"].as_str() {
        return format!("{packet} is invalid: {error}");
    }
    let mut parts = vec![packet.to_owned()];
    for field in entry["fields"].as_array().into_iter().flatten() {
        let value = match &field["value"] {
            Value::Null => "(hidden)".to_owned(),
            Value::String(text) => quoted(text),
            other => other.to_string(),
        };
        parts.push(format!("{}={value}", text(&field["name"])));
    }
    if let Some(size) = entry["payloadSize"].as_u64() {
        parts.push(format!("payloadSize={size}"));
        let shown = entry["payload"].as_str().map(|base64| payload(base64, size));
        parts.push(format!("payload={}", shown.as_deref().unwrap_or("(hidden)")));
    }
    parts.extend(entry["text"].as_str().map(|note| format!("({note})")));
    parts.join(" ")
}

/// Quotes keep a client's text from passing for further fields.
fn quoted(text: &str) -> String {
    let is_plain = |char: char| char.is_ascii_alphanumeric() || "/+#$-_.:@".contains(char);
    if !text.is_empty() && text.chars().all(is_plain) {
        text.to_owned()
    } else if text.contains('"') && !text.contains(['\'', '\\']) {
        format!("'{text}'")
    } else {
        format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
    }
}

/// Text, or else hexadecimal digits in angle brackets.
fn payload(base64: &str, size: u64) -> String {
    let mut bytes = STANDARD.decode(base64).unwrap_or_default();
    bytes.truncate(SHOWN_PAYLOAD_BYTES);
    let is_cut = (bytes.len() as u64) < size;
    let text = match std::str::from_utf8(&bytes) {
        Ok(text) => Some(text),
        Err(error) if is_cut && error.error_len().is_none() => {
            std::str::from_utf8(&bytes[..error.valid_up_to()]).ok()
        }
        Err(_) => None,
    };
    let is_binary = |char: char| char.is_control() && !char.is_whitespace();
    let shown = text.filter(|text| !text.contains(is_binary)).map(quoted).unwrap_or_else(|| {
        let digits: Vec<_> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        format!("<{}>", digits.join(" "))
    });
    if is_cut { format!("{shown}…") } else { shown }
}
