//! Implements `sluice health`, which prints the health of the node on this machine. A container can
//! use it as its health check.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::time::Duration;

use sluice_listener::connect_to_own_server;

/// A healthy node responds much faster.
const TIMEOUT: Duration = Duration::from_secs(2);
const MAX_RESPONSE_BYTES: u64 = 64 * 1024;

/// Requests the health of the node. Returns the response body if the status is 200, and an error
/// message otherwise. This function blocks.
pub fn probe(bind: SocketAddr, uses_tls: bool) -> Result<String, String> {
    let address = local_address(bind);
    let response = request_health(address, uses_tls)
        .map_err(|error| format!("no response from {address}: {error}"))?;
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or((&response, ""));
    let status = head.split(' ').nth(1).unwrap_or_default();
    if status == "200" { Ok(body.to_owned()) } else { Err(format!("{status}: {body}")) }
}

fn request_health(address: SocketAddr, uses_tls: bool) -> std::io::Result<String> {
    let stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    if uses_tls { exchange(connect_to_own_server(stream)?) } else { exchange(stream) }
}

fn exchange(mut stream: impl Read + Write) -> std::io::Result<String> {
    let request = "GET /actuator/health HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    stream.write_all(request.as_bytes())?;
    let mut response = Vec::new();
    match stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut response) {
        // The server may close the connection without a TLS close notification. This is not an
        // error: the caller checks the status of whatever has arrived.
        Err(error) if error.kind() != std::io::ErrorKind::UnexpectedEof => return Err(error),
        Ok(_) | Err(_) => {}
    }
    Ok(String::from_utf8_lossy(&response).into_owned())
}

/// Returns the address at which a listener on `bind` can be reached from this machine.
fn local_address(bind: SocketAddr) -> SocketAddr {
    let ip = match bind.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(ip) if ip.is_unspecified() => IpAddr::V6(Ipv6Addr::LOCALHOST),
        ip => ip,
    };
    SocketAddr::new(ip, bind.port())
}
