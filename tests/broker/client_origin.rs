//! The origin of a client: its address behind a proxy, the web page that it runs in, and whether
//! its listener allows anonymous access.

use std::assert_matches;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;

use serde_json::json;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{
    Broker, Client, ClientStream, Connect, Level, Packet, Start, TIMEOUT, Transport,
};

use crate::listeners::{Listeners, TRANSPORTS};

const REMOTE: &str = "192.0.2.77";
/// Longer than the read timeout of the sockets. With the default, the broker would close a silent
/// connection first, and a test could mistake that for a rejection.
const LONG_CONNECT_TIMEOUT_MS: u32 = 600_000;

/// A PROXY protocol header with the client's real address.
fn proxy_header(number: usize) -> Vec<u8> {
    format!("PROXY TCP4 {REMOTE} 10.0.0.1 {} 1883\r\n", 50_000 + number).into_bytes()
}

/// Connects, and returns the code in CONNACK. `first`, such as a PROXY protocol header, is sent
/// before the TLS and WebSocket handshakes.
fn connect_code(
    listeners: &Listeners,
    transport: Transport,
    first: &[u8],
    connect: &Connect,
) -> u8 {
    let mut socket = listeners.socket(transport);
    socket.write_all(first).unwrap();
    let mut client = Client::over(ClientStream::over(socket, transport), connect.level);
    client.send(&connect.bytes());
    match client.recv() {
        Packet::Connack { code, .. } => code,
        other => panic!("expected CONNACK, got {other:?}"),
    }
}

/// Requests a WebSocket with this additional header, and returns the HTTP status.
pub(crate) fn upgrade(stream: &mut TcpStream, header: &str) -> String {
    let request = format!(
        "GET /mqtt HTTP/1.1\r\nHost: h\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\
         Sec-WebSocket-Protocol: mqtt\r\n{header}\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).unwrap();
    let (mut head, mut byte) = (String::new(), [0]);
    while !head.ends_with("\r\n\r\n") && stream.read(&mut byte).is_ok_and(|read| read == 1) {
        head.push(char::from(byte[0]));
    }
    head.split(' ').nth(1).unwrap_or("closed").to_owned()
}

/// Sends CONNECT over an upgraded connection, and returns the code in CONNACK.
pub(crate) fn connack(stream: &mut TcpStream, connect: &Connect) -> u8 {
    let connect = connect.bytes();
    let mut frame = vec![0x82, 0x80 | connect.len() as u8, 0, 0, 0, 0];
    frame.extend(connect);
    stream.write_all(&frame).unwrap();
    let mut connack = [0; 6];
    stream.read_exact(&mut connack).unwrap();
    assert_eq!(connack[2], 0x20, "CONNACK");
    connack[5]
}

/// On every listener, the address from the PROXY protocol header appears in the lists of sessions
/// and refused clients. It is also used for address blocks and the per-address connection limit.
#[test]
fn the_address_from_the_proxy_protocol_is_used_everywhere() {
    let start = operator::setup_basic()
        .env("MQTT_PROXY_PROTOCOL_ENABLED", true)
        .env("RUST_LOG", "info,sluice_listener=debug")
        .env("MQTT_CONNECT_TIMEOUT_MS", LONG_CONNECT_TIMEOUT_MS)
        .env("LISTENER_MAX_CONNECTIONS_PER_ADDRESS", 1)
        .allow_log("connection limit reached");
    let listeners = Listeners::start(start);
    let operator = Operator::login(&listeners.broker);
    operator.credential("u", &json!({ "userName": "u", "password": "p" }));
    for (number, transport) in TRANSPORTS.into_iter().enumerate() {
        let id = format!("remote-{transport:?}");
        let connect = Connect::v5(&id).user("u").password("p");
        let mut client = listeners.client(transport, &proxy_header(number), &connect);
        let session = operator.get(&format!("/api/client-session?clientId={id}")).ok();
        assert_eq!(session["clientIpAdr"], REMOTE, "{transport:?}: {session}");
        let mut second = listeners.socket(transport);
        second.write_all(&proxy_header(number)).unwrap();
        let ended = second.read_to_end(&mut Vec::new());
        assert!(
            ended.is_ok_and(|read| read == 0),
            "a second connection from the same address is closed ({transport:?})"
        );
        listeners.broker.eventually("the log names the rejected address", |broker| {
            let is_match = |line: &&str| line.contains("before CONNECT") && line.contains(REMOTE);
            broker.log().lines().filter(is_match).count() > number
        });
        client.ping();
        client.disconnect();
        listeners.broker.await_metric("connectedSessions", 0.0);
        listeners.broker.await_metric("listenerOpenConnections", 0.0);
        let wrong = Connect::v5("wrong").user("u").password("q");
        assert_eq!(connect_code(&listeners, transport, &proxy_header(number), &wrong), 0x86);
        let refused = operator.get("/api/unauthorized/client?pageSize=1").ok();
        assert_eq!(refused["data"][0]["ipAddress"], REMOTE, "{refused}");
        listeners.broker.await_metric("listenerOpenConnections", 0.0);
    }
    let block = json!({ "type": "IP_ADDRESS", "value": REMOTE });
    operator.post("/api/blockedClient", &block).ok();
    for (number, transport) in TRANSPORTS.into_iter().enumerate() {
        let connect = Connect::v5("blocked").user("u").password("p");
        assert_eq!(connect_code(&listeners, transport, &proxy_header(number), &connect), 0x8A);
        listeners.broker.await_metric("listenerOpenConnections", 0.0);
        let other = proxy_header(number + 10);
        let other = String::from_utf8(other).unwrap().replace(REMOTE, "192.0.2.78").into_bytes();
        assert_eq!(
            connect_code(&listeners, transport, &other, &connect),
            0,
            "another address is not blocked"
        );
        listeners.broker.await_metric("listenerOpenConnections", 0.0);
    }
}

/// The address in X-Forwarded-For is used like the one in a PROXY header, if the proxy's network is
/// trusted.
#[test]
fn the_address_from_x_forwarded_for_is_used_everywhere() {
    let start = operator::setup_basic()
        .env("LISTENER_WS_FORWARDED_ENABLED", true)
        .env("MQTT_PROXY_TRUSTED_NETWORKS", "127.0.0.1,10.0.0.0/8")
        .env("MQTT_CONNECT_TIMEOUT_MS", LONG_CONNECT_TIMEOUT_MS)
        .env("LISTENER_MAX_CONNECTIONS_PER_ADDRESS", 1)
        .allow_log("connection limit reached");
    let header = format!("X-Forwarded-For: 203.0.113.5, {REMOTE}, 10.1.2.3");
    let open = |listeners: &Listeners| {
        let mut stream = listeners.socket(Transport::Ws);
        let status = upgrade(&mut stream, &header);
        (stream, status)
    };
    let connect = |stream: &mut TcpStream, id: &str| {
        connack(stream, &Connect::v5(id).user("u").password("p"))
    };
    let listeners = Listeners::start(start.clone());
    let operator = Operator::login(&listeners.broker);
    operator.credential("u", &json!({ "userName": "u", "password": "p" }));
    let (mut stream, status) = open(&listeners);
    assert_eq!(status, "101");
    assert_eq!(connect(&mut stream, "remote"), 0);
    let session = operator.get("/api/client-session?clientId=remote").ok();
    assert_eq!(
        session["clientIpAdr"], REMOTE,
        "the last address that is not a trusted proxy: {session}"
    );
    let (mut second, _) = open(&listeners);
    let ended = second.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
    assert_matches!(
        ended,
        Ok(0) | Err(ErrorKind::ConnectionReset),
        "a second connection from the same address is closed"
    );
    let block = json!({ "type": "IP_ADDRESS", "value": REMOTE });
    operator.post("/api/blockedClient", &block).ok();
    assert!(stream.read_to_end(&mut Vec::new()).is_ok(), "the blocked client is disconnected");
    listeners.broker.await_metric("listenerOpenConnections", 0.0);
    let (mut blocked, _) = open(&listeners);
    assert_eq!(connect(&mut blocked, "again"), 0x8A);
    // The header is ignored if the connection does not come from a trusted proxy.
    let listeners = Listeners::start(start.env("MQTT_PROXY_TRUSTED_NETWORKS", "10.0.0.0/8"));
    let operator = Operator::login(&listeners.broker);
    operator.credential("u", &json!({ "userName": "u", "password": "p" }));
    let (mut stream, _) = open(&listeners);
    assert_eq!(connect(&mut stream, "local"), 0);
    let session = operator.get("/api/client-session?clientId=local").ok();
    assert_eq!(session["clientIpAdr"], "127.0.0.1");
}

/// A host that sends the header through a proxy looks the same as one that sends it itself.
#[test]
fn a_private_address_is_not_a_trusted_proxy_by_default() {
    let listeners =
        Listeners::start(operator::setup_basic().env("LISTENER_WS_FORWARDED_ENABLED", true));
    let operator = Operator::login(&listeners.broker);
    operator.credential("u", &json!({ "userName": "u", "password": "p" }));
    for host in ["10.1.2.3", "172.16.2.3", "192.168.2.3"] {
        let mut stream = listeners.socket(Transport::Ws);
        assert_eq!(upgrade(&mut stream, &format!("X-Forwarded-For: {REMOTE}, {host}")), "101");
        assert_eq!(connack(&mut stream, &Connect::v5(host).user("u").password("p")), 0);
        let session = operator.get(&format!("/api/client-session?clientId={host}")).ok();
        assert_eq!(session["clientIpAdr"], host);
    }
}

/// Logs in as `admin` with both kinds of header, and returns the status.
pub(crate) fn log_in_from(broker: &Broker, [proxied, forwarded]: [&str; 2], password: &str) -> u16 {
    let body = json!({ "username": "admin", "password": password }).to_string();
    let mut stream = TcpStream::connect(broker.http_address()).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let request = format!(
        "PROXY TCP4 {proxied} 10.0.0.1 50000 8083\r\nPOST /api/auth/login HTTP/1.1\r\nHost: h\r\n\
         X-Forwarded-For: {forwarded}\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).unwrap();
    let mut line = [0; 12];
    stream.read_exact(&mut line).unwrap();
    String::from_utf8_lossy(&line[9..]).parse().unwrap()
}

/// Only the configured header of a trusted proxy counts, or a forged one would lift the limit.
#[test]
fn wrong_passwords_behind_a_proxy_lock_out_only_their_sender() {
    const OTHER: &str = "192.0.2.78";
    for (header, trusted, expected) in [
        ("proxy-protocol", "127.0.0.1", [200, 429]),
        ("x-forwarded-for", "127.0.0.1", [429, 200]),
        ("none", "127.0.0.1", [429, 429]),
        ("proxy-protocol", "127.0.0.2", [429, 429]),
        ("x-forwarded-for", "127.0.0.2", [429, 429]),
    ] {
        let start = operator::setup().env("HTTP_CLIENT_ADDRESS_HEADER", header);
        let broker = start.env("MQTT_PROXY_TRUSTED_NETWORKS", trusted).allow_log("login").start();
        // Waits until the REST API is ready.
        Operator::login(&broker);
        for _ in 0..10 {
            assert_eq!(log_in_from(&broker, [REMOTE; 2], "wrong"), 401);
        }
        let log_in = |addresses| log_in_from(&broker, addresses, operator::PASSWORD);
        assert_eq!(log_in([REMOTE; 2]), 429);
        assert_eq!([[OTHER, REMOTE], [REMOTE, OTHER]].map(log_in), expected, "{header} {trusted}");
    }
}

/// Any web page can connect to a broker on the user's own machine. So pages from other hosts do not
/// count as local clients, and need credentials. The same applies to clients behind an HTTP proxy.
#[test]
fn web_pages_of_other_hosts_need_credentials() {
    let connect_code = |listeners: &Listeners, header: &str, connect: &Connect| {
        let mut stream = listeners.socket(Transport::Ws);
        assert_eq!(upgrade(&mut stream, header), "101", "{header}");
        connack(&mut stream, connect)
    };
    let (local, page) = ("Origin: http://localhost:3000", "Origin: https://example.com");
    let start = Start::new().allow_log("anonymous access").allow_log("rejecting remote client");
    let listeners = Listeners::start(start);
    let anonymous = Connect::v5("anonymous");
    assert_eq!(connect_code(&listeners, local, &anonymous), 0);
    for header in [page, "Origin: null", "X-Forwarded-For: 127.0.0.1"] {
        assert_eq!(connect_code(&listeners, header, &anonymous), 0x87, "{header}");
    }
    // With credentials, any page can connect, unless the allowed origins are restricted.
    let start = operator::setup_basic();
    let limited = start.clone().env("LISTENER_WS_ALLOWED_ORIGINS", "https://example.com");
    for (start, other_status) in [(start, "101"), (limited, "403")] {
        let listeners = Listeners::start(start);
        let operator = Operator::login(&listeners.broker);
        operator.credential("u", &json!({ "userName": "u", "password": "p" }));
        let known = Connect::v5("known").user("u").password("p");
        assert_eq!(connect_code(&listeners, page, &known), 0);
        let other = "Origin: https://other.example.com";
        assert_eq!(upgrade(&mut listeners.socket(Transport::Ws), other), other_status);
    }
}

/// Allowing anonymous clients opens the broker to a network, not to every page that a browser in that
/// network visits.
#[test]
fn foreign_pages_are_not_anonymous_clients_unless_they_are_listed() {
    let page = "Origin: https://example.com";
    // The request has `Host: h`.
    let (paho, rebound_page) = ("Origin: http://h", "Origin: http://h\r\nUser-Agent: Mozilla/5.0");
    let unlisted =
        [(page, 0x87), (rebound_page, 0x87), (paho, 0), ("Origin: http://localhost:3000", 0)];
    for (start, origins, cases) in [
        (Start::new(), "", &unlisted[..]),
        (operator::setup_basic(), "", &unlisted),
        (Start::new(), "https://example.com", &[(page, 0)]),
        (Start::new(), "*", &[(page, 0)]),
    ] {
        let start = start.env("SECURITY_ALLOW_ANONYMOUS", true).allow_log("anonymous access");
        let listeners = Listeners::start(start.env("LISTENER_WS_ALLOWED_ORIGINS", origins));
        for (header, expected) in cases {
            let mut stream = listeners.socket(Transport::Ws);
            assert_eq!(upgrade(&mut stream, header), "101", "{header}");
            assert_eq!(connack(&mut stream, &Connect::v5("c")), *expected, "{origins}: {header}");
        }
    }
}

/// By default, only local clients may connect anonymously. A proxy can pass on headers that the
/// client has forged, so a client behind a proxy never counts as local, whatever its headers say.
#[test]
fn clients_of_a_trusted_http_proxy_need_credentials() {
    let start = Start::new().allow_log("anonymous access").allow_log("rejecting remote client");
    let listeners = Listeners::start(start.env("LISTENER_WS_FORWARDED_ENABLED", true));
    for (header, expected) in [
        ("X-Other: no proxy", 0),
        ("Forwarded: for=192.0.2.1", 0x87),
        ("X-Forwarded-For: 127.0.0.1\r\nX-Real-IP: 192.0.2.1", 0x87),
    ] {
        let mut stream = listeners.socket(Transport::Ws);
        assert_eq!(upgrade(&mut stream, header), "101", "{header}");
        assert_eq!(connack(&mut stream, &Connect::v5("anonymous")), expected, "{header}");
    }
}

/// A listener can allow or forbid anonymous access for itself, with and without an authentication
/// provider.
#[test]
fn anonymous_access_can_be_set_for_each_listener() {
    let only_ws = |start: Start| {
        start
            .env("SECURITY_ALLOW_ANONYMOUS", false)
            .env("LISTENER_WS_ALLOW_ANONYMOUS", true)
            .allow_log("anonymous access")
    };
    for start in [Start::new(), operator::setup_basic()] {
        let listeners = Listeners::start(only_ws(start));
        let is_warned = |broker: &Broker| broker.log().contains("listener.ws.allow_anonymous");
        listeners.broker.eventually("the warning is logged", is_warned);
        for transport in TRANSPORTS {
            let is_ws = transport == Transport::Ws;
            let expected = if is_ws { 0 } else { 0x87 };
            assert_eq!(
                connect_code(&listeners, transport, b"", &Connect::v5("anonymous")),
                expected
            );
            let v3_connect = Connect::new(Level::V311, "anonymous");
            assert_eq!(
                connect_code(&listeners, transport, b"", &v3_connect),
                if is_ws { 0 } else { 5 }
            );
        }
        assert!(!listeners.broker.log().contains("no client can connect"));
    }
    let with_password = Connect::v5("c").user("u").password("p");
    let listeners = Listeners::start(only_ws(operator::setup_basic()));
    assert_eq!(
        connect_code(&listeners, Transport::Ws, b"", &with_password),
        0x86,
        "wrong credentials are not treated as anonymous"
    );
    let start = Start::new().env("LISTENER_SSL_ALLOW_ANONYMOUS", "false");
    let listeners = Listeners::start(start);
    assert_eq!(connect_code(&listeners, Transport::Tls, b"", &Connect::v5("anonymous")), 0x87);
    assert_eq!(connect_code(&listeners, Transport::Tcp, b"", &Connect::v5("anonymous")), 0);
}

/// Both versions of the PROXY protocol also work over a Unix socket.
#[test]
fn the_proxy_protocol_works_over_a_unix_socket() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("mqtt.sock");
    let start = operator::setup()
        .env("SECURITY_ALLOW_ANONYMOUS", true)
        .env("LISTENER_UNIX_ENABLED", true)
        .env("LISTENER_UNIX_PATH", path.display())
        .env("LISTENER_UNIX_PROXY_PROTOCOL_ENABLED", true)
        .allow_log("anonymous access");
    let broker = start.start();
    let operator = Operator::login(&broker);
    let address = [192, 0, 2, 77, 10, 0, 0, 1, 0xC3, 0x50, 7, 0x5B];
    let two = [b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0C".as_slice(), &address].concat();
    for (id, header) in [("one", proxy_header(0)), ("two", two)] {
        let mut stream = UnixStream::connect(&path).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.write_all(&header).unwrap();
        stream.write_all(&Connect::v311(id).bytes()).unwrap();
        let mut connack = [0; 4];
        stream.read_exact(&mut connack).unwrap();
        assert_eq!(connack, [0x20, 2, 0, 0]);
        let session = operator.get(&format!("/api/client-session?clientId={id}")).ok();
        assert_eq!(session["clientIpAdr"], REMOTE, "{session}");
    }
}

#[test]
fn a_warning_is_logged_if_the_listener_settings_exclude_all_clients() {
    let mut start = Start::new().allow_log("no client can connect");
    for listener in ["TCP", "SSL", "WS", "WSS"] {
        start = start.env(&format!("LISTENER_{listener}_ALLOW_ANONYMOUS"), false);
    }
    let is_warned = |broker: &Broker| broker.log().contains("no client can connect");
    start.start().eventually("the warning is logged", is_warned);
}
