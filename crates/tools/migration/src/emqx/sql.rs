//! Translates the simple statements of EMQX's rule engine into the expressions of integrations:
//!
//! ```text
//! SELECT * | field [AS name], … FROM "filter", … [WHERE comparisons, with AND, OR and parentheses]
//! ```
//!
//! Anything else is an error, because a guess could forward the wrong messages.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use regex::Regex;
use serde_json::Value;
use sluice_mqtt::{has_reserved_prefix, matches};

/// The types of data sources.
pub(super) const MQTT: &str = "mqtt";
pub(super) const KAFKA: &str = "kafka_consumer";

/// The topics of events below `$events/` (the dot is `_` or `/`), and their types in Sluice.
const EVENTS: [(&str, &str); 4] = [
    ("client.connected", "CLIENT_CONNECTED"),
    ("client.disconnected", "CLIENT_DISCONNECTED"),
    ("session.subscribed", "CLIENT_SUBSCRIBED"),
    ("session.unsubscribed", "CLIENT_UNSUBSCRIBED"),
];

const MESSAGE_FIELDS: &[(&str, &str)] = &[
    ("clientid", "clientId"),
    ("id", "id"),
    ("payload", "payloadText"),
    ("publish_received_at", "ts"),
    ("qos", "qos"),
    ("timestamp", "ts"),
    ("topic", "topic"),
    ("username", "username"),
];

const EVENT_FIELDS: &[(&str, &str)] = &[
    ("clean_start", "payload.cleanStart"),
    ("clientid", "clientId"),
    ("connected_at", "(eventType == 'CLIENT_CONNECTED' ? payload.ts : null)"),
    ("disconnected_at", "(eventType == 'CLIENT_DISCONNECTED' ? payload.ts : null)"),
    ("keepalive", "payload.keepAlive"),
    ("peerhost", "payload.ipAddress"),
    ("proto_ver", "payload.protocolVersion"),
    ("reason", REASON),
    ("subscriptions", "payload.subscriptions"),
    ("timestamp", "payload.ts"),
    ("username", "payload.username"),
];

/// The functions for the current time. They become the time at which Sluice got the message.
const TIMES: [(&str, &str); 8] = [
    ("now_timestamp()", "(int(ts) / 1000)"),
    ("now_timestamp('second')", "(int(ts) / 1000)"),
    ("now_timestamp('millisecond')", "ts"),
    ("now_timestamp('microsecond')", "(int(ts) * 1000)"),
    ("now_timestamp('nanosecond')", "(int(ts) * 1000000)"),
    ("now_rfc3339()", "timestamp(int(ts) / 1000)"),
    ("now_rfc3339('second')", "timestamp(int(ts) / 1000)"),
    ("now_rfc3339('millisecond')", "time"),
];

/// Its values differ from EMQX's, so a comparison with them would never hold.
const REASON: &str = "payload.disconnectReason";

/// The expressions for the names of fields.
#[derive(Clone, Debug, Default)]
pub(super) struct Fields(BTreeMap<String, String>);

impl Fields {
    /// Translates a path such as `payload.temperature`.
    pub(super) fn expression(&self, path: &str) -> Result<String, String> {
        let unknown = || format!("{path} is not a field that Sluice has, or is not selected");
        if let Some(expression) = self.0.get(path) {
            return Ok(expression.clone());
        }
        let has_fields =
            |root: &str| root == "props" || (root.starts_with("payload") && root != "payloadBytes");
        let (root, rest) = path.split_once('.').ok_or_else(unknown)?;
        let root =
            self.0.get(root).map(|root| if root == "payloadText" { "payload" } else { root });
        let root = root.filter(|root| has_fields(root) && rest.split('.').all(is_name));
        root.map(|root| format!("{root}.{rest}")).ok_or_else(unknown)
    }

    /// Translates the placeholders of a template.
    pub(super) fn template(&self, text: &str) -> Result<String, String> {
        let mut pieces = text.split("${");
        let mut translated = pieces.next().unwrap_or_default().to_owned();
        for piece in pieces {
            let (path, rest) = piece.split_once('}').ok_or("a placeholder has no closing brace")?;
            translated.extend(["${", &self.placeholder(path)?, "}", rest]);
        }
        Ok(translated)
    }

    pub(super) fn placeholder(&self, path: &str) -> Result<String, String> {
        let expression = self.expression(path.strip_prefix('.').unwrap_or(path))?;
        // EMQX inserts the text as it is, so a JSON payload becomes part of a JSON body.
        Ok(if expression == "payloadText" { "payload".into() } else { expression })
    }

    /// The setting `fields` of an integration. EMQX would nest a field whose name has dots.
    pub(super) fn to_json(&self) -> Result<Value, String> {
        let fields = self.0.iter().filter(|(name, _)| *name != "flags.retain");
        let flat = |(name, expression): (&String, &String)| match is_name(name) {
            true => Ok((name.clone(), expression.clone())),
            false => Err(format!("{name} needs a name of its own, with AS")),
        };
        fields.map(flat).collect()
    }
}

#[derive(Debug, Default)]
pub(super) struct Statement {
    pub(super) filters: Vec<String>,
    pub(super) event_types: Vec<&'static str>,
    /// `TYPE:NAME`, if it reads a data source instead.
    pub(super) data_source: Option<String>,
    pub(super) selected: Fields,
    pub(super) condition: Option<String>,
    /// The sources that may also stand for events that Sluice lacks.
    pub(super) incomplete: Vec<String>,
}

impl Statement {
    /// Returns a statement for messages, one for events, and one for each data source, because they
    /// have other fields. Each comes with a suffix that tells their names apart.
    pub(super) fn parse(sql: &str, root: &Value) -> Vec<(String, Result<Self, String>)> {
        static TOKEN: LazyLock<Regex> = LazyLock::new(|| {
            let call = r"now_\w+\s*\(\s*(?:'\w*'\s*)?\)";
            let others = r#"--[^\n]*|"[^"]*"|'[^']*'|-?[\w.]+|[<>=!~]+|\S"#;
            Regex::new(&format!("{call}|{others}")).expect("it is valid")
        });
        let tokens = TOKEN.find_iter(sql).map(|token| token.as_str());
        let tokens: Vec<&str> = tokens.filter(|token| !token.starts_with("--")).collect();
        let select = split_at(&tokens, "select").filter(|(before, _)| before.is_empty());
        let Some((columns, rest)) = select.and_then(|(_, rest)| split_at(rest, "from")) else {
            return vec![(String::new(), Err("only SELECT … FROM … is supported".into()))];
        };
        let (sources, condition) = split_at(rest, "where").unzip();
        let sources = sources.unwrap_or(rest).split(|token| *token == ",");
        let (data, own): (Vec<_>, Vec<_>) = sources.partition(|it| data_source_of(it).is_some());
        let (events, messages): (Vec<_>, Vec<_>) = own
            .into_iter()
            .partition(|source| topic_of(source).is_ok_and(|it| it.starts_with("$events/")));
        let mut parts = vec![(String::new(), messages), ("-events".into(), events)];
        parts.extend(
            data.into_iter().zip(1..).map(|(it, number)| (format!("-source-{number}"), vec![it])),
        );
        parts.retain(|(_, sources)| !sources.is_empty());
        parts.iter_mut().take(1).for_each(|(suffix, _)| suffix.clear());
        let new = |sources: &[_]| Self::new(columns, sources, condition, root);
        parts.into_iter().map(|(suffix, sources)| (suffix, new(&sources))).collect()
    }

    fn new(
        columns: &[&str],
        sources: &[&[&str]],
        condition: Option<&[&str]>,
        root: &Value,
    ) -> Result<Self, String> {
        let mut statement = Self::default();
        let mut known = match sources.first().and_then(|it| data_source_of(it)) {
            Some(id) => statement.read_data_source(id, root)?,
            None => statement.read_sources(sources)?,
        };
        for column in columns.split(|token| *token == ",") {
            let (path, name) = match *column {
                ["*"] => {
                    statement.selected.0.extend(known.0.clone());
                    continue;
                }
                [path] => (path, path),
                [path, word, name] if word.eq_ignore_ascii_case("as") => (path, name),
                _ => return Err(unsupported(column)),
            };
            let expression = operand(path, &known)?;
            known.0.insert(name.to_owned(), expression.clone());
            statement.selected.0.insert(name.to_owned(), expression);
        }
        statement.condition = condition.map(|tokens| comparisons(tokens, &known)).transpose()?;
        Ok(statement)
    }

    fn read_data_source(&mut self, id: &str, root: &Value) -> Result<Fields, String> {
        self.data_source = Some(id.to_owned());
        let (kind, name) = id.split_once(':').unwrap_or((id, ""));
        let is_base64 = |key: &str| root["sources"][kind][name]["parameters"][key] == "base64";
        let own = match kind {
            MQTT => [
                ("message_received_at", "ts"),
                ("payload", "payloadText"),
                ("qos", "qos"),
                ("retain", "retain"),
            ],
            KAFKA => [
                ("headers", "props"),
                ("key", if is_base64("key_encoding_mode") { "correlationData" } else { "key" }),
                ("ts", "ts"),
                (
                    "value",
                    if is_base64("value_encoding_mode") { "payloadBytes" } else { "payloadText" },
                ),
            ],
            _ => return Err(format!("Sluice has no source like {id}")),
        };
        let fields = own.into_iter().chain([("timestamp", "ts"), ("topic", "topic")]);
        Ok(Fields(fields.map(|(name, expression)| (name.into(), expression.into())).collect()))
    }

    /// Returns the fields that these sources have.
    fn read_sources(&mut self, sources: &[&[&str]]) -> Result<Fields, String> {
        let mut event_name = "'message.publish'".to_owned();
        for source in sources {
            let topic = topic_of(source)?;
            let Some(filter) = topic.strip_prefix("$events/") else {
                if has_reserved_prefix(topic) {
                    return Err(unsupported(source));
                }
                self.filters.push(topic.to_owned());
                continue;
            };
            let is_selected =
                |name: &str| ["_", "/"].iter().any(|dot| matches(filter, &name.replace('.', dot)));
            if filter.contains(['+', '#']) || !EVENTS.iter().any(|(name, _)| is_selected(name)) {
                self.incomplete.push(topic.to_owned());
            }
            for (name, event_type) in EVENTS {
                if !is_selected(name) || self.event_types.contains(&event_type) {
                    continue;
                }
                event_name = match self.event_types.is_empty() {
                    true => format!("'{name}'"),
                    false => format!("(eventType == '{event_type}' ? '{name}' : {event_name})"),
                };
                self.event_types.push(event_type);
            }
        }
        let (fields, retain) = match (self.filters.is_empty(), self.event_types.is_empty()) {
            (false, _) => (MESSAGE_FIELDS, Some(("flags.retain", "retain"))),
            (true, false) => (EVENT_FIELDS, None),
            (true, true) => return Err(unsupported(&sources.concat())),
        };
        let fields = fields.iter().copied().chain(retain);
        let fields = fields.map(|(name, expression)| (name.to_owned(), expression.to_owned()));
        Ok(Fields(fields.chain([("event".to_owned(), event_name)]).collect()))
    }
}

fn topic_of<'t>(source: &[&'t str]) -> Result<&'t str, String> {
    let [text] = *source else { return Err(unsupported(source)) };
    Ok(unquote(text, '"').or(unquote(text, '\'')).unwrap_or(text))
}

fn data_source_of<'t>(source: &[&'t str]) -> Option<&'t str> {
    let topic = topic_of(source).ok()?;
    topic.strip_prefix("$bridges/").or(topic.strip_prefix("$sources/"))
}

/// The operators have the same precedence in both languages. The integration checks the syntax.
fn comparisons(tokens: &[&str], fields: &Fields) -> Result<String, String> {
    let mut parts = Vec::new();
    for token in tokens {
        parts.push(match token.to_ascii_lowercase().as_str() {
            "and" => "&&".to_owned(),
            "or" => "||".to_owned(),
            "=" => "==".to_owned(),
            "<>" => "!=".to_owned(),
            same @ ("!=" | "<" | "<=" | ">" | ">=" | "(" | ")") => same.to_owned(),
            _ => operand(token, fields)?,
        });
    }
    if parts.iter().any(|part| part == REASON) {
        return Err("the reasons for a disconnect have other names in Sluice".into());
    }
    Ok(parts.join(" "))
}

fn operand(token: &str, fields: &Fields) -> Result<String, String> {
    if let Some(text) = unquote(token, '\'') {
        return Ok(Value::from(text).to_string());
    }
    let call: String = token.split_whitespace().collect();
    if let Some((_, expression)) = TIMES.iter().find(|(name, _)| *name == call) {
        return Ok((*expression).into());
    }
    match token.parse() {
        Ok(Value::Number(_) | Value::Bool(_)) => Ok(token.to_owned()),
        _ => fields.expression(token).map_err(|_| unsupported(&[token])),
    }
}

fn split_at<'a, 't>(tokens: &'a [&'t str], word: &str) -> Option<(&'a [&'t str], &'a [&'t str])> {
    let index = tokens.iter().position(|token| token.eq_ignore_ascii_case(word))?;
    Some((&tokens[..index], &tokens[index + 1..]))
}

fn unquote(token: &str, quote: char) -> Option<&str> {
    token.strip_prefix(quote)?.strip_suffix(quote)
}

fn is_name(text: &str) -> bool {
    text.starts_with(|first: char| !first.is_ascii_digit())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

fn unsupported(tokens: &[&str]) -> String {
    format!("`{}` in its SQL cannot be translated", tokens.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_condition_can_use_aliases() {
        let sql = "select payload as p, p.t AS t -- in °C\nFROM \"a/#\", 'b'\n\
                   WHERE t >= -1.5 AND (clientid = 'a\"b' or qos <> 0)";
        let statement = Statement::parse(sql, &Value::Null).remove(0).1.expect("it is supported");
        assert_eq!(statement.filters, ["a/#", "b"]);
        let expected = r#"payload.t >= -1.5 && ( clientId == "a\"b" || qos != 0 )"#;
        assert_eq!(statement.condition.as_deref(), Some(expected));
        assert!(statement.selected.expression("topic").is_err());
    }

    #[test]
    fn an_error_names_what_cannot_be_translated() {
        for (sql, part) in [
            ("FOREACH payload.a FROM \"t\"", "only SELECT"),
            ("SELECT upper(topic) AS t FROM \"t\"", "upper"),
            ("SELECT * FROM \"t\" WHERE peerhost = 'a'", "peerhost"),
            ("SELECT * FROM \"t\" WHERE topic =~ 'a/#'", "=~"),
            ("SELECT * FROM \"t\" WHERE payload.a[1] = 1", "["),
            ("SELECT * FROM \"$events/message_acked\"", "message_acked"),
            ("SELECT now_timestamp('day') AS t FROM \"t\"", "now_timestamp"),
            ("SELECT * FROM \"$events/client_disconnected\" WHERE reason = 'kicked'", "reasons"),
        ] {
            let error = Statement::parse(sql, &Value::Null).remove(0).1.expect_err(sql);
            assert!(error.contains(part), "{sql}: {error}");
        }
    }
}
