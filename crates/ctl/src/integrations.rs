//! The commands that manage integrations.

use std::path::Path;
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};

use super::arguments::{CreateIntegrationArgs, IntegrationsCommand, LimitArgs};
use super::client::{Client, CtlError, escape};
use super::commands::field;
use super::output::{Output, TableColumn, text};

type Result<T> = std::result::Result<T, CtlError>;

/// One page of this size holds all integrations, or all dead letters of one integration, because
/// the broker limits their number.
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
        IntegrationsCommand::Test { name, send } => {
            let integration = find(client, &name)?;
            let result = match send {
                true => client.post(&format!("{}/test", path_of(&integration)), &json!({}))?,
                false => client.post("/api/integration/check", &integration)?,
            };
            output.value(&result, |output| show_json(&result["example"], output))
        }
        IntegrationsCommand::Pause { name } => {
            post_action(client, &name, "/pause", &json!({}))?;
            output.done("paused")
        }
        IntegrationsCommand::Resume { name } => {
            post_action(client, &name, "/resume", &json!({}))?;
            output.done("resumed")
        }
        IntegrationsCommand::Rewind { name, period } => {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            let since = now.checked_sub(period).unwrap_or(Duration::ZERO).as_millis() as u64;
            post_action(client, &name, "/rewind", &json!({ "since": since }))?;
            output.done("rewound")
        }
        IntegrationsCommand::DeadLetters { name, send, delete } => {
            dead_letters(client, &name, send, delete, output)
        }
        IntegrationsCommand::Delete { name } => {
            let path = path_of(&find(client, &name)?);
            client.delete(&path, &[])?;
            output.done("deleted")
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
    let columns: [TableColumn<'_>; 8] = [
        ("NAME", &field("name")),
        ("TYPE", &field("type")),
        ("STATE", &status("state")),
        ("SENT", &status("sent")),
        ("SENT/S", &per_second),
        ("WAITING", &status("lagMessages")),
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
    integration["status"]["sent"].as_u64()?.checked_sub(before["status"]["sent"].as_u64()?)
}

fn show(integration: &Value, output: &Output) -> Result<()> {
    let status = &integration["status"];
    for (title, value) in [
        ("type", &integration["type"]),
        ("state", &status["state"]),
        ("error", &status["error"]),
        ("sent", &status["sent"]),
        ("waiting", &status["lagMessages"]),
        ("oldest waiting (ms)", &status["lagMs"]),
        ("limit used (%)", &status["limitUsedPercent"]),
        ("lost", &status["lost"]),
        ("rejected", &integration["deadLetters"]),
    ] {
        if !value.is_null() {
            output.line(&format!("{title:20}{}", text(value)))?;
        }
    }
    show_json(&integration["configuration"], output)
}

fn show_json(value: &Value, output: &Output) -> Result<()> {
    format!("{value:#}").lines().try_for_each(|line| output.line(line))
}

fn create(client: &mut Client, args: CreateIntegrationArgs, output: &Output) -> Result<()> {
    let mut configuration = match &args.file {
        Some(file) => read_json(file)?,
        None => json!({ "clientConfiguration": {} }),
    };
    if !args.topics.is_empty() {
        configuration["topicFilters"] = json!(args.topics);
    }
    if let Some(url) = args.target_url {
        set_target_url(&mut configuration, &url)?;
    }
    let body = json!({ "name": args.name, "type": args.r#type, "configuration": configuration });
    let path = format!("/api/integration?check={}", !args.no_check);
    let created = client.post(&path, &body)?;
    output.value(&created, |output| output.line("created"))
}

fn set_target_url(configuration: &mut Value, url: &str) -> Result<()> {
    let settings = &mut configuration["clientConfiguration"];
    if !settings.is_object() && !settings.is_null() {
        return Err(CtlError::Other("clientConfiguration: expected a JSON object".to_owned()));
    }
    settings["restEndpointUrl"] = json!(url);
    Ok(())
}

fn read_json(file: &Path) -> Result<Value> {
    let failed = |error: String| CtlError::Other(format!("{}: {error}", file.display()));
    let text = std::fs::read_to_string(file).map_err(|error| failed(error.to_string()))?;
    let value: Value = serde_json::from_str(&text).map_err(|error| failed(error.to_string()))?;
    if value.is_object() { Ok(value) } else { Err(failed("expected a JSON object".to_owned())) }
}

fn dead_letters(
    client: &mut Client,
    name: &str,
    send: bool,
    delete: bool,
    output: &Output,
) -> Result<()> {
    let path = format!("{}/dead-letters", path_of(&find(client, name)?));
    if send {
        let sent = client.post(&format!("{path}/send"), &json!({}))?;
        return output.value(&sent, |output| output.line(&format!("{} sent", sent["count"])));
    }
    if delete {
        client.delete(&path, &[])?;
        return output.done("deleted");
    }
    let page = client.get(&path, &[("pageSize", FULL_PAGE_SIZE)])?;
    let time = |letter: &Value| output.time(&letter["rejectedTime"]);
    let columns: [TableColumn<'_>; 5] = [
        ("TIME", &time),
        ("NUMBER", &field("number")),
        ("TOPIC", &field("topic")),
        ("CLIENT", &field("clientId")),
        ("REASON", &field("reason")),
    ];
    output.table(&page, &columns)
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
    fn the_target_url_needs_an_object_for_its_settings() {
        assert!(set_target_url(&mut json!({ "clientConfiguration": [] }), "http://a").is_err());
        let mut configuration = json!({});
        set_target_url(&mut configuration, "http://a").expect("the object is created");
        assert_eq!(configuration["clientConfiguration"]["restEndpointUrl"], "http://a");
    }
}
