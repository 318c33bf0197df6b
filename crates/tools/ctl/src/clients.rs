//! `sluice ctl clients`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::arguments::{ClientListArgs, ClientsCommand};
use super::client::Client;
use super::client_subscriptions::{subscribe, unsubscribe};
use super::error::CtlError;
use super::output::{Output, TableColumn, field, text};
use super::paging::{SCAN_PAGE_SIZE, list_all};

type Result<T> = std::result::Result<T, CtlError>;

/// The number of events that `clients show` prints.
const LATEST_EVENTS: u32 = 10;
/// The characters of a payload in a table.
const PREVIEW_CHARS: usize = 60;
const QUEUE_PATH: &str = "/api/client-session/queue";

pub(crate) fn clients(client: &mut Client, command: ClientsCommand, output: &Output) -> Result<()> {
    match command {
        ClientsCommand::List(args) => list_clients(client, &args, output),
        ClientsCommand::Slowed => list_slowed(client, output),
        ClientsCommand::Show { client_id } => show_client(client, &client_id, output),
        ClientsCommand::Events { client_id, limit } => {
            let events = fetch_events(client, client_id.as_deref(), limit.limit)?;
            output.value(&events, |output| show_events(&events["data"], output))
        }
        ClientsCommand::Queue { client_id, after, limit } => {
            let (after, limit) = (after.to_string(), limit.limit.to_string());
            let query = [("clientId", &*client_id), ("after", &after), ("limit", &limit)];
            let page = client.get(QUEUE_PATH, &query)?;
            output.value(&page, |output| show_queue(&page, output))
        }
        ClientsCommand::EmptyQueue { client_id } => empty_queue(client, &client_id, output),
        ClientsCommand::Subscribe { client_id, filter, qos } => {
            subscribe(client, &client_id, &filter, qos, output)
        }
        ClientsCommand::Unsubscribe { client_id, filter } => {
            unsubscribe(client, &client_id, &filter, output)
        }
        ClientsCommand::Disconnect { client_id } => {
            client.delete("/api/client-session/disconnect", &[("clientId", &client_id)])?;
            output.notice("disconnected")
        }
        ClientsCommand::Remove { client_id } => {
            client.delete("/api/client-session/remove", &[("clientId", &client_id)])?;
            output.notice("session removed")
        }
    }
}

fn list_clients(client: &mut Client, args: &ClientListArgs, output: &Output) -> Result<()> {
    let limit = args.list.limit.to_string();
    let mut query = vec![("pageSize", if args.list.all { SCAN_PAGE_SIZE } else { &limit })];
    query.extend(args.search.as_deref().map(|text| ("textSearch", text)));
    query.extend(args.tenant.as_deref().map(|name| ("tenant", name)));
    if args.by_backlog {
        query.extend([("sortProperty", "lag"), ("sortOrder", "DESC")]);
    }
    if args.connected || args.offline {
        let state = if args.connected { "CONNECTED" } else { "DISCONNECTED" };
        query.push(("connectedStatusList", state));
    }
    let columns: [TableColumn<'_>; 7] = [
        ("CLIENT", &field("clientId")),
        ("STATE", &field("connectionState")),
        ("NODE", &field("nodeId")),
        ("ADDRESS", &field("clientIpAdr")),
        ("USER", &field("username")),
        ("SUBSCRIPTIONS", &field("subscriptionsCount")),
        ("WAITING", &field("lag")),
    ];
    if args.list.all {
        return list_all(client, "/api/client-session/scan", &query, &columns, output);
    }
    let page = client.get("/api/v2/client-session", &query)?;
    output.value(&page, |output| {
        output.rows(&page["data"], &columns)?;
        let total = page["totalElements"].as_u64().unwrap_or(0);
        let row_count = page["data"].as_array().map_or(0, Vec::len) as u64;
        match total > row_count {
            true => output.line(&format!("{row_count} of {total} clients; use --all to see all")),
            false => Ok(()),
        }
    })
}

fn list_slowed(client: &mut Client, output: &Output) -> Result<()> {
    let list = client.get("/api/slowed-publishers", &[])?;
    let waiting = |publisher: &Value| format!("{} %", text(&publisher["waitingPercent"]));
    let columns: [TableColumn<'_>; 4] = [
        ("CLIENT", &field("clientId")),
        ("NODE", &field("nodeId")),
        ("COPIES/S", &field("copiesPerSecond")),
        ("WAITING", &waiting),
    ];
    output.value(&list, |output| {
        output.rows(&list["data"], &columns)?;
        let mut silent_nodes = list["silentNodes"].as_array().into_iter().flatten();
        silent_nodes.try_for_each(|node| output.note(&format!("no answer from {}", text(node))))
    })
}

fn show_client(client: &mut Client, client_id: &str, output: &Output) -> Result<()> {
    let mut get = |path: &str| client.get(path, &[("clientId", client_id)]);
    let state = get("/api/client-session")
        .and_then(|session| Ok((session, get("/api/client-session/details")?)));
    if let Err(CtlError::NotFound(_)) = state {
        // The command still fails, because scripts ask it whether a session exists.
        show_past_client(client, client_id, output)?;
    }
    let (session, details) = state?;
    let events = fetch_events(client, Some(client_id), LATEST_EVENTS)?;
    let combined = json!({ "session": session, "details": details, "events": events["data"] });
    output.value(&combined, |output| {
        for (title, name) in [
            ("state", "connectionState"),
            ("node", "nodeId"),
            ("address", "clientIpAdr"),
            ("user", "username"),
            ("MQTT version", "mqttVersion"),
            ("keep alive (s)", "keepAliveSeconds"),
            ("session expiry (s)", "sessionExpiryInterval"),
        ] {
            show_property(title, &text(&session[name]), output)?;
        }
        show_property("listener", &text(&details["listener"]), output)?;
        show_property("credential", &text(&details["credential"]), output)?;
        show_property("Will topic", &text(&details["will"]["topic"]), output)?;
        show_property("Will payload", &preview(&details["will"]), output)?;
        output.line("")?;
        show_delivery(&details, output)?;
        output.line("")?;
        output.line("subscriptions")?;
        let since = |subscription: &Value| output.time(&subscription["subscribedAt"]);
        let filter = |subscription: &Value| {
            let forms = [&subscription["topicFilter"], &subscription["requestedFilter"]];
            Vec::from_iter(forms.into_iter().filter_map(Value::as_str)).join(", rewritten from ")
        };
        let columns: [TableColumn<'_>; 3] =
            [("FILTER", &filter), ("QOS", &field("qos")), ("SINCE", &since)];
        output.rows(&session["subscriptions"], &columns)?;
        output.line("")?;
        output.line("latest events")?;
        show_events(&events["data"], output)
    })
}

/// Shows the timeline of a client without a session, if it has ever tried to connect.
fn show_past_client(client: &mut Client, client_id: &str, output: &Output) -> Result<()> {
    let events = fetch_events(client, Some(client_id), LATEST_EVENTS)?;
    if events["data"][0].is_null() {
        return Ok(());
    }
    let combined = json!({ "session": null, "details": null, "events": events["data"] });
    output.value(&combined, |output| {
        show_property("state", "no session", output)?;
        output.line("")?;
        output.line("latest events")?;
        show_events(&events["data"], output)
    })
}

/// Shows a property, unless it has no value.
fn show_property(title: &str, value: &str, output: &Output) -> Result<()> {
    match value {
        "" => Ok(()),
        _ => output.line(&format!("{title:20}{value}")),
    }
}

/// Shows the backlog, the flow control state and the rate limits of a client.
fn show_delivery(details: &Value, output: &Output) -> Result<()> {
    let connection = &details["connection"];
    let waiting = match &details["waitingMessages"] {
        Value::Null => "unknown".to_owned(),
        messages => text(messages),
    };
    show_property("waiting messages", &waiting, output)?;
    show_property("oldest message", &output.time(&details["oldestMessageTs"]), output)?;
    if !connection.is_null() {
        let [in_flight, maximum] =
            ["inFlightMessages", "receiveMaximum"].map(|name| text(&connection[name]));
        show_property("messages in flight", &format!("{in_flight} of {maximum}"), output)?;
        for (title, name) in [
            ("messages in", "messagesIn"),
            ("bytes in", "bytesIn"),
            ("messages out", "messagesOut"),
            ("bytes out", "bytesOut"),
        ] {
            show_property(title, &text(&details["traffic"][name]), output)?;
        }
        for (title, name) in [
            ("unsent bytes", "unsentBytes"),
            ("sending paused", "sendingPaused"),
            ("receiving paused", "receivingPaused"),
        ] {
            show_property(title, &text(&connection[name]), output)?;
        }
    }
    for (title, name) in
        [("rate limit (in)", "incomingRateLimit"), ("rate limit (out)", "outgoingRateLimit")]
    {
        show_property(title, &text(&details[name]), output)?;
    }
    Ok(())
}

fn fetch_events(client: &mut Client, client_id: Option<&str>, limit: u32) -> Result<Value> {
    let limit = limit.to_string();
    let mut query = vec![("limit", limit.as_str())];
    query.extend(client_id.map(|client_id| ("clientId", client_id)));
    client.get("/api/client-events", &query)
}

fn show_events(events: &Value, output: &Output) -> Result<()> {
    let time = |event: &Value| output.time(&event["time"]);
    let details = |event: &Value| {
        let parts = [&event["subscription"]["topicFilter"], &event["reason"]];
        parts.into_iter().filter_map(Value::as_str).collect::<Vec<_>>().join(": ")
    };
    let columns: [TableColumn<'_>; 6] = [
        ("TIME", &time),
        ("CLIENT", &field("clientId")),
        ("EVENT", &field("type")),
        ("NODE", &field("nodeId")),
        ("ADDRESS", &field("address")),
        ("REASON", &details),
    ];
    output.rows(events, &columns)
}

fn show_queue(page: &Value, output: &Output) -> Result<()> {
    let received = |message: &Value| output.time(&message["receivedAt"]);
    let columns: [TableColumn<'_>; 6] = [
        ("RECEIVED", &received),
        ("TOPIC", &field("topic")),
        ("QOS", &field("qos")),
        ("FROM", &field("publisher")),
        ("BYTES", &field("payloadSize")),
        ("PAYLOAD", &preview),
    ];
    output.rows(&page["data"], &columns)?;
    match page["next"].as_u64() {
        Some(next) => output.note(&format!("for more, add --after {next}")),
        None => Ok(()),
    }
}

fn preview(message: &Value) -> String {
    let payload = STANDARD.decode(text(&message["payload"])).unwrap_or_default();
    String::from_utf8_lossy(&payload).chars().take(PREVIEW_CHARS).collect()
}

fn empty_queue(client: &mut Client, client_id: &str, output: &Output) -> Result<()> {
    let mut removed = 0;
    let kept = loop {
        let part = client.delete_and_read(QUEUE_PATH, &[("clientId", client_id)])?;
        removed += part["removed"].as_u64().unwrap_or(0);
        if part["hasMore"] != true {
            break part["kept"].as_u64().unwrap_or(0);
        }
    };
    output.value(&json!({ "removed": removed, "kept": kept }), |output| {
        output.line(&format!("messages deleted: {removed}"))?;
        match kept {
            0 => Ok(()),
            _ => output.note(&format!("kept {kept} of shared groups or open QoS 2 exchanges")),
        }
    })
}
