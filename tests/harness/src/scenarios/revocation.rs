//! Access ends where it should: for delayed messages, logins, API keys and stored payloads.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};

use super::browse::ctl;
use super::delayed::waiting;
use super::message_rules;
use crate::http_service::HttpService;
use crate::operator::{Operator, PASSWORD, Response};
use crate::packet_trace::Trace;
use crate::support::{Broker, Client, Connect};

const REVOKED: [&str; 6] = ["deleted", "replaced", "denied", "rewritten", "by-id", "by-name"];
const TRUSTED: [&str; 4] = ["untouched", "new-password", "unblocked", "external"];

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

fn with_token(node: &Broker, token: &Value) -> Operator {
    Operator { token: Some(token.as_str().unwrap().into()), ..Operator::anonymous(node) }
}

#[track_caller]
fn await_status(node: &Broker, token: &Value, status: u16) {
    node.eventually(&format!("the token gets {status}"), |_| {
        with_token(node, token).get("/api/auth/user").status == status
    });
}

fn credential(user: &str, filter: &str) -> Value {
    let rule = json!({ "action": "allow", "operation": "all", "filter": filter });
    json!({ "userName": user, "authRules": { "rules": [rule] } })
}

/// `start` starts nodes with these settings, and they are returned. A single node also crashes
/// before the messages are due.
pub fn only_revoked_senders_lose_their_delayed_messages(
    start: impl Fn(&[(&str, &str)]) -> Vec<Broker>,
) -> Vec<Broker> {
    let listener = Connect::v5("gate").user("gate").persistent();
    // A busy machine may not revoke the senders in time, and then gets a longer delay.
    let prepare = |delay_s| {
        let provider = HttpService::start(|_| (200, r#"{"result":"success"}"#.into()));
        let mut nodes = start(&[
            ("SECURITY_ADMIN_PASSWORD", PASSWORD),
            ("SECURITY_MQTT_BASIC_ENABLED", "true"),
            ("SECURITY_MQTT_HTTP_ENABLED", "true"),
            ("SECURITY_MQTT_HTTP_URL", &format!("http://127.0.0.1:{}/", provider.port())),
        ]);
        Operator::login(&nodes[0]).credential("gate", &credential("gate", "#"));
        let mut subscriber = Client::connect(&nodes[0], &listener);
        subscriber.subscribe("gate/#", 1);
        subscriber.disconnect();
        let due_ms = publish_and_revoke(nodes.last().unwrap(), &nodes[0], delay_s);
        if let [only] = &mut nodes[..] {
            only.kill();
        }
        (now_ms() < due_ms).then_some((nodes, due_ms))
    };
    let (mut nodes, due_ms) = [5, 15, 60].into_iter().find_map(prepare).expect("a run in time");
    if let [only] = &mut nodes[..] {
        only.start_again();
    }
    std::thread::sleep(Duration::from_millis(due_ms.saturating_sub(now_ms())));

    let mut subscriber = Client::connect(&nodes[0], &listener);
    let expected = BTreeSet::from_iter(TRUSTED.into_iter().chain(["api"]).map(String::from));
    let received =
        BTreeSet::from_iter(expected.iter().map(|_| subscriber.recv_and_ack().payload()));
    assert_eq!(received, expected);
    let dropped = || nodes.iter().map(|node| node.dropped("Not authorized")).sum::<usize>();
    nodes[0].eventually("the others are counted", |_| dropped() >= REVOKED.len());
    for node in &nodes {
        waiting(node, 0);
        assert_eq!(Operator::login(node).get("/api/delayed-messages").ok()["bytes"], 0);
    }
    assert_eq!(dropped(), REVOKED.len());
    nodes
}

/// Returns when the messages are due.
fn publish_and_revoke(node: &Broker, other: &Broker, delay_s: u64) -> u64 {
    let rule = message_rules::rewrite("door/#", "^door/(.*)$", "gate/$1");
    message_rules::set(node, node, "rewrite", &json!([rule]));
    let (admin, remote) = (Operator::login(node), Operator::login(other));
    let create = |user: &str| admin.credential(user, &credential(user, "+/${username}"));
    let [deleted, replaced, denied, rewritten, ..] = REVOKED.map(create);
    let [new_password, ..] = ["new-password", "untouched", "unblocked"].map(create);

    let due_s = now_ms() / 1000 + delay_s;
    for user in REVOKED.into_iter().chain(TRUSTED) {
        let mut client = Client::connect(node, &Connect::v5(format!("{user}-1")).user(user));
        let level = if user == "rewritten" { "door" } else { "gate" };
        assert_eq!(client.publish(format!("$delayed/{due_s}/{level}/{user}"), user, 2), 0);
        client.disconnect();
    }
    let message =
        json!({ "topic": format!("$delayed/{due_s}/gate/api"), "payload": "api", "qos": 1 });
    assert!(admin.post("/api/mqtt/publish", &message).status < 300);

    for id in [deleted, replaced] {
        admin.delete(&format!("/api/mqtt/client/credentials/{id}")).ok();
    }
    create("replaced");
    admin.change_credential(&denied, "denied", &credential("denied", "lamp"));
    admin.change_credential(&rewritten, "rewritten", &credential("rewritten", "gate/#"));
    let mut changed = credential("new-password", "gate/#");
    changed["password"] = PASSWORD.into();
    admin.change_credential(&new_password, "new-password", &changed);
    for block in [
        json!({ "type": "CLIENT_ID", "value": "unblocked-1" }),
        json!({ "type": "CLIENT_ID", "value": "by-id-1" }),
        json!({ "type": "REGEX", "value": "sluice.*", "regexMatchTarget": "BY_CLIENT_ID" }),
    ] {
        admin.post("/api/blockedClient", &block).ok();
    }
    admin.delete("/api/blockedClient?type=CLIENT_ID&value=unblocked-1").ok();
    admin.post("/api/blockedClient", &json!({ "type": "USERNAME", "value": "by-name" })).ok();
    other.eventually("the last change", |_| {
        remote.get("/api/blockedClient").text.contains("by-name")
    });
    due_s * 1000
}

/// Needs password logins for clients.
pub fn delayed_messages_are_listed_and_cancelled_by_publisher(a: &Broker, b: &Broker) {
    Operator::login(a).credential("timers", &credential("timers", "#"));
    for id in ["t&1", "t&10", "t&1", "t&1"] {
        let mut client = Client::connect(a, &Connect::v5(id).user("timers"));
        assert_eq!(client.publish("$delayed/9000/bell", "ring", 1), 0);
        client.disconnect();
    }
    let (all, admin) = (waiting(b, 4), Operator::login(b));
    let path = "/api/delayed-messages?publisher=t%261";
    let page = admin.get(&format!("{path}&pageSize=2")).ok();
    assert_eq!([&page["totalElements"], &page["data"]], [&json!(3), &json!([all[0], all[2]])]);
    let rest = admin.get(&format!("{path}&cursor={}", page["nextCursor"].as_str().unwrap())).ok();
    assert_eq!(rest["data"], json!([all[3]]));
    assert_eq!(ctl(&admin, "delayed list --publisher t&10").matches("bell").count(), 1);
    admin.delete("/api/delayed-messages").refused(400);
    admin.delete("/api/delayed-messages?publisher=").refused(400);
    assert_eq!(ctl(&admin, "delayed cancel --publisher t&1").trim(), "3 cancelled");
    assert_eq!(waiting(a, 1), all[1..2]);
    assert_eq!(admin.delete(path).ok()["cancelled"], 0);
}

pub fn log_in(node: &Broker, rotates: bool) -> Value {
    let body = json!({ "username": "admin", "password": PASSWORD, "rotateRefreshToken": rotates });
    Operator::anonymous(node).post("/api/auth/login", &body).ok()
}

pub fn refresh(node: &Broker, tokens: &Value) -> Response {
    Operator::anonymous(node).post("/api/auth/token", tokens)
}

pub fn a_copied_refresh_token_ends_its_login(a: &Broker, b: &Broker) {
    let reusable = log_in(a, false);
    refresh(b, &refresh(a, &reusable).ok()).ok();
    for has_used_copy in [false, true] {
        let first = log_in(a, true);
        // For the broker, this is the same as a response that is lost.
        let successor = refresh(a, &first).ok();
        let newest = refresh(a, &refresh(b, &first).ok()).ok();
        await_status(b, &newest["token"], 200);
        refresh(a, if has_used_copy { &successor } else { &first }).refused(401);
        await_status(b, &newest["token"], 401);
        refresh(b, &newest).refused(401);
    }
    let admin = with_token(b, &refresh(b, &reusable).ok()["token"]);
    b.eventually("both are audited", |_| {
        admin.get("/api/audit-log?type=LOGIN").text.matches("refresh token reused").count() == 2
    });
}

pub fn a_key_ends_with_the_key_that_made_it(a: &Broker, b: &Broker) {
    let create = |node: &Broker, token: &Value, name: &str, end: Option<u64>| {
        await_status(node, token, 200);
        let body = json!({ "name": name, "role": "ADMINISTRATOR", "expirationTime": end });
        with_token(node, token).post("/api/api-keys", &body).ok()
    };
    let (login, end) = (log_in(a, false), now_ms() + 7_200_000);
    let root = create(a, &login["token"], "root", Some(end));
    let sibling = create(b, &root["key"], "sibling", Some(end - 1));
    let child = create(b, &root["key"], "child", None);
    let second = create(a, &child["key"], "second", Some(end + 1));
    let third = create(b, &second["key"], "third", None);
    let ends = [&sibling, &child, &second, &third].map(|key| key["expirationTime"].as_u64());
    assert_eq!(ends, [end - 1, end, end, end].map(Some));

    with_token(a, &root["key"]).delete("/api/api-keys?name=child").ok();
    let namesake = create(a, &root["key"], "child", None);
    for node in [a, b] {
        for key in [&root, &sibling, &namesake] {
            await_status(node, &key["key"], 200);
        }
        for key in [&child, &second, &third] {
            with_token(node, &key["key"]).get("/api/auth/user").refused(401);
        }
        assert_eq!(with_token(node, &root["key"]).get("/api/api-keys").ok()["totalElements"], 3);
    }
}

pub fn a_key_has_no_more_access_than_its_account(a: &Broker, b: &Broker) {
    let admin = Operator::login(a);
    let add_account = |name: &str| {
        let body = json!({ "username": name, "password": PASSWORD, "role": "ADMINISTRATOR" });
        admin.post("/api/admin", &body).ok();
        Operator::login_as(a, name, PASSWORD)
    };
    let create = |creator: &Operator, name: &str| {
        let body = json!({ "name": name, "role": "ADMINISTRATOR", "expirationTime": null });
        creator.post("/api/api-keys", &body).ok()["key"].take()
    };
    let maria = add_account("maria");
    let [own, kept] = ["maria's", "kept"].map(|name| create(&maria, name));
    let [of_own, of_kept] = [(&own, "of maria's"), (&kept, "of kept")]
        .map(|(parent, name)| create(&with_token(a, parent), name));
    let expect = |keys: [&Value; 2], role: &str, read_history: bool| {
        for (node, key) in [a, b].into_iter().flat_map(|node| keys.map(|key| (node, key))) {
            node.eventually(&format!("the key is {role}, with payloads: {read_history}"), |_| {
                let user = with_token(node, key).get("/api/auth/user").body;
                user["role"] == role && user["readHistory"] == read_history
            });
        }
    };
    expect([&own, &of_own], "ADMINISTRATOR", true);
    let mut trace = Trace::start(&with_token(b, &of_own), "pump");
    ctl(&admin, "accounts set-role maria --role viewer --read-history");
    expect([&own, &of_own], "VIEWER", true);
    with_token(b, &of_own).post("/api/mqtt/publish", &json!({ "topic": "door" })).refused(403);
    assert_eq!(trace.entry(), None, "the stream began with more access");
    ctl(&admin, "accounts set-role maria --role viewer");
    expect([&own, &of_own], "VIEWER", false);

    add_account("robot");
    ctl(&admin, "api-keys transfer kept --account robot");
    admin.delete("/api/admin/maria").ok();
    add_account("maria");
    for key in [&own, &of_own] {
        [a, b].into_iter().for_each(|node| await_status(node, key, 401));
    }
    expect([&kept, &of_kept], "ADMINISTRATOR", true);
    assert_eq!(admin.get("/api/api-keys?textSearch=maria's").ok()["totalElements"], 0);
    assert_eq!(admin.get("/api/api-keys?textSearch=robot").ok()["totalElements"], 2);
    let (path, body) = ("/api/api-keys/account?name=kept", r#"{"account":"admin"}"#);
    with_token(a, &kept).request("PUT", path, Some(body)).refused(403);
}

/// Needs password logins for clients.
pub fn stored_payloads_need_the_grant_and_are_audited(a: &Broker, b: &Broker) {
    const SECRET: [&str; 2] = ["pin:4711", "cGluOjQ3MTE="];
    let admin = Operator::login(a);
    let target = HttpService::start(|_| (400, String::new()));
    // This condition fails with a reason that quotes the payload.
    let configuration = json!({
        "topicFilters": ["safe"],
        "condition": "payloadText",
        "clientConfiguration": { "restEndpointUrl": format!("http://127.0.0.1:{}/", target.port()) },
    });
    let body = json!({ "name": "bank", "type": "HTTP", "configuration": configuration });
    let id = admin.post("/api/integration", &body).ok()["id"].take();
    let path = format!("/api/integration/{}", id.as_str().unwrap());
    let letters = format!("{path}/dead-letters");
    admin.credential("teller", &credential("teller", "#"));
    let mut client = Client::connect(a, &Connect::v5("vault").user("teller").persistent());
    client.subscribe("safe", 1);
    client.disconnect();
    let mut client = Client::connect(a, &Connect::v5("teller").user("teller"));
    client.publish("$delayed/9000/safe", SECRET[0], 1);
    client.publish("safe", SECRET[0], 1);

    let [plain, granted] = ["plain", "granted --read-history"].map(|arguments| {
        let key = ctl(&admin, &format!("api-keys create {arguments}")).trim().into();
        await_status(b, &key, 200);
        with_token(b, &key)
    });
    b.eventually("the dead letter", |_| {
        SECRET.iter().all(|it| granted.get(&letters).text.contains(it))
    });
    let letter = plain.get(&letters).ok()["data"][0].take();
    assert!(letter["payloadSize"] == 8 && letter.get("payload").is_none(), "{letter}");
    let shown = ctl(&plain, &format!("integrations dead-letters bank {}", letter["number"]));
    assert!(shown.contains("needs the grant"), "{shown}");
    assert_eq!(plain.get(&format!("{letters}?textSearch=pin:")).ok()["totalElements"], 0);
    // After many rejections, the integration's status has the reason too.
    (0..12).for_each(|_| _ = client.publish("safe", SECRET[0], 1));
    let remote = Operator::login(b);
    b.eventually("the status", |_| remote.get(&path).text.contains(SECRET[0]));
    for path in [letters.as_str(), path.as_str(), "/api/overview", "/api/problems"] {
        let text = plain.get(path).ok().to_string();
        assert!(!SECRET.iter().any(|it| text.contains(it)), "{text}");
    }

    let delayed = admin.get("/api/delayed-messages?publisher=teller").ok()["data"][0]["id"].take();
    admin.get(&format!("/api/delayed-message?id={}", delayed.as_str().unwrap())).ok();
    let queue = "/api/client-session/queue?clientId=vault";
    a.eventually("the queue", |_| admin.get(queue).text.contains(SECRET[1]));
    b.eventually("exactly these reads are audited", |_| {
        let log = remote.get("/api/audit-log?type=READ").ok();
        let entries = log["data"].as_array().unwrap().iter();
        let reads = entries.map(|it| ["username", "target"].map(|name| it[name].as_str().unwrap()));
        let expected = [["api-key:granted", "bank"], ["admin", "safe"], ["admin", "vault"]];
        BTreeSet::from_iter(reads) == BTreeSet::from(expected)
    });
}
