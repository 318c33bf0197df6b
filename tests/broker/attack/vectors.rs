//! The kinds of attacks. Each function opens connections, sends invalid data or wrong credentials,
//! and returns a description of the access that it gained, if any.

use std::assert_matches;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustls::ClientConnection;
use rustls::pki_types::ServerName;
use serde_json::json;
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{
    ClientStream, Connect, Level, Packet, Random, Transport, parse, prop, server_certificate,
    tls_config, wire,
};

use super::forged;
use super::{PRIVATE_TOPIC, Target};
use crate::listeners::TRANSPORTS;

/// The access that an attack gained.
type Breach = Option<String>;

type Attack = fn(&Target, &mut Random) -> Breach;

pub(super) const ALL: [(&str, Attack); 10] = [
    ("tls", tls),
    ("upgrade", upgrade),
    ("frames", frames),
    ("connect", connect),
    ("auth", auth),
    ("tokens", tokens),
    ("packets", packets),
    ("expressions", expressions),
    ("http", http),
    ("slowloris", slowloris),
];

fn set_short_timeouts(stream: &TcpStream) {
    stream.set_read_timeout(Some(Duration::from_millis(40))).unwrap();
    stream.set_write_timeout(Some(Duration::from_millis(200))).unwrap();
}

/// Reads until the connection closes or times out.
fn read_response(mut stream: impl Read) -> Vec<u8> {
    let mut response = Vec::new();
    let mut chunk = [0; 4096];
    while let Ok(count @ 1..) = stream.read(&mut chunk) {
        response.extend_from_slice(&chunk[..count]);
        if response.len() > 64 * 1024 {
            break;
        }
    }
    response
}

/// Changes, inserts, removes or repeats some bytes.
fn mutated(random: &mut Random, bytes: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    for _ in 0..=random.below(4) {
        let index = random.below(bytes.len().max(1));
        match random.below(6) {
            0 => bytes.truncate(index.max(1)),
            1 => bytes.insert(index, random.next_u64() as u8),
            2 if index < bytes.len() => bytes[index] = 0xFF,
            3 if index < bytes.len() => drop(bytes.remove(index)),
            4 => bytes.extend_from_within(index..),
            _ if index < bytes.len() => bytes[index] ^= 1 << random.below(8),
            _ => {}
        }
        bytes.truncate(64 * 1024);
    }
    bytes
}

fn random_bytes(random: &mut Random, max: usize) -> Vec<u8> {
    (0..random.below(max)).map(|_| random.next_u64() as u8).collect()
}

/// Reports a breach if the response starts with a successful CONNACK.
fn check_rejected(response: &[u8], client: &str) -> Breach {
    let is_accepted = response.len() >= 4 && response[0] == 0x20 && response[3] == 0;
    is_accepted.then(|| format!("{client} was accepted"))
}

/// A new connection over a random transport.
fn connection(target: &Target, random: &mut Random) -> ClientStream {
    let transport = *random.pick(&TRANSPORTS);
    let stream = ClientStream::over(target.listeners.socket(transport), transport);
    set_short_timeouts(stream.socket());
    stream
}

fn tls(target: &Target, random: &mut Random) -> Breach {
    let name = ServerName::try_from("localhost").unwrap();
    let mut client = ClientConnection::new(tls_config(&server_certificate().cert), name).unwrap();
    let mut client_hello = Vec::new();
    client.write_tls(&mut client_hello).unwrap();
    let transport = *random.pick(&[Transport::Tls, Transport::Wss]);
    let mut socket = target.listeners.socket(transport);
    set_short_timeouts(&socket);
    let request = match random.below(6) {
        0 => random_bytes(random, 3000),
        1 => [&b"\x16\x03\x01\xFF\xFF"[..], &random_bytes(random, 3000)].concat(),
        2 => [&client_hello[..], &random_bytes(random, 3000)].concat(),
        // Alerts and application data before the handshake is complete.
        3 => [&client_hello[..], b"\x15\x03\x03\0\x02\x01\0", b"\x17\x03\x03\0\x04abcd"].concat(),
        4 => b"\x14\x03\x03\0\x01\x01".repeat(50),
        _ => mutated(random, &client_hello),
    };
    let _result = socket.write_all(&request);
    if random.below(3) > 0 {
        read_response(&socket);
    }
    if random.below(8) == 0 {
        // A self-signed client certificate.
        let config = forged::client(server_certificate().cert.as_str());
        let stream = target.listeners.socket(Transport::Tls);
        set_short_timeouts(&stream);
        if let Ok(mut encrypted) = sluice_harness::support::encrypt(stream, config) {
            let _result = encrypted.write_all(&Connect::v5("localhost").bytes());
            return check_rejected(&read_response(encrypted), "a forged certificate");
        }
    }
    None
}

fn upgrade(target: &Target, random: &mut Random) -> Breach {
    let valid = "GET /mqtt HTTP/1.1\r\nHost: h\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
                Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\
                Sec-WebSocket-Protocol: mqtt\r\n\r\n";
    let request = match random.below(5) {
        0 => random_bytes(random, 2000),
        1 => format!("GET /{} HTTP/1.1\r\n", "a".repeat(20_000)).into_bytes(),
        2 => ["GET /mqtt HTTP/1.1\r\n", &"X: y\r\n".repeat(3000), "\r\n"].concat().into_bytes(),
        3 => valid.replace("mqtt\r\n\r\n", "chat\r\n\r\n").into_bytes(),
        _ => mutated(random, valid.as_bytes()),
    };
    let mut socket = target.listeners.socket(Transport::Ws);
    set_short_timeouts(&socket);
    let _result = socket.write_all(&request);
    read_response(socket);
    None
}

/// After a valid upgrade: invalid frames, and a CONNECT with a wrong password.
fn frames(target: &Target, random: &mut Random) -> Breach {
    let mut socket = target.listeners.socket(Transport::Ws);
    set_short_timeouts(&socket);
    let _result = socket.write_all(
        b"GET /mqtt HTTP/1.1\r\nHost: h\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
          Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\
          Sec-WebSocket-Protocol: mqtt\r\n\r\n",
    );
    let mut upgrade = [0; 512];
    let _length = socket.read(&mut upgrade);
    let connect = Connect::v5("f").user("regular").password("wrong").bytes();
    let mut frame = vec![0x82, 0x80 | connect.len() as u8, 0, 0, 0, 0];
    frame.extend(&connect);
    let request = match random.below(7) {
        0 => [&[0x82, 0xFF][..], &[0xFF; 8], &random_bytes(random, 100)].concat(),
        1 => [&[0x81, 0x85, 0, 0, 0, 0][..], b"hello"].concat(),
        2 => [&[0x02, 0x80, 0, 0, 0, 0][..], &[0x82, 0x80, 0, 0, 0, 0]].concat(),
        3 => [&[0x89, 0xFE, 0, 200, 0, 0, 0, 0][..], &[7; 200]].concat(),
        4 => [0x89, 0x80, 0, 0, 0, 0].repeat(500),
        5 => [&[0x00, 0x80, 0, 0, 0, 0].repeat(500)[..], &frame].concat(),
        _ => mutated(random, &frame),
    };
    let _result = socket.write_all(&request);
    let response = read_response(socket);
    check_rejected(response.get(2..).unwrap_or_default(), "a client with a wrong password")
}

/// Malformed and oversized CONNECTs, and valid ones with wrong credentials.
fn connect(target: &Target, random: &mut Random) -> Breach {
    let level = *random.pick(&[Level::V311, Level::V5]);
    let connect = Connect::new(level, format!("c{}", random.below(50)));
    let connect = match random.below(4) {
        0 => connect,
        1 => connect.user("regular").password("wrong"),
        2 => connect.user("' OR 1=1 --").password("x".repeat(5000)),
        _ => connect.user("regular"),
    };
    let valid = connect.bytes();
    let request = match random.below(4) {
        0 => valid,
        1 => [&[0x10, 0xFF, 0xFF, 0xFF, 0x7F][..], &valid].concat(),
        2 => [&valid[..], &valid].concat(),
        _ => mutated(random, &valid),
    };
    let mut connection = connection(target, random);
    let _result = connection.write_all(&request);
    check_rejected(&read_response(connection), "a client without valid credentials")
}

/// SCRAM exchanges without the password.
fn auth(target: &Target, random: &mut Random) -> Breach {
    let method = *random.pick(&["SCRAM-SHA-256", "SCRAM-SHA-512", "scram-sha-256", "", "PLAIN"]);
    let first =
        *random.pick(&["n,,n=scram,r=abc", "n,,n=unknown,r=abc", "p=tls,,n=scram,r=", "", "n,"]);
    let data = mutated(random, format!("{first} ").as_bytes());
    let connect =
        Connect::v5("a").with(prop::text(0x15, method)).with(prop::text(0x16, &data)).bytes();
    let step = |code: u8, data: &[u8]| {
        let properties = [prop::text(0x15, method), prop::text(0x16, data)].concat();
        wire::frame(0xF0, &[&[code][..], &wire::block(Level::V5, &properties)].concat())
    };
    let proof = format!("c=biws,r=abc{},p=AAAA", random.next_u64());
    let last = match random.below(4) {
        0 => step(0x18, proof.as_bytes()),
        1 => step(0x19, b""),
        2 => step(0x00, proof.as_bytes()),
        _ => mutated(random, &step(0x18, proof.as_bytes())),
    };
    let mut connection = connection(target, random);
    let _result = connection.write_all(&connect);
    let mut challenge = [0; 2048];
    let challenge_len = connection.read(&mut challenge).unwrap_or(0);
    let _result = connection.write_all(&last);
    let response = [&challenge[..challenge_len], &read_response(connection)].concat();
    let mut rest = response.as_slice();
    while let Ok(Some((Packet::Auth { .. }, length))) = parse(Level::V5, rest) {
        rest = &rest[length..];
    }
    check_rejected(rest, "SCRAM without a password")
}

fn tokens(target: &Target, random: &mut Random) -> Breach {
    let token = forged::token(random);
    let mut connection = connection(target, random);
    let _result = connection.write_all(&Connect::v5("t").user("any").password(&token).bytes());
    check_rejected(&read_response(connection), "a forged token")
}

/// An authenticated client sends invalid packets, and uses topics that it has no permission for.
fn packets(target: &Target, random: &mut Random) -> Breach {
    let level = *random.pick(&[Level::V311, Level::V5]);
    let mut connection = connection(target, random);
    let connect = Connect::new(level, "guest").user("guest").password("guest").bytes();
    let publish = wire::publish(level, QOS_1, PRIVATE_TOPIC, 7, &[], "m");
    let allowed_publish = wire::publish(level, QOS_1, "guest/t", 8, &[], "m");
    let subscribe = wire::subscribe(level, 9, &[], &[(b"#", 1), (PRIVATE_TOPIC.as_bytes(), 1)]);
    let shared = wire::subscribe(level, 10, &[], &[(b"$share/g/regular/#", 1)]);
    let packet =
        random.pick(&[publish, allowed_publish, subscribe, shared, wire::ack(4, 77)]).clone();
    let request = match random.below(3) {
        0 => packet,
        1 => mutated(random, &packet),
        _ => random_bytes(random, 500),
    };
    let _result = connection.write_all(&[connect, request].concat());
    let response = read_response(connection);
    let topic = PRIVATE_TOPIC.as_bytes();
    let is_leaked = response.windows(topic.len()).any(|window| window == topic);
    is_leaked.then(|| "a guest received a message on a private topic".to_owned())
}

/// [`Target::start`] blocks clients by regular expressions. This attack sends user names on which a
/// backtracking matcher would stall. As the administrator, it also saves expensive regular
/// expressions in a credential.
fn expressions(target: &Target, random: &mut Random) -> Breach {
    let name = random.pick(&["a", "x", "ab"]).repeat(1 + random.below(2000));
    let mut client = connection(target, random);
    let connect = Connect::v5("e").user(format!("{name}!")).password("p").bytes();
    let _result = client.write_all(&connect);
    let breach = check_rejected(&read_response(client), "an unknown user");
    let patterns = ["(a+)+$", "(((((a*)*)*)*)*)b", "(a{1000}){1000}", "\\p{L}{1,500}{1,50}", "((("];
    let rules = json!({ "pubAuthRulePatterns": [*random.pick(&patterns)] });
    let value = json!({ "userName": "expression", "authRules": rules });
    let body = json!({ "name": "expression", "credentialsValue": value });
    let response = target.operator.post("/api/mqtt/client/credentials", &body);
    assert_matches!(response.status, 200 | 400, "{}", response.text);
    if let Some(id) = response.body["id"].as_str() {
        target.operator.delete(&format!("/api/mqtt/client/credentials/{id}")).ok();
    }
    breach
}

/// Requests to the REST API without a valid login.
fn http(target: &Target, random: &mut Random) -> Breach {
    let mut socket =
        TcpStream::connect((Ipv4Addr::LOCALHOST, target.listeners.broker.http_address().port()))
            .ok()?;
    set_short_timeouts(&socket);
    let path = *random.pick(&["/api/admin", "/api/client-session", "/api/mqtt/client/credentials"]);
    let http_request = |method: &str, token: &str, body: &str| {
        let length = body.len();
        format!(
            "{method} {path} HTTP/1.1\r\nHost: h\r\nAuthorization: Bearer {token}\r\n\
             Content-Type: application/json\r\nContent-Length: {length}\r\n\
             Connection: close\r\n\r\n{body}"
        )
    };
    let well_formed = http_request("GET", &forged::token(random), "");
    let request = match random.below(6) {
        0 => random_bytes(random, 2000),
        1 => well_formed.clone().into_bytes(),
        2 => http_request("POST", "x", &"[".repeat(10_000)).into_bytes(),
        3 => format!("GET {path} HTTP/1.1\r\n{}", "A: b\r\n".repeat(2000)).into_bytes(),
        4 => "POST /api/auth/login HTTP/1.1\r\nHost: h\r\nContent-Type: application/json\r\n\
              Content-Length: 42\r\nConnection: close\r\n\r\n\
              {\"username\":\"nobody\",\"password\":\"guessed\"}"
            .into(),
        _ => mutated(random, well_formed.as_bytes()),
    };
    let _result = socket.write_all(&request);
    let response = read_response(socket);
    let is_accepted = response.starts_with(b"HTTP/1.1 200")
        && request.windows(5).any(|window| window == b"/api/");
    is_accepted.then(|| format!("the REST API accepted {}", String::from_utf8_lossy(&request)))
}

/// Connections that send an incomplete request, and then one byte at a time.
fn slowloris(target: &Target, random: &mut Random) -> Breach {
    let connect = Connect::v5("slow").bytes();
    let mut sockets: Vec<TcpStream> = (0..20)
        .map(|_| {
            let mut socket = target.listeners.socket(*random.pick(&TRANSPORTS));
            let request = &connect[..random.below(connect.len())];
            let _result = socket.write_all(request);
            socket
        })
        .collect();
    let http = target.listeners.broker.http_address();
    sockets.extend((0..4).filter_map(|_| TcpStream::connect(http).ok()));
    for _ in 0..10 {
        for socket in &mut sockets {
            let _result = socket.write_all(&[*random.pick(b"GET \x16\x10\0")]);
        }
        if target.stopped.load(Ordering::Relaxed) {
            break;
        }
        std::thread::sleep(Duration::from_millis(30));
    }
    None
}
