//! `sluice ctl delayed`.

use clap::Subcommand;
use serde_json::Value;

use super::client::{Client, CtlError};
use super::output::{Output, TableColumn, text};

#[derive(Debug, Subcommand)]
pub(crate) enum DelayedCommand {
    /// List the messages, the next one due first.
    List {
        /// Maximum number of entries.
        #[arg(long, short = 'n', default_value_t = 50, value_parser = 1..=1000)]
        limit: i64,
        /// Start after the message with this ID.
        #[arg(long, value_name = "ID")]
        after: Option<String>,
    },
    /// Delete a message before it is published.
    Cancel {
        /// The ID from the list.
        id: String,
    },
}

pub(crate) fn delayed(
    client: &mut Client,
    command: DelayedCommand,
    output: &Output,
) -> Result<(), CtlError> {
    let field = |name: &'static str| move |entry: &Value| text(&entry[name]);
    match command {
        DelayedCommand::List { limit, after } => {
            let (limit, after) = (limit.to_string(), after.unwrap_or_default());
            let query = [("pageSize", limit.as_str()), ("cursor", after.as_str())];
            let columns: [TableColumn<'_>; 6] = [
                ("DUE", &|entry| output.time(&entry["dueAt"])),
                ("TOPIC", &field("topic")),
                ("QOS", &field("qos")),
                ("BYTES", &field("payloadSize")),
                ("PUBLISHER", &field("publisher")),
                ("ID", &field("id")),
            ];
            output.table(&client.get("/api/delayed-messages", &query)?, &columns)
        }
        DelayedCommand::Cancel { id } => {
            client.delete("/api/delayed-message", &[("id", &id)])?;
            output.notice("message cancelled")
        }
    }
}
