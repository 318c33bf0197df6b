//! `sluice ctl delayed`.

use clap::Subcommand;
use serde_json::Value;

use super::client::Client;
use super::error::CtlError;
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
        /// List only the messages of this publisher.
        #[arg(long, value_name = "CLIENT_ID")]
        publisher: Option<String>,
    },
    /// Delete messages before they are published.
    Cancel {
        /// The ID from the list.
        #[arg(required_unless_present = "publisher")]
        id: Option<String>,
        /// Delete all messages of this publisher instead.
        #[arg(long, value_name = "CLIENT_ID", conflicts_with = "id")]
        publisher: Option<String>,
    },
}

pub(crate) fn delayed(
    client: &mut Client,
    command: DelayedCommand,
    output: &Output,
) -> Result<(), CtlError> {
    let field = |name: &'static str| move |entry: &Value| text(&entry[name]);
    match command {
        DelayedCommand::List { limit, after, publisher } => {
            let (limit, after) = (limit.to_string(), after.unwrap_or_default());
            let mut query = vec![("pageSize", limit.as_str()), ("cursor", after.as_str())];
            query.extend(publisher.as_deref().map(|id| ("publisher", id)));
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
        DelayedCommand::Cancel { id: None, publisher } => {
            let query = [("publisher", publisher.as_deref().unwrap_or_default())];
            let body = client.delete_and_read("/api/delayed-messages", &query)?;
            output.value(&body, |output| {
                output.line(&format!("{} cancelled", text(&body["cancelled"])))
            })
        }
        DelayedCommand::Cancel { id: Some(id), .. } => {
            client.delete("/api/delayed-message", &[("id", &id)])?;
            output.notice("message cancelled")
        }
    }
}
