//! Writes `docs/configuration.md` from the comments in `config/sluice.yml`, and compares the format
//! and the default in each comment with the code. Compiled for tests only.

use std::collections::BTreeSet;
use std::path::Path;

use sluice_settings::{Env, Reader, SettingDescription};

use super::{modules, schema};

const INTRODUCTION: &str = r#"# Configuration

Each setting has an environment variable, and a key for the configuration file (`--config FILE`). In
the tables, the variable is below the key. A file can also [add listeners](listeners.md).

"#;

const RULES: &str = r#"
A file needs only the keys that you change. In a file, `"${NAME:value}"` stands for the environment
variable `NAME`, or for `value` if it is not set. A literal value in your file takes precedence over
the setting's own variable. Sluice also replaces `${…}` in the values of environment variables. In
both places, write `$${` for a literal `${`, for example in a password. A key without a value is
empty; remove the key to get its default.

Unknown keys, misspelled environment variables and invalid values abort startup with exit code 2.
All errors are reported at once. `sluice check-config --config FILE` only checks the configuration.
Other programs also use prefixes such as `MQTT_`, `REDIS_` and `SSL_`, so Sluice ignores an unknown
variable with such a prefix unless it closely resembles a setting.

A setting takes a value or a list of values. YAML tags, such as `!override`, are errors. Quote
`null`, `~`, and any value that starts with `!` or ends with `:`. Text that looks like a number,
such as `1.10`, is kept as written. Numeric settings take decimal numbers.

Settings that also exist in TBMQ, another MQTT broker, have the same keys and variables. A TBMQ file
works unchanged: a warning lists the keys that have no effect.

This page is generated from the comments in `config/sluice.yml`. KB means 1024 bytes.
"#;

/// A heading and its key prefixes. Each key goes in the section with the longest matching prefix.
type Section = (&'static str, &'static [&'static str]);

/// The sections of the page, in groups, in the order in which an operator needs them.
const GROUPS: [(&str, &[Section]); 6] = [
    (
        "Listeners",
        &[
            ("TCP", &["listener.tcp"]),
            ("TLS", &["listener.ssl"]),
            ("WebSocket", &["listener.ws"]),
            ("WebSocket over TLS", &["listener.wss"]),
            ("UNIX socket", &["listener.unix"]),
            ("All listeners", &["listener"]),
        ],
    ),
    (
        "Security",
        &[
            ("Client authentication", &["security"]),
            ("JSON Web Tokens", &["security.mqtt.jwt"]),
            ("HTTP authentication service", &["security.mqtt.http"]),
            ("Topic service", &["security.mqtt.topic-service"]),
            ("Login database", &["security.mqtt.database"]),
            ("Administrators", &["security.admin", "security.jwt"]),
            ("Single sign-on", &["security.oidc"]),
        ],
    ),
    (
        "MQTT",
        &[
            ("Clients and sessions", &["mqtt"]),
            (
                "Messages and queues",
                &[
                    "mqtt.persistent-session",
                    "mqtt.max-in-flight-msgs",
                    "mqtt.flow-control",
                    "mqtt.retain-msg",
                    "mqtt.dropped-msg",
                ],
            ),
            (
                "Topics and subscriptions",
                &[
                    "mqtt.topic",
                    "mqtt.subscription",
                    "mqtt.shared-subscriptions",
                    "mqtt.sys-topics",
                ],
            ),
            ("Rate limits", &["mqtt.rate-limits", "license"]),
        ],
    ),
    ("Storage", &[("Data folder", &["storage"]), ("Message log", &["queue"])]),
    (
        "Operation",
        &[
            ("HTTP server", &["server", "management"]),
            ("Problems", &["problems"]),
            ("Logging and history", &["logging", "stats", "history"]),
            ("Integrations", &["integrations"]),
            ("Process and shutdown", &["service", "actors"]),
        ],
    ),
    (
        "Cluster",
        &[
            ("Checks of Kafka and Redis", &["storage.check-interval-ms"]),
            ("Kafka", &["queue.kafka"]),
            (
                "Kafka topics",
                &[
                    "queue.kafka.msg-all",
                    "queue.kafka.retained-msg",
                    "queue.kafka.client-session",
                    "queue.kafka.client-subscriptions",
                    "queue.kafka.client-credentials",
                    "queue.kafka.blocked-client",
                    "queue.kafka.settings",
                    "queue.kafka.integrations",
                    "queue.kafka.state",
                    "queue.kafka.app-persisted-msg",
                    "queue.kafka.app-persisted-msg-shared",
                ],
            ),
            ("Redis", &["redis", "cache"]),
        ],
    ),
];

#[test]
fn every_comment_contains_the_actual_format_and_default() {
    let settings = schema().load(None, &Env::new()).unwrap().by_key;
    let mut reader = Reader::new(&settings);
    modules::read(&mut reader);
    assert_eq!((reader.errors, reader.warnings), (vec![], vec![]), "the defaults must be valid");
    let entries = schema().descriptions();
    for SettingDescription { key, format, default, .. } in &entries {
        assert_eq!(Some(format), reader.formats.get(key), "{key} (None: no code reads it)");
        assert_eq!(default, &settings[key].text, "{key}");
    }
    assert_eq!(entries.len(), settings.len());
}

#[test]
fn every_setting_has_a_variable_of_its_own() {
    let mut variables = BTreeSet::new();
    for SettingDescription { key, variable, .. } in schema().descriptions() {
        assert!(variables.insert(variable), "{key}: its variable belongs to another setting, too");
    }
}

/// `UPDATE_DOCS=1 cargo test` writes the page.
#[test]
fn the_documentation_is_current() {
    let link =
        |heading: &str| format!("[{heading}](#{})", heading.to_lowercase().replace(' ', "-"));
    let (mut links, mut tables) = (String::new(), String::new());
    for (group, sections) in GROUPS {
        let headings: Vec<String> = sections.iter().map(|(heading, _)| link(heading)).collect();
        links.push_str(&format!("* {}: {}\n", link(group), headings.join(", ")));
        tables.push_str(&format!("\n## {group}\n"));
        for (heading, prefixes) in sections {
            tables.push_str(&format!("\n### {heading}\n\n{}", table(prefixes)));
        }
    }
    let text = format!("{INTRODUCTION}{links}{RULES}{tables}");
    for SettingDescription { key, .. } in schema().descriptions() {
        assert!(text.contains(&format!("`{key}`")), "{key}: no section in GROUPS contains it");
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/configuration.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, &text).unwrap();
    }
    let written = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        written == text,
        "docs/configuration.md is out of date; run `UPDATE_DOCS=1 cargo test documentation`"
    );
}

/// Returns the table of the settings with these prefixes. Settings that differ only in their names,
/// such as those of the Kafka topics, share a row.
fn table(prefixes: &[&str]) -> String {
    let mut rows: Vec<(String, String)> = Vec::new();
    for prefix in prefixes {
        let descriptions = schema().descriptions();
        for setting in descriptions.iter().filter(|setting| section_prefix(&setting.key) == *prefix)
        {
            let SettingDescription { key, variable, format, default, effect } = setting;
            let names = format!("`{key}`<br>`{variable}`");
            let text = format!("{}<br>{format} | {effect}", format_default(default));
            let names = match rows.iter().position(|(_, other)| *other == text) {
                Some(index) => format!("{}<br>{names}", rows.remove(index).0),
                None => names,
            };
            rows.push((names, text));
        }
    }
    let rows: String = rows.iter().map(|(names, text)| format!("| {names} | {text} |\n")).collect();
    format!("| Key and variable | Default and format | Effect |\n|---|---|---|\n{rows}")
}

/// Returns the longest prefix in `GROUPS` that matches this key.
fn section_prefix(key: &str) -> &'static str {
    let prefixes =
        GROUPS.iter().flat_map(|(_, sections)| *sections).flat_map(|(_, prefixes)| *prefixes);
    let matches = |prefix: &&&str| {
        key.strip_prefix(**prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    };
    prefixes.filter(matches).max_by_key(|prefix| prefix.len()).copied().unwrap_or("")
}

/// Formats a default value. A long list gets a line for each item, because a browser would not wrap
/// it.
fn format_default(default: &str) -> String {
    match default.len() {
        0 => "–".to_owned(),
        1..=30 => format!("`{default}`"),
        _ => {
            let items: Vec<String> =
                default.split_inclusive([',', ';']).map(|item| format!("`{item}`")).collect();
            items.join("<br>")
        }
    }
}
