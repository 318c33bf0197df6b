//! MQTT over WebSocket at the level of frames: splitting, protocol errors, and memory.
//! (`tests/run transports` runs other tests over WebSocket.)

use std::assert_matches;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use sluice_harness::support::wire::QOS_0;
use sluice_harness::support::{Broker, Connect, Level, Packet, Start, free_port, parse, wire};

const TIMEOUT: Duration = Duration::from_secs(15);

/// Starts a broker with a WebSocket listener, and returns the broker and the listener's port.
fn broker(settings: &[(&str, &str)]) -> (Broker, u16) {
    let port = free_port();
    let start = Start::new()
        .env("LISTENER_WS_ENABLED", true)
        .env("LISTENER_WS_BIND_ADDRESS", "127.0.0.1")
        .env("LISTENER_WS_BIND_PORT", port);
    let start = settings.iter().fold(start, |start, (name, value)| start.env(name, value));
    (start.start(), port)
}

fn socket(port: u16) -> TcpStream {
    let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.set_write_timeout(Some(TIMEOUT)).unwrap();
    stream.set_nodelay(true).unwrap();
    stream
}

fn request(path: &str, lines: &[&str]) -> String {
    let fixed_headers = "Host: h\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
                  Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13";
    format!("GET {path} HTTP/1.1\r\n{fixed_headers}\r\n{}\r\n\r\n", lines.join("\r\n"))
}

/// Reads the status line and the headers of an HTTP response, and no bytes beyond them.
fn head(stream: &mut TcpStream) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).expect("an HTTP response");
        head.extend(byte);
    }
    String::from_utf8(head).unwrap()
}

fn upgraded(port: u16) -> TcpStream {
    let mut stream = socket(port);
    let offer = "Sec-WebSocket-Protocol: mqtt";
    stream.write_all(request("/mqtt", &[offer]).as_bytes()).unwrap();
    let head = head(&mut stream);
    assert!(head.starts_with("HTTP/1.1 101 "), "{head}");
    stream
}

/// Builds a client frame with a masking key of 0. `first` is its first byte (FIN, RSV and opcode).
fn frame(first: u8, payload: &[u8]) -> Vec<u8> {
    let mut bytes = vec![first];
    match payload.len() {
        short @ 0..126 => bytes.push(0x80 | short as u8),
        long => {
            bytes.push(0x80 | 126);
            bytes.extend((long as u16).to_be_bytes());
        }
    }
    [&bytes[..], &[0; 4], payload].concat()
}

/// Reads a frame, and returns its first byte and its payload.
fn read_frame(stream: &mut TcpStream) -> (u8, Vec<u8>) {
    let mut bytes = [0; 2];
    stream.read_exact(&mut bytes).expect("a frame");
    let length = match bytes[1] {
        126 => {
            let mut long = [0; 2];
            stream.read_exact(&mut long).unwrap();
            u16::from_be_bytes(long) as usize
        }
        short => usize::from(short),
    };
    let mut payload = vec![0; length];
    stream.read_exact(&mut payload).unwrap();
    (bytes[0], payload)
}

/// Reads binary frames until they contain `count` packets.
fn packets(stream: &mut TcpStream, count: usize) -> Vec<Packet> {
    let (mut bytes, mut packets) = (Vec::new(), Vec::new());
    while packets.len() < count {
        match parse(Level::V5, &bytes).unwrap() {
            Some((packet, length)) => {
                bytes.drain(..length);
                packets.push(packet);
            }
            None => {
                let (first, payload) = read_frame(stream);
                assert_eq!(first, 0x82, "a whole binary message");
                bytes.extend(payload);
            }
        }
    }
    packets
}

/// Expects a close frame with this code, followed by the end of the stream.
fn assert_closed(stream: &mut TcpStream, code: u16) {
    let (first, payload) = read_frame(stream);
    let reason = if code == 1009 { "frame exceeds the limit of 10485760 bytes" } else { "" };
    assert_eq!((first, payload), (0x88, [&code.to_be_bytes(), reason.as_bytes()].concat()));
    let mut rest = Vec::new();
    // The connection can be reset, because the broker did not read the last bytes.
    let _end = stream.read_to_end(&mut rest);
    assert_eq!(rest, b"");
}

fn connect(client_id: &str) -> Vec<u8> {
    Connect::v5(client_id).keep_alive(0).bytes()
}

/// WSS-2, MQTT-6.0.0-3, -4: the path and the offered subprotocols decide whether the upgrade is
/// accepted. Compression is never used.
#[test]
fn the_websocket_path_and_subprotocol_are_checked() {
    let (_broker, port) = broker(&[]);
    let request_upgrade = |path: &str, lines: &[&str]| {
        let mut stream = socket(port);
        stream.write_all(request(path, lines).as_bytes()).unwrap();
        head(&mut stream)
    };
    let accepted = [
        (&["Sec-WebSocket-Protocol: mqtt"][..], "mqtt"),
        (&["Sec-WebSocket-Protocol: foo, mqtt"], "mqtt"),
        (&["Sec-WebSocket-Protocol: mqttv3.1"], "mqttv3.1"),
        (&["Sec-WebSocket-Protocol: mqttv3.1, mqtt"], "mqtt"),
        (&["Sec-WebSocket-Protocol: foo", "Sec-WebSocket-Protocol: mqtt"], "mqtt"),
    ];
    for (lines, protocol) in accepted {
        let head = request_upgrade("/mqtt", lines);
        assert!(head.starts_with("HTTP/1.1 101 "), "{lines:?}: {head}");
        assert!(head.contains(&format!("\r\nSec-WebSocket-Protocol: {protocol}\r\n")), "{head}");
        assert!(!head.contains("Extensions"), "{head}");
    }
    let deflate = "Sec-WebSocket-Extensions: permessage-deflate";
    let with_compression = request_upgrade("/mqtt", &["Sec-WebSocket-Protocol: mqtt", deflate]);
    assert!(
        with_compression.starts_with("HTTP/1.1 101 ") && !with_compression.contains("xtensions")
    );
    for lines in [&[][..], &["Sec-WebSocket-Protocol: foo"]] {
        assert!(request_upgrade("/mqtt", lines).starts_with("HTTP/1.1 400 "), "{lines:?}");
    }
    for path in ["/", "/mqttt", "/ws"] {
        let head = request_upgrade(path, &["Sec-WebSocket-Protocol: mqtt"]);
        assert!(head.starts_with("HTTP/1.1 404 "), "{path}: {head}");
    }
}

/// MQTT-6.0.0-2: a packet can span several frames, and a frame can contain several packets.
#[test]
fn packets_can_span_and_share_websocket_frames() {
    let (_broker, port) = broker(&[]);
    let mut stream = upgraded(port);
    let bytes = wire::concat(&[
        &connect("split"),
        &wire::subscribe(Level::V5, 1, &[], &[(b"t", 0)]),
        &wire::publish(Level::V5, QOS_0, "t", 0, &[], vec![b'm'; 300]),
        &wire::PINGREQ,
    ]);
    let (first, rest) = bytes.split_at(bytes.len() / 2);
    for byte in first {
        stream.write_all(&frame(0x82, &[*byte])).unwrap();
    }
    // One message in three frames, one of them empty, with a ping between them.
    stream.write_all(&frame(0x02, &rest[..7])).unwrap();
    stream.write_all(&frame(0x89, b"!")).unwrap();
    stream.write_all(&frame(0x00, b"")).unwrap();
    stream.write_all(&frame(0x80, &rest[7..])).unwrap();
    let (mut received, mut kinds, mut ponged) = (Vec::new(), Vec::new(), false);
    while kinds.len() < 4 || !ponged {
        match read_frame(&mut stream) {
            (0x82, payload) => received.extend(payload),
            (0x8A, payload) => ponged = payload == b"!",
            other => panic!("{other:?}"),
        }
        while let Some((_, length)) = parse(Level::V5, &received).unwrap() {
            kinds.push(received[0] >> 4);
            received.drain(..length);
        }
    }
    // The message passes through the publish log, so PINGRESP can arrive first.
    kinds.sort_unstable();
    assert_eq!(kinds, [2, 3, 9, 13], "CONNACK, PUBLISH, SUBACK, PINGRESP");
}

/// WSS-2, WSS-4: a text message, or a frame that is unmasked, compressed or too large, ends the
/// connection with the right close code, before and after CONNECT.
#[test]
fn websocket_violations_end_with_a_close_code() {
    let (broker, port) = broker(&[]);
    let cases: [(&str, Vec<u8>, u16); 4] = [
        ("text", frame(0x81, b"hello"), 1003),
        ("no mask", vec![0x82, 1, 0x10], 1002),
        ("a compressed frame", frame(0xC2, b"x"), 1002),
        ("64 MB", vec![0x82, 0xFF, 0, 0, 0, 0, 4, 0, 0, 0], 1009),
    ];
    let before = broker.rss_kib();
    for (description, bytes, code) in &cases {
        let mut early = upgraded(port);
        early.write_all(bytes).unwrap();
        assert_closed(&mut early, *code);
        let mut late = upgraded(port);
        late.write_all(&frame(0x82, &connect("late"))).unwrap();
        assert_matches!(packets(&mut late, 1)[0], Packet::Connack { code: 0, .. }, "{description}");
        late.write_all(bytes).unwrap();
        assert_closed(&mut late, *code);
    }
    assert!(broker.rss_kib() < before + 8 * 1024, "no memory is reserved for a frame of 64 MB");
}

/// When the broker stops, it sends DISCONNECT and a close frame. It also answers a close frame from
/// the client.
#[test]
fn both_sides_can_close_the_websocket() {
    let (mut broker, port) = broker(&[]);
    let mut leaving = upgraded(port);
    leaving.write_all(&frame(0x82, &connect("leaving"))).unwrap();
    packets(&mut leaving, 1);
    leaving.write_all(&frame(0x88, &[0x03, 0xE9])).unwrap();
    assert_closed(&mut leaving, 1001);
    let mut staying = upgraded(port);
    staying.write_all(&frame(0x82, &connect("staying"))).unwrap();
    packets(&mut staying, 1);
    broker.stop();
    let last = packets(&mut staying, 1);
    assert_matches!(last[0], Packet::Disconnect { code: 0x8B, .. }, "{last:?}");
    assert_closed(&mut staying, 1000);
}

/// WSS-3: an incomplete packet and WebSocket pings do not extend keep alive, and the connection is
/// closed in time.
#[test]
fn an_incomplete_packet_does_not_extend_keep_alive() {
    let (broker, port) = broker(&[]);
    let mut stream = upgraded(port);
    stream.write_all(&frame(0x82, &Connect::v5("incomplete").keep_alive(1).bytes())).unwrap();
    packets(&mut stream, 1);
    stream.write_all(&frame(0x82, &[0x30, 0x80, 0x20, 0, 1, b't'])).unwrap();
    // WebSocket pings are not MQTT packets (KAL-2).
    stream.write_all(&frame(0x89, b"")).unwrap();
    assert_eq!(read_frame(&mut stream), (0x8A, Vec::new()));
    let last = packets(&mut stream, 1);
    assert_matches!(last[0], Packet::Disconnect { code: 0x8D, .. }, "{last:?}");
    assert_closed(&mut stream, 1000);
    broker.await_metric("connectedSessions", 0.0);
    broker.eventually("the connection is closed", |broker| {
        broker.scrape().contains("listenerOpenConnections{listener=\"ws\"} 0")
    });
}

/// The WebSocket listener has its own packet size limit, and announces it.
#[test]
fn the_websocket_listener_has_its_own_packet_limit() {
    let (_broker, port) = broker(&[("WS_NETTY_MAX_PAYLOAD_SIZE", "300")]);
    let mut stream = upgraded(port);
    stream.write_all(&frame(0x82, &connect("limited"))).unwrap();
    let connack = packets(&mut stream, 1).remove(0);
    let Packet::Connack { properties, .. } = connack else { panic!("{connack:?}") };
    assert_eq!(properties.number(0x27), Some(300));
    let large = wire::publish(Level::V5, QOS_0, "t", 0, &[], vec![b'm'; 300]);
    stream.write_all(&frame(0x82, &large)).unwrap();
    let last = packets(&mut stream, 1);
    assert_matches!(last[0], Packet::Disconnect { code: 0x95, .. }, "{last:?}");
}

/// A web page cannot read the status of a refusal, so the log must have it.
#[test]
fn the_cookies_of_a_browser_fit_and_the_log_names_larger_headers() {
    let (broker, port) = broker(&[]);
    let upgrade = |cookies: usize| {
        let mut stream = socket(port);
        let cookie = format!("Cookie: {}", format!("part={}; ", "x".repeat(4089)).repeat(cookies));
        let request = request("/mqtt", &["Sec-WebSocket-Protocol: mqtt", &cookie]);
        // Unread bytes would reset the connection.
        stream.write_all(&request.as_bytes()[..request.len().min(64 << 10)]).unwrap();
        head(&mut stream)
    };
    assert!(upgrade(15).starts_with("HTTP/1.1 101 "));
    assert!(upgrade(16).starts_with("HTTP/1.1 431 "));
    broker.eventually("the log names the cause", |it| it.log().contains("Fields Too Large"));
}
