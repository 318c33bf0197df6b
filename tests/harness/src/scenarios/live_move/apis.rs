//! Imitates how EMQX and TBMQ list their sessions, and imports from these imitations.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Output};

use serde_json::{Value, json};

use crate::http_service::HttpRequest;
use crate::programs::sluice;

pub const SECRET: &str = "s3cret";
/// Pages have this fraction of the requested size, so that a few sessions fill several.
const PAGE_DIVISOR: usize = 100;

/// Runs `sluice import` in `folder`, with `secret` as its input.
pub fn import(folder: &Path, env: Vec<(String, String)>, arguments: &str, secret: &str) -> Output {
    let input = folder.join("secret");
    fs::write(&input, format!("{secret}\n")).unwrap();
    let mut command = Command::new(sluice());
    command.env_clear().envs(env).current_dir(folder).stdin(File::open(input).unwrap());
    command.arg("import").args(arguments.split_whitespace()).output().unwrap()
}

pub fn emqx_arguments(port: u16) -> String {
    format!("emqx --url http://127.0.0.1:{port} --api-key key")
}

pub fn tbmq_arguments(port: u16) -> String {
    format!("tbmq http://127.0.0.1:{port}")
}

/// Returns `object` with the fields of `changes`.
pub fn with(mut object: Value, changes: Value) -> Value {
    object.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    object
}

/// A connected client with a persistent session. EMQX does not list its `subscriptions` with it.
pub fn emqx_client(id: &str, subscriptions: &[Value]) -> Value {
    json!({ "clientid": id, "username": null, "node": "emqx@10.0.0.1", "connected": true,
        "clean_start": false, "is_persistent": true, "durable": false, "expiry_interval": 7200,
        "proto_ver": 5, "mountpoint": null, "mqueue_len": 0, "inflight_cnt": 0,
        "subscriptions_cnt": subscriptions.len(), "subscriptions": subscriptions })
}

pub fn emqx_subscription(topic: &str) -> Value {
    json!({ "topic": topic, "qos": 1, "nl": 0, "rap": 0, "rh": 0, "durable": false })
}

pub fn emqx(request: &HttpRequest, clients: &[Value]) -> (u16, String) {
    if request.header("authorization") != Some("Basic a2V5OnMzY3JldA==") {
        return error(401, "Check api_key/api_secret");
    }
    let list = |entries: &[Value]| {
        let [limit, number] = ["limit", "page"].map(|name| number(request, name));
        assert!(limit <= 1000);
        let (data, has_next) = page(entries, limit, number - 1);
        // EMQX can deny that there are more offline durable sessions.
        let has_next = has_next && data.last().is_some_and(|last| last["durable"] != true);
        let meta = json!({ "page": number, "limit": limit, "hasnext": has_next });
        (200, json!({ "data": data, "meta": meta }).to_string())
    };
    let subscriptions = |id: &str| {
        clients.iter().find(|client| client["clientid"] == id)?["subscriptions"].as_array().cloned()
    };
    match path(request).split('/').collect::<Vec<_>>()[1..] {
        ["api", "v5", "clients"] => list(clients),
        ["api", "v5", "subscriptions"] => {
            list(&subscriptions(&parameter(request, "clientid").unwrap()).unwrap_or_default())
        }
        ["api", "v5", "clients", id, "subscriptions"] => {
            let Some(mut found) = subscriptions(&decode(id)) else {
                return error(404, "Client ID not found");
            };
            // EMQX 5.1 has no field `durable`, and omits the group here.
            for old in found.iter_mut().filter(|entry| entry["durable"].is_null()) {
                if let Some(shared) = old["topic"].as_str().unwrap().strip_prefix("$share/") {
                    old["topic"] = shared.split_once('/').unwrap().1.into();
                }
            }
            (200, json!(found).to_string())
        }
        _ => error(404, "Request Path Not Found"),
    }
}

/// The persistent session of a connected MQTT 3.x client.
pub fn tbmq_session(id: &str, subscriptions: &[Value]) -> Value {
    json!({ "id": id, "clientId": id, "connectionState": "CONNECTED", "clientType": "DEVICE",
        "nodeId": "tbmq-0", "cleanStart": false, "sessionExpiryInterval": 0, "sessionEndTs": -1,
        "disconnectedAt": 0, "keepAliveSeconds": 60, "subscriptions": subscriptions })
}

pub fn tbmq_subscription(filter: &str) -> Value {
    json!({ "topicFilter": filter, "qos": "AT_LEAST_ONCE", "subscriptionId": null,
        "options": { "noLocal": false, "retainAsPublish": false, "retainHandling": 0 } })
}

pub fn tbmq(request: &HttpRequest, sessions: &[Value]) -> (u16, String) {
    match (path(request), parameter(request, "clientId")) {
        ("/api/auth/login", _) if request.body.contains(SECRET) => {
            (200, json!({ "token": "t", "refreshToken": "r" }).to_string())
        }
        _ if request.header("authorization") != Some("Bearer t") => {
            error(401, "Authentication failed")
        }
        ("/api/client-session", Some(id)) => {
            let found = sessions.iter().find(|session| session["clientId"] == id);
            found.map_or(error(404, "Requested item wasn't found!"), |it| (200, it.to_string()))
        }
        ("/api/client-session", None) => {
            let (data, has_next) =
                page(sessions, number(request, "pageSize"), number(request, "page"));
            (200, json!({ "data": data, "hasNext": has_next }).to_string())
        }
        _ => error(404, "Not found"),
    }
}

pub fn error(status: u16, message: &str) -> (u16, String) {
    (status, json!({ "message": message }).to_string())
}

fn page(entries: &[Value], requested_size: usize, index: usize) -> (Vec<Value>, bool) {
    let mut pages = entries.chunks(requested_size / PAGE_DIVISOR).skip(index);
    let mut data = pages.next().unwrap_or_default().to_vec();
    for entry in &mut data {
        let details = ["subscriptions", "sessionExpiryInterval", "sessionEndTs"];
        entry.as_object_mut().unwrap().retain(|name, _| !details.contains(&name.as_str()));
    }
    (data, pages.next().is_some())
}

fn path(request: &HttpRequest) -> &str {
    request.line.split([' ', '?']).nth(1).unwrap()
}

pub fn parameter(request: &HttpRequest, name: &str) -> Option<String> {
    let mut pairs = request.line.split([' ', '?', '&']).filter_map(|pair| pair.split_once('='));
    pairs.find(|(key, _)| *key == name).map(|(_, value)| decode(&value.replace('+', " ")))
}

fn number(request: &HttpRequest, name: &str) -> usize {
    parameter(request, name).unwrap().parse().unwrap()
}

fn decode(text: &str) -> String {
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap().as_bytes().to_vec();
    for part in parts {
        bytes.push(u8::from_str_radix(&part[..2], 16).unwrap());
        bytes.extend(&part.as_bytes()[2..]);
    }
    String::from_utf8(bytes).unwrap()
}
