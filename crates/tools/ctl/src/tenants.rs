//! `sluice ctl tenants`.

use std::io::{self, IsTerminal};
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::client::{Client, escape};
use super::error::CtlError;
use super::output::{Output, TableColumn, field, text};
use super::paging::LimitArgs;

const PATH: &str = "/api/tenants";
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The fields of a tenant's contents, and what they count.
const CONTENTS: [(&str, &str); 7] = [
    ("sessions", "sessions, with their queued messages"),
    ("subscriptions", "subscriptions"),
    ("retainedMessages", "retained messages"),
    ("delayedMessages", "delayed messages"),
    ("credentials", "credentials"),
    ("accounts", "accounts"),
    ("apiKeys", "API keys"),
];

const ERASURE: [&str; 2] = [
    "it erases its messages from the history, other clients' queues, integrations and later backups",
    "their bytes stay on disk until the history and these queues delete them, and in earlier backups",
];

#[derive(Debug, Subcommand)]
pub(crate) enum TenantsCommand {
    /// List the tenants.
    List {
        /// Only tenants whose name contains this text.
        #[arg(long)]
        search: Option<String>,
        #[command(flatten)]
        limit: LimitArgs,
    },
    /// Create a tenant.
    Create {
        /// Up to 64 letters, digits, dots, dashes and underscores.
        name: String,
        /// Give the tenant the topics under NAME/ even if they are in use, with their retained and
        /// delayed messages.
        #[arg(long)]
        adopt_retained: bool,
        #[command(flatten)]
        quotas: QuotaArgs,
    },
    /// Show the quotas of a tenant and their current use, or change some of them.
    Quotas {
        /// The name of the tenant.
        name: String,
        #[command(flatten)]
        quotas: QuotaArgs,
    },
    /// Show what a tenant has used on each day (UTC).
    Usage {
        /// The name of the tenant.
        name: String,
        /// How many days to look back.
        #[arg(long, default_value_t = 31)]
        days: u32,
    },
    /// Disconnect and refuse the clients of a tenant. Its sessions and messages stay.
    Suspend {
        /// The name of the tenant.
        name: String,
    },
    /// End the suspension of a tenant.
    Resume {
        /// The name of the tenant.
        name: String,
    },
    /// Delete a tenant, and wait until nobody can read its messages any more.
    ///
    /// Their bytes stay on disk until the history and the queues that have them delete them.
    /// Earlier backups keep them.
    Delete {
        /// The name of the tenant.
        name: String,
        /// Only show what would be deleted.
        #[arg(long)]
        dry_run: bool,
        /// Do not ask. Required outside a terminal.
        #[arg(long, short, conflicts_with = "dry_run")]
        yes: bool,
    },
}

#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Quotas (a number, or `unlimited`)")]
pub(crate) struct QuotaArgs {
    /// Connected clients.
    #[arg(long, value_name = "N", value_parser = parse_quota)]
    connections: Option<Value>,
    /// Sessions, connected or not.
    #[arg(long, value_name = "N", value_parser = parse_quota)]
    sessions: Option<Value>,
    /// Subscriptions of all sessions.
    #[arg(long, value_name = "N", value_parser = parse_quota)]
    subscriptions: Option<Value>,
    /// Published messages per second.
    #[arg(long, value_name = "N", value_parser = parse_positive_quota)]
    messages_per_second: Option<Value>,
    /// Published bytes per second.
    #[arg(long, value_name = "N", value_parser = parse_positive_quota)]
    bytes_per_second: Option<Value>,
    /// Retained messages.
    #[arg(long, value_name = "N", value_parser = parse_quota)]
    retained_messages: Option<Value>,
    /// Delayed messages that are not due yet.
    #[arg(long, value_name = "N", value_parser = parse_quota)]
    delayed_messages: Option<Value>,
    /// Messages in the queue of one DEVICE client.
    #[arg(long, value_name = "N", value_parser = parse_positive_quota)]
    queue_length: Option<Value>,
    /// Connects, and filters in SUBSCRIBE and UNSUBSCRIBE, on each node.
    #[arg(long, value_name = "N", value_parser = parse_positive_quota)]
    requests_per_second: Option<Value>,
    /// Bytes in all queues.
    #[arg(long, value_name = "N", value_parser = parse_positive_quota)]
    stored_bytes: Option<Value>,
}

fn parse_quota(text: &str) -> Result<Value, &'static str> {
    match text {
        "unlimited" => Ok(Value::Null),
        _ => text.parse::<u64>().map(Value::from).map_err(|_| "expected a number or `unlimited`"),
    }
}

fn parse_positive_quota(text: &str) -> Result<Value, &'static str> {
    parse_quota(text).ok().filter(|limit| *limit != 0).ok_or("expected at least 1, or `unlimited`")
}

impl QuotaArgs {
    /// The option, the field in the REST API, and the requested value of each quota.
    fn all(&self) -> [(&str, &str, &Option<Value>); 10] {
        [
            ("connections", "connections", &self.connections),
            ("sessions", "sessions", &self.sessions),
            ("subscriptions", "subscriptions", &self.subscriptions),
            ("messages-per-second", "messagesPerSecond", &self.messages_per_second),
            ("bytes-per-second", "bytesPerSecond", &self.bytes_per_second),
            ("retained-messages", "retainedMessages", &self.retained_messages),
            ("delayed-messages", "delayedMessages", &self.delayed_messages),
            ("queue-length", "queueLength", &self.queue_length),
            ("requests-per-second", "requestsPerSecond", &self.requests_per_second),
            ("stored-bytes", "storedBytes", &self.stored_bytes),
        ]
    }

    fn applied_to(&self, mut quotas: Value) -> Value {
        for (_, field, requested) in self.all() {
            if let Some(limit) = requested {
                quotas[field] = limit.clone();
            }
        }
        quotas
    }
}

fn path(name: &str, rest: &str) -> String {
    format!("{PATH}/{}{rest}", escape(name))
}

pub(crate) fn tenants(
    client: &mut Client,
    command: TenantsCommand,
    output: &Output,
) -> Result<(), CtlError> {
    let done = |tenant: Value, verb| output.value(&tenant, |output| output.line(verb));
    match command {
        TenantsCommand::List { search, limit } => {
            let columns: [TableColumn<'_>; 6] = [
                ("NAME", &field("name")),
                ("STATE", &|tenant| text(&tenant["state"]).to_lowercase()),
                ("CONNECTIONS", &field("connections")),
                ("SESSIONS", &field("sessions")),
                ("MESSAGES/S", &field("messagesPerSecond")),
                ("CREATED", &|tenant| output.time(&tenant["createdTime"])),
            ];
            let (size, search) = (limit.limit.to_string(), search.unwrap_or_default());
            let page = client.get(PATH, &[("pageSize", &size), ("textSearch", &search)])?;
            output.table(&page, &columns)
        }
        TenantsCommand::Create { name, adopt_retained, quotas } => {
            let quotas = quotas.applied_to(json!({}));
            let body = json!({ "name": name, "quotas": quotas, "adoptRetained": adopt_retained });
            done(client.post(PATH, &body)?, "created")
        }
        TenantsCommand::Quotas { name, quotas: requested } => {
            quotas(client, &name, &requested, output)
        }
        TenantsCommand::Usage { name, days } => {
            let columns: [TableColumn<'_>; 8] = [
                ("DATE", &field("date")),
                ("MESSAGES IN", &field("messagesIn")),
                ("BYTES IN", &field("bytesIn")),
                ("MESSAGES OUT", &field("messagesOut")),
                ("BYTES OUT", &field("bytesOut")),
                ("CONNECTS", &field("connects")),
                ("PEAK CONNECTIONS", &field("peakConnections")),
                ("REFUSALS", &field("refusals")),
            ];
            let usage = client.get(&path(&name, "/usage"), &[("days", &days.to_string())])?;
            output.value(&usage, |output| {
                output.rows(&usage["days"], &columns)?;
                // Scripts read the table, so this goes to standard error.
                if let Some(bytes) = usage["current"]["storedBytes"].as_u64() {
                    output.progress(&format!("its queues store {bytes} bytes now\n"));
                }
                Ok(())
            })
        }
        TenantsCommand::Suspend { name } => {
            done(client.post(&path(&name, "/suspend"), &json!({}))?, "suspended")
        }
        TenantsCommand::Resume { name } => {
            done(client.post(&path(&name, "/resume"), &json!({}))?, "resumed")
        }
        TenantsCommand::Delete { name, dry_run, yes } => {
            let contents = client.get(&path(&name, "/contents"), &[])?;
            output.value(&contents, |output| {
                describe_contents(&name, &contents).iter().try_for_each(|line| output.line(line))
            })?;
            if dry_run { Ok(()) } else { delete(client, &name, yes, output) }
        }
    }
}

pub(crate) fn describe_contents(name: &str, contents: &Value) -> Vec<String> {
    let mut lines = vec![format!("deleting {name} removes its usage records, and:")];
    lines.extend(CONTENTS.map(|(field, what)| format!("  {what}: {}", contents[field])));
    lines.extend(ERASURE.map(String::from));
    if let Some(names) = contents["integrations"].as_array() {
        let names = Vec::from_iter(names.iter().map(text)).join(", ");
        lines.push(format!("these integrations stay, and name its topics: {names}"));
    }
    lines
}

/// What `status` shows to a tenant's administrator.
pub(crate) fn tenant_status(
    client: &mut Client,
    name: &str,
    output: &Output,
) -> Result<(), CtlError> {
    quotas(client, name, &QuotaArgs::default(), output)
}

fn quotas(
    client: &mut Client,
    name: &str,
    requested: &QuotaArgs,
    output: &Output,
) -> Result<(), CtlError> {
    let mut usage = client.get(&path(name, "/usage"), &[("days", "1")])?;
    if requested.all().iter().any(|(.., limit)| limit.is_some()) {
        let body = json!({ "quotas": requested.applied_to(usage["quotas"].take()) });
        usage["quotas"] = client.put(&path(name, ""), &body)?["quotas"].take();
    }
    let rows = requested.all().map(|(option, field, _)| {
        let limit = usage["quotas"][field].as_u64().map_or("unlimited".into(), Value::from);
        json!({ "quota": option, "used": usage["current"][field], "limit": limit })
    });
    let columns: [TableColumn<'_>; 3] =
        [("QUOTA", &field("quota")), ("USED", &field("used")), ("LIMIT", &field("limit"))];
    output.value(&usage, |output| output.entries(&rows, &columns, true))
}

fn delete(client: &mut Client, name: &str, yes: bool, output: &Output) -> Result<(), CtlError> {
    let mut answer = String::new();
    if !yes && io::stdin().is_terminal() && io::stderr().is_terminal() {
        output.progress("This cannot be undone. To confirm, type the name of the tenant: ");
        io::stdin().read_line(&mut answer)?;
    }
    if !yes && answer.trim() != name {
        return Err(CtlError::Other("nothing was deleted: confirm the name, or add --yes".into()));
    }
    let deleted = client.delete_and_read(&path(name, ""), &[])?;
    output.note("the broker finishes the deletion even if you stop waiting")?;
    let created = |tenant: &Value| tenant["createdTime"].as_u64();
    loop {
        match client.get(&path(name, ""), &[]) {
            Ok(tenant) if created(&tenant) == created(&deleted) => {
                std::thread::sleep(POLL_INTERVAL)
            }
            Ok(_) | Err(CtlError::NotFound(_)) => return output.notice("deleted"),
            Err(error) => return Err(error),
        }
    }
}
