//! The HTTP request that starts a WebSocket connection (RFC 6455 section 4.2), and the client's
//! address from the headers of a trusted HTTP proxy.

use std::io;
use std::net::SocketAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use sluice_limits::KB;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::config::{ANY_ORIGIN, WsConfig};
use crate::networks::{Networks, parse_ip};

/// Bytes in the request line and headers of a WebSocket upgrade. A longer request gets status 431.
/// A browser sends all cookies of the site, and those of single sign-on are large.
const UPGRADE_HEAD_BYTES: usize = 64 * KB;
/// Header fields in a WebSocket upgrade request. A request with more gets status 431.
const UPGRADE_HEADERS: usize = 128;

/// The path that clients must request, unless `any_path` is set. The TBMQ broker uses the same
/// path.
const PATH: &str = "/mqtt";
/// `Sec-WebSocket-Accept` is the hash of the client's key followed by this string.
const ACCEPT_GUID: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// The size of `Sec-WebSocket-Key` after Base64 decoding.
const KEY_BYTES: usize = 16;

/// An error response: status line, additional header lines, and body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ErrorResponse(&'static str, &'static str, &'static str);

const BAD_REQUEST: ErrorResponse =
    ErrorResponse("400 Bad Request", "", "This is not a valid WebSocket upgrade request.\n");
const NO_SUBPROTOCOL: ErrorResponse =
    ErrorResponse("400 Bad Request", "", "Sec-WebSocket-Protocol must contain mqtt or mqttv3.1.\n");
const WRONG_PATH: ErrorResponse =
    ErrorResponse("404 Not Found", "", "The path for MQTT over WebSocket is /mqtt.\n");
const NOT_GET: ErrorResponse =
    ErrorResponse("405 Method Not Allowed", "Allow: GET\r\n", "Use GET to open a WebSocket.\n");
const UPGRADE_REQUIRED: ErrorResponse = ErrorResponse(
    "426 Upgrade Required",
    "Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\n",
    "This port accepts only WebSocket connections, version 13.\n",
);
const ORIGIN_NOT_ALLOWED: ErrorResponse = ErrorResponse(
    "403 Forbidden",
    "",
    "Web pages from this origin are not allowed to connect (allowed_origins).\n",
);
const _: () = assert!(UPGRADE_HEAD_BYTES == 65536 && UPGRADE_HEADERS == 128, "update TOO_LARGE");
const TOO_LARGE: ErrorResponse = ErrorResponse(
    "431 Request Header Fields Too Large",
    "",
    "The request headers exceed the limit of 65536 bytes or 128 fields.\n",
);

/// A valid upgrade request.
#[derive(Debug, PartialEq, Eq)]
struct UpgradeRequest {
    /// The selected subprotocol.
    protocol: String,
    /// The value of `Sec-WebSocket-Accept`.
    accept: String,
    /// The addresses in `X-Forwarded-For`, or else in `X-Real-IP`. The nearest proxy has added the
    /// last one.
    forwarded_for: Vec<String>,
    /// Whether a proxy has forwarded the request. Unlike `forwarded_for`, this also considers the
    /// `Forwarded` header.
    is_forwarded: bool,
    /// Whether a browser has sent the request on behalf of a web page that it loaded from another
    /// machine.
    is_from_remote_page: bool,
    is_foreign_page: bool,
}

/// The result of a successful upgrade.
#[derive(Debug)]
pub(crate) struct Upgraded {
    /// The client's address: from a trusted proxy, or otherwise from the socket.
    pub(crate) address: Option<SocketAddr>,
    /// Whether the client may be remote even though `address` is local. This is the case if a web
    /// page from another machine has opened the connection, or if a proxy has forwarded it. Even a
    /// trusted proxy may pass on a loopback address that the client has forged.
    pub(crate) may_be_remote: bool,
    /// Whether a web page from another machine has opened the connection, and
    /// [`WsConfig::allowed_origins`] does not list it.
    pub(crate) is_foreign_page: bool,
}

/// Reads the upgrade request and answers it. Also returns the bytes after the end of the request
/// that were read together with it.
pub(super) async fn upgrade(
    io: &mut (impl AsyncRead + AsyncWrite + Unpin),
    config: &WsConfig,
    trusted: &Networks,
    socket_address: Option<SocketAddr>,
) -> io::Result<(Upgraded, Vec<u8>)> {
    let (head, early) = match read_head(io).await? {
        Some(read) => read,
        None => return refuse(io, TOO_LARGE).await,
    };
    let request = match parse(&head, config) {
        Ok(request) => request,
        Err(response) => return refuse(io, response).await,
    };
    drop(head);
    let UpgradeRequest { protocol, accept, forwarded_for, .. } = &request;
    let response = format!(
        "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Accept: {accept}\r\nSec-WebSocket-Protocol: {protocol}\r\n\r\n"
    );
    io.write_all(response.as_bytes()).await?;
    io.flush().await?;
    let is_trusted_proxy =
        config.forwarded && socket_address.is_some_and(|peer| trusted.contains(peer.ip()));
    let client = trusted
        .forwarded_client(forwarded_for.iter().map(String::as_str))
        .filter(|_| is_trusted_proxy);
    let upgraded = Upgraded {
        // The client's port is unknown behind an HTTP proxy.
        address: client.map_or(socket_address, |ip| Some((ip, 0).into())),
        may_be_remote: request.is_from_remote_page || request.is_forwarded,
        is_foreign_page: request.is_foreign_page,
    };
    Ok((upgraded, early))
}

/// Returns the head of the request and the bytes after it, or `None` if the head is too large.
async fn read_head(io: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
    let mut head: Vec<u8> = Vec::new();
    let mut piece = [0; 1024];
    loop {
        let read = io.read(&mut piece).await?;
        if read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        // The empty line at the end may be split over two reads.
        let from = head.len().saturating_sub(3);
        head.extend_from_slice(&piece[..read]);
        if let Some(offset) = head[from..].windows(4).position(|four| four == b"\r\n\r\n") {
            let early = head.split_off(from + offset + 4);
            return Ok((head.len() <= UPGRADE_HEAD_BYTES).then_some((head, early)));
        }
        // An HTTP method is upper case. This detects a client that speaks MQTT without WebSocket.
        if !head[0].is_ascii_uppercase() {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "not HTTP"));
        }
        if head.len() >= UPGRADE_HEAD_BYTES {
            return Ok(None);
        }
    }
}

/// Sends `response`, and always returns an error.
async fn refuse<T>(io: &mut (impl AsyncWrite + Unpin), response: ErrorResponse) -> io::Result<T> {
    let ErrorResponse(status, headers, text) = response;
    let kind = if response == TOO_LARGE {
        io::ErrorKind::FileTooLarge
    } else {
        io::ErrorKind::InvalidInput
    };
    let length = text.len();
    let response = format!(
        "HTTP/1.1 {status}\r\n{headers}Content-Type: text/plain\r\nContent-Length: {length}\r\n\
         Connection: close\r\n\r\n{text}"
    );
    io.write_all(response.as_bytes()).await?;
    io.shutdown().await?;
    Err(io::Error::new(kind, status))
}

fn parse(head: &[u8], config: &WsConfig) -> Result<UpgradeRequest, ErrorResponse> {
    let mut headers = [httparse::EMPTY_HEADER; UPGRADE_HEADERS];
    let mut request = httparse::Request::new(&mut headers);
    match request.parse(head) {
        Ok(httparse::Status::Complete(_)) => {}
        Err(httparse::Error::TooManyHeaders) => return Err(TOO_LARGE),
        Ok(httparse::Status::Partial) | Err(_) => return Err(BAD_REQUEST),
    }
    if request.method != Some("GET") {
        return Err(NOT_GET);
    }
    let path = request.path.unwrap_or_default();
    let path = path.split_once('?').map_or(path, |(path, _)| path);
    if !config.any_path && path.strip_suffix('/').unwrap_or(path) != PATH {
        return Err(WRONG_PATH);
    }
    let values = |name: &'static str| {
        let headers = request.headers.iter().filter(move |h| h.name.eq_ignore_ascii_case(name));
        headers.map(|header| str::from_utf8(header.value).unwrap_or_default().trim())
    };
    let items = |name| values(name).flat_map(|value| value.split(',')).map(str::trim);
    let is_upgrade = items("Upgrade").any(|item| item.eq_ignore_ascii_case("websocket"))
        && items("Connection").any(|item| item.eq_ignore_ascii_case("upgrade"));
    if !is_upgrade || values("Sec-WebSocket-Version").next() != Some("13") {
        return Err(UPGRADE_REQUIRED);
    }
    let mut keys = values("Sec-WebSocket-Key");
    let (Some(key), None) = (keys.next(), keys.next()) else { return Err(BAD_REQUEST) };
    if !BASE64.decode(key).is_ok_and(|key| key.len() == KEY_BYTES) {
        return Err(BAD_REQUEST);
    }
    // The client must offer an MQTT subprotocol (MQTT-6.0.0-3, MQTT-6.0.0-4).
    let is_offered =
        |protocol: &&String| items("Sec-WebSocket-Protocol").any(|offered| offered == *protocol);
    let protocol = config.sub_protocols.iter().find(is_offered);
    let protocol = protocol.ok_or_else(|| no_subprotocol(&config.sub_protocols))?.clone();
    // Browsers always send this header, and web pages cannot change it.
    let origin = values("Origin").next();
    let is_listed = origin.is_some_and(|origin| {
        config.allowed_origins.iter().any(|it| it == ANY_ORIGIN || it.eq_ignore_ascii_case(origin))
    });
    if origin.is_some() && !config.allowed_origins.is_empty() && !is_listed {
        return Err(ORIGIN_NOT_ALLOWED);
    }
    let is_from_remote_page = !origin.is_none_or(is_local);
    // Paho for Python and C sends the broker's own address as its origin. A page can do the same by
    // DNS rebinding, but cannot keep its browser from sending `User-Agent`.
    let authority = origin.and_then(|origin| Some(origin.split_once("://")?.1));
    let is_library = authority.is_some_and(|authority| values("Host").next() == Some(authority))
        && values("User-Agent").next().is_none();
    let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, format!("{key}{ACCEPT_GUID}").as_bytes());
    let mut forwarded_for: Vec<String> = items("X-Forwarded-For").map(str::to_owned).collect();
    if forwarded_for.is_empty() {
        forwarded_for = values("X-Real-IP").map(str::to_owned).collect();
    }
    Ok(UpgradeRequest {
        protocol,
        accept: BASE64.encode(hash),
        is_forwarded: !forwarded_for.is_empty() || values("Forwarded").next().is_some(),
        forwarded_for,
        is_from_remote_page,
        is_foreign_page: is_from_remote_page && !is_listed && !is_library,
    })
}

/// The response to a client that offers none of the `enabled` subprotocols.
fn no_subprotocol(enabled: &[String]) -> ErrorResponse {
    let text = match enabled {
        [protocol] if protocol == "mqtt" => "Sec-WebSocket-Protocol must contain mqtt.\n",
        [protocol] if protocol == "mqttv3.1" => "Sec-WebSocket-Protocol must contain mqttv3.1.\n",
        _ => return NO_SUBPROTOCOL,
    };
    ErrorResponse("400 Bad Request", "", text)
}

/// Whether pages with this origin come from the browser's own machine. `null` does not count as
/// local, because any page can create an iframe with this origin.
fn is_local(origin: &str) -> bool {
    let Some((_, authority)) = origin.split_once("://") else { return false };
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        Some(_) | None => authority,
    };
    host.eq_ignore_ascii_case("localhost") || parse_ip(host).is_some_and(|ip| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==";
    const UPGRADE: &str = "Upgrade: websocket\r\nConnection: keep-alive, Upgrade";
    const VERSION: &str = "Sec-WebSocket-Version: 13";

    fn config() -> WsConfig {
        let sub_protocols = vec!["mqtt".to_owned(), "mqttv3.1".to_owned()];
        WsConfig { sub_protocols, forwarded: true, allowed_origins: Vec::new(), any_path: false }
    }

    fn parse_lines(request_line: &str, lines: &[&str]) -> Result<UpgradeRequest, ErrorResponse> {
        let head = format!("{request_line}\r\n{}\r\n\r\n", lines.join("\r\n"));
        parse(head.as_bytes(), &config())
    }

    fn select_protocol(headers: &[&str]) -> Result<String, ErrorResponse> {
        let mut lines = vec!["Host: h", UPGRADE, KEY, VERSION];
        lines.extend(headers);
        parse_lines("GET /mqtt HTTP/1.1", &lines).map(|request| request.protocol)
    }

    /// WSS-2, MQTT-6.0.0-3, MQTT-6.0.0-4: mqtt is preferred. Without a supported subprotocol, the
    /// answer is 400.
    #[test]
    fn a_supported_subprotocol_is_selected() {
        let name = "Sec-WebSocket-Protocol";
        let select = |list: &str| select_protocol(&[format!("{name}: {list}").as_str()]);
        for list in ["mqtt", "foo, mqtt", "mqttv3.1, mqtt", "mqtt,mqttv3.1", " mqtt "] {
            assert_eq!(select(list).as_deref(), Ok("mqtt"), "{list}");
        }
        assert_eq!(select("mqttv3.1").as_deref(), Ok("mqttv3.1"));
        let two = [format!("{name}: foo"), format!("{}: mqtt", name.to_lowercase())];
        assert_eq!(select_protocol(&[&two[0], &two[1]]).as_deref(), Ok("mqtt"));
        for list in ["foo", "MQTT", "mqtt5", ""] {
            assert_eq!(select(list), Err(NO_SUBPROTOCOL), "{list}");
        }
        assert_eq!(select_protocol(&[]), Err(NO_SUBPROTOCOL));
    }

    #[test]
    fn a_refusal_names_only_enabled_subprotocols() {
        let lines = ["GET /mqtt HTTP/1.1", UPGRADE, KEY, VERSION];
        let head = format!("{}\r\n\r\n", lines.join("\r\n"));
        for enabled in [vec!["mqtt"], vec!["mqttv3.1"], vec!["mqtt", "mqttv3.1"]] {
            let sub_protocols = enabled.iter().map(|name| (*name).to_owned()).collect();
            let config = WsConfig { sub_protocols, ..config() };
            let ErrorResponse(status, _, text) = parse(head.as_bytes(), &config).unwrap_err();
            assert_eq!(status, "400 Bad Request");
            let names = enabled.join(" or ");
            assert_eq!(text, format!("Sec-WebSocket-Protocol must contain {names}.\n"));
        }
    }

    /// WSS-2.
    #[test]
    fn invalid_requests_get_a_matching_error() {
        let valid_headers = ["Host: h", UPGRADE, KEY, VERSION, "Sec-WebSocket-Protocol: mqtt"];
        for path in ["/mqtt", "/mqtt/", "/mqtt?token=1"] {
            let request = parse_lines(&format!("GET {path} HTTP/1.1"), &valid_headers).unwrap();
            assert_eq!(request.accept, "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=", "RFC 6455, section 1.3");
        }
        for path in ["/", "/mqtt2", "/ws", "/MQTT", "//mqtt"] {
            let result = parse_lines(&format!("GET {path} HTTP/1.1"), &valid_headers);
            assert_eq!(result, Err(WRONG_PATH), "{path}");
        }
        assert_eq!(parse_lines("POST /mqtt HTTP/1.1", &valid_headers), Err(NOT_GET));
        for missing in [UPGRADE, KEY, VERSION] {
            let mut lines = valid_headers.to_vec();
            lines.retain(|line| *line != missing);
            let expected = if missing == KEY { BAD_REQUEST } else { UPGRADE_REQUIRED };
            let result = parse_lines("GET /mqtt HTTP/1.1", &lines);
            assert_eq!(result, Err(expected), "without {missing}");
        }
        let two_keys = [&valid_headers[..], &[KEY]].concat();
        assert_eq!(parse_lines("GET /mqtt HTTP/1.1", &two_keys), Err(BAD_REQUEST));
        let headers: Vec<String> = (0..UPGRADE_HEADERS).map(|n| format!("X-{n}: y")).collect();
        let headers =
            [&valid_headers[..], &headers.iter().map(String::as_str).collect::<Vec<_>>()].concat();
        assert_eq!(parse_lines("GET /mqtt HTTP/1.1", &headers), Err(TOO_LARGE));
    }

    /// A request may be remote if it comes from another host's web page, or through a proxy.
    #[test]
    fn a_request_from_another_machine_is_recognized() {
        let may_be_remote = |line: &str| {
            let lines = ["Host: h", UPGRADE, KEY, VERSION, "Sec-WebSocket-Protocol: mqtt", line];
            let request = parse_lines("GET /mqtt HTTP/1.1", &lines).unwrap();
            request.is_forwarded || request.is_from_remote_page
        };
        for local in [
            "Origin: http://localhost",
            "Origin: https://LOCALHOST:3000",
            "Origin: http://127.0.0.1:8083",
            "Origin: http://[::1]:8083",
            "Origin: http://[::1]",
            "X-Other: 1",
        ] {
            assert!(!may_be_remote(local), "{local}");
        }
        for other in [
            "Origin: https://example.com",
            "Origin: http://localhost.example.com:8084",
            "Origin: http://127.0.0.1.example.com",
            "Origin: null",
            "Origin: file://",
            "Origin:",
            "X-Forwarded-For: 127.0.0.1",
            "X-Real-IP: 192.0.2.1",
            "Forwarded: for=192.0.2.1",
        ] {
            assert!(may_be_remote(other), "{other}");
        }
    }

    #[test]
    fn only_allowed_origins_can_connect() {
        let allowed_origins = vec!["https://example.com".to_owned()];
        let config = WsConfig { allowed_origins, ..config() };
        let error = |line: &str| {
            let lines = ["GET /mqtt HTTP/1.1", UPGRADE, KEY, VERSION, line];
            let head = format!("{}\r\nSec-WebSocket-Protocol: mqtt\r\n\r\n", lines.join("\r\n"));
            parse(head.as_bytes(), &config).err()
        };
        assert_eq!(error("Origin: https://example.com"), None);
        assert_eq!(error("X-Other: not a browser"), None);
        for other in ["https://example.com:444", "http://example.com", "http://localhost", "null"] {
            assert_eq!(error(&format!("Origin: {other}")), Some(ORIGIN_NOT_ALLOWED), "{other}");
        }
    }

    /// Sends `bytes` from `client_address`, and returns the result and the response.
    async fn run(bytes: &[u8], client_address: &str) -> (io::Result<(Upgraded, Vec<u8>)>, String) {
        let (mut client, mut server) = tokio::io::duplex(2 * UPGRADE_HEAD_BYTES);
        client.write_all(bytes).await.unwrap();
        let trusted = Networks::parse("10.0.0.0/8").unwrap();
        let address = Some(client_address.parse().unwrap());
        let upgraded = upgrade(&mut server, &config(), &trusted, address).await;
        drop(server);
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        (upgraded, response)
    }

    /// Also checks that bytes after the request are kept.
    #[tokio::test]
    async fn forwarded_addresses_are_used_only_from_trusted_networks() {
        let lines = ["GET /mqtt HTTP/1.1", UPGRADE, KEY, VERSION, "Sec-WebSocket-Protocol: mqtt"];
        let request = [lines.join("\r\n"), "X-Real-IP: 203.0.113.5\r\n\r\nearly".into()];
        let request = request.join("\r\n");
        let (upgraded, response) = run(request.as_bytes(), "10.0.0.1:1").await;
        let (Upgraded { address, .. }, early) = upgraded.unwrap();
        assert_eq!(address, Some("203.0.113.5:0".parse().unwrap()));
        assert_eq!(early, b"early");
        assert!(response.starts_with("HTTP/1.1 101 "), "{response}");
        assert!(response.contains("\r\nSec-WebSocket-Protocol: mqtt\r\n"), "{response}");
        let (upgraded, _) = run(request.as_bytes(), "192.0.2.1:1").await;
        assert_eq!(upgraded.unwrap().0.address, Some("192.0.2.1:1".parse().unwrap()));
    }

    /// PAR-5: an oversized request gets status 431. A client that does not speak HTTP gets no
    /// response.
    #[tokio::test]
    async fn the_size_of_a_request_is_limited() {
        let long = [b"GET /mqtt HTTP/1.1\r\nX: ".to_vec(), vec![b'x'; UPGRADE_HEAD_BYTES]].concat();
        let (upgraded, response) = run(&long, "10.0.0.1:1").await;
        assert!(upgraded.is_err());
        assert!(response.starts_with("HTTP/1.1 431 "), "{response}");
        let (upgraded, response) = run(b"\x10\x0c\0\x04MQTT", "10.0.0.1:1").await;
        assert!(upgraded.is_err());
        assert_eq!(response, "");
    }
}
