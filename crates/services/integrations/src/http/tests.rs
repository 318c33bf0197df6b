use std::assert_matches;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Full};
use hyper::body::Bytes;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value, json};
use sluice_telemetry::task;
use tokio::net::TcpListener;

use crate::{FieldError, Message, MessageId, Outcome, Target, TargetRestrictions, open};

/// A request that the server has received.
#[derive(Clone, Debug)]
struct Received {
    method: String,
    path: String,
    headers: hyper::HeaderMap,
    body: Bytes,
}

impl Received {
    fn json(&self) -> Value {
        serde_json::from_slice(&self.body).expect("the body is JSON")
    }
}

struct Server {
    url: String,
    received: Arc<Mutex<Vec<Received>>>,
}

/// Returns the response to a request, or `None` to leave the request unanswered.
type Answer = fn(&Received) -> Option<Response<Full<Bytes>>>;

impl Server {
    async fn start(answer: Answer) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        let received = Arc::new(Mutex::new(Vec::new()));
        let log = Arc::clone(&received);
        task::spawn("test server", async move {
            while let Ok((stream, _)) = listener.accept().await {
                let log = Arc::clone(&log);
                let service = service_fn(move |request| handle(request, Arc::clone(&log), answer));
                let connection =
                    http1::Builder::new().serve_connection(TokioIo::new(stream), service);
                task::spawn("test connection", async move { drop(connection.await) });
            }
        });
        Self { url, received }
    }

    fn take_received(&self) -> Vec<Received> {
        std::mem::take(&mut self.received.lock())
    }

    /// Opens a target for this server. `client` is its `clientConfiguration`, with only a path in
    /// `restEndpointUrl`. `top_level` is the rest of the configuration.
    fn target(&self, mut client: Value, top_level: Value) -> Arc<dyn Target> {
        let path = client["restEndpointUrl"].as_str().unwrap_or("/events");
        client["restEndpointUrl"] = format!("{}{path}", self.url).into();
        let mut configuration = top_level;
        configuration["clientConfiguration"] = client;
        open("HTTP", &configuration, &TargetRestrictions::default())
            .expect("the settings are valid")
    }
}

async fn handle(
    request: hyper::Request<hyper::body::Incoming>,
    log: Arc<Mutex<Vec<Received>>>,
    answer: Answer,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let (head, body) = request.into_parts();
    let received = Received {
        method: head.method.to_string(),
        path: head.uri.to_string(),
        headers: head.headers,
        body: body.collect().await.expect("a complete body").to_bytes(),
    };
    log.lock().push(received.clone());
    match answer(&received) {
        Some(response) => Ok(response),
        None => std::future::pending().await,
    }
}

fn status(status: u16) -> Option<Response<Full<Bytes>>> {
    let mut response = Response::new(Full::default());
    *response.status_mut() = StatusCode::from_u16(status).expect("a status");
    Some(response)
}

fn message(topic: &str, payload: &'static str) -> Message {
    Message {
        id: MessageId { incarnation: 7, seq: 123, received_ms: 1_766_264_158_123 },
        topic: topic.into(),
        payload: payload.into(),
        qos: 1,
        client_id: "sensor-1".into(),
        received_ms: 1_766_264_158_123,
        ..Message::default()
    }
}

#[tokio::test]
async fn a_message_is_sent_as_in_tbmq() {
    let server = Server::start(|_| status(200)).await;
    let credentials = json!({"type": "basic", "username": "u", "password": "p"});
    let target = server.target(
        json!({"credentials": credentials, "requestMethod": "PUT", "headers": {"X-Site": "a"}}),
        json!({"topicFilters": ["#"], "metadata": {"plant": "north"}}),
    );
    let mut sent = message("plant/1/temperature", "{\"t\": 21.50}");
    sent.user_properties = vec![("unit".into(), "C".into())];
    let outcomes = target.deliver(&[sent]).await;
    assert_eq!(outcomes, Ok(vec![Outcome::Delivered]));
    let received = &server.take_received()[0];
    assert_eq!((received.method.as_str(), received.path.as_str()), ("PUT", "/events"));
    assert_eq!(received.headers["authorization"], "Basic dTpw");
    assert_eq!(received.headers["content-type"], "application/json");
    assert_eq!(received.headers["x-site"], "a");
    let expected = json!({
        "id": "7-123-1766264158123", "payload": {"t": 21.5}, "topicName": "plant/1/temperature",
        "clientId": "sensor-1", "eventType": "PUBLISH_MSG", "qos": 1, "retain": false,
        "ts": 1_766_264_158_123_u64, "props": {"unit": "C"}, "metadata": {"plant": "north"},
    });
    assert_eq!(received.json(), expected);
}

#[tokio::test]
async fn templates_fill_the_url_the_headers_and_the_body() {
    let server = Server::start(|_| status(200)).await;
    let target = server.target(
        json!({
            "restEndpointUrl": "/devices/${levels[1]}?client=${clientId}",
            "headers": {"X-Id": "${id}"},
            "body": r#"{"value": ${payload.t}, "name": "${payload.name}"}"#,
        }),
        json!({}),
    );
    let messages = [message("a/b c/d", r#"{"t":1,"name":"say \"hi\""}"#), message("a", "{}")];
    let outcomes = target.deliver(&messages).await.expect("no temporary error");
    let missing = Outcome::Rejected("a value in the URL is missing".into());
    assert_eq!(outcomes, [Outcome::Delivered, missing]);
    let received = &server.take_received()[0];
    assert_eq!(received.path, "/devices/b%20c?client=sensor-1");
    assert_eq!(received.headers["x-id"], "7-123-1766264158123");
    assert_eq!(received.json(), json!({"value": 1, "name": "say \"hi\""}));
}

#[tokio::test]
async fn template_values_cannot_cause_path_traversal() {
    let server = Server::start(|_| status(200)).await;
    let client =
        json!({"restEndpointUrl": "/devices/${levels[1]}${levels[2]}/state?q=${levels[3]}"});
    let target = server.target(client, json!({}));
    // The third topic has an empty value in the path, and the fourth yields the segment `..`.
    let topics = ["plant/../x/y", "plant/./x/y", "plant//x/y", "plant/././y", "plant/.a/b./"];
    let messages = topics.map(|topic| message(topic, "1"));
    let outcomes = target.deliver(&messages).await.expect("no temporary error");
    assert_eq!(outcomes[4], Outcome::Delivered);
    for outcome in &outcomes[2..4] {
        assert_matches!(outcome, Outcome::Rejected(_), "{outcomes:?}");
    }
    let paths: Vec<String> =
        server.take_received().into_iter().map(|request| request.path).collect();
    assert_eq!(
        paths,
        ["/devices/..x/state?q=y", "/devices/.x/state?q=y", "/devices/.ab./state?q="]
    );
}

#[tokio::test]
async fn conditions_and_fields_select_what_is_sent() {
    let server = Server::start(|_| status(200)).await;
    let target = server.target(
        json!({"requestFormat": "JSON_ARRAY"}),
        json!({
            "condition": "payload.t * 1.8 + 32.0 > 70.0 && levels[0] == 'plant'",
            "fields": {"*": "payload", "device": "levels[1]", "time": "time", "t": "payload.t + 1.0"},
        }),
    );
    let messages = [
        message("plant/1", r#"{"t":30,"big":9007199254740993,"min":-9223372036854775808}"#),
        message("plant/1", r#"{"t":3}"#),
        message("plant/1", r#"{"other":3}"#),
        message("other/1", r#"{"t":30}"#),
        message("plant/1", r#"{"t":"hot"}"#),
    ];
    let outcomes = target.deliver(&messages).await.expect("no temporary error");
    let skipped = Outcome::Skipped;
    assert_eq!(outcomes[..4], [Outcome::Delivered, skipped.clone(), skipped.clone(), skipped]);
    assert_matches!(outcomes[4], Outcome::Rejected(_), "{outcomes:?}");
    let time = "2025-12-20T20:55:58.123Z";
    let expected = json!([{
        "t": 31, "big": 9_007_199_254_740_993_u64, "min": i64::MIN, "device": "1", "time": time,
    }]);
    assert_eq!(server.take_received()[0].json(), expected);
}

#[tokio::test]
async fn a_batch_is_sent_as_lines_and_only_bad_messages_are_rejected() {
    let server = Server::start(|request| {
        let is_bad = request.body.windows(3).any(|word| word == b"bad");
        status(if is_bad { 400 } else { 202 })
    })
    .await;
    let target = server
        .target(json!({"requestFormat": "JSON_LINES", "sendOnlyMsgPayload": true}), json!({}));
    let messages = ["{\n\"a\": 1\r\n}", "text", "bad", "2"].map(|payload| message("a", payload));
    let outcomes = target.deliver(&messages).await.expect("no temporary error");
    assert_matches!(&outcomes[2], Outcome::Rejected(reason) if reason.contains("status 400"));
    assert_eq!(outcomes.iter().filter(|outcome| **outcome == Outcome::Delivered).count(), 3);
    let bodies: Vec<_> = server.take_received().into_iter().map(|request| request.body).collect();
    assert_eq!(bodies[0], "{ \"a\": 1  }\n\"text\"\n\"bad\"\n2\n");
    assert_eq!(bodies[1], "{ \"a\": 1  }\n\"text\"\n");
    assert_eq!(bodies.last().map(|body| &body[..]), Some(&b"2\n"[..]));
}

#[tokio::test]
async fn temporary_errors_do_not_reject_messages() {
    let server = Server::start(|request| match &request.body[..] {
        b"later" => {
            let mut response = status(429)?;
            response.headers_mut().insert("retry-after", "7".parse().ok()?);
            Some(response)
        }
        b"hang" => None,
        b"password" => status(401),
        _ => status(200),
    })
    .await;
    let target =
        server.target(json!({"sendOnlyMsgPayload": true, "readTimeoutMs": 200}), json!({}));
    for (payload, expected, retry_after) in [
        ("later", "status 429", Some(Duration::from_secs(7))),
        ("hang", "no response within 200 ms", None),
        ("password", "status 401", None),
    ] {
        let messages = [message("a", "fine"), message("a", payload), message("a", "fine")];
        let error = target.deliver(&messages).await.expect_err("one message is not delivered");
        assert!(error.message.contains(expected), "{error:?}");
        assert_eq!(error.retry_after, retry_after);
        assert_eq!(error.outcomes, [Some(Outcome::Delivered), None, None]);
    }
}

#[tokio::test]
async fn the_connection_check_finds_wrong_credentials_and_addresses() {
    let server = Server::start(|request| {
        let is_known =
            request.headers.get("authorization").is_some_and(|value| value == "Bearer t");
        // 405: a service that does not support HEAD still passes the check.
        status(if is_known { 405 } else { 401 })
    })
    .await;
    let check = |token: &str| {
        let target =
            server.target(json!({"credentials": {"type": "bearer", "token": token}}), json!({}));
        async move { target.check().await }
    };
    assert_eq!(check("t").await, Ok(()));
    let errors = check("x").await.expect_err("the token is wrong");
    assert_eq!(errors[0].field, "clientConfiguration.credentials");
    assert!(server.take_received().iter().all(|request| request.method == "HEAD"));

    let closed = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = closed.local_addr().expect("an address");
    drop(closed);
    let url = |url: String| json!({"clientConfiguration": {"restEndpointUrl": url}});
    let target = open("HTTP", &url(format!("http://{address}")), &TargetRestrictions::default());
    let errors = target.expect("valid settings").check().await.expect_err("no server");
    assert_eq!(errors[0].field, "clientConfiguration.restEndpointUrl");

    let restrictions =
        TargetRestrictions { only_public_addresses: true, ..TargetRestrictions::default() };
    let target = open("HTTP", &url(server.url.clone()), &restrictions).expect("valid settings");
    let errors = target.check().await.expect_err("the address is not public");
    assert!(errors[0].reason.contains("private network"), "{errors:?}");
}

#[tokio::test]
async fn the_connection_check_finds_a_port_without_tls() {
    let url = Server::start(|_| status(200)).await.url.replace("http", "https");
    let trusted = rcgen::generate_simple_self_signed([]).expect("a certificate").cert.pem();
    let client = json!({"restEndpointUrl": url, "credentials": {"caCert": trusted}});
    let target = open("HTTP", &json!({"clientConfiguration": client}), &Default::default());
    let errors = target.expect("valid settings").check().await.expect_err("TLS fails");
    assert_eq!(errors[0].field, "clientConfiguration.restEndpointUrl");
    assert!(errors[0].reason.contains("uses TLS"), "{errors:?}");
}

#[tokio::test]
async fn invalid_settings_are_reported_with_their_fields() {
    let errors = |client: Value, top_level: Value| -> Vec<(String, String)> {
        let mut configuration = top_level;
        configuration["clientConfiguration"] = client;
        let errors = open("HTTP", &configuration, &TargetRestrictions::default()).err();
        let errors = errors.expect("the settings are invalid").into_iter();
        errors.map(|FieldError { field, reason }| (field, reason)).collect()
    };
    let found = errors(
        json!({
            "restEndpointUrl": "https://localhost/${topik}",
            "requestMethod": "SEND",
            "headers": {"a b": "c"},
            "credentials": {"type": "basic", "caCert": "x"},
            "timeout": 5,
        }),
        json!({"condition": "payload.t >", "fields": {"a": "size("}}),
    );
    let fields: Vec<_> = found.iter().map(|(field, _)| field.as_str()).collect();
    let expected = [
        "clientConfiguration.requestMethod",
        "clientConfiguration.restEndpointUrl",
        "clientConfiguration.headers.a b",
        "clientConfiguration.credentials.username",
        "fields.a",
        "condition",
        "clientConfiguration.credentials.caCert",
        "clientConfiguration.timeout",
    ];
    assert_eq!(fields, expected, "{found:?}");
    let unknown = "unknown variable \"topik\", expected one of: topic, levels, payload";
    assert!(found[1].1.starts_with(unknown), "{found:?}");
    assert_eq!(errors(json!({}), json!({}))[0].0, "clientConfiguration.restEndpointUrl");
    for name in ["Content-Length", "transfer-encoding"] {
        let client = json!({"restEndpointUrl": "http://localhost", "headers": {name: "5"}});
        assert_eq!(errors(client, json!({}))[0].0, format!("clientConfiguration.headers.{name}"));
    }
    let credentials = json!({"type": "bearer", "token": "two\nlines"});
    let client = json!({"restEndpointUrl": "http://localhost", "credentials": credentials});
    assert_eq!(errors(client, json!({}))[0].0, "clientConfiguration.credentials.token");
}

#[tokio::test]
async fn the_preview_shows_the_request_without_secrets() {
    let server = Server::start(|_| status(200)).await;
    let target = server.target(
        json!({
            "sendOnlyMsgPayload": true,
            "credentials": {"type": "bearer", "token": "hidden"},
            "headers": {"X-Api-Key": "hidden"},
        }),
        json!({"condition": "qos == 1"}),
    );
    let preview = target.preview(&message("a", "text"));
    assert_eq!(preview["url"], format!("{}/events", server.url));
    assert_eq!(preview["body"], "text");
    assert!(!preview.to_string().contains("hidden"), "{preview}");
    let mut skipped = message("a", "text");
    skipped.qos = 0;
    assert_eq!(target.preview(&skipped), json!({"skipped": true}));
    assert!(server.take_received().is_empty());
}

#[tokio::test]
async fn the_connection_check_omits_headers_that_depend_on_a_message() {
    let server = Server::start(|_| status(200)).await;
    let client = json!({"headers": {"X-Api-Key": "k", "Idempotency-Key": "${id}"}});
    assert_eq!(server.target(client, json!({})).check().await, Ok(()));
    let received = server.take_received();
    assert_eq!(received[0].headers["x-api-key"], "k");
    assert!(!received[0].headers.contains_key("idempotency-key"));
}

#[tokio::test]
async fn an_invalid_path_does_not_block_other_messages() {
    let server = Server::start(|_| status(200)).await;
    let target = server.target(json!({"restEndpointUrl": "/?v=${payload}"}), json!({}));
    // Each space becomes `%20`, so the URL exceeds the 64 KiB that hyper allows.
    let long = Message { payload: " ".repeat(22_000).into(), ..message("a", "") };
    let outcomes = target.deliver(&[long, message("a", "1")]).await;
    let rejected = Outcome::Rejected("the URL has an invalid path".into());
    assert_eq!(outcomes, Ok(vec![rejected, Outcome::Delivered]));

    let client = json!({"restEndpointUrl": "http://localhost/${topic}/a b"});
    let errors =
        open("HTTP", &json!({"clientConfiguration": client}), &TargetRestrictions::default());
    assert_eq!(errors.err().expect("the path is invalid")[0].field, super::URL);
}

/// INT-5: users with read-only access can see why a message was rejected, so the reason must not
/// contain the path of the URL, which is hidden from them.
#[tokio::test]
async fn a_rejection_does_not_reveal_the_url() {
    let server = Server::start(|_| status(200)).await;
    let target = server.target(json!({"restEndpointUrl": "/secret/${topic}"}), json!({}));
    let rejected = Outcome::Rejected("the path of the URL contains a . or .. segment".into());
    assert_eq!(target.deliver(&[message("..", "1")]).await, Ok(vec![rejected]));
}

#[tokio::test]
async fn no_request_is_sent_after_delivery_is_stopped() {
    let server = Server::start(|_| status(200)).await;
    let target = server.target(json!({}), json!({}));
    let messages = ["1", "2", "3"].map(|payload| message("a", payload));
    let is_stopped = || !server.received.lock().is_empty();
    let error = target.deliver_until(&messages, &is_stopped).await.expect_err("it has stopped");
    assert_eq!(error.outcomes, [Some(Outcome::Delivered), None, None]);
    assert_eq!(server.take_received().len(), 1);
}

/// Without escaping, a publisher could add its own fields to the body.
#[tokio::test]
async fn a_json_body_is_escaped_whatever_the_case_of_its_content_type() {
    let server = Server::start(|_| status(200)).await;
    let body = r#"{"topic": "${topic}"}"#;
    let client = json!({"headers": {"Content-Type": "Application/JSON"}, "body": body});
    let topic = r#"a", "admin": "1"#;
    let outcomes = server.target(client, json!({})).deliver(&[message(topic, "1")]).await;
    assert_eq!(outcomes, Ok(vec![Outcome::Delivered]));
    assert_eq!(server.take_received()[0].json(), json!({"topic": topic}));
}

#[tokio::test]
async fn a_value_of_any_type_keeps_the_structure_of_a_json_body() {
    let server = Server::start(|_| status(200)).await;
    let body = r#"{"bare": [${payload}], "quoted": ["\"${payload}\\"], "last": ${qos}}"#;
    let target = server.target(json!({ "body": body }), json!({}));
    for (payload, value) in [
        ("1, 2", json!("1, 2")),
        ("", json!("")),
        (r#"[",1,"]"#, json!([",1,"])),
        (r#"{"a":1}"#, json!({"a": 1})),
        ("1.5", json!(1.5)),
    ] {
        let messages = [message("t", payload)];
        assert_eq!(target.deliver(&messages).await, Ok(vec![Outcome::Delivered]));
        let quoted = format!("\"{payload}\\");
        let expected = json!({"bare": [value], "quoted": [quoted], "last": messages[0].qos});
        assert_eq!(server.take_received()[0].json(), expected);
    }
}

#[test]
fn a_json_body_template_must_be_valid_for_all_values() {
    let is_valid = |content_type: &str, body: &str| {
        let configuration = json!({"clientConfiguration": {
            "restEndpointUrl": "http://localhost/",
            "headers": {"Content-Type": content_type},
            "body": body,
        }});
        open("HTTP", &configuration, &TargetRestrictions::default()).is_ok()
    };
    for body in ["[-${qos}]", "[${qos}${qos}]", "{${topic}: 1}", r#"["\${topic}"]"#] {
        assert!(!is_valid("application/json", body), "{body}");
        assert!(is_valid("text/plain", body), "{body}");
    }
    assert!(is_valid("application/json", "{\n\"${topic}\": ${payload}\n}"));
    assert!(is_valid("application/x-ndjson", "{\"index\": {}}\n${payload}\n"));
}
