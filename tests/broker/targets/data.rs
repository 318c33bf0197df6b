//! Integrations deliver data unchanged.

use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Client, Connect};

use super::{accepting, create, draft, posts, url_of};

/// The request bodies for these payloads.
fn bodies(configuration: Value, payloads: &[&[u8]]) -> Vec<String> {
    let service = accepting();
    let broker = operator::setup().start();
    create(&Operator::login(&broker), &draft("t", &url_of(&service), configuration));
    let mut client = Client::connect(&broker, &Connect::v5("a&to=b"));
    for payload in payloads {
        client.publish("t", payload, 1);
    }
    broker.eventually("all messages have arrived", |_| posts(&service).len() == payloads.len());
    posts(&service).into_iter().map(|request| request.body).collect()
}

#[test]
fn the_object_says_when_its_payload_is_base64() {
    let bodies = bodies(json!({}), &[b"\xb5\xeb\x2d", b"test"]);
    for (body, encoding) in bodies.iter().zip([json!("base64"), Value::Null]) {
        let object: Value = serde_json::from_str(body).unwrap();
        assert_eq!((&object["payload"], &object["payloadEncoding"]), (&json!("test"), &encoding));
    }
}

#[test]
fn fields_keep_the_digits_of_numbers_and_can_convert_a_device_time() {
    let time = "string(timestamp(int(payload.ts)))";
    let fields = json!({ "*": "payload.all", "kwh": "payload.kwh[1]", "time": time });
    let payload = br#"{"ts":951782400,"kwh":[0,7.10],"all":{"iccid":89014103211118510720}}"#;
    let expected = r#"{"iccid":89014103211118510720,"kwh":7.10,"time":"2000-02-29T00:00:00Z"}"#;
    assert_eq!(bodies(json!({ "fields": fields }), &[payload]), [expected]);
}

#[test]
fn a_value_cannot_add_a_field_to_a_form() {
    for (body, expected) in [
        ("c=${clientId}&v=${payload}&none=${props.x}", "c=a%26to%3Db&v=x%3D1%2B2&none="),
        ("${payload}", "x=1+2"),
    ] {
        let headers = json!({ "Content-Type": "application/x-www-form-urlencoded; charset=UTF-8" });
        let configuration = json!({ "clientConfiguration": { "headers": headers, "body": body } });
        assert_eq!(bodies(configuration, &[b"x=1+2"]), [expected]);
    }
}
