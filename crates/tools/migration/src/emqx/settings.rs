//! Translates the settings in `cluster.hocon`. EMQX exports only those that were changed in its
//! dashboard or with its API.

use serde_json::{Map, Value};

use super::rules::is_enabled;
use crate::Import;

/// Settings under `mqtt`, each with its equivalent in Sluice.
const MQTT_SETTINGS: [(&str, &str); 3] = [
    ("max_inflight", "mqtt.flow-control.mqtt3x-receive-max"),
    ("max_mqueue_len", "mqtt.persistent-session.device.persisted-messages.limit"),
    ("session_expiry_interval", "mqtt.client-session-expiry.ttl"),
];
/// Sluice has one listener for each of these transports.
const TRANSPORTS: [&str; 4] = ["tcp", "ssl", "ws", "wss"];
/// The port of Sluice's web console and REST API.
const HTTP_PORT: &str = "8083";
/// Sections that are translated, here or by other modules.
const READ_SECTIONS: [&str; 8] = [
    "authentication",
    "authorization",
    "auto_subscribe",
    "delayed",
    "listeners",
    "mqtt",
    "rewrite",
    "streams",
];
/// Sections that are skipped without a note.
const SKIPPED_SECTIONS: [&str; 4] = ["log", "node", "retainer", "rpc"];
/// Sections that exchange messages with other systems.
const INTEGRATION_SECTIONS: [&str; 5] =
    ["actions", "bridges", "connectors", "rule_engine", "sources"];

pub(super) fn translate(config: &Value, import: &mut Import) {
    let section = |name: &str| config[name].as_object().into_iter().flatten();
    let mut untranslated = Vec::new();
    for (key, value) in section("mqtt") {
        let equivalent =
            MQTT_SETTINGS.iter().find(|(name, _)| name == key).map(|(_, setting)| *setting);
        // 0 is not translated, because it means different things in EMQX and Sluice.
        match equivalent.zip(value.as_str().and_then(number_or_seconds).filter(|value| *value > 0))
        {
            Some((setting, value)) => import.settings.push((setting.into(), value.to_string())),
            None => untranslated.push(key.as_str()),
        }
    }
    if !untranslated.is_empty() {
        import
            .notes
            .push(format!("settings under mqtt, not translated: {}", untranslated.join(", ")));
    }
    for (transport, listeners) in section("listeners") {
        for (name, listener) in listeners.as_object().into_iter().flatten() {
            if name == "default" && TRANSPORTS.contains(&transport.as_str()) {
                translate_listener(transport, listener, import);
            } else {
                let location = format!("listeners.{transport}.{name}");
                import.notes.push(format!(
                    "{location}: not imported, because Sluice has one listener for each of tcp, \
                     ssl, ws and wss"
                ));
            }
        }
    }
    let not_empty = |value: &Value| value.as_object().is_some_and(|fields| !fields.is_empty());
    for (key, value) in config.as_object().into_iter().flatten().filter(|(_, v)| not_empty(v)) {
        if INTEGRATION_SECTIONS.contains(&key.as_str()) {
            import.notes.push(format!(
                "{key} ({}): only rules that republish or call a webhook are imported; for other \
                 systems, create an integration (docs/integrations.md)",
                names(value.as_object()).join(", ")
            ));
        } else if !READ_SECTIONS.iter().chain(&SKIPPED_SECTIONS).any(|name| name == key) {
            import.notes.push(format!("{key}: Sluice has no such settings"));
        }
    }
}

fn translate_listener(transport: &str, listener: &Value, import: &mut Import) {
    let mut add = |key: &str, value: String| {
        import.settings.push((format!("listener.{transport}.{key}"), value));
    };
    add("enabled", is_enabled(listener).to_string());
    let bind = listener["bind"].as_str().unwrap_or_default();
    let (address, port) = bind.rsplit_once(':').unwrap_or(("", bind));
    if !address.is_empty() {
        add("bind_address", address.trim_matches(['[', ']']).to_owned());
    }
    if !port.is_empty() {
        add("bind_port", port.to_owned());
    }
    if port == HTTP_PORT {
        import.notes.push(format!(
            "listeners.{transport}.default: Sluice uses port {port} for HTTP; set server.port \
             to another port"
        ));
    }
    if is_enabled(listener) && verifies_certificates(listener) {
        let is_required = listener["ssl_options"]["fail_if_no_peer_cert"] == "true";
        let mode = if is_required { "required" } else { "requested" };
        import.settings.push((format!("listener.{transport}.config.client_auth"), mode.into()));
        import.notes.push(format!(
            "listeners.{transport}.default.ssl_options.cacertfile: configure the CAs of the client \
             certificates in Sluice (docs/security.md)"
        ));
    }
    if listener["ssl_options"].is_object() {
        import.notes.push(format!(
            "listeners.{transport}.default.ssl_options: the export does not contain the \
             certificate and its key; copy them, and set their paths in \
             listener.{transport}.config.credentials.pem"
        ));
    }
}

fn verifies_certificates(listener: &Value) -> bool {
    listener["ssl_options"]["verify"] == "verify_peer"
}

/// Returns the keys of all settings that restrict the clients of a listener and are not translated.
pub(super) fn listener_restrictions(config: &Value) -> Vec<String> {
    let mut keys = Vec::new();
    for (transport, listeners) in config["listeners"].as_object().into_iter().flatten() {
        let listeners = listeners.as_object().into_iter().flatten();
        for (name, listener) in listeners.filter(|(_, listener)| is_enabled(listener)) {
            let list = |key: &str| listener[key].as_array().into_iter().flatten();
            let is_translated = name == "default" && TRANSPORTS.contains(&transport.as_str());
            let restrictions = [
                ("access_rules", list("access_rules").any(|rule| rule != "allow all")),
                ("authentication", list("authentication").any(is_enabled)),
                ("mountpoint", !listener["mountpoint"].as_str().unwrap_or_default().is_empty()),
                (
                    "ssl_options.enable_crl_check",
                    listener["ssl_options"]["enable_crl_check"] == "true",
                ),
                ("ssl_options.verify", !is_translated && verifies_certificates(listener)),
            ];
            let set = restrictions.into_iter().filter(|(_, is_set)| *is_set);
            keys.extend(set.map(|(key, _)| format!("listeners.{transport}.{name}.{key}")));
        }
    }
    keys
}

fn names(fields: Option<&Map<String, Value>>) -> Vec<&str> {
    fields.into_iter().flat_map(Map::keys).map(String::as_str).collect()
}

/// Parses a number. A duration such as `2h` is converted to seconds.
fn number_or_seconds(text: &str) -> Option<u64> {
    let digits = text.trim_end_matches(|c: char| !c.is_ascii_digit());
    let unit = match &text[digits.len()..] {
        "" | "s" => 1,
        "m" => 60,
        "h" => 3600,
        "d" => 24 * 3600,
        _ => return None,
    };
    digits.parse::<u64>().ok()?.checked_mul(unit)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_revocation_check_is_reported() {
        let options = json!({ "verify": "verify_peer", "enable_crl_check": "true" });
        let config = json!({ "listeners": { "ssl": { "default": { "ssl_options": options } } } });
        let expected = ["listeners.ssl.default.ssl_options.enable_crl_check"];
        assert_eq!(listener_restrictions(&config), expected);
    }

    #[test]
    fn settings_are_translated() {
        let mut import = Import::default();
        let config = json!({
            "mqtt": { "session_expiry_interval": "2h", "max_mqueue_len": "infinity" },
            "listeners": {
                "tcp": { "default": { "bind": "127.0.0.1:1884" }, "second": { "bind": "1885" } },
                "ssl": { "default": { "enable": "false", "bind": "8884", "ssl_options": {} } }
            },
            "rule_engine": { "rules": {} },
            "gateway": { "stomp": {} },
            "exhook": {},
            "log": { "console": {} }
        });
        translate(&config, &mut import);
        let mut settings: Vec<String> =
            import.settings.iter().map(|(key, value)| format!("{key}={value}")).collect();
        settings.sort();
        assert_eq!(
            settings,
            [
                "listener.ssl.bind_port=8884",
                "listener.ssl.enabled=false",
                "listener.tcp.bind_address=127.0.0.1",
                "listener.tcp.bind_port=1884",
                "listener.tcp.enabled=true",
                "mqtt.client-session-expiry.ttl=7200",
            ]
        );
        let starts = [
            "settings under mqtt, not translated: max_mqueue_len",
            "listeners.ssl.default.ssl_options",
            "listeners.tcp.second",
            "gateway: Sluice has no such settings",
            "rule_engine (rules)",
        ];
        for start in starts {
            assert!(import.notes.iter().any(|note| note.starts_with(start)), "{start}");
        }
        assert_eq!(import.notes.len(), starts.len(), "{:?}", import.notes);
    }
}
