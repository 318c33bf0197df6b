//! The way to a server: directly, or through a proxy.

use http_body_util::Full;
use hyper::body::Bytes;
use hyper::header::{HOST, HeaderMap, HeaderValue};
use hyper::{Method, Request};

use super::proxy::Proxy;
use super::url::Origin;
use crate::{ConnectError, Connection, Endpoint};

pub(super) struct Route {
    origin: Origin,
    endpoint: Endpoint,
    proxy: Option<Proxy>,
}

impl Route {
    pub(super) fn new(origin: Origin, endpoint: Endpoint, proxy: Option<Proxy>) -> Self {
        Self { origin, endpoint, proxy }
    }

    pub(super) fn origin(&self) -> &Origin {
        &self.origin
    }

    /// The proxy, if it gets the requests themselves instead of providing a tunnel. Many proxies
    /// allow tunnels only to port 443.
    fn forwarding_proxy(&self) -> Option<&Proxy> {
        let needs_tunnel = self.origin.is_encrypted() || self.endpoint.only_public_addresses;
        self.proxy.as_ref().filter(|_| !needs_tunnel)
    }

    /// Returns `None` if `path` is invalid.
    pub(super) fn request(
        &self,
        method: Method,
        path: &str,
        mut headers: HeaderMap,
        body: Bytes,
    ) -> Option<Request<Full<Bytes>>> {
        let mut request = Request::new(Full::new(body));
        *request.uri_mut() = match self.forwarding_proxy() {
            Some(proxy) => {
                proxy.authorize(&mut headers);
                self.origin.url(path).parse().ok()?
            }
            None => path.parse().ok()?,
        };
        headers.entry(HOST).or_insert(HeaderValue::try_from(self.origin.authority()).ok()?);
        *request.method_mut() = method;
        *request.headers_mut() = headers;
        Some(request)
    }

    pub(super) async fn connect(&self) -> Result<Box<dyn Connection>, ConnectError> {
        if let Some(proxy) = self.forwarding_proxy() {
            return proxy.connect().await;
        }
        let Some(proxy) = &self.proxy else { return self.endpoint.connect().await };
        let target = if self.endpoint.only_public_addresses {
            // Given the name, the proxy could resolve it to an address that the filter refuses.
            let addresses = self.endpoint.resolve().await?.into_iter();
            let address = addresses.min_by_key(|address| address.is_ipv6());
            address
                .ok_or_else(|| ConnectError::PrivateAddress(self.endpoint.host.clone()))?
                .to_string()
        } else {
            self.origin.host_and_port()
        };
        self.endpoint.start_tls(proxy.tunnel(&target).await?).await
    }
}
