//! Takes URLs apart.

use std::net::IpAddr;

use hyper::Uri;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::{Endpoint, InvalidSetting, OutboundTlsConfig};

/// The scheme, host and port of a URL (RFC 6454).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Origin {
    is_encrypted: bool,
    /// In lower case. An IPv6 address has brackets.
    host: String,
    port: u16,
}

impl Origin {
    pub(super) fn parse(url: &str) -> Result<Self, &'static str> {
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
        Ok(Self { is_encrypted, host: host.to_ascii_lowercase(), port })
    }

    pub(super) fn is_encrypted(&self) -> bool {
        self.is_encrypted
    }

    pub(super) fn is_this_machine(&self) -> bool {
        let address = self.bare_host().parse::<IpAddr>().map(|address| address.to_canonical());
        self.host == "localhost" || address.is_ok_and(|ip| ip.is_loopback() || ip.is_unspecified())
    }

    pub(super) fn scheme(&self) -> &'static str {
        if self.is_encrypted { "https" } else { "http" }
    }

    pub(super) fn host_and_port(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    /// The value of the `Host` header.
    pub(super) fn authority(&self) -> String {
        match (self.is_encrypted, self.port) {
            (false, 80) | (true, 443) => self.host.clone(),
            _ => self.host_and_port(),
        }
    }

    pub(super) fn url(&self, path: &str) -> String {
        format!("{}://{}{path}", self.scheme(), self.authority())
    }

    /// This function reads files, so it blocks.
    pub(super) fn endpoint(
        &self,
        tls: &OutboundTlsConfig,
        only_public_addresses: bool,
    ) -> Result<Endpoint, InvalidSetting> {
        let tls = self.is_encrypted.then(|| tls.load()).transpose()?;
        Ok(Endpoint { host: self.bare_host().into(), port: self.port, tls, only_public_addresses })
    }

    fn bare_host(&self) -> &str {
        self.host.trim_matches(['[', ']'])
    }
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
