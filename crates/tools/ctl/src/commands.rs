//! Implements the commands: sends their requests and prints the responses.

use std::io::{self, BufRead, BufReader, Read};
use std::thread;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::access::access;
use super::api_keys::api_keys;
use super::arguments::{
    CtlCommand, DropsArgs, NodesCommand, ProblemsCommand, PublishArgs, RetainedCommand,
    SettingsArgs, SubscribeArgs, TopicsCommand,
};
use super::client::{Client, escape};
use super::clients::clients;
use super::credentials::credentials;
use super::delayed::delayed;
use super::error::CtlError;
use super::explain::explain;
use super::history::history;
use super::integrations::integrations;
use super::login::{log_in, log_out};
use super::messages::messages;
use super::output::{Output, TableColumn, client_name, field, text};
use super::paging::{LimitArgs, list_all};
use super::problems::{problems, show_overview_problems};
use super::providers::providers;
use super::reload::reload;
use super::rules::rules;
use super::schemas::{decoded_line, schemas};
use super::security::{accounts, blocks, certificates};
use super::tenants::{tenant_status, tenants};
use super::trace::trace;

type Result<T> = std::result::Result<T, CtlError>;

const RESUBSCRIBE_DELAY: Duration = Duration::from_millis(100);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Give up after this many consecutive polls in which the node is not draining. A node needs up to
/// ten seconds to start draining and to report it.
const MAX_POLLS_WITHOUT_DRAINING: u32 = 20;

pub(crate) fn run(command: CtlCommand, mut client: Client, output: &Output) -> Result<()> {
    let client = &mut client;
    match command {
        CtlCommand::Login(args) => log_in(client, args, output),
        CtlCommand::Logout => log_out(client, output),
        CtlCommand::Status => status(client, output),
        CtlCommand::Problems { command } => {
            problems(client, command.unwrap_or(ProblemsCommand::List), output)
        }
        CtlCommand::Nodes(command) => nodes(client, command, output),
        CtlCommand::Clients(command) => clients(client, command, output),
        CtlCommand::Trace(args) => trace(client, &args, output),
        CtlCommand::Topics(TopicsCommand::Match { topic, limit }) => {
            subscribers(client, &topic, &limit, output)
        }
        CtlCommand::Topics(TopicsCommand::Subscriptions(limit)) => {
            subscriptions(client, &limit, output)
        }
        CtlCommand::Topics(TopicsCommand::Shared(limit)) => shared_groups(client, &limit, output),
        CtlCommand::Messages(args) => messages(client, args, output),
        CtlCommand::Explain(args) => explain(client, &args, output),
        CtlCommand::History { command } => history(client, command, output),
        CtlCommand::Retained(command) => retained(client, command, output),
        CtlCommand::Delayed(command) => delayed(client, command, output),
        CtlCommand::Schemas(command) => schemas(client, command, output),
        CtlCommand::Publish(args) => publish(client, args, output),
        CtlCommand::Subscribe(args) => subscribe(client, &args, output),
        CtlCommand::Drops(args) => drops(client, &args, output),
        CtlCommand::Credentials { tenant, command } => {
            credentials(client, tenant.as_deref(), command, output)
        }
        CtlCommand::Blocks(command) => blocks(client, command, output),
        CtlCommand::Providers(command) => providers(client, command, output),
        CtlCommand::Accounts(command) => accounts(client, command, output),
        CtlCommand::ApiKeys(command) => api_keys(client, command, output),
        CtlCommand::Tenants(command) => tenants(client, *command, output),
        CtlCommand::Reload => reload(client, output),
        CtlCommand::Certificates => certificates(client, output),
        CtlCommand::Integrations(command) => integrations(client, command, output),
        CtlCommand::Rules(command) => rules(client, command, output),
        CtlCommand::Folder(command) => super::folder::run(client, command, output),
        CtlCommand::Access(args) => access(client, &args, output),
        CtlCommand::Settings(args) => settings(client, &args, output),
        CtlCommand::LogLevel { level } => log_level(client, level, output),
        CtlCommand::AuditLog { r#type, limit } => audit_log(client, r#type, &limit, output),
    }
}

fn status(client: &mut Client, output: &Output) -> Result<()> {
    if let Some(tenant) = client.get("/api/auth/user", &[])?["tenant"].as_str() {
        return tenant_status(client, tenant, output);
    }
    let overview = client.get("/api/overview", &[])?;
    output.value(&overview, |output| {
        let totals = &overview["totals"];
        let rate = |name: &str| format!("{:.1}", totals[name].as_f64().unwrap_or(0.0));
        output.line(&format!("status: {}", text(&overview["status"])))?;
        show_overview_problems(&overview, output)?;
        output.line(&format!(
            "{} clients, {} sessions, {} subscriptions, {} retained messages",
            totals["connections"],
            totals["sessions"],
            totals["subscriptions"],
            totals["retainedMessages"]
        ))?;
        output.line(&format!(
            "messages per second: {} in, {} out, {} dropped",
            rate("messagesInPerSecond"),
            rate("messagesOutPerSecond"),
            rate("droppedPerSecond")
        ))?;
        output.line("")?;
        show_nodes(&overview["nodes"], output)
    })
}

fn show_nodes(nodes: &Value, output: &Output) -> Result<()> {
    let status = |node: &Value| match node["draining"] == true {
        true => "DRAINING".to_owned(),
        false => text(&node["status"]),
    };
    let memory =
        |node: &Value| format!("{} MB", node["memoryBytes"].as_u64().unwrap_or(0) / 1_000_000);
    let cpu = |node: &Value| format!("{:.0} %", node["cpuPercent"].as_f64().unwrap_or(0.0));
    let started = |node: &Value| output.time(&node["startedAt"]);
    let columns: [TableColumn<'_>; 8] = [
        ("NODE", &field("nodeId")),
        ("STATUS", &status),
        ("CLIENTS", &field("connections")),
        ("CPU", &cpu),
        ("MEMORY", &memory),
        ("VERSION", &field("version")),
        ("STARTED", &started),
        ("COMMIT", &field("commit")),
    ];
    output.rows(nodes, &columns)
}

fn nodes(client: &mut Client, command: NodesCommand, output: &Output) -> Result<()> {
    match command {
        NodesCommand::List => {
            let nodes = &client.get("/api/overview", &[])?["nodes"];
            output.value(nodes, |output| show_nodes(nodes, output))
        }
        NodesCommand::Drain { node, force, no_wait } => {
            let path = format!("/api/nodes/{}/drain?force={force}", escape(&node));
            client.post(&path, &json!({}))?;
            match no_wait {
                true => output.notice("draining"),
                false => wait_until_drained(client, &node, output),
            }
        }
        NodesCommand::Resume { node } => {
            client.post(&format!("/api/nodes/{}/resume", escape(&node)), &json!({}))?;
            output.notice("resumed")
        }
    }
}

/// Shows how many clients are left, until there are none.
fn wait_until_drained(client: &mut Client, name: &str, output: &Output) -> Result<()> {
    let mut last_shown = None;
    let mut polls_without_draining = 0;
    while polls_without_draining < MAX_POLLS_WITHOUT_DRAINING {
        let overview = client.get("/api/overview", &[])?;
        let mut nodes = overview["nodes"].as_array().into_iter().flatten();
        let draining = nodes.find(|node| node["nodeId"] == name && node["draining"] == true);
        match draining.and_then(|node| node["connections"].as_u64()) {
            Some(0) => return output.notice("drained"),
            Some(left) => {
                if last_shown.replace(left) != Some(left) {
                    output.notice(&format!("clients left: {left}"))?;
                }
                polls_without_draining = 0;
            }
            None => polls_without_draining += 1,
        }
        thread::sleep(DRAIN_POLL_INTERVAL);
    }
    Err(CtlError::Other(format!("{name} is not draining: was it resumed or restarted?")))
}

fn subscriptions(client: &mut Client, limit: &LimitArgs, output: &Output) -> Result<()> {
    let page = client.get("/api/subscription/all", &[("pageSize", &limit.limit.to_string())])?;
    let columns: [TableColumn<'_>; 3] =
        [("CLIENT", &field("clientId")), ("FILTER", &field("topicFilter")), ("QOS", &field("qos"))];
    output.table(&page, &columns)
}

fn shared_groups(client: &mut Client, limit: &LimitArgs, output: &Output) -> Result<()> {
    let page = client.get("/api/subscription", &[("pageSize", &limit.limit.to_string())])?;
    let members = |group: &Value| group["members"].as_array().map_or(0, Vec::len).to_string();
    let columns: [TableColumn<'_>; 4] = [
        ("GROUP", &field("shareName")),
        ("FILTER", &field("topicFilter")),
        ("MEMBERS", &members),
        ("WAITING", &field("waitingMessages")),
    ];
    output.table(&page, &columns)
}

fn subscribers(client: &mut Client, topic: &str, limit: &LimitArgs, output: &Output) -> Result<()> {
    let limit = limit.limit.to_string();
    let found = client.get("/api/topics/subscribers", &[("topic", topic), ("limit", &limit)])?;
    let since = |subscriber: &Value| output.time(&subscriber["subscribedAt"]);
    let columns: [TableColumn<'_>; 7] = [
        ("CLIENT", &|subscriber| client_name(&found, &subscriber["clientId"])),
        ("CONNECTED", &field("connected")),
        ("FILTER", &field("topicFilter")),
        ("QOS", &field("qos")),
        ("SHARED", &field("shared")),
        ("ALLOWED", &field("allowed")),
        ("SINCE", &since),
    ];
    output.table(&found, &columns)?;
    output.notes(&found)
}

fn retained(client: &mut Client, command: RetainedCommand, output: &Output) -> Result<()> {
    match command {
        RetainedCommand::List { filter, list } => {
            let time = |message: &Value| output.time(&message["createdTime"]);
            let columns: [TableColumn<'_>; 4] = [
                ("TOPIC", &field("topicName")),
                ("BYTES", &field("payloadSize")),
                ("QOS", &field("qos")),
                ("TIME", &time),
            ];
            let mut query: Vec<(&str, &str)> =
                filter.iter().map(|filter| ("topicFilter", filter.as_str())).collect();
            if list.all {
                return list_all(client, "/api/retained-msg/scan", &query, &columns, output);
            }
            let limit = list.limit.to_string();
            query.push(("pageSize", limit.as_str()));
            let page = client.get("/api/retained-msg", &query)?;
            output.table(&page, &columns)
        }
        RetainedCommand::Get { topic } => {
            let message = client.get("/api/retained-msg", &[("topicName", &topic)])?;
            output.value(&message, |output| {
                let payload = STANDARD.decode(text(&message["payload"])).unwrap_or_default();
                output.payload(&payload)
            })
        }
        RetainedCommand::Delete { topic } => {
            client.delete("/api/retained-msg", &[("topicName", &topic)])?;
            output.notice("deleted")
        }
    }
}

fn publish(client: &mut Client, args: PublishArgs, output: &Output) -> Result<()> {
    let payload = match args.payload {
        Some(payload) => payload.into_bytes(),
        None => {
            let mut payload = Vec::new();
            io::stdin().read_to_end(&mut payload)?;
            payload
        }
    };
    let body = json!({
        "topic": args.topic,
        "payload": STANDARD.encode(payload),
        "encoding": "BASE64",
        "qos": args.qos,
        "retain": args.retain,
    });
    let reply = client.post("/api/mqtt/publish", &body)?;
    output.value(&reply, |output| match reply["reasonCode"].as_u64() {
        // The REST API uses MQTT reason codes: 0 (success) or 16 (no matching subscribers).
        Some(0) => output.line("published"),
        _ => output.line("published, but no client has a matching subscription"),
    })
}

/// Shows messages until an error occurs. The broker ends the stream when the token expires. The
/// next request then renews the token and opens a new stream.
fn subscribe(client: &mut Client, args: &SubscribeArgs, output: &Output) -> Result<()> {
    loop {
        show_stream(client, args, output)?;
        thread::sleep(RESUBSCRIBE_DELAY);
    }
}

/// Shows the server-sent events of one response. An event contains either a message, or the `count`
/// of messages that the broker has skipped.
fn show_stream(client: &mut Client, args: &SubscribeArgs, output: &Output) -> Result<()> {
    let mut query = vec![("topicFilter", args.filter.as_str())];
    query.extend(args.client.as_deref().map(|client_id| ("clientId", client_id)));
    let response = client.stream("/api/live/messages", &query)?;
    for line in BufReader::new(response.into_body().into_reader()).lines() {
        let line = line?;
        let Some(data) = line.strip_prefix("data:") else { continue };
        let message: Value = serde_json::from_str(data.trim_start()).unwrap_or_default();
        output.streamed_value(&message, |output| match message["count"].as_u64() {
            Some(count) => output.line(&format!("({count} messages were skipped)")),
            None => {
                let payload = STANDARD.decode(text(&message["payload"])).unwrap_or_default();
                let mut payload = String::from_utf8_lossy(&payload).into_owned();
                if args.decode {
                    payload = decoded_line(&message, "json", payload);
                }
                output.line(&format!("{} {payload}", text(&message["topic"])))
            }
        })?;
    }
    Ok(())
}

fn drops(client: &mut Client, args: &DropsArgs, output: &Output) -> Result<()> {
    let limit = args.limit.limit.to_string();
    let mut query = vec![("pageSize", limit.as_str())];
    let filters = [("clientId", &args.client), ("topic", &args.topic), ("reason", &args.reason)];
    query.extend(filters.into_iter().filter_map(|(name, value)| Some((name, value.as_deref()?))));
    let page = client.get("/api/dropped-messages", &query)?;
    let time = |row: &Value| output.time(&row["lastTs"]);
    let columns: [TableColumn<'_>; 5] = [
        ("LAST", &time),
        ("COUNT", &field("count")),
        ("REASON", &field("reason")),
        ("CLIENT", &field("clientId")),
        ("TOPIC", &field("topic")),
    ];
    output.table(&page, &columns)
}

fn settings(client: &mut Client, args: &SettingsArgs, output: &Output) -> Result<()> {
    let mut body = client.get("/api/settings", &[])?;
    let search = args.search.as_deref().unwrap_or_default().to_lowercase();
    if let Some(settings) = body["data"].as_array_mut() {
        settings.retain(|setting| {
            let contains = |name: &str| text(&setting[name]).to_lowercase().contains(&search);
            (contains("key") || contains("environment"))
                && !(args.changed && setting["source"] == "DEFAULT")
        });
    }
    let columns: [TableColumn<'_>; 4] = [
        ("KEY", &field("key")),
        ("VALUE", &field("value")),
        ("SOURCE", &field("source")),
        ("ENVIRONMENT", &field("environment")),
    ];
    output.table(&body, &columns)
}

fn log_level(client: &mut Client, level: Option<String>, output: &Output) -> Result<()> {
    const PATH: &str = "/api/log-level";
    let current = match level {
        Some(level) => client.put(PATH, &json!({ "level": level }))?,
        None => client.get(PATH, &[])?,
    };
    output.value(&current, |output| output.line(&text(&current["level"])))
}

fn audit_log(
    client: &mut Client,
    kind: Option<String>,
    limit: &LimitArgs,
    output: &Output,
) -> Result<()> {
    let (kind, limit) = (kind.map(|kind| kind.to_uppercase()), limit.limit.to_string());
    let mut query = vec![("limit", limit.as_str())];
    query.extend(kind.as_deref().map(|kind| ("type", kind)));
    let page = client.get("/api/audit-log", &query)?;
    let time = |change: &Value| output.time(&change["time"]);
    let columns: [TableColumn<'_>; 5] = [
        ("TIME", &time),
        ("USER", &field("username")),
        ("ADDRESS", &field("address")),
        ("CHANGE", &field("action")),
        ("TARGET", &field("target")),
    ];
    output.table(&page, &columns)
}
