//! Translates the HTTP authenticator, so that the service gets the request that EMQX builds in
//! `emqx_auth_http_utils:generate_request/2`.

use std::collections::BTreeMap;

use serde_json::Value;

use super::values::{Settings, fields, is_set, millis, text};
use crate::Import;
use crate::own_limits::nearest;

const JSON: &str = "application/json";
const FORM: &str = "application/x-www-form-urlencoded";
/// EMQX sends these if `headers` is not set at all.
const DEFAULT_HEADERS: [(&str, &str); 4] = [
    ("accept", JSON),
    ("cache-control", "no-cache"),
    ("connection", "keep-alive"),
    ("keep-alive", "timeout=30, max=1000"),
];

/// Returns the text that replaces one of EMQX's placeholders. `None`: EMQX does not know it either.
pub(super) type Names<'a> = &'a dyn Fn(&str) -> Result<Option<&'static str>, String>;

pub(super) fn settings(config: &Value, import: &mut Import) -> Result<Settings, String> {
    let names = |name: &str| match name {
        "password" => Ok(Some("${password}")),
        _ => client_placeholder(name),
    };
    let mut settings = request("authentication.http", config, &names, import)?;
    // EMQX asks at each login, and has no limit for the response.
    settings.extend([("cache-ttl-ms", "0".into()), ("max-response-size-kb", "1024".into())]);
    Ok(settings)
}

/// The settings that an authenticator and a source of topic rules have in common.
pub(super) fn request(
    section: &str,
    config: &Value,
    names: Names<'_>,
    import: &mut Import,
) -> Result<Settings, String> {
    if is_set(&config["oauth2"]["enable"]) {
        return Err("Sluice cannot fetch an OAuth 2 token for the service".into());
    }
    let mut headers: BTreeMap<String, &str> = match &config["headers"] {
        Value::Null => DEFAULT_HEADERS.map(|(name, value)| (name.into(), value)).into(),
        own => fields(own).map(|(name, value)| (name.to_lowercase(), text(value))).collect(),
    };
    let content_type = headers.remove("content-type").unwrap_or(JSON);
    let is_get = config["method"] == "get";
    let body = &config["body"];
    let timeout = millis(&config["request_timeout"]).unwrap_or(5000);
    let timeout =
        nearest(&format!("{section}.request_timeout"), timeout, 10..=60_000, "ms", import);
    let mut settings = vec![
        ("dialect", "emqx".to_owned()),
        ("method", if is_get { "GET" } else { "POST" }.to_owned()),
        ("url", url(names, text(&config["url"]), if is_get { body } else { &Value::Null })?),
        ("headers", header_list(names, &headers)?),
        ("read-timeout-ms", timeout.to_string()),
    ];
    if !is_get {
        let body = match content_type {
            JSON => json(names, body)?,
            FORM => form(names, "", body)?,
            _ => return Err("its content type is neither JSON nor a form".into()),
        };
        settings.extend([("content-type", content_type.to_owned()), ("body", body)]);
    }
    Ok(settings)
}

fn url(names: Names<'_>, url: &str, more_fields: &Value) -> Result<String, String> {
    let (base, query) = url.split_once('?').unwrap_or((url, ""));
    let host = base.strip_prefix("http://").or(base.strip_prefix("https://"));
    if host.and_then(|rest| rest.split('/').next()).is_none_or(|host| host.contains(['$', '@'])) {
        return Err("its URL has no fixed host".into());
    }
    let base = template(names, base, |text| text.replace('{', "%7B").replace('}', "%7D"))?;
    let query = form(names, query, more_fields)?;
    Ok(if query.is_empty() { base } else { format!("{base}?{query}") })
}

fn header_list(names: Names<'_>, headers: &BTreeMap<String, &str>) -> Result<String, String> {
    let mut list = Vec::new();
    for (name, value) in headers {
        // Unlike a body, a header has no way to escape text that resembles a placeholder.
        let value = template(names, value, |text| text.replace(';', "\\;").replace("${", "\0"))?;
        if name.contains("${") || value.contains('\0') {
            return Err(format!("the header {name} has a placeholder that Sluice lacks"));
        }
        list.push(format!("{name}:{value}"));
    }
    // The space keeps a final backslash from escaping the separator.
    Ok(list.join(" ;"))
}

/// Encodes the fields of `query`, and then those of `body`.
fn form(names: Names<'_>, query: &str, body: &Value) -> Result<String, String> {
    let escape = |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect();
    let more = fields(body).map(|(name, value)| (name.into(), text(value).into()));
    let mut pairs = Vec::new();
    for (name, value) in form_urlencoded::parse(query.as_bytes()).chain(more) {
        pairs.push(format!(
            "{}={}",
            template(names, &name, escape)?,
            template(names, &value, escape)?
        ));
    }
    Ok(pairs.join("&"))
}

fn json(names: Names<'_>, value: &Value) -> Result<String, String> {
    let escape = |text: &str| {
        let quoted = Value::from(text).to_string();
        quoted[1..quoted.len() - 1].replace("${", "\\u0024{")
    };
    let string = |text: &str| template(names, text, escape).map(|text| format!("\"{text}\""));
    let field =
        |(name, value): (&String, &Value)| Ok(format!("{}:{}", string(name)?, json(names, value)?));
    let list = |items: Result<Vec<String>, String>| items.map(|items| items.join(","));
    Ok(match value {
        Value::String(text) => string(text)?,
        Value::Array(items) => {
            format!("[{}]", list(items.iter().map(|item| json(names, item)).collect())?)
        }
        object => format!("{{{}}}", list(fields(object).map(field).collect())?),
    })
}

/// Renames the placeholders, and escapes the text between them. EMQX sends a placeholder that it
/// does not know as text.
fn template(
    names: Names<'_>,
    mut rest: &str,
    escape: fn(&str) -> String,
) -> Result<String, String> {
    let (mut translated, mut plain) = (String::new(), String::new());
    while let Some((before, open)) = rest.split_once("${")
        && let Some((name, after)) = open.split_once('}')
    {
        plain.push_str(before);
        rest = after;
        match names(name.trim_start_matches('.'))? {
            Some(own) => translated.extend([&*escape(&std::mem::take(&mut plain)), own]),
            None if name == "$" => plain.push('$'),
            None => plain.extend(["${", name, "}"]),
        }
    }
    Ok(translated + &escape(&(plain + rest)))
}

pub(super) fn client_placeholder(name: &str) -> Result<Option<&'static str>, String> {
    Ok(Some(match name.split('.').next().unwrap_or_default() {
        "username" => "${username}",
        "clientid" => "${clientId}",
        "peerhost" => "${ipAddress}",
        "cert_common_name" => "${commonName}",
        "cert_pem" | "cert_subject" | "client_attrs" | "listener" | "peerport" | "zone" => {
            return Err(format!("Sluice cannot send ${{{name}}}; remove it, and export again"));
        }
        _ => return Ok(None),
    }))
}
