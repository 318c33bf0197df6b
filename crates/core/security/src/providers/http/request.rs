//! Inserts a client's values into the URL and the body of a request to the HTTP authentication
//! service or the topic service. Each value is escaped, so that it cannot change the meaning of the text
//! around it. The exception is a body that is neither JSON nor form data: its values are inserted
//! unchanged.

use hyper::Method;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use serde_json::json;
use sluice_outbound::{percent_encode, split_url};
use sluice_settings::Reader;

use super::HttpConfig;
use super::dialect::Dialect;
use crate::credentials::identity::ConnectAttempt;
use crate::template::PlaceholderTemplate;

#[derive(Clone)]
pub(crate) struct RequestConfig<'a> {
    pub(crate) url: &'a str,
    pub(crate) headers: &'a [(String, String)],
    pub(crate) method: Method,
    pub(crate) body: Option<&'a str>,
    pub(crate) content_type: &'a str,
    pub(crate) dialect: Dialect,
    pub(crate) placeholders: &'static [&'static str],
}

pub(crate) fn read_method(r: &mut Reader<'_>, key: &str) -> Method {
    r.choice(key, &[("POST", &Method::POST), ("GET", &Method::GET), ("PUT", &Method::PUT)]).clone()
}

/// The configured URL and body, split at their placeholders.
#[derive(Debug)]
pub(crate) struct RequestTemplate {
    method: Method,
    has_body: bool,
    placeholders: &'static [&'static str],
    path: PlaceholderTemplate,
    /// Begins with `?`, or is empty.
    query: PlaceholderTemplate,
    /// `None`: a JSON object with one field for each of [`PLACEHOLDERS`].
    body: Option<PlaceholderTemplate>,
    content_type: HeaderValue,
    body_escaping: Escaping,
    url_escaping: Escaping,
    /// Only in EMQX's dialect. Otherwise, headers are plain text.
    headers: Vec<(HeaderName, PlaceholderTemplate)>,
}

pub(super) const PLACEHOLDERS: [&str; 6] =
    ["clientId", "username", "password", "commonName", "ipAddress", "tenant"];

/// How values are escaped in a body or a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Escaping {
    Json,
    PercentEncoded,
    /// With `+` for a space, as EMQX writes it even in a path.
    Form,
    Plain,
}

pub(crate) struct FilledRequest {
    pub(crate) method: Method,
    /// With the query.
    pub(crate) path: String,
    pub(crate) headers: HeaderMap,
    pub(crate) body: String,
}

impl RequestTemplate {
    pub(super) fn new(config: &HttpConfig) -> Result<Self, String> {
        Self::with(&RequestConfig {
            url: &config.service.url,
            headers: &config.service.headers,
            method: config.method.clone(),
            body: config.body.as_deref(),
            content_type: &config.content_type,
            dialect: config.dialect,
            placeholders: &PLACEHOLDERS,
        })
    }

    pub(crate) fn with(config: &RequestConfig<'_>) -> Result<Self, String> {
        let parse = |text: &str| PlaceholderTemplate::parse(text, config.placeholders);
        let (host, path) = split_url(config.url);
        let (path, query) = path.split_at(path.find('?').unwrap_or(path.len()));
        if parse(host)?.has_placeholders() {
            return Err("the URL may only contain placeholders after the host".into());
        }
        let url_escaping =
            if config.dialect.is_native() { Escaping::PercentEncoded } else { Escaping::Form };
        let mut headers = Vec::new();
        for (name, value) in config.headers.iter().filter(|_| config.dialect == Dialect::Emqx) {
            let name = name.parse().map_err(|_| "invalid header name")?;
            headers.push((name, parse(value)?));
        }
        let content_type = config.content_type.to_ascii_lowercase();
        let body_escaping = match content_type.as_str() {
            text if text.contains("json") => Escaping::Json,
            text if text.contains("x-www-form-urlencoded") => url_escaping,
            _ => Escaping::Plain,
        };
        let body = config.body.map(parse).transpose()?;
        if body.is_none() && body_escaping != Escaping::Json {
            return Err("body is required if the content type is not JSON".into());
        }
        Ok(Self {
            method: config.method.clone(),
            // go-auth sends its JSON even with GET.
            has_body: config.method != Method::GET || matches!(config.dialect, Dialect::GoAuth(_)),
            placeholders: config.placeholders,
            path: parse(path)?,
            query: parse(query)?,
            body,
            content_type: HeaderValue::from_str(config.content_type)
                .map_err(|_| "invalid content type")?,
            body_escaping,
            url_escaping,
            headers,
        })
    }

    /// Whether the service receives this value, without which it cannot verify it.
    pub(crate) fn sends(&self, placeholder: &str) -> bool {
        let has_it = |part: &PlaceholderTemplate| part.uses(placeholder);
        has_it(&self.path)
            || has_it(&self.query)
            || self.headers.iter().any(|(_, value)| has_it(value))
            || (self.has_body && self.body.as_ref().is_none_or(has_it))
    }

    /// The path and the query for a request that concerns no client.
    pub(super) fn example_path(&self) -> String {
        [&self.path, &self.query]
            .map(|part| part.fill(|_| Ok("check".into())).unwrap_or_default())
            .concat()
    }

    /// Fills in the values of a client, or returns the reason why they cannot be sent.
    pub(super) fn fill(&self, attempt: &ConnectAttempt<'_>) -> Result<FilledRequest, String> {
        let password = attempt.password.map(std::str::from_utf8).transpose();
        let password = password.map_err(|_| "the password is not valid UTF-8")?;
        let address = attempt.peer.address.map(|address| address.to_string());
        let value = |name: &str| match name {
            "username" => attempt.username,
            "password" => password,
            "commonName" => attempt.cn(),
            "ipAddress" => address.as_deref(),
            "tenant" => attempt.tenant,
            _ => Some(attempt.client_id),
        };
        self.fill_with(value, || {
            let mut body = json!({
                "clientId": attempt.client_id,
                "username": attempt.username,
                "password": password,
                "commonName": attempt.cn(),
                "ipAddress": address,
            });
            if let Some(tenant) = attempt.tenant {
                body["tenant"] = tenant.into();
            }
            body.to_string()
        })
    }

    pub(crate) fn fill_with<'a>(
        &self,
        value: impl Fn(&str) -> Option<&'a str>,
        default_body: impl FnOnce() -> String,
    ) -> Result<FilledRequest, String> {
        let fill = |template: &PlaceholderTemplate, escaping: Escaping| {
            let escaped = |name: &str| Ok(escaping.escape(value(name).unwrap_or_default()));
            template.fill(escaped).unwrap_or_default()
        };
        let mut headers = HeaderMap::new();
        for (name, template) in &self.headers {
            let text = fill(template, Escaping::Plain);
            // The service would drop outer spaces, and so verify another name than the client's.
            let has_outer_space = |placeholder: &&str| {
                template.uses(placeholder)
                    && value(placeholder).is_some_and(|it| it != it.trim_ascii())
            };
            let header = HeaderValue::from_str(&text)
                .ok()
                .filter(|_| !self.placeholders.iter().any(has_outer_space));
            headers.insert(
                name,
                header.ok_or_else(|| format!("a value does not fit into the header {name}"))?,
            );
        }
        headers.extend(self.has_body.then(|| (CONTENT_TYPE, self.content_type.clone())));
        let body = match &self.body {
            _ if !self.has_body => String::new(),
            Some(template) => fill(template, self.body_escaping),
            None => default_body(),
        };
        let path = self.path.fill(|name| match value(name).unwrap_or_default() {
            // Without this check, a client could get accepted by selecting a path that always
            // returns 200.
            text if changes_path(text) => {
                Err(format!("{name} is not a valid segment of a URL path"))
            }
            text => Ok(self.url_escaping.escape(text)),
        })?;
        let path = path + &fill(&self.query, self.url_escaping);
        Ok(FilledRequest { method: self.method.clone(), path, headers, body })
    }
}

/// Whether this value could make a path point to another resource, even when it is percent-encoded.
/// An empty value selects the parent path, and `.` and `..` are relative segments. Slashes and
/// backslashes count as separators, because some servers decode them before they resolve the path.
fn changes_path(value: &str) -> bool {
    let segments = || value.split(['/', '\\']);
    segments().all(str::is_empty) || segments().any(|segment| matches!(segment, "." | ".."))
}

impl Escaping {
    fn escape(self, value: &str) -> String {
        match self {
            Escaping::Plain => value.to_owned(),
            Escaping::PercentEncoded => percent_encode(value),
            Escaping::Form => form_urlencoded::byte_serialize(value.as_bytes()).collect(),
            Escaping::Json => {
                let quoted = serde_json::Value::from(value).to_string();
                quoted[1..quoted.len() - 1].to_owned()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PeerIdentity;

    fn path_and_body(url: &str, body: Option<&str>, content_type: &str) -> (String, String) {
        let mut config = HttpConfig {
            method: Method::POST,
            content_type: content_type.into(),
            ..HttpConfig::default()
        };
        config.service.url = url.into();
        config.body = body.map(str::to_owned);
        let peer = PeerIdentity { address: Some([192, 0, 2, 1].into()), ..PeerIdentity::default() };
        let attempt = ConnectAttempt {
            client_id: "a\"b&c/ö",
            username: Some("u"),
            password: Some(b"\n\\${clientId}"),
            peer: &peer,
            tenant: None,
        };
        let template = RequestTemplate::new(&config).expect("the settings are valid");
        let request = template.fill(&attempt).expect("the password is valid UTF-8");
        (request.path, request.body)
    }

    #[test]
    fn values_are_escaped() {
        let (path, body) =
            path_and_body("http://h/x?id=${clientId}&a=${ipAddress}", None, "application/json");
        assert_eq!(path, "/x?id=a%22b%26c%2F%C3%B6&a=192.0.2.1");
        let body: serde_json::Value = serde_json::from_str(&body).expect("JSON");
        assert_eq!(body["clientId"], "a\"b&c/ö");
        assert_eq!(
            (&body["password"], &body["commonName"]),
            (&json!("\n\\${clientId}"), &json!(null))
        );
        let template = r#"{"id":"${clientId}","p":"${password}","cn":"${commonName}"}"#;
        let (path, body) = path_and_body("http://h", Some(template), "application/json");
        assert_eq!(path, "/");
        let body: serde_json::Value = serde_json::from_str(&body).expect("JSON");
        assert_eq!(body, json!({"id": "a\"b&c/ö", "p": "\n\\${clientId}", "cn": ""}));
        let form = "application/x-www-form-urlencoded";
        assert_eq!(
            path_and_body("http://h/", Some("c=${clientId}"), form).1,
            "c=a%22b%26c%2F%C3%B6"
        );
        assert_eq!(
            path_and_body("http://h?q", Some("${username}"), "text/plain"),
            ("/?q".into(), "u".into())
        );
    }

    #[test]
    fn a_client_cannot_select_another_path() {
        let is_sent = |url: &str, username| {
            let mut config = HttpConfig { body: Some(String::new()), ..HttpConfig::default() };
            config.service.url = url.into();
            let peer = PeerIdentity::default();
            let attempt = ConnectAttempt {
                client_id: "c",
                username,
                password: None,
                peer: &peer,
                tenant: None,
            };
            RequestTemplate::new(&config).unwrap().fill(&attempt).is_ok()
        };
        for username in [None, Some(""), Some("."), Some("..")] {
            assert!(!is_sent("http://h/users/${username}", username), "{username:?}");
            assert!(is_sent("http://h/users?name=${username}", username), "{username:?}");
        }
        assert!(is_sent("http://h/users/${username}", Some("a.b")));
    }

    /// Some servers decode `%2F` and `%5C` before they resolve a path.
    #[test]
    fn escaped_slashes_cannot_select_another_path() {
        let mut config = HttpConfig { body: Some(String::new()), ..HttpConfig::default() };
        config.service.url = "http://h/users/${clientId}".into();
        let template = RequestTemplate::new(&config).expect("the settings are valid");
        let peer = PeerIdentity::default();
        let is_sent = |client_id: &str| {
            let attempt = ConnectAttempt {
                client_id,
                username: None,
                password: None,
                peer: &peer,
                tenant: None,
            };
            template.fill(&attempt).is_ok()
        };
        for client_id in ["../health", "a/../../health", r"..\health", "a/..", "./", "/", "//"] {
            assert!(!is_sent(client_id), "{client_id}");
        }
        for client_id in ["plant/1", "/a//b", "a..b/.c", r"domain\user"] {
            assert!(is_sent(client_id), "{client_id}");
        }
    }

    #[test]
    fn the_template_knows_whether_it_sends_the_user_name() {
        for (method, url, body, expected) in [
            (Method::POST, "http://h/", None, true),
            (Method::POST, "http://h/", Some("${password}"), false),
            (Method::GET, "http://h/", Some("${username}"), false),
            (Method::GET, "http://h/?u=${username}", None, true),
        ] {
            let (body, content_type) = (body.map(str::to_owned), "application/json".into());
            let mut config = HttpConfig { method, body, content_type, ..HttpConfig::default() };
            config.service.url = url.into();
            assert_eq!(RequestTemplate::new(&config).unwrap().sends("username"), expected);
        }
    }

    #[test]
    fn invalid_templates_are_rejected() {
        let is_valid = |url: &str, body: Option<&str>, content_type: &str| {
            let mut config =
                HttpConfig { content_type: content_type.into(), ..HttpConfig::default() };
            config.service.url = url.into();
            config.body = body.map(str::to_owned);
            RequestTemplate::new(&config).is_ok()
        };
        assert!(is_valid("http://h/${clientId}", None, "application/json"));
        assert!(!is_valid("http://${clientId}/", None, "application/json"));
        assert!(!is_valid("http://h/${unknown}", None, "application/json"));
        assert!(!is_valid("http://h/", Some("${clientId"), "application/json"));
        assert!(!is_valid("http://h/", None, "text/plain"));
    }
}
