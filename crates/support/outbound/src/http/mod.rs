//! A client for one external HTTP service.
//!
//! Each request has a timeout and a maximum response size. The client reuses connections, and uses
//! the proxy that the environment names. It stores no cookies.
//!
//! It uses hyper's connections directly, because reqwest cannot do the following:
//!
//! * Close idle connections while a request waits. A server with one thread, such as Python's
//!   `http.server`, answers no new connection while an older one is open. Replacing the client does
//!   not help, because the waiting request keeps the old pool alive. hyper-util's client has the
//!   same limit. See `a_server_with_one_thread_gets_the_requests_of_all_clients`.
//! * Send a path unchanged. See `a_path_is_sent_unchanged`.
//! * Give a proxy the address that the filter has checked, and use the name only for TLS. reqwest
//!   lets the proxy resolve the name. See `the_address_filter_covers_servers_behind_a_proxy`.

mod error;
mod pool;
mod proxy;
mod redirect;
mod route;
#[cfg(test)]
mod tests;
mod url;

use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Bytes;
use hyper::header::{
    AUTHORIZATION, CONTENT_ENCODING, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, LOCATION,
    USER_AGENT,
};
use hyper::{Method, Request};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

pub use self::error::RequestError;
use self::pool::Pool;
use self::proxy::Proxy;
pub use self::redirect::Redirects;
use self::redirect::{MAX_REDIRECTS, public_headers};
use self::route::Route;
use self::url::Origin;
pub use self::url::{percent_encode, split_url};
use crate::{InvalidSetting, OutboundTlsConfig};

/// Web application firewalls refuse requests without a `User-Agent`.
const PRODUCT: &str = concat!("Sluice/", env!("CARGO_PKG_VERSION"));

/// How to reach the service.
#[derive(Clone, Default)]
pub struct HttpClientConfig {
    /// `http://…` or `https://…`. Its path is ignored, because each request has its own.
    pub url: String,
    /// User name and password for HTTP basic authentication.
    pub basic: Option<(String, String)>,
    pub headers: Vec<(String, String)>,
    pub tls: OutboundTlsConfig,
    /// Refuses loopback and private addresses.
    pub only_public_addresses: bool,
    /// Timeout of a request, including the time to connect and all redirects.
    pub timeout: Duration,
    pub max_response_bytes: usize,
    /// If set, a response whose body exceeds `max_response_bytes` is returned with an empty body.
    /// Otherwise, it is an error.
    pub skips_long_bodies: bool,
    /// Maximum number of idle connections that are kept open.
    pub max_idle: usize,
    pub redirects: Redirects,
    /// If set, status 303 is followed after any method, with a GET that has no body. The response
    /// then no longer answers the original request.
    pub follows_see_other: bool,
}

pub struct HttpClient {
    config: HttpClientConfig,
    headers: HeaderMap,
    pool: Arc<Pool>,
    /// The pools for the latest other origins to which redirects have led, newest first.
    other_pools: Mutex<Vec<Arc<Pool>>>,
}

/// The response of the service.
#[derive(Debug, Default)]
pub struct HttpResponse {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
    /// The statuses of the redirects that led to this response.
    pub redirects: Vec<u16>,
}

impl HttpClient {
    /// Fails if a setting, a certificate or a key is invalid. This function reads files, so it
    /// blocks.
    pub fn new(config: &HttpClientConfig) -> Result<Self, InvalidSetting> {
        let origin = Origin::parse(&config.url).map_err(|text| InvalidSetting::Url(text.into()))?;
        Ok(Self {
            pool: new_pool(origin, config)?,
            headers: default_headers(config).map_err(|text| InvalidSetting::Header(text.into()))?,
            other_pools: Mutex::default(),
            config: config.clone(),
        })
    }

    /// Sends a request for `path`. `headers` are added to the configured headers, and replace those
    /// with the same name.
    /// Cancel safe: yes.
    pub async fn request(
        &self,
        mut method: Method,
        path: &str,
        headers: HeaderMap,
        mut body: Bytes,
    ) -> Result<HttpResponse, RequestError> {
        let deadline = Instant::now() + self.config.timeout;
        let mut all_headers = self.headers.clone();
        all_headers.extend(headers);
        let (mut pool, mut path) = (Arc::clone(&self.pool), path.to_owned());
        let (mut policy, mut redirects) = (self.config.redirects, Vec::new());
        while redirects.len() <= MAX_REDIRECTS {
            let route = pool.route();
            let request = route.request(method.clone(), &path, all_headers.clone(), body.clone());
            let exchange = self.exchange(&pool, request.ok_or(RequestError::InvalidPath)?);
            let response = timeout_at(deadline, exchange).await.unwrap_or_else(|_| {
                // A firewall may have silently dropped the other connections too.
                pool.retire_connections();
                Err(RequestError::Timeout(self.config.timeout))
            })?;
            if response.status == 303 && self.config.follows_see_other {
                // Without the body, another origin cannot learn a secret in it.
                (method, body, policy) = (Method::GET, Bytes::new(), Redirects::AnyOrigin);
                all_headers.remove(CONTENT_TYPE);
                all_headers.remove(CONTENT_ENCODING);
            }
            let follows = policy.applies_to(response.status, &method);
            let Some(location) = response.headers.get(LOCATION).filter(|_| follows) else {
                return Ok(HttpResponse { redirects, ..response });
            };
            let next = policy.follow(route.origin(), &path, location);
            let (origin, next_path) = next.map_err(|text| RequestError::Redirect(text.into()))?;
            if origin != *route.origin() {
                all_headers = public_headers(&all_headers);
                pool = self.other_pool(origin).await.map_err(RequestError::Redirect)?;
            }
            path = next_path;
            redirects.push(response.status);
        }
        Err(RequestError::Redirect(format!("there are more than {MAX_REDIRECTS} in a row")))
    }

    async fn exchange(
        &self,
        pool: &Pool,
        request: Request<Full<Bytes>>,
    ) -> Result<HttpResponse, RequestError> {
        let (response, connection) = pool.send(request).await?;
        let (head, body) = response.into_parts();
        let body = match Limited::new(body, self.config.max_response_bytes).collect().await {
            Ok(body) => {
                pool.release(connection);
                body.to_bytes()
            }
            Err(error) if self.config.skips_long_bodies && error.is::<LengthLimitError>() => {
                Bytes::new()
            }
            Err(error) => return Err(RequestError::InvalidResponse(error)),
        };
        let status = head.status.as_u16();
        Ok(HttpResponse { status, headers: head.headers, body, redirects: Vec::new() })
    }

    /// Returns a pool that has the same address filter, but no client certificate.
    async fn other_pool(&self, origin: Origin) -> Result<Arc<Pool>, String> {
        let is_same = |pool: &&Arc<Pool>| *pool.route().origin() == origin;
        let known = self.other_pools.lock().iter().find(is_same).cloned();
        if let Some(pool) = known {
            return Ok(pool);
        }
        let mut config = self.config.clone();
        config.tls.client_certificate = None;
        let created = tokio::task::spawn_blocking(move || new_pool(origin, &config)).await;
        let pool =
            created.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        let mut pools = self.other_pools.lock();
        pools.insert(0, Arc::clone(&pool));
        pools.truncate(MAX_REDIRECTS);
        Ok(pool)
    }
}

fn new_pool(origin: Origin, config: &HttpClientConfig) -> Result<Arc<Pool>, InvalidSetting> {
    let endpoint = origin.endpoint(&config.tls, config.only_public_addresses)?;
    let proxy = Proxy::select(&origin, |name| std::env::var(name).ok())?;
    Ok(Arc::new(Pool::new(Route::new(origin, endpoint, proxy), config.max_idle, config.timeout)))
}

fn default_headers(config: &HttpClientConfig) -> Result<HeaderMap, &'static str> {
    let value = |text: &str| HeaderValue::from_str(text).map_err(|_| "invalid header value");
    let mut headers = HeaderMap::new();
    headers.insert(USER_AGENT, HeaderValue::from_static(PRODUCT));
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
