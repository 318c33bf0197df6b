//! The REST endpoints behind the web console: history, load, messages, topics and settings.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::thread;
use std::time::Duration;

use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator, PASSWORD};
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{Client, Connect, Level, TIMEOUT, prop, wire};

use crate::authentication::refused;

/// Returns `field` of each entry in a list response.
fn column<'a>(list: &'a Value, field: &str) -> Vec<&'a str> {
    let entries = list["data"].as_array().expect("a list");
    entries.iter().map(|entry| entry[field].as_str().unwrap_or_default()).collect()
}

/// ADM-1: the history of a client shows why it was refused or disconnected. Once the REST API has
/// returned an event, that event survives a crash.
#[test]
fn the_history_of_clients_survives_a_crash() {
    let mut broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    operator.credential("sensors", &json!({ "userName": "sensor", "password": "right" }));
    let connect_as = |id: &str| Connect::v5(id).user("sensor").password("right").persistent();
    refused(&broker, &Connect::v5("sensor-17").user("sensor").password("wrong"), 0x86);
    let connect = connect_as("sensor-17");
    Client::connect(&broker, &connect).reset();
    broker.await_metric("connectedSessions", 0.0);
    Client::connect(&broker, &connect).disconnect();
    broker.await_metric("connectedSessions", 0.0);
    operator.delete("/api/client-session/remove?clientId=sensor-17").ok();
    Client::connect(&broker, &Connect::v5("other").user("sensor").password("right")).disconnect();
    let path = "/api/client-events?clientId=sensor-17";
    let newest_first =
        ["SESSION_REMOVED", "DISCONNECTED", "CONNECTED", "DISCONNECTED", "CONNECTED", "REFUSED"];
    broker.eventually("all events are stored", |_| {
        column(&operator.get(path).ok(), "type") == newest_first
    });
    let _lost = Client::connect(&broker, &connect_as("lost"));
    let lost_path = "/api/client-events?clientId=lost";
    broker.eventually("all events are stored", |_| {
        column(&operator.get(lost_path).ok(), "type") == ["CONNECTED"]
    });
    let events = operator.get(path).ok();
    assert_eq!(column(&events, "reason")[3], "connection closed without DISCONNECT");
    let refusal = &events["data"][5];
    assert_eq!((&refusal["reasonCode"], &refusal["username"]), (&json!(0x86), &json!("sensor")));
    broker.kill_and_restart();
    let operator = Operator::login(&broker);
    broker.eventually("the events are loaded", |_| operator.get(path).ok() == events);
    broker.eventually("the history shows the connection that the crash ended", |_| {
        let events = operator.get(lost_path).ok();
        column(&events, "type") == ["DISCONNECTED", "CONNECTED"]
            && column(&events, "reason")[0].starts_with("connection lost: node")
    });
    let page = operator.get(&format!("{path}&limit=2")).ok();
    let next = page["next"].as_str().expect("there are older events");
    let older = operator.get(&format!("{path}&limit=9&before={next}")).ok();
    assert_eq!(column(&older, "type"), newest_first[2..]);
    let refusals = operator.get("/api/client-events?type=REFUSED").ok();
    assert_eq!(column(&refusals, "clientId"), ["sensor-17"]);
    for invalid in ["limit=0", "limit=1001", "before=x", "type=x"] {
        operator.get(&format!("/api/client-events?{invalid}")).refused(400);
    }
}

/// ADM-2: the audit log shows who changed what, even after a crash.
#[test]
fn the_audit_log_shows_who_changed_what() {
    let mut broker = operator::setup().start();
    let admin = Operator::login(&broker);
    let second = json!({ "username": "second", "password": "p", "role": "ADMINISTRATOR" });
    admin.post("/api/admin", &second).ok();
    let operator = Operator::login_as(&broker, "second", "p");
    let id = operator.credential("pumps", &json!({ "userName": "u", "password": "secret-pw" }));
    operator.delete(&format!("/api/mqtt/client/credentials/{id}")).ok();
    operator.delete("/api/client-session/remove?clientId=unknown").refused(404);
    operator.delete("/api/dropped-messages").ok();
    operator.delete("/api/unauthorized/client").ok();
    operator.post("/api/mqtt/publish", &json!({ "topic": "t", "payload": "m", "retain": true }));
    let passwords = json!({ "currentPassword": "p", "newPassword": "secret-pw" });
    operator.post("/api/auth/changePassword", &passwords).ok();
    let changes = |operator: &Operator| {
        let log = operator.get("/api/audit-log?type=CHANGE").ok();
        assert!(!log.to_string().contains("secret-pw"), "{log}");
        let rows = log["data"].as_array().unwrap();
        let text = |row: &Value| {
            ["username", "action", "target"].map(|name| row[name].as_str().unwrap().to_owned())
        };
        rows.iter().map(|row| text(row).join(": ")).collect::<Vec<String>>()
    };
    let expected = [
        "second: password changed: second",
        "second: retained message published: t",
        "second: unauthorized clients cleared: ",
        "second: dropped messages cleared: ",
        "second: credential deleted: pumps",
        "second: credential saved: pumps",
        "admin: account saved: second (Administrator)",
    ];
    broker.eventually("all changes are stored", |_| changes(&admin) == expected);
    broker.kill_and_restart();
    let admin = Operator::login(&broker);
    broker.eventually("the changes are loaded", |_| changes(&admin) == expected);
    admin.get("/api/audit-log?limit=0").refused(400);
}

/// ADM-3: the overview and the time series show the broker's current load.
#[test]
fn the_overview_and_the_time_series_show_the_load() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let mut client = Client::connect(&broker, &Connect::v5("client"));
    client.subscribe("t", 1);
    client.retain("t", "m");
    client.recv_and_ack();
    let is_measured = |series: &Value, name: &str| {
        let values = series["series"][name].as_array().unwrap();
        assert!(values.len() <= 500, "{name}");
        values.iter().any(|value| value.as_f64().is_some_and(|value| value > 0.0))
    };
    let counts = |overview: &Value| {
        ["connections", "sessions", "subscriptions", "retainedMessages"]
            .map(|name| overview["totals"][name].as_u64())
    };
    let mut overview = Value::Null;
    broker.eventually("the load is measured", |_| {
        client.publish("t", "m", 1);
        client.recv_and_ack();
        overview = operator.get("/api/overview").ok();
        let series = operator.get("/api/timeseries?period=60").ok();
        ["connections", "messagesIn", "messagesOut", "storageLatencyMs"]
            .iter()
            .all(|name| is_measured(&series, name))
            && counts(&overview) == [Some(1); 4]
            && overview["totals"]["messagesInPerSecond"].as_f64() > Some(0.0)
    });
    let node = &overview["nodes"][0];
    let state = (&node["status"], &node["version"]);
    assert_eq!(state, (&json!("UP"), &json!(env!("CARGO_PKG_VERSION"))));
    operator.get("/api/timeseries?period=604800").ok();
    operator.get("/api/timeseries?period=x").refused(400);
    let storage = operator.get("/api/storage").ok();
    assert!(storage["usedBytes"].as_u64() > Some(0), "{storage}");
}

/// ADM-3: a script can follow the load without polling.
#[test]
fn metrics_are_available_as_a_stream() {
    let broker = operator::setup().start();
    Operator::anonymous(&broker).get("/api/live/metrics").refused(401);
    let token = Operator::login(&broker).token.unwrap();
    let mut stream = TcpStream::connect(broker.http_address()).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    write!(stream, "GET /api/live/metrics HTTP/1.0\r\nAuthorization: Bearer {token}\r\n\r\n")
        .unwrap();
    let mut sessions = BufReader::new(stream).lines().filter_map(|line| {
        let event: Value = serde_json::from_str(line.unwrap().strip_prefix("data:")?).unwrap();
        event["totals"]["sessions"].as_u64()
    });
    assert_eq!(sessions.next(), Some(0));
    let _client = Client::connect(&broker, &Connect::v5("client"));
    assert!(sessions.take(5).any(|count| count == 1));
}

/// ADM-4: an administrator can publish messages with all properties. The response says whether the
/// topic has subscribers.
#[test]
fn messages_can_be_published_through_the_rest_api() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let publish = |body: Value| operator.post("/api/mqtt/publish", &body);
    let without_subscribers =
        publish(json!({ "topic": "plant/1", "payload": "on", "retain": true }));
    assert_eq!(
        (without_subscribers.status, &without_subscribers.body["reasonCode"]),
        (202, &json!(16))
    );
    let mut client = Client::connect(&broker, &Connect::v5("client"));
    client.subscribe("plant/#", 2);
    let retained = client.recv_and_ack();
    assert_eq!((retained.payload().as_str(), retained.retain, retained.qos), ("on", true, 1));
    let properties = json!({
        "contentType": "application/json", "responseTopic": "answers", "correlationData": "AAE=",
        "messageExpiryInterval": 60, "payloadFormatIndicator": 1,
        "userProperties": [{ "name": "a", "value": "1" }, { "name": "a", "value": "2" }],
    });
    let message = json!({ "topic": "plant/2", "payload": { "rpm": 900 }, "encoding": "JSON", "qos": 2,
        "properties": properties });
    assert_eq!(publish(message).ok()["reasonCode"], 0);
    let message = client.recv_and_ack();
    assert_eq!((message.payload().as_str(), message.qos), (r#"{"rpm":900}"#, 2));
    let sent = &message.properties;
    let texts = [0x03, 0x08, 0x09].map(|id| sent.bytes(id).unwrap_or_default());
    assert_eq!(texts, [&b"application/json"[..], b"answers", &[0, 1]]);
    assert_eq!(sent.number(0x01), Some(1));
    assert!(sent.number(0x02).is_some_and(|seconds| (1..=60).contains(&seconds)), "{message:?}");
    assert_eq!(sent.user(), [("a", "1"), ("a", "2")].map(|(a, b)| (a.to_owned(), b.to_owned())));
    publish(json!({ "topic": "plant/3", "payload": "AP8=", "encoding": "BASE64", "qos": 0 })).ok();
    assert_eq!(client.recv_and_ack().payload, [0, 0xFF]);
    for invalid in [
        json!({ "payload": "no topic" }),
        json!({ "topic": "a/#" }),
        json!({ "topic": "$SYS/a" }),
        json!({ "topic": "a", "qos": 3 }),
        json!({ "topic": "a", "payload": 1 }),
        json!({ "topic": "a", "payload": "%", "encoding": "BASE64" }),
        json!({ "topic": "a", "properties": { "responseTopic": "a/+" } }),
        json!({ "topic": "a", "properties": { "payloadFormatIndicator": 2 } }),
        json!({ "topic": "a", "properties": { "contentType": "a\0" } }),
        json!({ "topic": "a", "properties": { "userProperties": [{ "name": "a", "value": "\0" }] } }),
    ] {
        let status = publish(invalid.clone()).status;
        assert!([400, 422].contains(&status), "{invalid}: {status}");
    }
}

/// ADM-4: a viewer receives no more live messages once the viewer's account is deleted.
#[test]
fn the_live_stream_ends_when_the_account_is_deleted() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let account = json!({ "username": "v", "password": "p", "role": "VIEWER" });
    operator.post("/api/admin", &account).ok();
    let viewer = Operator::login_as(&broker, "v", "p");
    let stream = thread::spawn(move || viewer.get("/api/live/messages").text);
    thread::sleep(Duration::from_millis(200));
    assert!(!stream.is_finished());
    operator.delete("/api/admin/v").ok();
    broker.eventually("the stream ends", |_| stream.is_finished());
    assert!(stream.join().unwrap().contains("text/event-stream"));
}

/// ADM-4: a stream must not deliver messages after its token has expired.
#[test]
fn the_live_stream_ends_when_the_token_expires() {
    let broker = operator::setup().env("SECURITY_JWT_SIGNING_KEY", "c2VjcmV0".repeat(12)).start();
    let mut operator = Operator::login(&broker);
    // The broker's own tokens are valid for at least a minute, so sign one that expires sooner.
    let secret = b"secret".repeat(12);
    let (token, key) = (operator.token.take().unwrap(), DecodingKey::from_secret(&secret).unwrap());
    let decoded = jsonwebtoken::decode::<Value>(&token, &key, &Validation::new(Algorithm::HS512));
    let (mut claims, key) = (decoded.unwrap().claims, EncodingKey::from_secret(&secret).unwrap());
    let stream = thread::spawn(move || {
        // On a busy machine, a token can expire before the request arrives.
        (1..5).any(|seconds| {
            claims["exp"] = (jsonwebtoken::get_current_timestamp() + seconds).into();
            operator.token =
                jsonwebtoken::encode(&Header::new(Algorithm::HS512), &claims, &key).ok();
            operator.get("/api/live/messages").status == 200
        })
    });
    broker.eventually("the stream ends", |_| stream.is_finished());
    assert!(stream.join().unwrap());
}

/// ADM-10: other sites cannot embed a page or act as the logged-in user (no cookies, no CORS), and
/// browsers do not cache API responses.
#[test]
fn all_responses_have_security_headers() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let login = json!({ "username": "admin", "password": PASSWORD });
    let login = operator.post("/api/auth/login", &login).text;
    assert!(login.contains("cache-control: no-store") && !login.contains("set-cookie"), "{login}");
    for path in ["/", "/swagger-ui/", "/api/overview", "/api/unknown"] {
        let text = operator.get(path).text;
        for expected in ["script-src 'self';", "frame-ancestors 'none'", "nosniff"] {
            assert!(text.contains(expected), "{path}: {text}");
        }
        assert!(!text.contains("access-control-allow"), "{path}: {text}");
    }
}

/// ADM-5: the REST API lists the subscriptions that match a topic, and explains which rule allows
/// or denies a client access to the topic.
#[test]
fn topics_show_their_subscribers_and_rules() {
    let broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    let rules = json!([
        { "action": "deny", "operation": "publish", "filter": "plant/secret" },
        { "action": "allow", "filter": "plant/#" },
    ]);
    operator.credential("plant", &json!({ "userName": "u", "authRules": { "rules": rules } }));
    let mut clients =
        ["a", "b", "c"].map(|id| Client::connect(&broker, &Connect::v5(id).user("u")));
    for (client, filter) in clients.iter_mut().zip(["plant/+", "$share/group/plant/#", "plant/2"]) {
        client.subscribe(filter, 1);
    }
    let found = operator.get("/api/topics/subscribers?topic=plant/1").ok();
    assert_eq!((&found["total"], column(&found, "clientId")), (&json!(2), vec!["a", "b"]));
    assert_eq!(column(&found, "topicFilter"), ["plant/+", "$share/group/plant/#"]);
    let first = operator.get("/api/topics/subscribers?topic=plant/1&limit=1").ok();
    assert_eq!((&first["total"], column(&first, "clientId").len()), (&json!(2), 1));
    operator.get("/api/topics/subscribers?topic=plant/%23").refused(400);
    let check = |operation: &str, topic: &str| {
        let question =
            json!({ "clientId": "a", "username": "u", "operation": operation, "topic": topic });
        operator.post("/api/access-check", &question)
    };
    for (operation, topic, allowed) in [
        ("PUBLISH", "plant/secret", false),
        ("SUBSCRIBE", "plant/secret", true),
        ("PUBLISH", "plant/1", true),
        ("PUBLISH", "other", false),
    ] {
        let response = check(operation, topic).ok();
        assert_eq!(response["allowed"], allowed, "{operation} {topic}: {response}");
        assert_eq!(response["credential"], "plant");
        let code = if operation == "PUBLISH" {
            clients[0].publish(topic, "m", 1)
        } else {
            clients[0].subscribe(topic, 0)
        };
        assert_eq!(code < 0x80, allowed, "{operation} {topic}: the broker responds with {code:#x}");
    }
    check("PUBLISH", "a/#").refused(400);
}

#[test]
fn the_access_check_applies_the_settings_that_restrict_topics() {
    let broker = operator::setup()
        .env("MQTT_TOPIC_MAX_SEGMENTS_COUNT", "2")
        .env("MQTT_SUBSCRIPTION_ROOT_MULTI_LVL_WILDCARD", "false")
        .env("MQTT_SHARED_SUBSCRIPTIONS_ENABLED", "false")
        .start();
    let operator = Operator::login(&broker);
    for (operation, topic, denied_by) in [
        ("PUBLISH", "a/b", None),
        ("PUBLISH", "a/b/c", Some("max-segments-count")),
        ("SUBSCRIBE", "a/#", None),
        ("SUBSCRIBE", "a/b/#", Some("max-segments-count")),
        ("SUBSCRIBE", "#", Some("allow-root-multi-level-wildcard")),
        ("SUBSCRIBE", "$share/group/a/b", Some("shared-subscriptions.enabled")),
    ] {
        let question = json!({ "clientId": "c", "operation": operation, "topic": topic });
        let response = operator.post("/api/access-check", &question).ok();
        assert_eq!(response["allowed"], denied_by.is_none(), "{operation} {topic}: {response}");
        let explanation = response["explanation"].as_str().unwrap();
        assert!(denied_by.is_none_or(|key| explanation.contains(key)), "{topic}: {response}");
    }
}

#[test]
fn the_access_check_ignores_credentials_of_disabled_providers() {
    for (variable, accepted) in
        [("SECURITY_MQTT_BASIC_ENABLED", "basic"), ("SECURITY_MQTT_SCRAM_ENABLED", "scram")]
    {
        let broker = operator::setup().env(variable, "true").start();
        let operator = Operator::login(&broker);
        operator.credential("basic", &json!({ "userName": "basic" }));
        let value = json!({ "userName": "scram", "password": "s3cret", "algorithm": "SHA-256" });
        let scram =
            json!({ "name": "scram", "credentialsType": "SCRAM", "credentialsValue": value });
        operator.post("/api/mqtt/client/credentials", &scram).ok();
        for user in ["basic", "scram"] {
            let question =
                json!({ "clientId": "c", "username": user, "operation": "PUBLISH", "topic": "t" });
            let response = operator.post("/api/access-check", &question).ok();
            assert_eq!(response["allowed"], user == accepted, "{variable}, {user}: {response}");
        }
    }
}

/// The broker looks up the subscription count or the QoS of every entry only when the list is
/// sorted by that value, so these sort keys need their own test.
#[test]
fn lists_can_be_sorted_by_subscriptions_and_qos() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let [mut a, mut b] = ["a", "B"].map(|id| Client::connect(&broker, &Connect::v5(id)));
    a.subscribe("x", 1);
    b.subscribe("y", 2);
    b.subscribe("z", 0);
    let sessions = operator.get("/api/v2/client-session?sortProperty=subscriptionsCount").ok();
    assert_eq!(column(&sessions, "clientId"), ["a", "B"]);
    let found = &operator.get("/api/v2/client-session?clientId=b").ok()["data"][0];
    assert_eq!((&found["subscriptionsCount"], &found["lag"]), (&json!(2), &json!(0)));
    let subscriptions = operator.get("/api/subscription/all?sortProperty=qos").ok();
    assert_eq!(column(&subscriptions, "topicFilter"), ["z", "x", "y"]);
}

/// ADM-12: the details of a client show why its messages are waiting: the client has not
/// acknowledged earlier ones, is reading slowly, or is offline.
#[test]
fn client_details_show_why_messages_are_waiting() {
    let broker = operator::setup()
        .env("MQTT_INCOMING_RATE_LIMITS_ENABLED", "true")
        .env("MQTT_INCOMING_RATE_LIMITS_CLIENT_CONFIG", "10000:1,bytes:900000000:1")
        .env("NETTY_WRITE_BUFFER_HIGH_WATER_MARK", 64)
        .env("NETTY_WRITE_BUFFER_LOW_WATER_MARK", 32)
        .env("NETTY_SO_SEND_BUFFER", 8)
        .start();
    let operator = Operator::login(&broker);
    let details = |id: &str| operator.get(&format!("/api/client-session/details?clientId={id}"));
    details("unknown").refused(404);
    let with_credit = |connect: Connect| connect.with(prop::receive_maximum(2));
    let [mut persistent, mut clean] =
        [Connect::v5("persistent").persistent(), Connect::v5("clean")]
            .map(|connect| Client::connect(&broker, &with_credit(connect)));
    let mut slow =
        Client::open_with_small_buffer(&broker, Level::V5).handshake(&Connect::v5("slow"));
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    for client in [&mut persistent, &mut clean] {
        client.subscribe("t", 1);
    }
    slow.subscribe("large", 0);
    (0..3).for_each(|_| _ = publisher.publish("t", "m", 1));

    for id in ["persistent", "clean"] {
        let expected = json!({ "inFlightMessages": 2, "receiveMaximum": 2, "unsentBytes": 0,
            "sendingPaused": false, "receivingPaused": false });
        broker.eventually("two of three messages are in flight", |_| {
            let found = details(id).ok();
            found["waitingMessages"] == 3 && found["connection"] == expected
        });
        let session = operator.get(&format!("/api/client-session?clientId={id}")).ok();
        assert_eq!(session["lag"], 3, "{session}");
    }
    broker.eventually("the client does not read its messages", |_| {
        publisher.publish("large", [b'x'; 50_000], 1);
        let found = details("slow").ok();
        let connection = &found["connection"];
        connection["sendingPaused"] == true && connection["unsentBytes"].as_u64() > Some(0)
    });
    persistent.reset();
    broker.eventually("the messages wait for the next connection", |_| {
        let found = details("persistent").ok();
        found["connection"].is_null() && found["waitingMessages"] == 3
    });
    let found = details("persistent").ok();
    assert!(found["oldestMessageTs"].as_u64() > Some(0), "{found}");
    let limits = (&found["incomingRateLimit"], &found["outgoingRateLimit"]);
    assert_eq!(limits, (&json!("10000:1,bytes:900000000:1"), &Value::Null));
    let subscribers = operator.get("/api/topics/subscribers?topic=t").ok();
    for subscriber in subscribers["data"].as_array().unwrap() {
        assert_eq!(subscriber["connected"], subscriber["clientId"] == "clean", "{subscriber}");
    }
}

/// ADM-6, AUTH-6: settings are shown with their sources, but without secrets. The log level can be
/// changed at runtime.
#[test]
fn settings_and_the_log_level_are_shown() {
    let broker = operator::setup().env("SECURITY_JWT_SIGNING_KEY", "c2VjcmV0".repeat(12)).start();
    let operator = Operator::login(&broker);
    let settings = operator.get("/api/settings").ok();
    let setting = |key: &str| {
        let settings = settings["data"].as_array().unwrap();
        settings.iter().find(|setting| setting["key"] == key).cloned().unwrap_or_default()
    };
    let port = setting("listener.tcp.bind_port");
    assert_eq!(port["value"], broker.address().port().to_string());
    assert_eq!((&port["default"], &port["source"]), (&json!("1883"), &json!("ENVIRONMENT")));
    assert_eq!(setting("history.ttl-days")["source"], "DEFAULT");
    let text = settings.to_string();
    assert!(!text.contains(PASSWORD) && !text.contains("c2VjcmV0"), "{text}");
    let set = |level: &str| {
        operator.request("PUT", "/api/log-level", Some(&json!({ "level": level }).to_string()))
    };
    assert_eq!(set("info,sluice_session=debug").ok()["level"], "info,sluice_session=debug");
    assert_eq!(operator.get("/api/log-level").ok()["level"], "info,sluice_session=debug");
    set("sluice=loud").refused(400);
    assert!(operator.get("/api/certificates").ok()["data"].is_array());
}

/// ADM-7: a viewer can see everything except accounts and backups, but cannot change anything.
#[test]
fn viewers_cannot_change_anything() {
    // These endpoints change nothing, or only the viewer's own password or login.
    const ALLOWED: [&str; 7] = [
        "/api/access-check",
        "/api/auth/changePassword",
        "/api/auth/login",
        "/api/auth/logout",
        "/api/auth/oidc/begin",
        "/api/auth/oidc/finish",
        "/api/auth/token",
    ];
    let broker = operator::setup().start();
    let account = json!({ "username": "v", "password": "p", "role": "VIEWER" });
    Operator::login(&broker).post("/api/admin", &account).ok();
    let viewer = Operator::login_as(&broker, "v", "p");
    let document = viewer.get("/v3/api-docs").ok();
    let mut changes = 0;
    for (path, methods) in document["paths"].as_object().unwrap() {
        let url = path.replace("{id}", "x").replace("{username}", "x");
        for method in methods.as_object().unwrap().keys().filter(|method| *method != "get") {
            if !ALLOWED.contains(&path.as_str()) {
                let response = viewer.request(&method.to_uppercase(), &url, Some("{}"));
                assert_eq!(response.status, 403, "{method} {path}: {}", response.text);
                changes += 1;
            }
        }
    }
    assert!(changes >= 15, "{document}");
    for path in ["overview", "client-events", "audit-log", "settings", "log-level", "timeseries"] {
        viewer.get(&format!("/api/{path}")).ok();
    }
}

/// ADM-1: MQTT 3.x cannot tell the client why its PUBLISH was rejected, but the history shows it.
#[test]
fn the_history_shows_why_a_publish_ended_a_v3_connection() {
    let broker = operator::setup_basic().env("MQTT_TOPIC_MAX_SEGMENTS_COUNT", 2).start();
    let operator = Operator::login(&broker);
    let rules = json!({ "rules": [{ "action": "allow", "filter": "own/#" }] });
    operator.credential("u", &json!({ "userName": "u", "authRules": rules }));
    for (id, topic, code) in [("denied", "other", 0x87), ("invalid", "own/too/deep", 0x90)] {
        let mut client = Client::connect(&broker, &Connect::new(Level::V311, id).user("u"));
        client.send(&wire::publish(Level::V311, QOS_1, topic, 1, &[], "m"));
        let events = || operator.get(&format!("/api/client-events?clientId={id}")).ok();
        broker.eventually("all events are stored", |_| {
            column(&events(), "type").contains(&"DISCONNECTED")
        });
        assert_eq!(events()["data"][0]["reasonCode"], code, "{id}");
    }
}

/// ADM-2: every change is in the audit log, even if the HTTP client closes its connection before
/// the response. The test closes the connection at different moments during the request.
#[test]
fn a_change_is_audited_even_if_its_client_disconnects() {
    let broker = operator::setup().start();
    let admin = Operator::login(&broker);
    let token = admin.token.as_deref().unwrap();
    for number in 0..60 {
        let value = json!({ "clientId": number.to_string() });
        let body = json!({ "name": number.to_string(), "credentialsValue": value }).to_string();
        let request = format!(
            "POST /api/mqtt/client/credentials HTTP/1.1\r\nHost: localhost\r\n\
             Authorization: Bearer {token}\r\nContent-Type: application/json\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut socket = TcpStream::connect(admin.address).unwrap();
        socket.write_all(request.as_bytes()).unwrap();
        thread::sleep(Duration::from_micros(100 * number));
    }
    admin.credential("last", &json!({ "clientId": "last" }));
    broker.eventually("every credential is in the audit log", |_| {
        let stored = admin.get("/api/mqtt/client/credentials?pageSize=100").ok();
        let log = admin.get("/api/audit-log?limit=100").ok();
        column(&stored, "name").iter().all(|name| column(&log, "target").contains(name))
    });
}
