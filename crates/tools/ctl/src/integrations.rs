//! The commands that manage integrations.

use std::thread;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::arguments::{
    CreateIntegrationArgs, DeadLettersArgs, EditIntegrationArgs, IntegrationsCommand,
    SaveIntegrationArgs,
};
use super::client::{Client, escape, with_query};
use super::error::CtlError;
use super::json_file::read_json;
use super::output::{Output, TableColumn, field, text};
use super::paging::LimitArgs;

type Result<T> = std::result::Result<T, CtlError>;

/// One page of this size holds all integrations, because the broker limits their number.
const FULL_PAGE_SIZE: &str = "1000";

pub(crate) fn integrations(
    client: &mut Client,
    command: IntegrationsCommand,
    output: &Output,
) -> Result<()> {
    match command {
        IntegrationsCommand::List(limit) => list(client, &limit, output),
        IntegrationsCommand::Show { name } => {
            let integration = find(client, &name)?;
            output.value(&integration, |output| show(&integration, output))
        }
        IntegrationsCommand::Create(args) => create(client, args, output),
        IntegrationsCommand::Edit(args) => edit(client, args, output),
        IntegrationsCommand::Test { name, send, topic, payload } => {
            let topic = topic.as_deref().map(|topic| ("topic", topic));
            let payload = payload.as_deref().map(|payload| ("payload", payload));
            let query: Vec<_> = topic.into_iter().chain(payload).collect();
            let response = if send {
                post_action(client, &name, &with_query("/test", &query), &json!({}))?
            } else {
                let integration = find(client, &name)?;
                client.post(&with_query("/api/integration/check", &query), &integration)?
            };
            show_example(&response, output)
        }
        IntegrationsCommand::Pause { name } => {
            post_action(client, &name, "/pause", &json!({}))?;
            output.notice("paused")
        }
        IntegrationsCommand::Resume { name } => {
            post_action(client, &name, "/resume", &json!({}))?;
            output.notice("resumed")
        }
        IntegrationsCommand::Restart { name } => {
            let integration = find(client, &name)?;
            if integration["enabled"] == false {
                return Err(CtlError::Other(format!("{name} is paused: use `resume` instead")));
            }
            client.post(&path_of(&integration), &json!({}))?;
            output.notice("restarted")
        }
        IntegrationsCommand::Rewind { name, since_ms } => {
            post_action(client, &name, "/rewind", &json!({ "since": since_ms }))?;
            output.notice("rewound")
        }
        IntegrationsCommand::DeadLetters(args) => dead_letters(client, &args, output),
        IntegrationsCommand::Delete { name } => {
            let path = path_of(&find(client, &name)?);
            client.delete(&path, &[])?;
            output.notice("deleted")
        }
    }
}

fn path_of(integration: &Value) -> String {
    format!("/api/integration/{}", escape(&text(&integration["id"])))
}

fn find(client: &mut Client, name: &str) -> Result<Value> {
    let page =
        client.get("/api/integrations", &[("textSearch", name), ("pageSize", FULL_PAGE_SIZE)])?;
    let mut candidates = page["data"].as_array().into_iter().flatten();
    let found = candidates.find(|integration| integration["name"] == name);
    found.cloned().ok_or_else(|| CtlError::NotFound(format!("integration {name} not found")))
}

fn post_action(client: &mut Client, name: &str, action: &str, body: &Value) -> Result<Value> {
    let path = path_of(&find(client, name)?);
    client.post(&format!("{path}{action}"), body)
}

fn list(client: &mut Client, limit: &LimitArgs, output: &Output) -> Result<()> {
    let mut load = || client.get("/api/integrations", &[("pageSize", &limit.limit.to_string())]);
    let earlier = load()?;
    output.value(&earlier, |output| {
        // Load the list again after one second, to calculate the messages sent per second.
        thread::sleep(Duration::from_secs(1));
        show_list(&load()?, &earlier, output)
    })
}

/// Prints a page of integrations. `earlier` is the same page, loaded one second earlier.
fn show_list(page: &Value, earlier: &Value, output: &Output) -> Result<()> {
    let per_second = |entry: &Value| text(&json!(sent_since(entry, earlier)));
    let status = |name: &'static str| move |entry: &Value| text(&entry["status"][name]);
    let oldest = |entry: &Value| oldest_age(&entry["status"]);
    let loss = |entry: &Value| data_loss(&entry["status"]);
    let columns: [TableColumn<'_>; 11] = [
        ("NAME", &field("name")),
        ("TYPE", &field("type")),
        ("STATE", &status("state")),
        ("SENT", &|entry| text(sent(entry))),
        ("SENT/S", &per_second),
        ("WAITING", &status("lagMessages")),
        ("OLDEST", &oldest),
        ("DATA LOSS", &loss),
        ("LOST", &status("lost")),
        ("REJECTED", &field("deadLetters")),
        ("ERROR", &status("error")),
    ];
    output.table(page, &columns)
}

/// Returns the number of messages sent since `earlier`, or `None` if the integration is new or its
/// counter was reset.
fn sent_since(integration: &Value, earlier: &Value) -> Option<u64> {
    let before =
        earlier["data"].as_array()?.iter().find(|entry| entry["id"] == integration["id"])?;
    sent(integration).as_u64()?.checked_sub(sent(before).as_u64()?)
}

/// A source sends its records to Sluice.
fn sent(integration: &Value) -> &Value {
    &integration["status"][if integration["type"] == "KAFKA_SOURCE" { "received" } else { "sent" }]
}

/// The age of the oldest waiting message, or an empty string if no message is waiting.
fn oldest_age(status: &Value) -> String {
    status["lagMs"].as_u64().filter(|ms| *ms > 0).map(duration).unwrap_or_default()
}

/// When the retention limits will drop waiting messages, or an empty string if no loss is expected.
fn data_loss(status: &Value) -> String {
    match status["timeUntilLossMs"].as_u64() {
        None => String::new(),
        Some(0..1000) => "now".to_owned(),
        Some(ms) => format!("in {}", duration(ms)),
    }
}

/// Formats a duration with at most two units, for example `6d23h`.
fn duration(ms: u64) -> String {
    match ms / 1000 {
        seconds @ 0..60 => format!("{seconds}s"),
        seconds @ 60..3600 => format!("{}m{}s", seconds / 60, seconds % 60),
        seconds @ 3600..86_400 => format!("{}h{}m", seconds / 3600, seconds / 60 % 60),
        seconds => format!("{}d{}h", seconds / 86_400, seconds / 3600 % 24),
    }
}

fn show(integration: &Value, output: &Output) -> Result<()> {
    let status = &integration["status"];
    let is_bridge = integration["type"] == "MQTT";
    let facts = [
        ("type", text(&integration["type"])),
        ("state", text(&status["state"])),
        ("error", text(&status["error"])),
        ("sent", text(sent(integration))),
        ("received", if is_bridge { text(&status["received"]) } else { String::new() }),
        ("skipped", text(&status["skipped"])),
        ("waiting", text(&status["lagMessages"])),
        ("oldest waiting", oldest_age(status)),
        ("limit used (%)", text(&status["limitUsedPercent"])),
        ("data loss", data_loss(status)),
        ("lost", text(&status["lost"])),
        ("rejected so far", text(&status["rejected"])),
        ("rejected", text(&integration["deadLetters"])),
    ];
    show_facts(&facts, output)?;
    let mut notices = status["notices"].as_array().into_iter().flatten();
    notices.try_for_each(|notice| show_facts(&[("notice", text(notice))], output))?;
    show_json(&integration["configuration"], output)
}

/// Prints one line for each value that is not empty.
fn show_facts(facts: &[(&str, String)], output: &Output) -> Result<()> {
    let mut non_empty = facts.iter().filter(|(_, value)| !value.is_empty());
    non_empty.try_for_each(|(title, value)| output.line(&format!("{title:20}{value}")))
}

fn show_json(value: &Value, output: &Output) -> Result<()> {
    format!("{value:#}").lines().try_for_each(|line| output.line(line))
}

fn create(client: &mut Client, args: CreateIntegrationArgs, output: &Output) -> Result<()> {
    let mut configuration = match &args.file {
        Some(file) => read_json(file)?,
        None => json!({ "clientConfiguration": {} }),
    };
    set_sources(&mut configuration, &args.topics, &args.events);
    set_target(&mut configuration, "restEndpointUrl", args.target_url.as_deref())?;
    set_target(&mut configuration, "topicName", args.republish.as_deref())?;
    let kind =
        if args.republish.is_some() { "REPUBLISH".into() } else { args.r#type.to_uppercase() };
    let body = json!({ "name": args.name, "type": kind, "configuration": configuration });
    let may_discard = false;
    save(client, &body, &args.save, may_discard, "created", output)
}

/// Secrets stay unchanged: the broker returns them as `null`, and keeps a secret that is `null` or
/// missing in the request.
fn edit(client: &mut Client, args: EditIntegrationArgs, output: &Output) -> Result<()> {
    let mut integration = find(client, &args.name)?;
    if let Some(name) = args.rename {
        integration["name"] = json!(name);
    }
    let kind = args.r#type.map(|kind| kind.to_uppercase());
    let kind = kind.or_else(|| args.republish.is_some().then(|| "REPUBLISH".into()));
    if let Some(kind) = kind.filter(|kind| integration["type"] != *kind) {
        integration["type"] = json!(kind);
        integration["configuration"]["clientConfiguration"] = json!({});
    }
    let configuration = &mut integration["configuration"];
    if let Some(file) = &args.file {
        merge(configuration, read_json(file)?);
    }
    set_sources(configuration, &args.topics, &args.events);
    set_target(configuration, "restEndpointUrl", args.target_url.as_deref())?;
    set_target(configuration, "topicName", args.republish.as_deref())?;
    save(client, &integration, &args.save, args.discard, "saved", output)
}

/// Applies a JSON Merge Patch (RFC 7396). If the patch removes a secret, which the broker shows as
/// `null`, this sets it to an empty string, because the broker keeps a missing secret.
fn merge(target: &mut Value, patch: Value) {
    let Value::Object(changes) = patch else {
        *target = patch;
        return;
    };
    let mut object = target.as_object_mut().map(std::mem::take).unwrap_or_default();
    for (name, change) in changes {
        if !change.is_null() {
            merge(object.entry(name).or_insert(Value::Null), change);
        } else if object.remove(&name) == Some(Value::Null) {
            object.insert(name, json!(""));
        }
    }
    *target = Value::Object(object);
}

fn save(
    client: &mut Client,
    integration: &Value,
    args: &SaveIntegrationArgs,
    may_discard: bool,
    confirmation: &str,
    output: &Output,
) -> Result<()> {
    if args.dry_run {
        let response = client.post("/api/integration/check", integration)?;
        show_warning(&response, output)?;
        return output.value(&response, |output| {
            show_json(&response["example"], output)?;
            output.line("the connection test passed; nothing was saved")
        });
    }
    let path = format!("/api/integration?check={}&discard={may_discard}", !args.no_check);
    let saved = client.post(&path, integration)?;
    show_warning(&saved, output)?;
    output.value(&saved, |output| output.line(confirmation))
}

fn show_warning(response: &Value, output: &Output) -> Result<()> {
    response["warning"].as_str().map_or(Ok(()), |warning| output.note(warning))
}

fn show_example(response: &Value, output: &Output) -> Result<()> {
    show_warning(response, output)?;
    if let Some(reason) = response["example"]["rejected"].as_str() {
        return Err(CtlError::Other(format!("the example message would be rejected: {reason}")));
    }
    output.value(response, |output| show_json(&response["example"], output))
}

/// Applies `--topic` and `--event`.
fn set_sources(configuration: &mut Value, topics: &[String], events: &[String]) {
    if !topics.is_empty() {
        configuration["topicFilters"] = json!(topics);
    }
    if !events.is_empty() {
        let full_name = |name: &String| {
            let name = name.to_uppercase().replace('-', "_");
            format!("CLIENT_{}", name.trim_start_matches("CLIENT_"))
        };
        configuration["lifecycleEventTypes"] = events.iter().map(full_name).collect();
    }
}

fn set_target(configuration: &mut Value, name: &str, value: Option<&str>) -> Result<()> {
    let Some(value) = value else { return Ok(()) };
    let settings = &mut configuration["clientConfiguration"];
    if !settings.is_object() && !settings.is_null() {
        return Err(CtlError::Other("clientConfiguration: expected a JSON object".to_owned()));
    }
    settings[name] = json!(value);
    Ok(())
}

fn dead_letters(client: &mut Client, args: &DeadLettersArgs, output: &Output) -> Result<()> {
    let integration = find(client, &args.name)?;
    let path = format!("{}/dead-letters", path_of(&integration));
    let letter = args.number.map(|number| find_dead_letter(client, &path, number)).transpose()?;
    let query = args.number.map(|number| format!("?number={number}")).unwrap_or_default();
    if args.send {
        let sent = client.post(&format!("{path}/send{query}"), &json!({}))?;
        let [count, rejected, excluded] =
            ["count", "rejected", "excluded"].map(|name| sent[name].as_u64().unwrap_or(0));
        let mut summary = format!("{count} sent");
        if rejected > 0 {
            summary += &format!(", {rejected} rejected again");
        }
        if excluded > 0 {
            summary += &format!(", {excluded} kept because the settings exclude them");
        }
        if rejected + excluded > 0 {
            return Err(CtlError::Other(summary));
        }
        return output.value(&sent, |output| output.line(&summary));
    }
    if args.delete {
        let deleted = client.delete_and_read(&format!("{path}{query}"), &[])?;
        return output.notice(&format!("{} deleted", text(&deleted["count"])));
    }
    match letter {
        Some(letter) => output.value(&letter, |output| show_dead_letter(&letter, output)),
        None => list_dead_letters(client, &path, &integration, output),
    }
}

/// Returns all listed dead letters as one page. The broker limits their number.
fn load_dead_letters(client: &mut Client, path: &str) -> Result<Value> {
    let (mut letters, mut number) = (Vec::new(), 0);
    loop {
        let query = [("pageSize", FULL_PAGE_SIZE), ("page", &number.to_string())];
        let mut page = client.get(path, &query)?;
        letters.extend(page["data"].as_array_mut().map(std::mem::take).unwrap_or_default());
        if page["hasNext"] != true {
            page["data"] = Value::Array(letters);
            return Ok(page);
        }
        number += 1;
    }
}

fn find_dead_letter(client: &mut Client, path: &str, number: u64) -> Result<Value> {
    let page = load_dead_letters(client, path)?;
    let found =
        page["data"].as_array().into_iter().flatten().find(|letter| letter["number"] == number);
    found.cloned().ok_or_else(|| CtlError::NotFound(format!("dead letter {number} not found")))
}

fn show_dead_letter(letter: &Value, output: &Output) -> Result<()> {
    let payload = STANDARD.decode(text(&letter["payload"])).unwrap_or_default();
    let is_complete = letter["payloadSize"] == payload.len();
    let payload_title = if is_complete { "payload" } else { "start of payload" };
    let payload = match letter["payload"] {
        Value::Null => ("payload", "(needs the grant to read past payloads)".to_owned()),
        _ => (payload_title, String::from_utf8_lossy(&payload).into_owned()),
    };
    let facts = [
        ("reason", text(&letter["reason"])),
        ("rejected", output.time(&letter["rejectedTime"])),
        ("received", output.time(&letter["receivedTime"])),
        ("topic", text(&letter["topic"])),
        ("client", text(&letter["clientId"])),
        ("size (bytes)", text(&letter["payloadSize"])),
        payload,
    ];
    show_facts(&facts, output)
}

fn list_dead_letters(
    client: &mut Client,
    path: &str,
    integration: &Value,
    output: &Output,
) -> Result<()> {
    let page = load_dead_letters(client, path)?;
    let time = |letter: &Value| output.time(&letter["rejectedTime"]);
    let columns: [TableColumn<'_>; 5] = [
        ("TIME", &time),
        ("NUMBER", &field("number")),
        ("TOPIC", &field("topic")),
        ("CLIENT", &field("clientId")),
        ("REASON", &field("reason")),
    ];
    output.table(&page, &columns)?;
    match integration["unlistedDeadLetters"].as_u64() {
        None | Some(0) => Ok(()),
        Some(count) => {
            output.note(&format!("{count} more are not listed; --send and --delete include them"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_is_unknown_for_new_and_restarted_integrations() {
        let integration = |id: &str, sent: u64| json!({ "id": id, "status": { "sent": sent } });
        let earlier = json!({ "data": [integration("a", 5), integration("b", 100)] });
        assert_eq!(sent_since(&integration("b", 130), &earlier), Some(30));
        assert_eq!(sent_since(&integration("b", 7), &earlier), None);
        assert_eq!(sent_since(&integration("c", 7), &earlier), None);
    }

    #[test]
    fn durations_have_at_most_two_units() {
        let texts = [59_999, 61_000, 3_720_000, 604_799_000].map(duration);
        assert_eq!(texts, ["59s", "1m1s", "1h2m", "6d23h"]);
    }

    #[test]
    fn the_target_url_needs_an_object_for_its_settings() {
        let set_target_url = |to: &mut Value, url| set_target(to, "restEndpointUrl", Some(url));
        assert!(set_target_url(&mut json!({ "clientConfiguration": [] }), "http://a").is_err());
        let mut configuration = json!({});
        set_target_url(&mut configuration, "http://a").expect("the object is created");
        assert_eq!(configuration["clientConfiguration"]["restEndpointUrl"], "http://a");
    }
}
