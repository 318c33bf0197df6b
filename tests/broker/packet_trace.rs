//! ADM-26: the packet trace of one client (docs/troubleshooting.md).

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::process::Command;

use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator, PASSWORD};
use sluice_harness::packet_trace::{Trace, assert_lines, line};
use sluice_harness::programs::{chromium, packages_folder, script, text};
use sluice_harness::support::wire::{DUP, QOS_0, QOS_1, RETAIN};
use sluice_harness::support::{AckKind, Broker, Client, Connect, Level, Will, hex, prop, wire};

use crate::authentication::{METHOD, auth, challenge, refused, scram_final};
use crate::ctl_command::Ctl;

fn start() -> (Broker, Operator) {
    let start = operator::setup_basic().env("SECURITY_ALLOW_ANONYMOUS", true);
    let start = start.env("SECURITY_MQTT_SCRAM_ENABLED", true);
    let broker = start.allow_log("anonymous").allow_log("client rejected").start();
    let operator = Operator::login(&broker);
    operator.credential("pump", &json!({ "userName": "pump", "password": "s3cret" }));
    (broker, operator)
}

fn key(operator: &Operator, name: &str, mut body: Value) -> Operator {
    (body["name"], body["expirationTime"]) = (name.into(), Value::Null);
    let key = operator.post("/api/api-keys", &body).ok();
    Operator { address: operator.address, token: Some(key["key"].as_str().unwrap().to_owned()) }
}

fn viewer(operator: &Operator) -> Operator {
    key(operator, "viewer", json!({ "role": "VIEWER" }))
}

fn login(level: Level) -> Connect {
    Connect::new(level, "pump").user("pump").password("s3cret")
}

fn digits(bytes: &[u8]) -> String {
    Vec::from_iter(bytes.iter().map(|byte| format!("{byte:02x}"))).join(" ")
}

#[test]
fn every_packet_of_every_version_appears_in_order() {
    let (broker, operator) = start();
    let mut trace = Trace::start(&operator, "pump");
    for (level, version) in Level::ALL.into_iter().zip(["3.1", "3.1.1", "5.0"]) {
        Client::connect(&broker, &Connect::new(level, "other")).disconnect();
        let mut pump = Client::connect(&broker, &login(level).keep_alive(60));
        pump.subscribe("in", 2);
        pump.publish("out", "a", 1);
        pump.publish("out", "b", 2);
        for qos in [1, 2] {
            Client::connect(&broker, &Connect::v5("other")).publish("in", "c", qos);
            pump.recv_and_ack();
            pump.ping();
        }
        pump.unsubscribe(&[b"in"]);
        pump.disconnect();
        let connect = format!(
            "> CONNECT version={version} cleanStart=true keepAlive=60 clientId=pump userName=pump \
             password=null"
        );
        let expected = [
            "OPENED",
            &connect,
            if level.is_v5() {
                "< CONNACK reason=0x00 success"
            } else {
                "< CONNACK reason=0x00 acc"
            },
            "> SUBSCRIBE packetId=1 filter=in qos=2",
            "< SUBACK packetId=1 reason=0x02 granted QoS 2",
            "> PUBLISH topic=out qos=1 packetId=2 payloadSize=1 payload=YQ==",
            "< PUBACK packetId=2",
            "> PUBLISH topic=out qos=2 packetId=3 payloadSize=1 payload=Yg==",
            "< PUBREC packetId=3",
            "> PUBREL packetId=3",
            "< PUBCOMP packetId=3",
            "< PUBLISH topic=in qos=1",
            "> PUBACK",
            "> PINGREQ",
            "< PINGRESP",
            "< PUBLISH topic=in qos=2",
            "> PUBREC",
            "< PUBREL",
            "> PUBCOMP",
            "> PINGREQ",
            "< PINGRESP",
            "> UNSUBSCRIBE packetId=4 filter=in",
            "< UNSUBACK packetId=4",
            "> DISCONNECT",
            "closed: client sent DISCONNECT",
        ];
        assert_lines(&trace.until_closed(), &expected);
    }
}

#[test]
fn a_trace_joins_a_connected_client_between_two_packets() {
    let (broker, operator) = start();
    let mut pump = Client::connect(&broker, &Connect::v5("pump"));
    pump.subscribe("t", 0);
    let large = wire::publish(Level::V5, QOS_0, "t", 0, &[], vec![b'x'; 200_000]);
    pump.send(&large[..70_000]);
    let mut trace = Trace::start(&operator, "pump");
    pump.send(&large[70_000..]);
    pump.expect_publish();
    let subscribe = |id| wire::subscribe(Level::V5, id, &[], &[(b"a/#/b", 0x2D)]);
    pump.send(&[subscribe(7), subscribe(8)].concat());
    pump.recv();
    pump.recv();
    operator.delete("/api/client-session/disconnect?clientId=pump").ok();
    let filter = "filter=a/#/b qos=1 noLocal=true retainAsPublished=true retainHandling=2";
    let lines = trace.until_closed();
    assert_lines(
        &lines,
        &[
            "OPENED",
            "> PUBLISH topic=t qos=0 payloadSize=200000 payload=eHh4",
            "< PUBLISH topic=t qos=0 payloadSize=200000 payload=eHh4",
            &format!("> SUBSCRIBE packetId=7 {filter}"),
            &format!("> SUBSCRIBE packetId=8 {filter}"),
            "< SUBACK packetId=7 reason=0x8F topic filter invalid",
            "< SUBACK packetId=8",
            "< DISCONNECT reason=0x98 administrative action",
            "closed: administrative action",
        ],
    );
    assert!(lines.iter().all(|line| line.len() < 6000));
}

#[test]
fn refusals_and_invalid_packets_show_their_reasons() {
    let (broker, operator) = start();
    let mut trace = Trace::start(&operator, "pump");
    refused(&broker, &Connect::v5("pump").user("pump").password("wrong"), 0x86);
    let answer = "< CONNACK reason=0x86 bad user name or password";
    assert_lines(&trace.until_closed(), &["OPENED", "> CONNECT", answer, "closed: "]);

    for (bytes, packet, rule) in [
        ("36 05 00 01 74 00 01", "PUBLISH", "PUBLISH with QoS 3 (MQTT-3.3.1-4)"),
        ("30 05 00 01 23 00 6d", "PUBLISH", "topic name contains a wildcard (MQTT-3.3.2-2)"),
        ("c0 ff ff ff ff", "PINGREQ", "Remaining Length has more than four bytes (MQTT-1.5.5-1)"),
        ("00 00", "RESERVED", "packet type 0 is reserved (MQTT 5 section 2.1.2)"),
    ] {
        let mut pump = Client::connect(&broker, &Connect::v5("pump"));
        pump.send_hex(bytes);
        let invalid = format!("> {packet} error={rule} bytes={bytes}");
        let last =
            [&invalid, "< DISCONNECT reason=0x81 malformed packet", &format!("closed: {rule}")];
        assert_lines(&trace.until_closed()[3..], &last);
    }

    Client::connect(&broker, &Connect::v5("pump")).send_hex("30 09 00 01 74");
    let cut = "> PUBLISH error=the connection ended before this packet was complete bytes=30 09 00";
    assert_lines(&trace.until_closed()[3..], &[cut, "closed: connection closed without"]);

    // The firmware has changed its protocol level to 5, but sends no properties.
    let start = "10 1e 00 04 4d 51 54 54 05 c2 00 3c 00 04 70 75 6d 70";
    let mut pump = Client::open(&broker, Level::V5);
    pump.send(&[hex(start), wire::text("pump"), wire::text("s3cret")].concat());
    let lines = trace.until_closed();
    assert_lines(&lines, &["OPENED", "> CONNECT error=", "< CONNACK reason=0x81", "closed: "]);
    assert!(lines[1].ends_with(start), "{lines:?}");
}

#[test]
fn logins_show_no_secrets() {
    let (broker, operator) = start();
    let value = json!({ "userName": "scram", "password": "pencil", "algorithm": "SHA-256" });
    let body = json!({ "name": "scram", "credentialsType": "SCRAM", "credentialsValue": value });
    operator.post("/api/mqtt/client/credentials", &body).ok();
    let mut trace = Trace::start(&operator, "pump");
    let first = "n=scram,r=nonce";
    let connect = Connect::v5("pump").with(prop::text(0x15, METHOD));
    let connect = connect.with(prop::text(0x16, format!("n,,{first}")));
    let mut pump = Client::open(&broker, Level::V5);
    pump.send(&connect.with(prop::user("token", "s3cret")).bytes());
    let proof = scram_final(first, &challenge(&mut pump), "pencil").0;
    pump.send(&auth(0x18, METHOD, &proof));
    pump.recv();
    pump.disconnect();
    let lines = trace.until_closed();
    let packets =
        ["> CONNECT", "< AUTH reason=0x18", "> AUTH reason=0x18", "< CONNACK reason=0x00"];
    assert_lines(&lines[1..5], &packets);
    assert!(lines[1..5].iter().all(|line| line.contains("authenticationData=null")), "{lines:?}");
    assert!(lines[1].contains("userProperty=token: (hidden) "), "{lines:?}");

    refused(&broker, &Connect::v5("pump").user("eyJhbGci.e30.c2ln").password("p"), 0x86);
    assert!(trace.until_closed()[1].ends_with("userName=null password=null"));
}

/// Changes each byte in front of a secret, in each place where a packet can have one.
#[test]
fn no_mistake_in_a_packet_reveals_a_secret() {
    const SECRET: &str = "ZZZZZZZZ";
    let (broker, operator) = start();
    let mut trace = Trace::start(&operator, "pump");
    let with_password = |level| Connect::new(level, "pump").user("nobody").password(SECRET);
    let with_data = Connect::v5("pump").with(prop::text(0x15, "m")).with(prop::text(0x16, SECRET));
    let anonymous = Connect::v5("pump").bytes();
    let unfinished = [anonymous.clone(), hex("30 7f 00 01 74 00")].concat();
    let mut cases = Level::ALL.map(|level| (Vec::new(), with_password(level).bytes())).to_vec();
    cases.push((Vec::new(), with_data.with(prop::user("k", SECRET)).bytes()));
    cases.push((anonymous.clone(), auth(0x19, "m", SECRET)));
    cases.push((anonymous, with_password(Level::V311).bytes()));
    cases.push((unfinished, with_password(Level::V311).bytes()));
    let mut shown = 0;
    for (index, (before, packet)) in cases.iter().enumerate() {
        // In the last case, the mistake is the unfinished packet.
        let positions = if index == cases.len() - 1 { 1..2 } else { 1..packet.len() };
        for at in positions.filter(|at| packet[*at] != b'Z') {
            for change in [1, 9, 248, 246] {
                let mut packet = packet.clone();
                packet[at] = packet[at].wrapping_add(change);
                let mut socket = TcpStream::connect(broker.address()).unwrap();
                socket.write_all(&[before.as_slice(), &packet].concat()).unwrap();
                socket.shutdown(Shutdown::Write).unwrap();
                drop(socket.read_to_end(&mut Vec::new()));
            }
        }
        let marker = format!("end-{index}");
        refused(&broker, &Connect::v5("pump").user(&marker).password("p"), 0x86);
        for entry in std::iter::from_fn(|| trace.entry()) {
            let line = line(&entry);
            assert!(
                !line.contains("ZZ") && !line.contains("5a 5a") && !line.contains("Wlpa"),
                "{line}"
            );
            shown += usize::from(entry["bytes"].is_string());
            if line.contains(&marker) {
                break;
            }
        }
    }
    assert!(shown > 200, "{shown} invalid packets");
}

#[test]
fn payloads_need_the_grant_and_each_trace_is_audited() {
    let (broker, operator) = start();
    let granted = key(&operator, "granted", json!({ "role": "VIEWER", "readHistory": true }));
    let callers = [&viewer(&operator), &granted, &granted];
    let [mut plain, mut full, _] = callers.map(|caller| Trace::start(caller, "pump"));
    let properties = [
        prop::text(3, "hush"),
        prop::text(8, "hush"),
        prop::text(9, "hush"),
        prop::user("k", "hush"),
    ];
    let will = properties.iter().cloned().fold(Will::new("gone", "hush"), Will::with);
    let mut pump = Client::connect(&broker, &Connect::v5("pump").will(will));
    pump.send(&wire::publish(
        Level::V5,
        QOS_1 | DUP | RETAIN,
        "t",
        1,
        &properties.concat(),
        "hush",
    ));
    pump.wait_for_ack(AckKind::Puback, 1);
    let invalid = wire::publish(Level::V5, QOS_0, "#", 0, &[], "hush");
    pump.send(&invalid);

    let lines = full.until_closed();
    let shown = "contentType=hush responseTopic=hush correlationData=hush userProperty=k: hush";
    assert!(lines[1].ends_with(&format!("{shown} willTopic=gone willPayload=hush")), "{lines:?}");
    let publish = "> PUBLISH topic=t qos=1 retain=true dup=true packetId=1";
    assert_eq!(lines[3], format!("{publish} {shown} payloadSize=4 payload=aHVzaA=="));
    assert!(lines[5].ends_with(&digits(&invalid)), "{lines:?}");

    let lines = plain.until_closed();
    let hidden = "contentType=null responseTopic=null correlationData=null userProperty=null";
    assert!(lines[1].ends_with(&format!("{hidden} willTopic=gone willPayload=null")), "{lines:?}");
    assert_eq!(lines[3], format!("{publish} {hidden} payloadSize=4"));
    assert!(lines[5].ends_with("(MQTT-3.3.2-2) bytes=30 08"), "{lines:?}");

    broker.eventually("three traces are audited", |_| {
        let log = operator.get("/api/audit-log?type=READ").text;
        (log.matches("client traced").count(), log.matches("with payloads").count()) == (3, 2)
    });
    operator.delete("/api/api-keys?name=granted").ok();
    assert_eq!(full.entry(), None, "the trace ends with its key");
}

#[test]
fn tenants_trace_their_own_clients_and_leave_room_for_the_operator() {
    let (broker, operator) = start();
    let tenants = ["t1", "t2", "t3", "t4", "t5"].map(|name| {
        operator.tenant(name);
        key(&operator, name, json!({ "role": "ADMINISTRATOR", "tenant": name }))
    });
    let mut running = Vec::new();
    let mut own = Trace::start(&tenants[0], "pump");
    let mut of_operator = Trace::start(&operator, "$tenant/t1/pump");
    running.push(Trace::start(&tenants[0], "$tenant/t2/pump"));
    Client::connect(&broker, &Connect::v5("pump")).disconnect();
    let mut forged = Client::open(&broker, Level::V5);
    forged.send(&Connect::v5("$tenant/t1/pump").bytes_with(0x03, &[]));
    forged.expect_connect_refused(&[0x81]);
    for name in ["t2", "t1"] {
        operator.tenant_credential(name, "device", &json!({ "userName": name, "password": "p" }));
        let mut pump = Client::connect(&broker, &Connect::v5("pump").user(name).password("p"));
        pump.subscribe("t", 0);
        pump.publish("t", name, 0);
        pump.expect_publish();
        pump.disconnect();
    }
    let lines = own.until_closed();
    assert!(lines[1].contains("clientId=pump userName=t1"), "{lines:?}");
    assert_eq!(lines[6], "< PUBLISH topic=t qos=0 payloadSize=2 payload=dDE=");
    assert_eq!(of_operator.until_closed(), lines);

    let is_full = |caller| Trace::try_start(caller, "c").is_err_and(|line| line.contains("429"));
    running.extend([(); 2].map(|()| Trace::start(&tenants[0], "c")));
    assert!(is_full(&tenants[0]));
    running.extend((4..16).map(|number| Trace::start(&tenants[number / 4], "c")));
    assert!(is_full(&tenants[4]));
    running.extend((17..24).map(|_| Trace::start(&operator, "c")));
    assert!(is_full(&operator));
    running.pop();
    broker.eventually("a closed trace frees its place", |_| !is_full(&operator));
}

#[test]
fn a_flood_is_counted_and_does_not_displace_the_close() {
    const COUNT: u64 = 30_000;
    let (broker, operator) = start();
    let mut trace = Trace::start(&operator, "pump");
    let mut pump = Client::connect(&broker, &Connect::v5("pump"));
    pump.send(&wire::publish(Level::V5, QOS_0, "t", 0, &[], [0; 100]).repeat(COUNT as usize));
    pump.disconnect();
    let entries = trace.until("CLOSED");
    let skipped: u64 = entries.iter().filter_map(|entry| entry["count"].as_u64()).sum();
    let shown = entries.iter().filter(|entry| entry["packet"] == "PUBLISH").count() as u64;
    assert!(skipped > 0 && skipped + shown == COUNT, "{skipped} skipped and {shown} shown");
    assert_eq!(entries[entries.len() - 2]["packet"], "DISCONNECT");
}

#[test]
fn ctl_prints_a_trace_as_text_until_its_time_is_over() {
    let (broker, operator) = start();
    let ctl = Ctl::new(&broker);
    ctl.log_in();
    let mut child = ctl.command(&["trace", "pump"]).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.next().unwrap().ends_with("tracing pump"));
    let mut pump = Client::connect(&broker, &login(Level::V311).keep_alive(60));
    pump.publish("a\u{202e} qos=2", "x\ny", 1);
    pump.publish("t", [0, 0xFF], 1);
    pump.send_hex("36 00");
    let lines = Vec::from_iter(lines.take(10).map(|line| line["12:34:56.789 ".len()..].to_owned()));
    child.kill().unwrap();
    child.wait().unwrap();
    let expected = [
        "#1          connection from ",
        "#1  client> CONNECT version=3.1.1 cleanStart=true keepAlive=60 clientId=pump \
         userName=pump password=(hidden)",
        "#1  broker> CONNACK reason=\"0x00 accepted\" sessionPresent=false",
        r#"#1  client> PUBLISH topic="a\u{202e} qos=2" qos=1 packetId=1 payloadSize=3 payload="x\ny""#,
        "#1  broker> PUBACK packetId=1",
        "#1  client> PUBLISH topic=t qos=1 packetId=2 payloadSize=2 payload=<00 ff>",
        "#1  broker> PUBACK packetId=2",
        "#1  client> PUBLISH is invalid: PUBLISH with QoS 3 (MQTT-3.3.1-4)",
        "            bytes: 36 00",
        "#1          closed: PUBLISH with QoS 3",
    ];
    assert_lines(&lines, &expected);

    let printed = ctl.run(&["--json", "trace", "pump", "--for", "1s"]);
    let types =
        printed.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["type"].take());
    assert_eq!(Vec::from_iter(types), ["STARTED", "ENDED"]);
    assert_eq!(ctl.run_with(&["trace", "pump", "--for", "2h"], "").status.code(), Some(2));
    for query in ["clientId=", "clientId=c&seconds=0", "clientId=c&seconds=3601"] {
        operator.get(&format!("/api/client-session/trace?{query}")).refused(400);
    }
}

/// The tests above also run on a cluster, where the console has nothing else to show.
mod embedded {
    use super::*;

    #[test]
    #[ignore = "needs Chromium: use `tests/run`"]
    fn the_page_of_a_client_shows_its_trace() {
        let (broker, operator) = start();
        let mut node = Command::new("node");
        node.arg(script("trace_console.js"))
            .env("NODE_PATH", packages_folder().join("node_modules"));
        node.args([&format!("http://{}/", broker.http_address()), PASSWORD, chromium()]);
        let browser = std::thread::spawn(move || node.output().unwrap());
        while !browser.is_finished() && !operator.get("/api/audit-log").text.contains("traced") {
            std::thread::sleep(std::time::Duration::from_millis(100));
        }
        refused(&broker, &Connect::v5("pump").user("pump").password("wrong"), 0x86);
        let will = Will::new("plant/7/state", "offline").qos(1);
        let mut pump = Client::connect(&broker, &login(Level::V5).keep_alive(60).will(will));
        pump.subscribe("plant/7/#", 1);
        pump.publish("plant/7/<img src=x>", r#"{"rpm":1480,"note":"<img src=x>"}"#, 1);
        pump.recv_and_ack();
        pump.ping();
        pump.send(&wire::publish(Level::V5, QOS_0, "plant/+", 0, &[], "21.5"));
        let output = browser.join().unwrap();
        assert!(output.status.success(), "{}", text(&output));
    }
}
