//! The commands that show and change which past messages are kept.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::client::Client;
use super::error::CtlError;
use super::output::{Output, text};
use super::periods::parse_period;

const PATH: &str = "/api/history";
const MIB: u64 = 1 << 20;

#[derive(Debug, Subcommand)]
pub(crate) enum HistoryCommand {
    /// Show the limits, and how much is kept. This is the default.
    Show,
    /// Keep past messages, or change the limits. Options that you omit keep their values.
    On(HistoryLimits),
    /// Stop keeping past messages, and make those that are kept unreadable.
    Off,
}

#[derive(Debug, Args)]
pub(crate) struct HistoryLimits {
    /// How long to keep messages, for example 12h or 7d.
    #[arg(long, value_name = "PERIOD", value_parser = parse_period)]
    max_age: Option<Duration>,
    /// How much space to use, in MiB.
    #[arg(long, value_name = "NUMBER")]
    max_mib: Option<u32>,
    /// Hide the topics that match this MQTT filter. Can be repeated. Replaces the current list.
    #[arg(long, value_name = "FILTER")]
    exclude: Vec<String>,
    /// Hide no topics.
    #[arg(long, conflicts_with = "exclude")]
    exclude_none: bool,
}

impl HistoryLimits {
    fn into_body(self) -> Value {
        let mut body = json!({ "enabled": true });
        if let Some(age) = self.max_age {
            body["maxAgeSeconds"] = age.as_secs().into();
        }
        if let Some(mib) = self.max_mib {
            body["maxBytes"] = (u64::from(mib) * MIB).into();
        }
        if self.exclude_none || !self.exclude.is_empty() {
            body["excludedTopics"] = self.exclude.into();
        }
        body
    }
}

pub(crate) fn history(
    client: &mut Client,
    command: Option<HistoryCommand>,
    output: &Output,
) -> Result<(), CtlError> {
    let state = match command.unwrap_or(HistoryCommand::Show) {
        HistoryCommand::Show => client.get(PATH, &[])?,
        HistoryCommand::On(limits) => client.put(PATH, &limits.into_body())?,
        HistoryCommand::Off => client.put(PATH, &json!({ "enabled": false }))?,
    };
    output.value(&state, |output| show(&state, output))
}

fn show(state: &Value, output: &Output) -> Result<(), CtlError> {
    if state["enabled"] != true {
        return output.line("message history: off");
    }
    let size =
        |name: &str| state[name].as_u64().map(|bytes| format!("{} MiB", bytes.div_ceil(MIB)));
    let excluded: Vec<_> =
        state["excludedTopics"].as_array().into_iter().flatten().map(text).collect();
    let lines = [
        ("message history", "on".to_owned()),
        ("maximum age", state["maxAgeSeconds"].as_u64().map(period).unwrap_or_default()),
        ("maximum size", size("maxBytes").unwrap_or_default()),
        ("excluded topics", excluded.join(", ")),
        ("kept since", output.time(&state["keptSince"])),
        ("size", size("keptBytes").unwrap_or_default()),
    ];
    let mut present = lines.iter().filter(|(_, value)| !value.is_empty());
    present.try_for_each(|(name, value)| output.line(&format!("{name}: {value}")))
}

/// In the form of `--max-age`.
fn period(seconds: u64) -> String {
    let mut units = [(86_400, 'd'), (3600, 'h'), (60, 'm')].into_iter();
    let (length, unit) =
        units.find(|(length, _)| seconds.is_multiple_of(*length)).unwrap_or((1, 's'));
    format!("{}{unit}", seconds / length)
}
