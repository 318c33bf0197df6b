//! Sends messages to an HTTP service.

mod response;

use std::time::Duration;

use bytes::Bytes;
use hyper::header::{
    AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue,
    TRANSFER_ENCODING,
};
use hyper::{Method, Uri};
use serde_json::{Value, json};
use sluice_outbound::{HttpClient, HttpClientConfig, Redirects, RequestError, split_url};

pub use self::response::without_response_body;
use crate::batch::{Failure, PreparedMessage, TargetBatch};
use crate::config_reader::ConfigReader;
use crate::credentials::{self, Credentials, is_secret};
use crate::expression::ExpressionContext;
use crate::format::Format;
use crate::template::{Escape, Template};
use crate::{
    BoxFuture, FieldError, IsStopped, Message, Outcome, Target, TargetRestrictions, TemporaryError,
};

const URL: &str = "clientConfiguration.restEndpointUrl";
const HEADERS: &str = "clientConfiguration.headers";
const BODY: &str = "clientConfiguration.body";

const DEFAULT_TIMEOUT_MS: u64 = 10_000;

/// A response body above this size is ignored. The status still decides the outcome.
const MAX_RESPONSE_BYTES: usize = 64 * 1024;

/// Maximum number of idle connections kept open.
const MAX_IDLE_CONNECTIONS: usize = 64;

pub(crate) struct HttpTarget {
    client: HttpClient,
    method: Method,
    /// Scheme, host and port.
    server: String,
    path: Template,
    headers: Vec<(HeaderName, Template)>,
    authorization: Option<HeaderValue>,
    /// If set, this is sent instead of the body that `format` produces.
    body: Option<Template>,
    format: Format,
    request_format: RequestFormat,
}

/// How messages are grouped into requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestFormat {
    /// One request per message.
    Single,
    /// All messages of a batch, as an array.
    JsonArray,
    /// All messages of a batch, as lines of JSON.
    JsonLines,
}

struct PreparedRequest {
    path: String,
    headers: HeaderMap,
    body: Bytes,
}

impl HttpTarget {
    pub(crate) fn open(
        settings: &mut ConfigReader<'_>,
        restrictions: &TargetRestrictions,
    ) -> Option<Self> {
        let url = settings.required_text(URL, "https://example.com/events");
        let (server, path) = split_url(url);
        let method = settings.choice(
            "clientConfiguration.requestMethod",
            &[
                ("POST", Method::POST),
                ("PUT", Method::PUT),
                ("GET", Method::GET),
                ("DELETE", Method::DELETE),
            ],
        );
        let request_format = settings.choice(
            "clientConfiguration.requestFormat",
            &[
                ("SINGLE", RequestFormat::Single),
                ("JSON_ARRAY", RequestFormat::JsonArray),
                ("JSON_LINES", RequestFormat::JsonLines),
            ],
        );
        let path = settings.value_or_report(URL, parse_path(&path));
        let headers = read_headers(settings);
        let body = read_body(settings);
        let credentials = Credentials::read_for_http(settings);
        if credentials.has_certificates() && server.to_ascii_lowercase().starts_with("http://") {
            let reason = "expected https://, because the credentials contain certificates";
            settings.error_unless_stored(URL, reason);
        }
        let format = Format::read(settings);
        let timeout_ms = settings.number("clientConfiguration.readTimeoutMs", 0, 0..=600_000);
        let timeout_ms = if timeout_ms == 0 { DEFAULT_TIMEOUT_MS } else { timeout_ms };
        // Accepted for TBMQ compatibility, but ignored. `MAX_RESPONSE_BYTES` limits the size of a
        // response, and the setting `parallelRequests` limits the number of requests.
        settings.value("clientConfiguration.maxInMemoryBufferSizeInKb");
        settings.value("clientConfiguration.maxParallelRequestsCount");
        let config = HttpClientConfig {
            url: server.to_owned(),
            tls: credentials.tls.clone(),
            only_public_addresses: restrictions.only_public_addresses,
            timeout: Duration::from_millis(timeout_ms),
            max_response_bytes: MAX_RESPONSE_BYTES,
            skips_long_bodies: true,
            max_idle: MAX_IDLE_CONNECTIONS,
            // A body template can contain credentials.
            redirects: if body.is_some() { Redirects::SameOrigin } else { Redirects::AnyOrigin },
            // Only the page that it leads to tells a result from a login form.
            follows_see_other: true,
            ..HttpClientConfig::default()
        };
        let target = Self {
            client: credentials::value_or_report(settings, URL, HttpClient::new(&config))?,
            method,
            server: server.to_owned(),
            path,
            headers,
            authorization: credentials.authorization(settings),
            body,
            format,
            request_format,
        };
        target.check_settings_for_batches(settings);
        target.check_json_body(settings);
        Some(target)
    }

    fn check_json_body(&self, settings: &mut ConfigReader<'_>) {
        let Some(body) = &self.body else { return };
        if self.body_escape() == Escape::Json && body.has_expressions() && !body.is_json() {
            let reason = "expected JSON in which each expression is a whole value or inside a \
                          string; for other formats, set the Content-Type header";
            settings.error(BODY, reason);
        }
    }

    /// Rejects per-message templates if requests contain several messages, because those messages
    /// share one URL and one set of headers.
    fn check_settings_for_batches(&self, settings: &mut ConfigReader<'_>) {
        if self.request_format == RequestFormat::Single {
            return;
        }
        let reason = "expressions need clientConfiguration.requestFormat = SINGLE";
        if self.path.has_expressions() {
            settings.error(URL, reason);
        }
        for (name, value) in &self.headers {
            if value.has_expressions() {
                settings.error(&format!("{HEADERS}.{name}"), reason);
            }
        }
        if self.body.is_some() {
            settings.error(BODY, "this setting needs clientConfiguration.requestFormat = SINGLE");
        }
    }

    fn prepare(&self, context: &ExpressionContext<'_>) -> Result<Option<Bytes>, String> {
        if !self.format.includes(context)? {
            return Ok(None);
        }
        if let Some(body) = &self.body {
            return Ok(Some(body.fill(context, self.body_escape())?.into()));
        }
        match self.request_format {
            RequestFormat::Single => self.format.body(context).map(Some),
            RequestFormat::JsonArray | RequestFormat::JsonLines => {
                Ok(Some(self.format.json(context)?.into()))
            }
        }
    }

    /// Values in a body template are escaped for the content type, which is JSON by default.
    fn body_escape(&self) -> Escape {
        let header = self.headers.iter().find(|(name, _)| name == CONTENT_TYPE);
        let Some((_, content_type)) = header else { return Escape::Json };
        // Media types are case-insensitive.
        let content_type = content_type.prefix().to_ascii_lowercase();
        // A template such as `${payload}` passes on a form that is encoded already.
        let has_field_names = self.body.as_ref().is_some_and(Template::has_text);
        if content_type.contains("json") {
            Escape::Json
        } else if content_type.contains("x-www-form-urlencoded") && has_field_names {
            Escape::Form
        } else {
            Escape::No
        }
    }

    /// Returns the request for one or several messages.
    fn request(&self, items: &[PreparedMessage<'_, Bytes>]) -> Result<PreparedRequest, String> {
        let context = ExpressionContext::new(items[0].message);
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_TYPE, self.content_type(context.message));
        for (name, value) in &self.headers {
            let value = value.fill(&context, Escape::No)?;
            let value = HeaderValue::try_from(value).map_err(|_| {
                format!("the value of the header {name} contains invalid characters")
            })?;
            headers.insert(name, value);
        }
        headers.extend(self.authorization.clone().map(|value| (AUTHORIZATION, value)));
        let path = self.path.fill(&context, Escape::Url)?;
        Ok(PreparedRequest { path, headers, body: self.body_of(items) })
    }

    fn body_of(&self, items: &[PreparedMessage<'_, Bytes>]) -> Bytes {
        let (start, separator, end): (&[u8], &[u8], &[u8]) = match self.request_format {
            RequestFormat::Single => return items[0].content.clone(),
            RequestFormat::JsonArray => (b"[", b",", b"]"),
            RequestFormat::JsonLines => (b"", b"\n", b"\n"),
        };
        let contents: Vec<&[u8]> = items.iter().map(|item| &item.content[..]).collect();
        [start, contents.join(separator).as_slice(), end].concat().into()
    }

    fn content_type(&self, message: &Message) -> HeaderValue {
        let default = match self.request_format {
            RequestFormat::JsonLines => "application/x-ndjson",
            RequestFormat::Single if self.body.is_none() && self.format.is_raw_payload() => {
                let declared = message.content_type.as_deref();
                let declared = declared.and_then(|text| HeaderValue::from_str(text).ok());
                return declared.unwrap_or(HeaderValue::from_static("application/octet-stream"));
            }
            RequestFormat::Single | RequestFormat::JsonArray => "application/json",
        };
        HeaderValue::from_static(default)
    }

    async fn send(&self, items: &[PreparedMessage<'_, Bytes>]) -> Result<(), Failure> {
        let PreparedRequest { path, headers, body } =
            self.request(items).map_err(Failure::Rejected)?;
        match self.client.request(self.method.clone(), &path, headers, body).await {
            Ok(response) => response::interpret(&response, self.path.has_expressions()),
            // `open` has validated the fixed part of the path, so a value from the message has made
            // the URL too long.
            Err(error @ RequestError::InvalidPath) => Err(Failure::Rejected(error.to_string())),
            // A service can crash or hang while it handles one message.
            Err(error @ (RequestError::NoResponse(_) | RequestError::InvalidResponse(_))) => {
                Err(Failure::Suspect(error.to_string()))
            }
            // Splitting a larger request would take one timeout for each step.
            Err(error @ RequestError::Timeout(_)) if items.len() == 1 => {
                Err(Failure::Suspect(error.to_string()))
            }
            Err(error) => Err(Failure::temporary(error)),
        }
    }

    /// Sends a HEAD request, which has no effect, to test the connection and the credentials. Most
    /// statuses cause only a warning, because many services answer HEAD with 404, 405 or 501.
    async fn check_connection(&self) -> Result<Option<String>, FieldError> {
        let mut headers = HeaderMap::new();
        // Expressions cannot be evaluated without a message.
        for (name, value) in self.headers.iter().filter(|(_, value)| !value.has_expressions()) {
            let value = HeaderValue::from_str(value.prefix()).map_err(|_| FieldError {
                field: format!("{HEADERS}.{name}"),
                reason: "the value contains invalid characters".into(),
            })?;
            headers.insert(name, value);
        }
        headers.extend(self.authorization.clone().map(|value| (AUTHORIZATION, value)));
        // Use only the part of the path before its first expression.
        let path = self.path.prefix();
        let url_error = |reason| FieldError { field: URL.into(), reason };
        let response = match self.client.request(Method::HEAD, path, headers, Bytes::new()).await {
            Ok(response) => response,
            Err(RequestError::Connect(error)) => {
                return Err(credentials::connect_error(URL, &error));
            }
            Err(error) => return Err(url_error(error.to_string())),
        };
        let reason = response::describe(&response);
        // If the path has expressions, a redirect may apply only to the requested prefix.
        let is_whole_url = !self.path.has_expressions();
        match response.status {
            401 | 403 => Err(FieldError { field: credentials::CREDENTIALS.into(), reason }),
            407 => {
                Err(url_error("the proxy refused its user name or password (status 407)".into()))
            }
            300..=399 if is_whole_url => {
                Err(url_error(format!("{reason}; check the credentials, or use the final URL")))
            }
            200..=299 if is_whole_url && response::is_web_page(&response) => {
                Err(url_error(response::WEB_PAGE.into()))
            }
            // Method Not Allowed and Not Implemented concern only HEAD.
            200..=299 | 405 | 501 => Ok(None),
            _ => Ok(Some(format!(
                "{reason} to a HEAD request; send a test message to see whether it accepts {}",
                self.method
            ))),
        }
    }

    fn preview_request(&self, message: &Message) -> Result<Value, String> {
        let messages = std::slice::from_ref(message);
        let batch = TargetBatch::new(messages, 1, |context| self.prepare(context));
        let Ok(Some(items)) = batch.next_part(&|| false) else {
            return match batch.into_outcomes().pop() {
                Some(Outcome::Rejected(reason)) => Err(reason),
                Some(Outcome::Delivered | Outcome::Skipped | Outcome::Outdated) | None => {
                    Ok(json!({ "skipped": true }))
                }
            };
        };
        let request = self.request(items)?;
        let headers = request.headers.iter().map(|(name, value)| {
            let shown =
                if is_secret(name.as_str()) { "…" } else { value.to_str().unwrap_or("…") };
            (name.to_string(), Value::from(shown))
        });
        Ok(json!({
            "method": self.method.as_str(),
            "url": format!("{}{}", self.server, request.path),
            "headers": headers.collect::<Value>(),
            "body": String::from_utf8_lossy(&request.body),
        }))
    }
}

fn parse_path(path: &str) -> Result<Template, String> {
    let template = Template::parse(path)?;
    template
        .with_dummy_values()
        .parse::<Uri>()
        .map_err(|error| format!("invalid path: {error}"))?;
    Ok(template)
}

fn read_headers(settings: &mut ConfigReader<'_>) -> Vec<(HeaderName, Template)> {
    let mut headers = Vec::new();
    // An empty value removes the header. This is the only way to remove a secret header, because
    // `keep_secrets` restores those that are omitted.
    for (name, value) in settings.pairs(HEADERS).into_iter().filter(|pair| !pair.1.is_empty()) {
        let parsed = name.parse::<HeaderName>().map_err(|_| "invalid header name".to_owned());
        match parsed.and_then(|name| Ok((name, Template::parse(value)?))) {
            // A wrong value would truncate the body.
            Ok((header, _)) if header == CONTENT_LENGTH || header == TRANSFER_ENCODING => {
                let reason = "remove this header, because Sluice sets the length of the body";
                settings.error_unless_stored(&format!("{HEADERS}.{name}"), reason);
            }
            Ok(header) => headers.push(header),
            Err(reason) => settings.error(&format!("{HEADERS}.{name}"), reason),
        }
    }
    headers
}

fn read_body(settings: &mut ConfigReader<'_>) -> Option<Template> {
    let template = settings.text(BODY).map(Template::parse).transpose();
    settings.value_or_report(BODY, template)
}

impl Target for HttpTarget {
    fn deliver_until<'a>(
        &'a self,
        messages: &'a [Message],
        is_stopped: IsStopped<'a>,
    ) -> BoxFuture<'a, Result<Vec<Outcome>, TemporaryError>> {
        Box::pin(async move {
            let max_part_len = match self.request_format {
                RequestFormat::Single => 1,
                RequestFormat::JsonArray | RequestFormat::JsonLines => messages.len().max(1),
            };
            let mut batch =
                TargetBatch::new(messages, max_part_len, |context| self.prepare(context));
            while let Some(items) = batch.next_part(is_stopped)? {
                let result = self.send(items).await;
                batch.report(result)?;
            }
            Ok(batch.into_outcomes())
        })
    }

    fn check(&self) -> BoxFuture<'_, Result<(), Vec<FieldError>>> {
        Box::pin(async { self.check_with_warning().await.map(drop) })
    }

    fn check_with_warning(&self) -> BoxFuture<'_, Result<Option<String>, Vec<FieldError>>> {
        Box::pin(async { self.check_connection().await.map_err(|error| vec![error]) })
    }

    fn preview(&self, message: &Message) -> Value {
        self.preview_request(message).unwrap_or_else(|reason| json!({ "rejected": reason }))
    }
}

#[cfg(test)]
mod tests;
