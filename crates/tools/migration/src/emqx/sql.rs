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
use sluice_mqtt::has_reserved_prefix;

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
        let (root, rest) = path.split_once('.').ok_or_else(unknown)?;
        let root =
            self.0.get(root).map(|root| if root == "payloadText" { "payload" } else { root });
        let root = root.filter(|root| root.starts_with("payload") && rest.split('.').all(is_name));
        root.map(|root| format!("{root}.{rest}")).ok_or_else(unknown)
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
    pub(super) selected: Fields,
    pub(super) condition: Option<String>,
}

impl Statement {
    pub(super) fn parse(sql: &str) -> Result<Self, String> {
        static TOKEN: LazyLock<Regex> = LazyLock::new(|| {
            Regex::new(r#"--[^\n]*|"[^"]*"|'[^']*'|-?[\w.]+|[<>=!~]+|\S"#).expect("it is valid")
        });
        let tokens = TOKEN.find_iter(sql).map(|token| token.as_str());
        let tokens: Vec<&str> = tokens.filter(|token| !token.starts_with("--")).collect();
        let select = split_at(&tokens, "select").filter(|(before, _)| before.is_empty());
        let (columns, rest) = select
            .and_then(|(_, rest)| split_at(rest, "from"))
            .ok_or("only SELECT … FROM … is supported")?;
        let (sources, condition) = split_at(rest, "where").unzip();
        let mut statement = Self::default();
        let mut known = statement.read_sources(sources.unwrap_or(rest))?;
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

    /// Returns the fields that these sources have.
    fn read_sources(&mut self, tokens: &[&str]) -> Result<Fields, String> {
        let mut event_name = "'message.publish'".to_owned();
        for source in tokens.split(|token| *token == ",") {
            let [text] = source else { return Err(unsupported(source)) };
            let topic = unquote(text, '"').or(unquote(text, '\'')).unwrap_or(text);
            let event = topic.strip_prefix("$events/").map(|name| name.replace(['_', '/'], "."));
            match EVENTS.into_iter().find(|(name, _)| event.as_deref() == Some(name)) {
                Some((name, event_type)) => {
                    event_name = match self.event_types.is_empty() {
                        true => format!("'{name}'"),
                        false => format!("(eventType == '{event_type}' ? '{name}' : {event_name})"),
                    };
                    self.event_types.push(event_type);
                }
                None if is_internal(topic) => return Err(unsupported(source)),
                None => self.filters.push(topic.to_owned()),
            }
        }
        let (fields, retain) = match (self.filters.is_empty(), self.event_types.is_empty()) {
            (_, true) => (MESSAGE_FIELDS, Some(("flags.retain", "retain"))),
            (true, false) => (EVENT_FIELDS, None),
            (false, false) => return Err("it selects both messages and events".into()),
        };
        let fields = fields.iter().copied().chain(retain);
        let fields = fields.map(|(name, expression)| (name.to_owned(), expression.to_owned()));
        Ok(Fields(fields.chain([("event".to_owned(), event_name)]).collect()))
    }
}

fn is_internal(topic: &str) -> bool {
    let mut prefixes = ["$events/", "$bridges/", "$sources/"].into_iter();
    has_reserved_prefix(topic) || prefixes.any(|prefix| topic.starts_with(prefix))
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
        let statement = Statement::parse(sql).expect("it is supported");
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
            ("SELECT * FROM \"t\", \"$events/client/connected\"", "both"),
            ("SELECT * FROM \"$events/client_disconnected\" WHERE reason = 'kicked'", "reasons"),
        ] {
            let error = Statement::parse(sql).expect_err(sql);
            assert!(error.contains(part), "{sql}: {error}");
        }
    }
}
