//! A client for one external HTTP service.
//!
//! Each request has a timeout and a maximum response size. Connections are reused. The client does
//! not follow redirects, use proxies or store cookies, and its errors never contain a URL or a
//! body.

mod connector;
#[cfg(test)]
mod tests;
mod usage;

use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::header::{AUTHORIZATION, HOST, HeaderMap, HeaderName, HeaderValue};
use hyper::{Method, Request, Response, Uri};
use hyper_util::client::legacy::{self, Client};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::time::timeout;

use self::connector::{Connector, ConnectorError, NamedTasks, RequestId};
use self::usage::Usage;
use crate::{ConnectError, Endpoint, InvalidSetting, OutboundTlsConfig};

/// How to reach the service.
#[derive(Default)]
pub struct HttpClientConfig {
    /// `http://…` or `https://…`. Its path is ignored, because each request has its own.
    pub url: String,
    /// User name and password for HTTP basic authentication.
    pub basic: Option<(String, String)>,
    pub headers: Vec<(String, String)>,
    pub tls: OutboundTlsConfig,
    /// Refuses loopback and private addresses.
    pub only_public_addresses: bool,
    /// Timeout of a request, including the time to connect.
    pub timeout: Duration,
    pub max_response_bytes: usize,
    /// If set, a response whose body exceeds `max_response_bytes` is returned with an empty body.
    /// Otherwise, it is an error.
    pub skips_long_bodies: bool,
    /// Maximum number of idle connections that are kept open.
    pub max_idle: usize,
}

pub struct HttpClient {
    pooled: Client<Connector, Full<Bytes>>,
    /// Opens a connection for each request.
    unpooled: Client<Connector, Full<Bytes>>,
    usage: Usage,
    headers: HeaderMap,
    timeout: Duration,
    max_response_bytes: usize,
    skips_long_bodies: bool,
}

/// The response of the service.
#[derive(Debug, Default)]
pub struct HttpResponse {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
}

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    #[error(transparent)]
    Connect(Arc<ConnectError>),
    /// The connection failed before a response arrived.
    #[error("connection failed: {}", root_cause(.0))]
    NoResponse(legacy::Error),
    #[error("invalid response: {0}")]
    InvalidResponse(Box<dyn std::error::Error + Send + Sync>),
    #[error("the URL has an invalid path")]
    InvalidPath,
    #[error("no response within {} ms", .0.as_millis())]
    Timeout(Duration),
}

/// hyper's own message often says only "connection error".
fn root_cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

impl HttpClient {
    /// Fails if a setting, a certificate or a key is invalid. This function reads files, so it
    /// blocks.
    pub fn new(config: &HttpClientConfig) -> Result<Self, InvalidSetting> {
        let (mut endpoint, is_encrypted, authority) =
            parse_url(&config.url).map_err(|text| InvalidSetting::Url(text.into()))?;
        endpoint.only_public_addresses = config.only_public_addresses;
        endpoint.tls = is_encrypted.then(|| config.tls.load()).transpose()?;
        let connector = Connector::new(endpoint, config.timeout);
        let usage = Usage::default();
        let limited = connector.clone().for_pool(config.max_idle, usage.clone());
        let mut builder = Client::builder(NamedTasks);
        builder.set_host(false).retry_canceled_requests(false).pool_idle_timeout(None);
        Ok(Self {
            pooled: builder.pool_max_idle_per_host(config.max_idle).build(limited),
            unpooled: builder.pool_max_idle_per_host(0).build(connector),
            usage,
            headers: default_headers(config, &authority)
                .map_err(|text| InvalidSetting::Header(text.into()))?,
            timeout: config.timeout,
            max_response_bytes: config.max_response_bytes,
            skips_long_bodies: config.skips_long_bodies,
        })
    }

    /// Sends a request for `path`. `headers` are added to the configured headers, and replace those
    /// with the same name.
    /// Cancel safe: yes.
    pub async fn request(
        &self,
        method: Method,
        path: &str,
        headers: HeaderMap,
        body: Bytes,
    ) -> Result<HttpResponse, RequestError> {
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = method;
        *request.uri_mut() = connector::uri(path).ok_or(RequestError::InvalidPath)?;
        *request.headers_mut() = self.headers.clone();
        request.headers_mut().extend(headers);
        match timeout(self.timeout, self.exchange(request)).await {
            Ok(response) => response,
            Err(_) => Err(RequestError::Timeout(self.timeout)),
        }
    }

    async fn exchange(&self, request: Request<Full<Bytes>>) -> Result<HttpResponse, RequestError> {
        let _counted = self.usage.request();
        let response = self.send(request).await.map_err(|error| self.request_error(error))?;
        let (head, body) = response.into_parts();
        let body = match Limited::new(body, self.max_response_bytes).collect().await {
            Ok(body) => body.to_bytes(),
            Err(error) if self.skips_long_bodies && error.is::<LengthLimitError>() => Bytes::new(),
            Err(error) => return Err(RequestError::InvalidResponse(error)),
        };
        Ok(HttpResponse { status: head.status.as_u16(), headers: head.headers, body })
    }

    async fn send(
        &self,
        request: Request<Full<Bytes>>,
    ) -> Result<Response<Incoming>, legacy::Error> {
        let id = RequestId::next();
        match id.scope(self.pooled.request(request.clone())).await {
            // The service may close an idle connection at any time. If a reused connection fails
            // before the response arrives, send the request again, but only once and on a new
            // connection: the request itself may have caused the failure.
            Err(error) if id.failed_on_reused_connection(&error) => {}
            Err(error) if matches!(ConnectorError::of(&error), Some(ConnectorError::Busy)) => {}
            result => return result,
        }
        self.unpooled.request(request).await
    }

    fn request_error(&self, error: legacy::Error) -> RequestError {
        match ConnectorError::of(&error) {
            Some(ConnectorError::Connect(error)) => RequestError::Connect(Arc::clone(error)),
            Some(ConnectorError::Timeout) => RequestError::Timeout(self.timeout),
            Some(ConnectorError::Busy | ConnectorError::NotNeeded) | None => {
                RequestError::NoResponse(error)
            }
        }
    }
}

/// Returns the endpoint, whether it uses TLS, and the value of the `Host` header.
fn parse_url(url: &str) -> Result<(Endpoint, bool, String), &'static str> {
    let url: Uri = url.parse().map_err(|_| "invalid URL")?;
    let host = url.host().ok_or("the URL has no host")?;
    let authority = url.authority().ok_or("the URL has no host")?.as_str();
    if authority.contains('@') {
        return Err("the URL must not contain a user name: configure credentials separately");
    }
    let (is_encrypted, default_port) = match url.scheme_str() {
        Some("http") => (false, 80),
        Some("https") => (true, 443),
        _ => return Err("the URL must begin with http:// or https://"),
    };
    // `Uri` accepts an invalid port, and then reports that the URL has none.
    let port = match authority.strip_prefix(host) {
        Some("" | ":") => default_port,
        _ => url.port_u16().ok_or("the URL has an invalid port")?,
    };
    let endpoint = Endpoint {
        host: host.trim_start_matches('[').trim_end_matches(']').to_owned(),
        port,
        tls: None,
        only_public_addresses: false,
    };
    Ok((endpoint, is_encrypted, authority.to_owned()))
}

fn default_headers(config: &HttpClientConfig, authority: &str) -> Result<HeaderMap, &'static str> {
    let value = |text: &str| HeaderValue::from_str(text).map_err(|_| "invalid header value");
    let mut headers = HeaderMap::new();
    headers.insert(HOST, value(authority)?);
    for (name, text) in &config.headers {
        let name: HeaderName = name.parse().map_err(|_| "invalid header name")?;
        headers.insert(name, value(text)?);
    }
    if let Some((username, password)) = &config.basic {
        use base64::Engine;
        let pair = format!("{username}:{password}");
        let encoded = base64::engine::general_purpose::STANDARD.encode(pair);
        let mut header = value(&format!("Basic {encoded}"))?;
        header.set_sensitive(true);
        headers.insert(AUTHORIZATION, header);
    }
    Ok(headers)
}

/// Splits a URL into the server (scheme, host and port) and the path with the query. Discards the
/// fragment.
pub fn split_url(url: &str) -> (&str, String) {
    let scheme_end = url.find("://").filter(|offset| !url[..*offset].contains(['/', '?', '#']));
    let host_start = scheme_end.map_or(0, |offset| offset + "://".len());
    let server_end =
        url[host_start..].find(['/', '?', '#']).map_or(url.len(), |offset| host_start + offset);
    let path = url[server_end..].split('#').next().unwrap_or_default();
    let slash = if path.starts_with('/') { "" } else { "/" };
    (&url[..server_end], format!("{slash}{path}"))
}

/// Escapes a value for the path or the query of a URL.
pub fn percent_encode(value: &str) -> String {
    /// Everything but the unreserved characters of RFC 3986.
    const ESCAPED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(value, ESCAPED).to_string()
}
