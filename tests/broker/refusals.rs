//! A client that reaches a limit, or else the operator, learns which limit it is.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;

use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{Broker, Client, Connect, Level, Packet, Start, TIMEOUT, wire};

const REASON_STRING: u8 = 0x1F;
/// More than the kernel's socket buffers hold.
const HUGE: usize = 24 << 20;
const BODY_LIMIT: &str = "the request body exceeds the limit of 65536 bytes";

#[test]
fn each_connection_limit_causes_one_warning() {
    const WARNING: &str = "connection limit reached";
    for (variable, setting) in [
        ("LISTENER_MAX_CONNECTIONS", "listener.max_connections"),
        ("LISTENER_TCP_MAX_CONNECTIONS", "listener.tcp.max_connections"),
        ("LISTENER_MAX_CONNECTIONS_PER_ADDRESS", "listener.max_connections_per_address"),
    ] {
        let mut broker = Start::new().env(variable, 3).allow_log(WARNING).start();
        let open = |number| {
            let mut stream = TcpStream::connect(broker.address()).unwrap();
            // The broker may already have closed the connection.
            drop(stream.write_all(&Connect::v5(format!("c{number}")).bytes()));
            stream
        };
        let streams: Vec<_> = (0..10).map(open).collect();
        broker.eventually("the warning is logged", |broker| broker.log().contains(WARNING));
        drop(streams);
        broker.stop();
        let log = broker.log();
        let lines: Vec<_> = log.lines().filter(|line| line.contains(WARNING)).collect();
        assert_eq!(lines.len(), 1, "{log}");
        assert!(["WARN", "limit=3", setting].iter().all(|part| lines[0].contains(part)), "{log}");
    }
}

/// Many clients send their whole request before they read. Others wait for permission to send.
#[test]
fn an_oversized_http_body_is_refused_with_the_limit() {
    let broker = Broker::start();
    for (headers, sent_bytes) in [
        (format!("Content-Length: {HUGE}\r\n\r\n"), HUGE),
        (format!("Content-Length: {HUGE}\r\n\r\n"), 0),
        (format!("Content-Length: {HUGE}\r\nExpect: 100-continue\r\n\r\n"), 0),
        (format!("Transfer-Encoding: chunked\r\n\r\n{HUGE:x}\r\n"), HUGE),
    ] {
        let mut stream = TcpStream::connect(broker.http_address()).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        write!(stream, "POST /api/auth/login HTTP/1.1\r\nHost: x\r\n{headers}").unwrap();
        stream.write_all(&vec![b' '; sent_bytes]).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert!(
            response.starts_with("HTTP/1.1 413") && response.contains(BODY_LIMIT),
            "{response}"
        );
    }
}

#[test]
fn unfinished_large_bodies_are_limited_but_hold_up_nobody() {
    let broker = Broker::start();
    let announce = |host: u8, expected: &[u8; 12]| {
        let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None);
        let socket = socket.unwrap();
        socket.bind(&SocketAddr::from(([127, 0, 0, host], 0)).into()).unwrap();
        socket.connect(&broker.http_address().into()).unwrap();
        let mut stream = TcpStream::from(socket);
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let head = "POST /api/mqtt/client/credentials HTTP/1.1\r\nHost: x\r\n\
                    Content-Length: 100000\r\nExpect: 100-continue\r\n\r\n";
        stream.write_all(head.as_bytes()).unwrap();
        let mut status = [0; 12];
        stream.read_exact(&mut status).unwrap();
        assert_eq!(&status, expected);
        stream
    };
    let _of_one_address = [2; 32].map(|host| announce(host, b"HTTP/1.1 100"));
    let _of_another = [1; 8].map(|host| announce(host, b"HTTP/1.1 100"));
    announce(1, b"HTTP/1.1 503");
}

#[test]
fn ctl_reports_the_limit_for_an_oversized_message() {
    let broker = Broker::start();
    let payload = tempfile::tempfile().unwrap();
    payload.set_len(8 << 20).unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_sluice"))
        .env_clear()
        .env("XDG_CONFIG_HOME", broker.folder())
        .args(["ctl", "--url", &format!("http://{}", broker.http_address()), "publish", "t"])
        .stdin(payload)
        .output()
        .unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains(BODY_LIMIT), "{error}");
}

#[test]
fn an_oversized_packet_is_refused_with_the_limit() {
    let broker = Broker::start();
    let text = |limit: u32| format!("packet exceeds the Maximum Packet Size of {limit} bytes");
    let mut client = Client::connect(&broker, &Connect::v5("c"));
    let packet = wire::publish(Level::V5, QOS_1, "t", 1, &[], vec![0; HUGE]);
    client.send(&packet[..100]);
    let Packet::Disconnect { code: 0x95, properties } = client.recv() else { panic!("no 0x95") };
    assert_eq!(properties.bytes(REASON_STRING), Some(text(10 << 20).as_bytes()));

    let mut client = Client::open(&broker, Level::V5);
    // The start of a CONNECT of 1 MiB.
    client.send_hex("10 80 80 40 0004 4d515454 05 02 0000 00");
    let Packet::Connack { code: 0x95, properties, .. } = client.recv() else { panic!("no 0x95") };
    assert_eq!(properties.bytes(REASON_STRING), Some(text(128 << 10).as_bytes()));
}
