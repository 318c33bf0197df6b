//! Schemas and payloads that would exhaust the stack or the memory of a library.

use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator};
use sluice_harness::scenarios::browse::ctl;
use sluice_harness::scenarios::payloads::decoded;
use sluice_harness::support::{Client, Connect, wire};

pub(super) fn field(number: u8, content: &[u8]) -> Vec<u8> {
    [&[(number << 3) | 2], &wire::varint(content.len())[..], content].concat()
}

#[test]
fn a_schema_beyond_the_limits_is_refused_with_the_reason() {
    let broker = operator::setup().start();
    let admin = Operator::login(&broker);
    let upload = |files: Value| admin.post("/api/schemas", &json!({ "name": "s", "files": files }));
    let on_disk = broker.folder().join("disk.proto");
    std::fs::write(&on_disk, "message Disk {}").unwrap();
    for (text, reason) in [
        ("message A {\n optional B b = 1; }".to_owned(), "a.proto:2:"),
        ("message A {\n\n 1 }".into(), "a.proto:3:"),
        ("edition = \"2023\";".into(), "editions are not supported"),
        (String::new(), "no message type"),
        ("import 'a.proto';".into(), "circular import"),
        (format!("import {on_disk:?};"), "import path"),
        ("import 'disk.proto';".into(), "is missing"),
        ("package google; message protobuf { message Any {} }".into(), "already defined"),
        ("message A {}\n".repeat(25_000), "262144 bytes"),
        ("// A comment.\n".repeat(25_000) + "message A { /*\n*/ 1 }", "a.proto:25002:"),
        ("// A comment.\n".repeat(25_000) + "message A {} /* open", "comment terminator"),
        (format!("// {}", "é".repeat(6000)), "line 1 is longer"),
        ("message A {\n".repeat(5000) + &"}\n".repeat(5000), "a.proto:32:"),
        (format!("package {}a;", "a.\n".repeat(5000)), "exceeds 400 bytes"),
        (format!("extend /* {{ */ {}a {{}}", "a.\n".repeat(5000)), "after extend"),
        ("message A { extensions 1, 2 [a = 1]; }".into(), "statement of its own"),
        (format!("enum E {{ {} }}", "A=0;\n".repeat(5000)), "5000 definitions"),
    ] {
        let response = upload(json!({ "a.proto": text }));
        assert!(response.status == 400 && response.text.contains(reason), "{reason}: {response:?}");
    }
    let deep_option = format!(
        "import 'google/protobuf/descriptor.proto'; message A {{ optional A a = 1; }}
         extend google.protobuf.FileOptions {{ optional A a = 5000; }} option (a) = {{ {}{} }};",
        "a {\n".repeat(10_000),
        "}\n".repeat(10_000),
    );
    upload(json!({ "a.proto": deep_option })).ok();
    upload(json!({ "a.proto": "\u{feff}// Süd\rmessage\u{a0}A {}\r\n" })).ok();
    let importing_all_earlier = |count: usize| {
        let imports: Vec<_> = (0..count).map(|name| format!("import public '{name}';")).collect();
        (count.to_string(), format!("{} message M{count} {{}}", imports.concat()))
    };
    upload((0..64).map(importing_all_earlier).collect()).ok();
    upload((0..65).map(importing_all_earlier).collect()).refused(400);
}

#[test]
fn a_large_schema_is_stored_without_its_comments() {
    let mut broker = operator::setup().start();
    let admin = Operator::login(&broker);
    let comments = "  // It's the next field, explained at some length, as in a public API.\r\n";
    let text = format!(
        "syntax = 'proto3';\nmessage/**/M {{\n{}  uint32 a = 1 [json_name = \"//  a\"]; // last\n}}",
        comments.repeat(12_000)
    );
    let small = "// Stays.\nmessage  S {}";
    for (name, text) in [("large", &*text), ("small", small)] {
        admin.post("/api/schemas", &json!({ "name": name, "files": { "a.proto": text } })).ok();
    }
    ctl(&admin, "schemas bind m large M");
    broker.restart();
    let admin = Operator::login(&broker);
    let stored = |name| admin.get(&format!("/api/schemas/{name}")).ok()["files"]["a.proto"].take();
    assert_eq!(stored("small"), small);
    assert!(stored("large").as_str().unwrap().len() < 13_000);
    Client::connect(&broker, &Connect::v5("device")).publish("m", [8, 7], 1);
    assert_eq!(decoded(&admin, "topicFilter=m")[0]["json"], json!({ "//  a": 7 }));
}

#[test]
fn a_payload_beyond_the_limits_stays_bytes() {
    let broker = operator::setup().env("TCP_NETTY_MAX_PAYLOAD_SIZE", 2 << 20).start();
    let admin = Operator::login(&broker);
    let schema = "syntax = 'proto3'; import 'google/protobuf/any.proto';
        message N { repeated N n = 1; google.protobuf.Any any = 2; repeated bool flags = 3;
                    map<string, string> labels = 4; }";
    admin.post("/api/schemas", &json!({ "name": "s", "files": { "n.proto": schema } })).ok();
    ctl(&admin, "schemas bind n/+ s N");
    let nested = |depth| (1..depth).fold(Vec::new(), |inner, _| field(1, &inner));
    // The two occurrences of the field are merged.
    let any = |kind: &[u8], value: &[u8]| {
        [field(2, &field(2, value)), field(2, &field(1, kind))].concat()
    };
    let nested_any = |depth| (0..depth).fold(Vec::new(), |inner, _| any(b"/N", &inner));
    let mut client = Client::connect(&broker, &Connect::v5("device"));
    let mut decode = |topic: &str, payload: &[u8]| {
        client.publish(topic, payload, 1);
        decoded(&admin, &format!("topicFilter={topic}&maxPayloadBytes=1000")).remove(0).to_string()
    };
    let cases = [
        (nested(32), r#""json":"#),
        (nested_any(15), r#""json":"#),
        (any(b"/google.protobuf.Timestamp", &[8, 60]), "1970-01-01T00:01:00Z"),
        (any(b"/Missing", &[]), "has no type"),
        (nested(33), "32 levels"),
        (nested_any(1000), "32 levels"),
        (vec![0x7B; 50_000], "32 levels"),
        (field(1, &[]).repeat(20_000), "20000 messages"),
        (field(3, &vec![1; 200_001]), "200000 values"),
        (field(9, &vec![1; 1 << 20]), "1048576 bytes"),
        (field(4, &field(1, b"$serde_json::private::RawValue")), "reserved name"),
    ];
    for (index, (payload, expected)) in cases.iter().enumerate() {
        let result = decode(&format!("n/{index}"), payload);
        assert!(result.contains(expected), "{index}: {result}");
    }
    let metric = |name: &[u8], alias| field(2, &[field(1, name), vec![0x10, alias]].concat());
    let birth = [metric(&[b'a'; 10_000], 1), metric(b"b", 2), metric(b"c", 2)];
    decode("spBv1.0/g/NBIRTH/e", &birth.concat());
    assert!(
        decode("spBv1.0/g/NDATA/e", &metric(b"", 1).repeat(500)).contains("JSON would be larger")
    );
    assert!(decode("spBv1.0/g/NCMD/e", &metric(b"", 2)).contains("the birth does not define: 1"));
    assert_eq!(decode("spBv1.0/STATE/host", b"{}"), "null");
}
