//! Translates the data sources of rules. A rule that republishes what a source receives becomes a
//! bridge or a Kafka source.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::entry_keys;
use super::sections::report_section;
use super::sql::{KAFKA, MQTT};
use super::targets::{Connector, bridge_connection, kafka_connection};
use super::values::{entries, fields, is_enabled, is_set, text};
use crate::Import;

/// Where a setting of republishing stands in a bridge.
const BRIDGE_KEYS: [(&str, &str); 4] = [
    ("topicName", "receiveTopicName"),
    ("body", "receiveBody"),
    ("qos", "receiveQos"),
    ("retained", "receiveRetained"),
];

pub(super) struct DataSources<'a> {
    root: &'a Value,
    /// The sources that have become an integration.
    imported: BTreeSet<String>,
}

impl<'a> DataSources<'a> {
    pub(super) fn new(root: &'a Value) -> Self {
        Self { root, imported: BTreeSet::new() }
    }

    fn enabled(&self) -> impl Iterator<Item = (String, &'a Value)> {
        let root = self.root;
        [MQTT, KAFKA].into_iter().flat_map(move |kind| {
            let sources = fields(&root["sources"][kind]).filter(|(_, it)| is_enabled(it));
            sources.map(move |(name, source)| (format!("{kind}:{name}"), &source["parameters"]))
        })
    }

    /// Sources from early releases of EMQX publish without a rule. Returns rules that do the same.
    pub(super) fn implied_rules(&self) -> Vec<(String, Value)> {
        let mut rules = Vec::new();
        for (id, parameters) in self.enabled() {
            let mut add = |name: String, condition: &str, mut args: Value| {
                args["payload"] = args["payload"].as_str().unwrap_or("${.}").into();
                let sql = format!("SELECT * FROM \"$sources/{id}\" {condition}");
                let actions = json!([{ "function": "republish", "args": args }]);
                rules.push((name, json!({ "sql": sql, "actions": actions })));
            };
            if is_set(&parameters["local"]["topic"]) {
                add(id.replace(':', "-"), "", parameters["local"].clone());
            }
            for entry in entries(&parameters["topic_mapping"]) {
                let topic = text(&entry["kafka_topic"]);
                let args = json!({
                    "topic": entry["mqtt_topic"], "qos": entry["qos"],
                    "payload": entry["payload_template"],
                });
                if is_set(&entry["mqtt_topic"]) {
                    let name = format!("{}-{topic}", id.replace(':', "-"));
                    add(name, &format!("WHERE topic = '{topic}'"), args);
                }
            }
        }
        rules
    }

    /// Turns the configuration of republishing into that of the source `id`, and returns its type.
    pub(super) fn convert(
        &mut self,
        id: &str,
        rule: &str,
        configuration: &mut Value,
        import: &mut Import,
    ) -> Result<&'static str, String> {
        let (kind, name) = id.split_once(':').unwrap_or((id, ""));
        let source = &self.root["sources"][kind][name];
        let connector = Connector::of(source, kind, self.root, &format!("source {id}"))?;
        let (parameters, is_first) = (&source["parameters"], !self.imported.contains(id));
        let republished = configuration["clientConfiguration"].take();
        let mut settings = if kind == MQTT {
            let topic = text(&parameters["topic"]);
            if !is_first && (topic.starts_with("$share/") || topic.starts_with("$queue/")) {
                return Err("another action has the shared subscription of its source".into());
            }
            let mut settings = bridge_connection(rule, connector.config, import)?;
            settings["receiveTopicFilters"] = json!([topic]);
            settings["singleConnection"] = true.into();
            // EMQX lowers 2 to 1.
            settings["maxQos"] = u8::from(parameters["qos"] != "0").into();
            for (old, new) in [("condition", "receiveCondition"), ("fields", "receiveFields")] {
                move_setting(configuration, old, &mut settings, new);
            }
            settings
        } else {
            kafka(name, parameters, &connector, is_first)?
        };
        for (key, in_bridge) in BRIDGE_KEYS {
            if let Some(value) = republished.get(key) {
                settings[if kind == MQTT { in_bridge } else { key }] = value.clone();
            }
        }
        connector.add_login(&mut settings)?;
        if let Some(group) = settings["groupId"].as_str() {
            import.notes.push(format!(
                "rule {rule}: it continues where EMQX's consumer group {group} has stopped, so \
                 stop EMQX first; timestamp is the time of the record"
            ));
        } else if kind == KAFKA {
            import.notes.push(format!(
                "rule {rule}: it has a consumer group of its own, so rewind it to the time at \
                 which EMQX has stopped (docs/kafka-source.md)"
            ));
        }
        configuration["clientConfiguration"] = settings;
        report_section(&format!("sources.{kind}.{name}."), source, entry_keys::DATA_SOURCE, import);
        connector.report(rule, import);
        self.imported.insert(id.to_owned());
        Ok(if kind == MQTT { "MQTT" } else { "KAFKA_SOURCE" })
    }

    pub(super) fn report_unused(&self, import: &mut Import) {
        for (id, _) in self.enabled().filter(|(id, _)| !self.imported.contains(id)) {
            import.notes.push(format!("source {id}: not imported: no imported rule reads it"));
        }
    }
}

fn move_setting(from: &mut Value, old: &str, to: &mut Value, new: &str) {
    if let Some(value) = from.as_object_mut().and_then(|all| all.remove(old)) {
        to[new] = value;
    }
}

/// Integrations cannot share a consumer group, so only the first one gets that of EMQX.
fn kafka(
    name: &str,
    parameters: &Value,
    connector: &Connector<'_>,
    is_first: bool,
) -> Result<Value, String> {
    let mut settings = kafka_connection(connector.config)?;
    settings["kafkaTopics"] = match entries(&parameters["topic_mapping"]) {
        [] => json!([parameters["topic"]]),
        mapped => mapped.iter().map(|entry| entry["kafka_topic"].clone()).collect(),
    };
    if is_first {
        settings["groupId"] = match text(&parameters["group_id"]) {
            "" => format!("emqx-kafka-consumer-{name}").into(),
            own => own.into(),
        };
        if text(&parameters["offset_reset_policy"]).ends_with("earliest") {
            settings["autoOffsetReset"] = "earliest".into();
        }
    }
    Ok(settings)
}
