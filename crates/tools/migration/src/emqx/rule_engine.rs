//! Turns each action of EMQX's rule engine that republishes or calls a webhook into an integration.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use sluice_rules::{Kind, checked_row};

use super::sql::{Fields, Statement};
use super::values::{entries, fields, is_enabled, text};
use crate::{Import, ImportedIntegration};

/// The values of `user_properties` that add none.
const NO_NEW_PROPERTIES: [&str; 4] =
    ["", "${user_properties}", "${pub_props.'User-Property'}", "${.pub_props.'User-Property'}"];

/// Adds an integration or a note for each action.
pub fn translate(config: &Value, import: &mut Import) {
    for (id, rule) in config["rule_engine"]["rules"].as_object().into_iter().flatten() {
        if !is_enabled(rule) {
            import.notes.push(format!("rule {id}: not imported: it is disabled"));
            continue;
        }
        let statement = Statement::parse(text(&rule["sql"]));
        let actions = rule["actions"].as_array().map(Vec::as_slice).unwrap_or_default();
        for (action, number) in actions.iter().zip(1..) {
            let name = if actions.len() == 1 { id.clone() } else { format!("{id}-{number}") };
            let statement = statement.as_ref().map_err(String::clone);
            match statement.and_then(|statement| integration(statement, action, config)) {
                Ok((r#type, configuration)) => {
                    if accepts_any_certificate(action, config) {
                        import.stops.push(format!(
                            "rule {name}: Sluice always verifies the webhook's certificate; unless \
                             a public CA has issued it, messages wait until you set the \
                             integration's credentials.caCert (docs/integration-targets.md)"
                        ));
                    }
                    import.integrations.push(ImportedIntegration { name, r#type, configuration });
                }
                Err(reason) => import.stops.push(format!(
                    "rule {name}: not imported: {reason}; its target gets no messages"
                )),
            }
        }
    }
    add_sender_rules(import);
    if !import.integrations.is_empty() {
        import.notes.push(
            "imported rules are integrations now, so test them: SELECT * has fewer fields, \
             a missing field is null instead of undefined, comparisons do not convert text to \
             numbers, reasons for a disconnect have other names, and republished messages keep \
             their user properties"
                .into(),
        );
    }
}

/// An integration learns the user name of a publisher only from a sender rule.
fn add_sender_rules(import: &mut Import) {
    let uses_username = |configuration: &&Value| {
        text(&configuration["condition"]).split(' ').any(|token| token == "username")
            || fields(&configuration["fields"]).any(|(_, expression)| expression == "username")
            || configuration["clientConfiguration"].to_string().contains("${username}")
    };
    let configurations =
        import.integrations.iter().map(|it| &it.configuration).filter(uses_username);
    let filters: BTreeSet<&str> =
        configurations.flat_map(|it| entries(&it["topicFilters"])).map(text).collect();
    let mut rules: Vec<Value> = filters.iter().map(|it| json!({ "topic_filter": it })).collect();
    rules.retain(|rule| checked_row(Kind::Sender, vec![rule.clone()]).is_ok());
    match checked_row(Kind::Sender, rules.clone()) {
        Ok(_) if rules.is_empty() => {}
        Ok(_) => {
            import.notes.push(format!(
                "rules that use username: they get only verified names, through sender rules, so \
                 MQTT 5 subscribers also see who has sent a message to {} (docs/message-rules.md)",
                Vec::from_iter(filters).join(", ")
            ));
            import.rules.push((Kind::Sender, rules));
        }
        Err(error) => import.stops.push(format!("rules that use username get none: {error}")),
    }
}

/// Returns the type and the configuration.
fn integration(
    statement: &Statement,
    action: &Value,
    config: &Value,
) -> Result<(&'static str, Value), String> {
    let Statement { filters, event_types, selected, condition } = statement;
    let name = action.as_str().unwrap_or(text(&action["function"]));
    let (r#type, mut settings, body) = match name.split_once(':') {
        None if name == "republish" => {
            let body = action["args"]["payload"].as_str().unwrap_or("${payload}");
            ("REPUBLISH", republish(&action["args"], selected)?, body)
        }
        Some(("http" | "webhook", name)) => {
            let (action, connector) = action_and_connector(name, config);
            ("HTTP", webhook(action, connector, selected)?, text(&action["parameters"]["body"]))
        }
        _ => return Err(format!("the action {name} cannot be translated")),
    };
    let mut configuration = json!({ "topicFilters": filters, "lifecycleEventTypes": event_types });
    if let Some(condition) = condition {
        configuration["condition"] = condition.as_str().into();
    }
    if matches!(body, "" | "${.}") {
        configuration["fields"] = selected.to_json()?;
    } else {
        match template(body, selected)? {
            // A template would encode a binary payload.
            body if body == "${payload}" => settings["sendOnlyMsgPayload"] = true.into(),
            body => settings["body"] = body.into(),
        }
    }
    configuration["clientConfiguration"] = settings;
    Ok((r#type, configuration))
}

fn republish(args: &Value, fields: &Fields) -> Result<Value, String> {
    let mut properties = args["mqtt_properties"].as_object().into_iter().flatten();
    if let Some((name, _)) = properties.find(|(_, value)| !text(value).is_empty()) {
        return Err(format!("it sets the property {name}"));
    }
    if !NO_NEW_PROPERTIES.contains(&text(&args["user_properties"])) {
        return Err("it sets user_properties".into());
    }
    let topic = template(text(&args["topic"]), fields)?;
    let mut settings = json!({ "topicName": topic });
    if let Some((fixed, _)) = topic.split_once("${") {
        let levels = fixed.trim_end_matches(|last| last != '/');
        settings["allowedTopics"] = json!([format!("{levels}#")]);
    }
    for (name, setting, fallback) in [("qos", "qos", "0"), ("retain", "retained", "false")] {
        // EMQX uses the fallback if the statement selects no such field. Without the setting, an
        // integration keeps the value of the message.
        let own = format!("${{{name}}}");
        let value = template(args[name].as_str().unwrap_or(&own), fields);
        let value = value.unwrap_or_else(|_| fallback.to_owned());
        if value != own {
            settings[setting] = value.parse().map_err(|_| format!("its {name} is computed"))?;
        }
    }
    Ok(settings)
}

fn action_and_connector<'a>(webhook: &str, config: &'a Value) -> (&'a Value, &'a Value) {
    let action = &config["actions"]["http"][webhook];
    (action, &config["connectors"]["http"][text(&action["connector"])])
}

/// Whether the action calls an HTTPS URL for which verification is not turned on.
fn accepts_any_certificate(action: &Value, config: &Value) -> bool {
    let Some((_, name)) = text(action).split_once(':') else { return false };
    let (_, connector) = action_and_connector(name, config);
    let tls = &connector["ssl"];
    text(&connector["url"]).starts_with("https:")
        && (tls["enable"] != "true" || tls["verify"] != "verify_peer")
}

fn webhook(action: &Value, connector: &Value, fields: &Fields) -> Result<Value, String> {
    let url = connector["url"].as_str().ok_or("the export has no connector for its webhook")?;
    if !is_enabled(action) || !is_enabled(connector) {
        return Err("its webhook is disabled".into());
    }
    if ["cacertfile", "certfile"].iter().any(|file| !text(&connector["ssl"][file]).is_empty()) {
        return Err("its webhook needs certificate files".into());
    }
    let parameters = &action["parameters"];
    let url = match text(&parameters["path"]) {
        "" => url.to_owned(),
        path => format!("{}/{}", url.trim_end_matches('/'), path.trim_start_matches('/')),
    };
    let mut headers = json!({});
    let lists = [connector, parameters].map(|owner| owner["headers"].as_object());
    for (name, value) in lists.into_iter().flatten().flatten() {
        // EMQX sets these by default, but Sluice manages its connections itself.
        let name = name.to_lowercase();
        if name != "connection" && name != "keep-alive" {
            headers[name] = template(text(value), fields)?.into();
        }
    }
    Ok(json!({
        "restEndpointUrl": template(&url, fields)?,
        "requestMethod": parameters["method"].as_str().unwrap_or("post").to_uppercase(),
        "headers": headers,
    }))
}

fn template(text: &str, fields: &Fields) -> Result<String, String> {
    let mut pieces = text.split("${");
    let mut translated = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let (path, rest) = piece.split_once('}').ok_or("a placeholder has no closing brace")?;
        let expression = fields.expression(path.strip_prefix('.').unwrap_or(path))?;
        // EMQX inserts the text as it is, so a JSON payload becomes part of a JSON body.
        let expression = if expression == "payloadText" { "payload" } else { &expression };
        translated.extend(["${", expression, "}", rest]);
    }
    Ok(translated)
}
