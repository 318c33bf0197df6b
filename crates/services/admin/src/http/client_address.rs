//! Finds the address of the client that has sent a request, even behind a proxy. The limit on failed
//! logins and the audit log use it.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{ConnectInfo, Request, State};

use super::connection::ConnectionInfo;
use crate::config::{AddressHeader, Proxies};

/// An extension of every request.
#[derive(Clone, Copy)]
pub(crate) struct ClientIp(pub(crate) IpAddr);

pub(crate) async fn add_client_ip(
    State(proxies): State<Arc<Proxies>>,
    ConnectInfo(connection): ConnectInfo<ConnectionInfo>,
    mut request: Request,
) -> Request {
    let peer = connection.address.ip();
    let reported = match proxies.header.filter(|_| proxies.trusted.contains(peer)) {
        None => None,
        Some(AddressHeader::ProxyProtocol) => connection.address_in_proxy_header(),
        Some(AddressHeader::ForwardedFor) => {
            let lines = request.headers().get_all("X-Forwarded-For").iter();
            let lines = lines.map(|line| line.to_str().unwrap_or_default());
            proxies.trusted.forwarded_client(lines.flat_map(|line| line.split(',')).map(str::trim))
        }
    };
    request.extensions_mut().insert(ClientIp(reported.unwrap_or(peer)));
    request
}
