//! HTTP proxies, as `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY` name them.

use http_body_util::Empty;
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::header::{HOST, HeaderMap, HeaderValue, PROXY_AUTHORIZATION};
use hyper::upgrade::{self, Upgraded};
use hyper::{Request, Uri};
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioIo;

use super::error::root_cause;
use super::url::Origin;
use crate::{ConnectError, Connection, Endpoint, InvalidSetting, OutboundTlsConfig};

pub(super) struct Proxy {
    endpoint: Endpoint,
    authorization: Option<HeaderValue>,
}

impl Proxy {
    /// Returns the proxy for `origin`, if any. `variable` reads the environment. This function can
    /// read files, so it blocks.
    pub(super) fn select(
        origin: &Origin,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Option<Self>, InvalidSetting> {
        let read = |name: &str| {
            let names = [name.to_ascii_lowercase(), name.to_owned()];
            names.iter().find_map(|name| variable(name).filter(|value| !value.trim().is_empty()))
        };
        let name = if origin.is_encrypted() { "HTTPS_PROXY" } else { "HTTP_PROXY" };
        let Some(url) = read(name) else { return Ok(None) };
        let exceptions = read("NO_PROXY").unwrap_or_default().replace("*.", ".");
        // `Matcher` knows no ports. With `*`, the proxy's URL need not be valid.
        let names_origin = |entry: &str| entry == "*" || entry == origin.host_and_port();
        if origin.is_this_machine() || exceptions.split(',').map(str::trim).any(names_origin) {
            return Ok(None);
        }
        // The error omits the value, which can contain a password.
        let invalid =
            || InvalidSetting::Url(format!("{name}: expected a URL such as http://proxy:3128"));
        let target: Uri = origin.url("/").parse().map_err(|_| invalid())?;
        let matcher = || Matcher::builder().all(url.trim());
        let proxy = matcher().build_lossy().intercept(&target).ok_or_else(invalid)?;
        if matcher().no(exceptions).build_lossy().intercept(&target).is_none() {
            return Ok(None);
        }
        let address = Origin::parse(&proxy.uri().to_string()).map_err(|_| invalid())?;
        // The operator has chosen the proxy, so it may be in a private network.
        let endpoint = address.endpoint(&OutboundTlsConfig::default(), false)?;
        Ok(Some(Self { endpoint, authorization: proxy.basic_auth().cloned() }))
    }

    pub(super) fn authorize(&self, headers: &mut HeaderMap) {
        headers.extend(self.authorization.clone().map(|value| (PROXY_AUTHORIZATION, value)));
    }

    pub(super) async fn connect(&self) -> Result<Box<dyn Connection>, ConnectError> {
        self.endpoint.connect().await.map_err(|error| ConnectError::Proxy(error.to_string()))
    }

    /// Opens a tunnel to a host and port.
    pub(super) async fn tunnel(&self, target: &str) -> Result<TokioIo<Upgraded>, ConnectError> {
        let failed = |error: hyper::Error| ConnectError::Proxy(root_cause(&error));
        let request = Request::connect(target).header(HOST, target).body(Empty::<Bytes>::new());
        let mut request = request.map_err(|error| ConnectError::Proxy(error.to_string()))?;
        self.authorize(request.headers_mut());
        let stream = TokioIo::new(self.connect().await?);
        let (mut sender, io) = http1::handshake(stream).await.map_err(failed)?;
        let exchange = async {
            let response = sender.send_request(request).await.map_err(failed)?;
            if !response.status().is_success() {
                let status = response.status();
                return Err(ConnectError::Proxy(format!("it refused the tunnel with {status}")));
            }
            upgrade::on(response).await.map_err(failed)
        };
        let io = async { io.with_upgrades().await.map_err(failed) };
        let (tunnel, ()) = tokio::try_join!(exchange, io)?;
        Ok(TokioIo::new(tunnel))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port_of_proxy(url: &str, variables: &[(&str, &str)]) -> Result<Option<u16>, String> {
        let variable =
            |name: &str| variables.iter().find(|pair| pair.0 == name).map(|pair| pair.1.to_owned());
        let proxy = Proxy::select(&Origin::parse(url).unwrap(), variable);
        Ok(proxy.map_err(|error| error.to_string())?.map(|proxy| proxy.endpoint.port))
    }

    #[test]
    fn the_scheme_and_the_exceptions_select_the_proxy() {
        let variables = [
            ("http_proxy", "proxy.test:1"),
            ("https_proxy", ""),
            ("HTTPS_PROXY", "http://u:p@proxy.test:2/"),
            ("NO_PROXY", "a.test, *.b.test,192.0.2.0/24,c.test:81"),
        ];
        for (url, port) in [("http://ba.test", 1), ("http://c.test", 1), ("https://c.test", 2)] {
            assert_eq!(port_of_proxy(url, &variables), Ok(Some(port)), "{url}");
        }
        // This address is reserved for documentation.
        let address = "192.0.2.7";
        for host in ["x.a.test", "x.b.test", address, "c.test:81", "localhost", "[::1]"] {
            assert_eq!(port_of_proxy(&format!("http://{host}"), &variables), Ok(None), "{host}");
        }
        let url = format!("http://{address}");
        assert_eq!(port_of_proxy(&url, &[variables[0], ("no_proxy", "*")]), Ok(None));
    }

    #[test]
    fn an_unusable_proxy_is_an_error_that_omits_the_password() {
        for proxy in ["socks5://u:secret@proxy.test", "http://u:sec ret@proxy.test"] {
            let error = port_of_proxy("http://a.test", &[("HTTP_PROXY", proxy)]).unwrap_err();
            assert_eq!(error, "HTTP_PROXY: expected a URL such as http://proxy:3128");
        }
    }
}
