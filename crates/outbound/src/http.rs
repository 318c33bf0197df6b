//! A client for one external HTTP service.
//!
//! Each request has a timeout and a maximum response size. Connections are reused. The client does
//! not follow redirects or store cookies, and its errors never contain a URL or a body.

use std::time::Duration;

use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Bytes;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{AUTHORIZATION, HOST, HeaderMap, HeaderName, HeaderValue};
use hyper::{Method, Request, Uri};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use sluice_telemetry::task;
use tokio::time::timeout;

use crate::{ConnectError, Endpoint, InvalidSetting, OutboundTlsConfig};

type RequestSender = SendRequest<Full<Bytes>>;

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
    endpoint: Endpoint,
    headers: HeaderMap,
    timeout: Duration,
    max_response_bytes: usize,
    skips_long_bodies: bool,
    idle: Mutex<Vec<RequestSender>>,
    max_idle: usize,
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
    Connect(#[from] ConnectError),
    /// The connection failed before a response arrived.
    #[error("connection failed: {}", root_cause(.0))]
    NoResponse(hyper::Error),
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
        Ok(Self {
            endpoint,
            headers: default_headers(config, &authority)
                .map_err(|text| InvalidSetting::Header(text.into()))?,
            timeout: config.timeout,
            max_response_bytes: config.max_response_bytes,
            skips_long_bodies: config.skips_long_bodies,
            idle: Mutex::default(),
            max_idle: config.max_idle,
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
        *request.uri_mut() = path.parse().map_err(|_| RequestError::InvalidPath)?;
        *request.headers_mut() = self.headers.clone();
        request.headers_mut().extend(headers);
        match timeout(self.timeout, self.exchange(request)).await {
            Ok(response) => response,
            Err(_) => Err(RequestError::Timeout(self.timeout)),
        }
    }

    async fn exchange(&self, request: Request<Full<Bytes>>) -> Result<HttpResponse, RequestError> {
        // The service may close an idle connection at any time. If a reused connection fails before
        // the response arrives, send the request again, but only once and on a new connection: the
        // request itself may have caused the failure.
        if let Some(idle) = self.take_idle() {
            match self.send(idle, request.clone()).await {
                Err(RequestError::NoResponse(_)) => {}
                result => return result,
            }
        }
        let stream = TokioIo::new(self.endpoint.connect().await?);
        let (sender, connection) =
            http1::handshake::<_, Full<Bytes>>(stream).await.map_err(RequestError::NoResponse)?;
        // The task ends when the sender is dropped. The sender reports connection errors.
        task::spawn("HTTP client connection", async move { drop(connection.await) });
        self.send(sender, request).await
    }

    async fn send(
        &self,
        mut sender: RequestSender,
        request: Request<Full<Bytes>>,
    ) -> Result<HttpResponse, RequestError> {
        sender.ready().await.map_err(RequestError::NoResponse)?;
        let response = sender.send_request(request).await.map_err(RequestError::NoResponse)?;
        let (head, body) = response.into_parts();
        let body = match Limited::new(body, self.max_response_bytes).collect().await {
            Ok(body) => {
                self.return_to_pool(sender);
                body.to_bytes()
            }
            // The connection still contains the rest of the body, so it cannot be used again.
            Err(error) if self.skips_long_bodies && error.is::<LengthLimitError>() => Bytes::new(),
            Err(error) => return Err(RequestError::InvalidResponse(error)),
        };
        Ok(HttpResponse { status: head.status.as_u16(), headers: head.headers, body })
    }

    fn take_idle(&self) -> Option<RequestSender> {
        let mut idle = self.idle.lock();
        while let Some(sender) = idle.pop() {
            if !sender.is_closed() {
                return Some(sender);
            }
        }
        None
    }

    fn return_to_pool(&self, sender: RequestSender) {
        let mut idle = self.idle.lock();
        if idle.len() < self.max_idle && !sender.is_closed() {
            idle.push(sender);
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
    let mut text = String::new();
    for byte in value.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            text.push(char::from(byte));
        } else {
            text.push_str(&format!("%{byte:02X}"));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    /// The request itself may make the service close the connection, so it is retried only once.
    #[tokio::test]
    async fn a_failed_request_is_not_repeated_on_every_idle_connection() {
        let config = HttpClientConfig {
            // Nothing listens on this port.
            url: "http://127.0.0.1:1".into(),
            timeout: Duration::from_secs(60),
            max_idle: 3,
            ..HttpClientConfig::default()
        };
        let client = HttpClient::new(&config).expect("the settings are valid");
        for _ in 0..config.max_idle {
            let (stream, mut service) = tokio::io::duplex(1024);
            let handshake = http1::handshake::<_, Full<Bytes>>(TokioIo::new(stream));
            let (sender, connection) = handshake.await.expect("a connection");
            task::spawn("connection", async move { drop(connection.await) });
            // Closes the connection when a request arrives.
            task::spawn("service", async move { drop(service.read_u8().await) });
            client.return_to_pool(sender);
        }
        let result = client.request(Method::GET, "/", HeaderMap::new(), Bytes::new()).await;
        assert!(matches!(result, Err(RequestError::Connect(_))), "{result:?}");
        assert_eq!(client.idle.lock().len(), 2);
    }

    #[test]
    fn an_invalid_port_is_rejected_instead_of_replaced_by_the_default() {
        let port = |url: &str| parse_url(url).ok().map(|(endpoint, ..)| endpoint.port);
        for url in ["http://a:99999", "http://a:80a/b", "https://[::1]:65536"] {
            assert_eq!(port(url), None, "{url}");
        }
        assert_eq!(port("http://a"), Some(80));
        assert_eq!(port("http://a:/b"), Some(80));
        assert_eq!(port("https://[::1]"), Some(443));
        assert_eq!(port("https://[::1]:8443"), Some(8443));
    }

    #[test]
    fn a_url_is_split_into_server_and_path() {
        for (url, server, path) in [
            ("https://a", "https://a", "/"),
            ("https://a:1?b#c", "https://a:1", "/?b"),
            ("https://a/?next=http://b/c", "https://a", "/?next=http://b/c"),
            ("a/?next=http://b/c", "a", "/?next=http://b/c"),
        ] {
            assert_eq!(split_url(url), (server, path.to_owned()));
        }
    }
}
