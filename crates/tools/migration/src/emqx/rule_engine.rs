//! Turns the actions of EMQX's rule engine into integrations.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use sluice_rules::{Kind, checked_row};

use super::data_sources::DataSources;
use super::sql::Statement;
use super::targets::{Action, Content, REPUBLISH};
use super::values::{entries, fields, is_enabled, text};
use crate::{Import, ImportedIntegration};

/// Adds an integration or a note for each action.
pub fn translate(config: &Value, import: &mut Import) {
    let mut sources = DataSources::new(config);
    let implied = sources.implied_rules();
    let implied = implied.iter().map(|(id, rule)| (id, rule));
    for (id, rule) in implied.chain(fields(&config["rule_engine"]["rules"])) {
        if !is_enabled(rule) {
            import.notes.push(format!("rule {id}: not imported: it is disabled"));
            continue;
        }
        let actions = entries(&rule["actions"]);
        for (suffix, statement) in Statement::parse(text(&rule["sql"]), config) {
            for (action, number) in actions.iter().zip(1..) {
                let number = if actions.len() == 1 { String::new() } else { format!("-{number}") };
                let name = format!("{id}{number}{suffix}");
                // No change to the statement helps if Sluice lacks the target, so that comes first.
                let added = Action::find(action, config).and_then(|action| {
                    add(
                        &name,
                        statement.as_ref().map_err(String::clone)?,
                        &action,
                        &mut sources,
                        import,
                    )
                });
                import.stops.extend(added.err().map(|reason| {
                    format!("rule {name}: not imported: {reason}; its target gets no messages")
                }));
            }
        }
    }
    sources.report_unused(import);
    add_sender_rules(import);
    if !import.integrations.is_empty() {
        import.notes.push(
            "imported rules are integrations now, so test them: SELECT * has fewer fields, \
             a missing field is null instead of undefined, comparisons do not convert text to \
             numbers, times are in UTC, reasons for a disconnect have other names, and \
             republished messages keep their user properties"
                .into(),
        );
        import.defaults.push(
            "resource_opts: while a target is away, its messages wait for up to 7 days or 1 GiB, \
             instead of 45 seconds; partition_strategy: Kafka's partition follows from the key"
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

fn add(
    name: &str,
    statement: &Statement,
    action: &Action<'_>,
    sources: &mut DataSources<'_>,
    import: &mut Import,
) -> Result<(), String> {
    let Statement { filters, event_types, data_source, selected, condition, incomplete } =
        statement;
    if data_source.is_some() && action.r#type != REPUBLISH {
        return Err("a source only publishes in Sluice: let the rule republish to a topic, and \
                    forward that with a second rule"
            .into());
    }
    let (mut settings, content) = action.translate(name, selected, import)?;
    let mut configuration = json!({ "topicFilters": filters, "lifecycleEventTypes": event_types });
    if let Some(condition) = condition {
        configuration["condition"] = condition.as_str().into();
    }
    match content {
        Content::Columns(columns) => configuration["fields"] = columns,
        Content::Template("" | "${.}") => configuration["fields"] = selected.to_json()?,
        Content::Template(body) => match selected.template(body)? {
            // A template would encode a binary payload.
            body if body == "${payload}" => settings["sendOnlyMsgPayload"] = true.into(),
            body if action.takes_template() => settings["body"] = body.into(),
            _ => return Err("this target takes the payload or all fields, but no template".into()),
        },
    }
    configuration["clientConfiguration"] = settings;
    if import.integrations.iter().any(|other| other.name == name) {
        return Err("another rule has this name".into());
    }
    let r#type = match data_source {
        Some(id) => sources.convert(id, name, &mut configuration, import)?,
        None => action.r#type,
    };
    action.report(name, import);
    if !incomplete.is_empty() {
        import.stops.push(format!(
            "rule {name}: of the events in {}, its target gets only connects, disconnects, \
             subscriptions and their ends",
            incomplete.join(", ")
        ));
    }
    let integration = ImportedIntegration { name: name.into(), r#type, configuration };
    import.integrations.push(integration);
    Ok(())
}
