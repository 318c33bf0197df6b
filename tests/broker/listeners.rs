//! Listeners: transports, the PROXY protocol, connection limits, certificates, and connections that
//! never complete their CONNECT.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use rustls::ClientConnection;
use rustls::pki_types::ServerName;
use sluice_harness::support::{
    Broker, Client, ClientStream, Connect, Level, Start, Transport, encrypt, free_port,
    server_certificate, tls_config,
};

const TIMEOUT: Duration = Duration::from_secs(15);
pub(crate) const TRANSPORTS: [Transport; 4] =
    [Transport::Tcp, Transport::Tls, Transport::Ws, Transport::Wss];

/// A broker with a listener for each transport.
pub(crate) struct Listeners {
    pub(crate) broker: Broker,
    ports: [u16; 4],
}

impl Listeners {
    pub(crate) fn start(start: Start) -> Listeners {
        let ports = [(); 4].map(|()| free_port());
        let settings = TRANSPORTS.iter().zip(ports);
        let settings = settings.flat_map(|(transport, port)| transport.settings(port));
        let start = settings.fold(start, |start, (name, value)| start.env(&name, value));
        let mut listeners = Listeners { broker: start.start(), ports };
        listeners.ports[0] = listeners.broker.address().port();
        listeners
    }

    pub(crate) fn port(&self, transport: Transport) -> u16 {
        self.ports[TRANSPORTS.iter().position(|other| *other == transport).unwrap()]
    }

    pub(crate) fn socket(&self, transport: Transport) -> TcpStream {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port(transport))).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.set_write_timeout(Some(TIMEOUT)).unwrap();
        stream
    }

    /// Connects a client. `first`, such as a PROXY header, is sent before any handshake.
    pub(crate) fn client(&self, transport: Transport, first: &[u8], connect: &Connect) -> Client {
        let mut socket = self.socket(transport);
        socket.write_all(first).unwrap();
        Client::over(ClientStream::over(socket, transport), connect.level).handshake(connect)
    }

    /// How many connections a listener rejected before CONNECT, for one cause.
    fn rejected(&self, listener: &str, cause: &str) -> f64 {
        let page = self.broker.scrape();
        let series = format!(
            "listenerHandshakeFailures_total{{listener=\"{listener}\",cause=\"{cause}\"}} "
        );
        let line = page.lines().find_map(|line| line.strip_prefix(&series));
        line.expect("the series exists").parse().unwrap()
    }
}

fn name(transport: Transport) -> &'static str {
    match transport {
        Transport::Tcp => "tcp",
        Transport::Tls => "ssl",
        Transport::Ws => "ws",
        Transport::Wss => "wss",
    }
}

/// Whether the broker closed or reset the connection.
fn is_closed(stream: &mut TcpStream) -> bool {
    match stream.read_to_end(&mut Vec::new()) {
        Ok(_) => true,
        Err(error) => error.kind() == std::io::ErrorKind::ConnectionReset,
    }
}

/// A header for version 2 of the PROXY protocol.
fn proxy_v2(command: u8, body: &[u8]) -> Vec<u8> {
    let length = (body.len() as u16).to_be_bytes();
    [b"\r\n\r\n\0\r\nQUIT\n", &[command, 0x11][..], &length, body].concat()
}

/// Clients of all transports receive each other's messages, a session can be resumed over another
/// transport, and the metrics count the connections of each listener.
#[test]
fn all_listeners_share_the_same_sessions() {
    let listeners = Listeners::start(Start::new());
    let mut clients = TRANSPORTS.map(|transport| {
        let connect = Connect::v5(format!("{transport:?}")).persistent();
        let mut client = listeners.client(transport, b"", &connect);
        client.subscribe("t", 1);
        client
    });
    listeners.broker.await_metric("connectedSslSessions", 2.0);
    let large = "m".repeat(60_000);
    for from in 0..clients.len() {
        clients[from].publish("t", &large, 1);
        clients.iter_mut().for_each(|client| assert_eq!(client.recv_and_ack().payload(), large));
    }
    for client in clients {
        client.disconnect();
    }
    listeners.broker.await_metric("connectedSslSessions", 0.0);
    let moved = listeners.client(Transport::Wss, b"", &Connect::v5("Tcp").persistent().resume());
    assert!(moved.session_present, "the session is resumed over another transport");
    listeners.broker.await_metric("listenerOpenConnections", 1.0);
    let page = listeners.broker.scrape();
    for transport in TRANSPORTS {
        let listener = name(transport);
        let open = f64::from(u8::from(transport == Transport::Wss));
        let line = format!("listenerOpenConnections{{listener=\"{listener}\"}} {open}\n");
        assert!(page.contains(&line), "{line}");
    }
}

/// All listeners read the client's address from PROXY headers of both versions. They also accept
/// headers without an address (LOCAL and UNKNOWN), but close connections without a header.
#[test]
fn all_listeners_support_the_proxy_protocol() {
    let start = Start::new()
        .env("MQTT_PROXY_PROTOCOL_ENABLED", true)
        .env("SECURITY_ALLOW_ANONYMOUS", true)
        .allow_log("anonymous access")
        .env("RUST_LOG", "info,sluice_session=debug");
    let listeners = Listeners::start(start);
    let version_1 = b"PROXY TCP4 192.0.2.7 10.0.0.1 56789 1883\r\n".to_vec();
    let version_2 = proxy_v2(0x21, &[192, 0, 2, 8, 10, 0, 0, 1, 0, 9, 7, 91]);
    for transport in TRANSPORTS {
        for (header, address) in [(&version_1, "192.0.2.7:56789"), (&version_2, "192.0.2.8:9")] {
            listeners.client(transport, header, &Connect::v5("proxied")).disconnect();
            let peer = format!("peer={}:{address}", name(transport));
            listeners.broker.eventually(&peer, |broker| broker.log().contains(&peer));
        }
        for header in [proxy_v2(0x20, &[]), b"PROXY UNKNOWN\r\n".to_vec()] {
            listeners.client(transport, &header, &Connect::v5("balancer")).disconnect();
        }
        let before = listeners.rejected(name(transport), "proxy");
        let mut without_header = listeners.socket(transport);
        without_header.write_all(b"GET /mqtt HTTP/1.1\r\n").unwrap();
        assert!(is_closed(&mut without_header));
        listeners.broker.eventually("the connection is counted", |_| {
            listeners.rejected(name(transport), "proxy") > before
        });
    }
}

/// A connection with a PROXY header from an untrusted network is closed. The PROXY protocol can be
/// enabled for each listener separately.
#[test]
fn proxy_headers_are_accepted_only_from_trusted_networks() {
    let start = Start::new()
        .env("MQTT_SSL_PROXY_PROTOCOL_ENABLED", true)
        .env("MQTT_PROXY_TRUSTED_NETWORKS", "10.0.0.0/8");
    let listeners = Listeners::start(start);
    listeners.client(Transport::Tcp, b"", &Connect::v5("direct")).disconnect();
    let mut untrusted = listeners.socket(Transport::Tls);
    let _result = untrusted.write_all(b"PROXY TCP4 192.0.2.7 10.0.0.1 56789 1883\r\n");
    assert!(is_closed(&mut untrusted));
    listeners
        .broker
        .eventually("the connection is counted", |_| listeners.rejected("ssl", "proxy") == 1.0);
}

/// The per-address limit counts connections across all listeners, and uses the address from the
/// PROXY header.
#[test]
fn connections_per_address_are_limited() {
    let start = Start::new()
        .env("MQTT_PROXY_PROTOCOL_ENABLED", true)
        .env("SECURITY_ALLOW_ANONYMOUS", true)
        .allow_log("anonymous access")
        .env("LISTENER_MAX_CONNECTIONS_PER_ADDRESS", 2)
        .allow_log("connection limit reached");
    let listeners = Listeners::start(start);
    let header = |last: u8| proxy_v2(0x21, &[192, 0, 2, last, 10, 0, 0, 1, 0, 9, 7, 91]);
    let connect = |id: &str| Connect::v5(id);
    let first = listeners.client(Transport::Tcp, &header(1), &connect("a"));
    let _second = listeners.client(Transport::Wss, &header(1), &connect("b"));
    let mut third = listeners.socket(Transport::Tcp);
    third.write_all(&header(1)).unwrap();
    assert!(is_closed(&mut third));
    listeners
        .broker
        .eventually("the connection is counted", |_| listeners.rejected("tcp", "address") == 1.0);
    listeners.client(Transport::Tls, &header(2), &connect("c")).disconnect();
    first.disconnect();
    // The broker may count the old connection for a moment after the client has seen it close.
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let mut socket = listeners.socket(Transport::Tcp);
        socket.write_all(&[header(1), connect("d").bytes()].concat()).unwrap();
        let mut first_byte = [0];
        if matches!(socket.read(&mut first_byte), Ok(1)) {
            assert_eq!(first_byte, [0x20], "CONNACK");
            break;
        }
        assert!(Instant::now() < deadline, "the closed connection still counts");
    }
}

/// A new connection to a full listener waits until another one closes. Other listeners are not
/// affected.
#[test]
fn connections_per_listener_are_limited() {
    let listeners = Listeners::start(
        Start::new().env("LISTENER_SSL_MAX_CONNECTIONS", 1).allow_log("connection limit reached"),
    );
    let connected = listeners.client(Transport::Tls, b"", &Connect::v5("connected"));
    let waiting = std::thread::scope(|scope| {
        let waiting =
            scope.spawn(|| listeners.client(Transport::Tls, b"", &Connect::v5("waiting")));
        listeners.client(Transport::Wss, b"", &Connect::v5("other")).disconnect();
        assert!(!waiting.is_finished());
        connected.disconnect();
        waiting.join().unwrap()
    });
    waiting.disconnect();
}

/// Opens connections that stop at various points before the end of CONNECT, `count` of each kind.
fn incomplete_connections(listeners: &Listeners, count: usize) -> Vec<TcpStream> {
    let config = tls_config(&server_certificate().cert);
    let name = ServerName::try_from("localhost").unwrap();
    let mut client_hello = Vec::new();
    ClientConnection::new(config, name).unwrap().write_tls(&mut client_hello).unwrap();
    let upgrade = b"GET /mqtt HTTP/1.1\r\nHost: h\r\nUpgrade: websocket\r\n";
    let connect = Connect::v5("incomplete").bytes();
    let mut sockets = Vec::new();
    for number in 0..count {
        let kinds: [(Transport, &[u8]); 8] = [
            (Transport::Tcp, b""),
            (Transport::Tcp, &connect[..connect.len() / 2]),
            (Transport::Tls, b""),
            (Transport::Tls, &client_hello[..client_hello.len() / 2]),
            (Transport::Tls, &client_hello),
            (Transport::Ws, &upgrade[..20 + number % 20]),
            (Transport::Ws, b""),
            (Transport::Wss, &client_hello),
        ];
        for (transport, bytes) in kinds {
            let mut socket = listeners.socket(transport);
            socket.write_all(bytes).unwrap();
            sockets.push(socket);
        }
    }
    sockets
}

/// KAL-4, on every listener: a connection without a complete CONNECT is closed after the timeout,
/// and leaves no open file. Other clients can connect meanwhile.
#[test]
fn incomplete_connections_time_out() {
    let start = Start::new()
        .env("MQTT_CONNECT_TIMEOUT_MS", 1500)
        .env("MQTT_CONNECT_CLAIM_TIMEOUT_MS", 1000);
    let listeners = Listeners::start(start);
    // The first connection may open files that stay open.
    listeners.client(Transport::Wss, b"", &Connect::v5("first")).disconnect();
    listeners.broker.await_metric("listenerOpenConnections", 0.0);
    let files = listeners.broker.open_files();
    let mut incomplete = incomplete_connections(&listeners, 12);
    let opened = Instant::now();
    for transport in TRANSPORTS {
        listeners.client(transport, b"", &Connect::v5("client")).disconnect();
    }
    assert!(incomplete.iter_mut().all(is_closed));
    assert!(opened.elapsed() > Duration::from_secs(1), "closed before the timeout");
    for listener in ["tcp", "ssl", "ws", "wss"] {
        listeners.broker.eventually(listener, |_| listeners.rejected(listener, "timeout") >= 12.0);
    }
    listeners.broker.eventually("files are closed", |broker| broker.open_files() <= files);
}

/// Above the limit for handshakes, a new connection evicts an older incomplete one, so new
/// clients need not wait for the timeout.
#[test]
fn incomplete_connections_do_not_block_new_clients() {
    let start =
        Start::new().env("LISTENER_MAX_HANDSHAKES", 24).env("MQTT_CONNECT_TIMEOUT_MS", 600_000);
    let listeners = Listeners::start(start);
    let mut connected = listeners.client(Transport::Tls, b"", &Connect::v5("connected"));
    let incomplete = incomplete_connections(&listeners, 12);
    for transport in TRANSPORTS {
        listeners.client(transport, b"", &Connect::v5("new")).disconnect();
    }
    connected.ping();
    let evicted: f64 =
        TRANSPORTS.iter().map(|transport| listeners.rejected(name(*transport), "crowded")).sum();
    assert!(evicted >= incomplete.len() as f64 - 24.0, "{evicted} were evicted");
    drop(incomplete);
    listeners.client(Transport::Wss, b"", &Connect::v5("new")).disconnect();
}

/// PAR-5: attackers send random bytes, or send one byte at a time, to all listeners. A regular
/// client is not affected, nothing panics, and no file descriptor leaks.
#[test]
fn invalid_input_does_not_affect_other_clients() {
    let start = Start::new()
        .env("MQTT_CONNECT_TIMEOUT_MS", 3000)
        .env("MQTT_CONNECT_CLAIM_TIMEOUT_MS", 1000);
    let listeners = Listeners::start(start);
    let mut regular = listeners.client(Transport::Wss, b"", &Connect::v5("regular"));
    regular.subscribe("t", 1);
    let files = listeners.broker.open_files();
    let prefixes =
        [&b"\x16\x03\x01\xFF\xFF"[..], b"\x16\x03\x03\0\x05\x01\xFF\xFF\xFF\xFF", b"GET "];
    std::thread::scope(|scope| {
        for attacker in 0..4_u64 {
            let listeners = &listeners;
            scope.spawn(move || {
                let mut random = sluice_harness::support::Random::seeded(attacker);
                for round in 0..60 {
                    let mut socket = listeners.socket(*random.pick(&TRANSPORTS));
                    let length = 1 + random.below(3000);
                    let bytes = (0..length).map(|_| random.next_u64() as u8).collect::<Vec<u8>>();
                    let _result = socket.write_all(prefixes[round % prefixes.len()]);
                    let _result = socket.write_all(&bytes);
                }
            });
        }
        for transport in TRANSPORTS {
            let listeners = &listeners;
            scope.spawn(move || {
                let mut slow = listeners.socket(transport);
                while slow.write_all(b"G").is_ok() {
                    std::thread::sleep(Duration::from_millis(50));
                }
            });
        }
        for number in 0..100 {
            let text = format!("{number}");
            regular.publish("t", &text, 1);
            assert_eq!(regular.recv_and_ack().payload(), text);
        }
    });
    listeners.broker.eventually("files are closed", |broker| broker.open_files() <= files);
    assert_eq!(listeners.broker.metric("taskPanics_total"), Some(0.0));
}

/// New connections get the changed certificate, and open connections stay open. Invalid files are
/// logged, and the broker keeps the previous certificate.
#[test]
fn certificates_are_reloaded_without_dropping_connections() {
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str| folder.path().join(name);
    let generate = || {
        let pair = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
        (pair.cert.pem(), pair.signing_key.serialize_pem())
    };
    let install = |(cert, key): &(String, String)| {
        for (name, text) in [("cert.pem", cert), ("key.pem", key)] {
            std::fs::write(file("new"), text).unwrap();
            std::fs::rename(file("new"), file(name)).unwrap();
        }
    };
    let (old, new) = (generate(), generate());
    install(&old);
    let port = free_port();
    let broker = Start::new()
        .env("LISTENER_SSL_ENABLED", true)
        .env("LISTENER_SSL_BIND_ADDRESS", "127.0.0.1")
        .env("LISTENER_SSL_BIND_PORT", port)
        .env("LISTENER_SSL_PEM_CERT", file("cert.pem").display())
        .env("LISTENER_SSL_PEM_KEY", file("key.pem").display())
        .env("LISTENER_CERTIFICATES_RELOAD_PERIOD_MS", 50)
        // For a moment, the new certificate does not match the old key.
        .allow_log("cannot reload certificates")
        .start();
    let connect = |trusted: &str| {
        let socket = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let stream = ClientStream::Tls(Box::new(encrypt(socket, tls_config(trusted)).ok()?));
        Some(Client::over(stream, Level::V5).handshake(&Connect::v5("")))
    };
    let mut before = connect(&old.0).expect("the old certificate is used");
    install(&new);
    broker.eventually("the new certificate is used", |_| connect(&new.0).is_some());
    assert!(connect(&old.0).is_none());
    before.ping();
    std::fs::write(file("cert.pem"), "invalid").unwrap();
    broker.eventually("the error is logged", |broker| {
        broker.log().contains("pem.cert_file") && broker.log().contains("no certificate in PEM")
    });
    assert!(connect(&new.0).is_some(), "the valid certificate stays in use");
    before.ping();
}

/// The broker reports all invalid certificate files together, and exits with code 2.
#[test]
fn invalid_certificate_files_abort_startup() {
    let folder = tempfile::tempdir().unwrap();
    let empty = folder.path().join("empty.pem");
    std::fs::write(&empty, "").unwrap();
    let start = Start::new()
        .env("LISTENER_SSL_ENABLED", true)
        .env("LISTENER_SSL_PEM_CERT", "missing.pem")
        .env("LISTENER_SSL_PEM_KEY", empty.display())
        .env("LISTENER_SSL_CLIENT_AUTH", "required")
        .env("LISTENER_WSS_ENABLED", true)
        .env("LISTENER_WSS_ENABLED_CIPHER_SUITES", "TLS_NULL");
    let Err((status, log)) = start.try_start() else { panic!("the broker started") };
    assert_eq!(status.code(), Some(2), "{log}");
    for part in [
        "listener.ssl.config.credentials.pem.cert_file: missing.pem",
        "listener.ssl.config.credentials.pem.key_file: ",
        "listener.ssl.config.credentials.pem.ca_file: ",
        "listener.wss.config.enabled_cipher_suites: TLS_NULL",
        "listener.wss.config.credentials.pem.cert_file: ws_mqtt_server.pem",
    ] {
        assert!(log.contains(part), "{part:?} is not in\n{log}");
    }
}

/// Clients can connect through a Unix socket, even if a crash has left the old socket file behind.
#[test]
fn clients_can_connect_through_a_unix_socket() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("mqtt.sock");
    let mut broker = Start::new()
        .env("LISTENER_UNIX_ENABLED", true)
        .env("LISTENER_UNIX_PATH", path.display())
        .env("LISTENER_UNIX_MAX_PAYLOAD_SIZE", 200)
        .start();
    let exchange = |bytes: &[u8], expected: usize| {
        let mut stream = UnixStream::connect(&path).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.write_all(bytes).unwrap();
        let mut response = vec![0; expected];
        stream.read_exact(&mut response).unwrap();
        response
    };
    let connect = Connect::v311("local").bytes();
    assert_eq!(exchange(&connect, 4), [0x20, 2, 0, 0]);
    let connect_and_ping = [&connect[..], &[0xC0, 0]].concat();
    assert_eq!(exchange(&connect_and_ping, 6), [0x20, 2, 0, 0, 0xD0, 0]);
    broker.kill_and_restart();
    assert_eq!(exchange(&connect, 4), [0x20, 2, 0, 0]);
}

/// KAL-5: the broker frees the buffers of TLS handshakes.
#[test]
fn closed_tls_connections_free_their_memory() {
    let listeners = Listeners::start(Start::new());
    let connects = |count: usize| {
        for _ in 0..count {
            listeners.client(Transport::Tls, b"", &Connect::v5("client")).disconnect();
        }
    };
    connects(150);
    let before = listeners.broker.rss_kib();
    connects(600);
    let growth = listeners.broker.rss_kib().saturating_sub(before);
    // The buffers of one handshake take tens of KiB, so 600 leaks would take more than 20 MiB.
    assert!(growth < 6 * 1024, "memory grew by {growth} KiB");
}

/// An AWS Network Load Balancer sends the header with its health checks too.
#[test]
fn the_http_port_accepts_an_optional_proxy_header() {
    // The addresses are followed by a checksum.
    let with_address =
        proxy_v2(0x21, &[192, 0, 2, 8, 10, 0, 0, 1, 0, 9, 7, 91, 3, 0, 4, 1, 2, 3, 4]);
    let version_1 = b"PROXY TCP4 192.0.2.7 10.0.0.1 56789 8083\r\n";
    let headers: [&[u8]; 4] = [b"", version_1, &proxy_v2(0x20, &[]), &with_address];
    for transport in [Transport::Tcp, Transport::Tls] {
        let broker = Start::new()
            .env("SSL_ENABLED", transport == Transport::Tls)
            .env("SSL_PEM_CERT", server_certificate().file("server.pem"))
            .env("SSL_PEM_KEY", server_certificate().file("server_key.pem"))
            .start();
        for header in headers {
            // The second method starts like a header.
            for (method, status) in [("GET", "200"), ("PROPFIND", "405")] {
                let mut socket = TcpStream::connect(broker.http_address()).unwrap();
                socket.set_read_timeout(Some(TIMEOUT)).unwrap();
                socket.write_all(header).unwrap();
                let mut stream = ClientStream::over(socket, transport);
                let request = format!("{method} /actuator/health HTTP/1.1\r\nHost: a\r\n\r\n");
                stream.write_all(request.as_bytes()).unwrap();
                let mut line = [0; 12];
                stream.read_exact(&mut line).unwrap();
                assert_eq!(String::from_utf8_lossy(&line[9..]), status, "{header:?}");
            }
        }
    }
}
