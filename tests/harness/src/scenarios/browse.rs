//! The cases that a single node and a cluster must both pass.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Command, Output};

use serde_json::{Value, json};

use crate::operator::{Operator, PASSWORD};
use crate::support::{Broker, Client, Connect, Level, prop, wire};

/// Clients connect to `front`, and administrators ask `back`.
pub fn run_all(front: &Broker, back: &Broker) {
    let admin = Operator::login(back);
    searches_select_messages(front, &admin);
    pages_and_exports_are_complete(front, &admin);
    the_tree_summarizes_each_level(front, &admin);
    the_tree_pages_through_siblings(front, &admin);
    numbers_become_a_series(front, &admin);
    payloads_need_a_grant_and_are_audited(back, &admin);
    bad_input_is_refused(&admin);
    the_setting_hides_messages(&admin);
}

pub fn column(page: &Value, name: &str) -> Vec<Value> {
    page["data"].as_array().unwrap().iter().map(|entry| entry[name].clone()).collect()
}

/// Sends the messages without waiting for each, and returns when all are stored.
pub fn flood(client: &mut Client, flags: u8, messages: impl Iterator<Item = (String, String)>) {
    let packets =
        messages.map(|(topic, text)| wire::publish(Level::V5, flags, topic, 0, &[], text));
    client.send(&packets.collect::<Vec<_>>().concat());
    client.publish("done", "", 1);
}

/// Follows the cursor, asking the nodes in turn. On a busy machine, any page can be empty.
pub fn search(nodes: &[&Operator], query: &str) -> Value {
    let (mut found, mut cursor, mut progress) = (Vec::new(), String::new(), Some(0.0));
    for node in nodes.iter().cycle() {
        let page = node.get(&format!("/api/messages?{query}{cursor}")).ok();
        found.extend_from_slice(page["data"].as_array().unwrap());
        assert!(page["progress"].as_f64() >= progress);
        progress = page["progress"].as_f64();
        let Some(next) = page["nextCursor"].as_str() else { break };
        cursor = format!("&cursor={next}");
    }
    assert_eq!(progress, Some(1.0));
    json!({ "data": found })
}

fn tree(operator: &Operator, query: &str) -> Value {
    operator.get(&format!("/api/topics/tree?scanSeconds=15&{query}")).ok()
}

pub fn try_ctl(operator: &Operator, arguments: &str) -> Output {
    let mut command = Command::new(crate::programs::sluice());
    command.env_clear().env("SLUICE_URL", format!("http://{}", operator.address));
    command.env("SLUICE_TOKEN", operator.token.as_ref().unwrap());
    command.arg("ctl").args(arguments.split(' ')).output().unwrap()
}

#[track_caller]
pub fn ctl(operator: &Operator, arguments: &str) -> String {
    let output = try_ctl(operator, arguments);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn searches_select_messages(front: &Broker, admin: &Operator) {
    let mut oven = Client::connect(front, &Connect::v5("oven"));
    let mut pump = Client::connect(front, &Connect::v5("pump"));
    // Gives each message a time of its own.
    let tick = || std::thread::sleep(std::time::Duration::from_millis(3));
    oven.publish_with("plant/7/log", "ÜBER (secret)", wire::QOS_1, &prop::user("k", "secret"));
    tick();
    pump.publish("plant/8/log", "\u{1b}[2J", 2);
    tick();
    oven.publish("plant/7/raw", [0xFF, 0], 1);
    let all = search(&[admin], "topicFilter=plant/%23");
    assert_eq!(column(&all, "payload"), ["/wA=", "\u{1b}[2J", "ÜBER (secret)"]);
    assert_eq!(column(&all, "encoding"), ["BASE64", "TEXT", "TEXT"]);
    assert_eq!(all["data"][2]["properties"]["userProperties"][0]["value"], "secret");
    let topics = |query: &str| column(&search(&[admin], query), "topic");
    assert_eq!(topics("topicFilter=plant/%2B/log"), ["plant/8/log", "plant/7/log"]);
    assert_eq!(topics("publisher=oven&oldestFirst=true"), ["plant/7/log", "plant/7/raw"]);
    assert_eq!(topics("text=%C3%BCber%20("), ["plant/7/log"]);
    assert!(topics("text=.*").is_empty() && topics("until=1").is_empty());
    assert!(topics(&format!("since={}", u64::MAX)).is_empty());
    let time = &all["data"][1]["time"];
    assert_eq!(topics(&format!("since={time}&until={time}")), ["plant/8/log"]);
    let cut = search(&[admin], "text=secret&maxPayloadBytes=1");
    assert_eq!(column(&cut, "encoding"), ["TEXT"], "half a character does not make text binary");
    let printed = ctl(admin, "messages --publisher pump --since 1h");
    assert!(printed.contains(r"plant/8/log  \u{1b}[2J") && !printed.contains("oven"), "{printed}");
}

fn pages_and_exports_are_complete(front: &Broker, admin: &Operator) {
    let payloads: Vec<_> = (0..150).map(|number| format!("{number:4000}")).collect();
    for id in ["a", "b", "c"] {
        let messages = payloads.iter().map(|payload| ("bulk".to_owned(), payload.clone()));
        flood(&mut Client::connect(front, &Connect::v5(id)), 0, messages);
    }
    let check = |messages: &[Value]| {
        for id in ["a", "b", "c"] {
            let own = messages.iter().filter(|message| message["publisher"] == id);
            assert!(own.map(|message| &message["payload"]).eq(&payloads), "{id}");
        }
    };
    let other = Operator { address: front.http_address(), token: admin.token.clone() };
    let mut pages = search(&[admin, &other], "topicFilter=bulk&limit=97");
    let messages = pages["data"].as_array_mut().unwrap();
    messages.reverse();
    check(messages);
    // HTTP/1.0 has no chunks to decode.
    let mut stream = TcpStream::connect(admin.address).unwrap();
    let (path, token) = ("/api/messages/export?topicFilter=bulk", admin.token.as_ref().unwrap());
    write!(stream, "GET {path} HTTP/1.0\r\nAuthorization: Bearer {token}\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let printed = ctl(admin, "messages export --topic bulk");
    for export in [response.split_once("\r\n\r\n").unwrap().1, &printed] {
        check(&export.lines().map(|line| line.parse().unwrap()).collect::<Vec<_>>());
    }
}

fn the_tree_summarizes_each_level(front: &Broker, admin: &Operator) {
    let mut client = Client::connect(front, &Connect::v5("panel"));
    client.retain("plant/7", "running");
    client.publish("plant/7", "secret state", 1);
    client.publish("/a", "rooted", 1);
    client.subscribe("+/8", 1);
    assert_eq!(column(&tree(admin, ""), "name"), ["", "bulk", "done", "plant"]);
    assert_eq!(column(&tree(admin, "parent="), "topic"), ["/a"]);
    front.eventually("the subscription is counted", |_| {
        column(&tree(admin, "parent=plant"), "subscribers") == [0, 1]
    });
    let level = tree(admin, "parent=plant");
    assert_eq!(column(&level, "topicsBelow"), [2, 1]);
    assert_eq!(column(&level, "messages"), [4, 1]);
    assert_eq!(column(&level, "recentPublishers"), [json!(["panel", "oven"]), json!(["pump"])]);
    let seven = &level["data"][0];
    assert_eq!(seven["last"]["payload"], "secret state");
    assert_eq!(seven["retained"]["payload"], "running");
    assert!(seven["messagesPerSecond"].as_f64() >= Some(2.0 / 60.0));
    assert!(level["data"][1]["last"].is_null());
    assert!(ctl(admin, "messages tree plant").contains("secret state"));
}

fn the_tree_pages_through_siblings(front: &Broker, admin: &Operator) {
    let mut client = Client::connect(front, &Connect::v5("fleet"));
    let shuffled = (0..500).map(|n| (format!("fleet/{:03}", n * 77 % 250), String::new()));
    flood(&mut client, 0, shuffled);
    let (first, second) =
        (tree(admin, "parent=fleet"), tree(admin, "parent=fleet&start=050&limit=200"));
    assert_eq!([&first["next"], &second["next"]], [&json!("050"), &Value::Null]);
    let both = |name| [column(&first, name), column(&second, name)].concat();
    assert_eq!(both("name"), (0..250).map(|n| format!("{n:03}")).collect::<Vec<_>>());
    assert_eq!(both("messages"), [2; 250]);
    // For the case with the history off: a branch that is skipped, and its nearest neighbours.
    let topics = (0..600).map(|n| format!("kept/a/{n}")).chain(["kept/a!".into(), "kept!".into()]);
    flood(&mut client, wire::RETAIN, topics.map(|topic| (topic, "on".to_owned())));
}

fn numbers_become_a_series(front: &Broker, admin: &Operator) {
    let mut client = Client::connect(front, &Connect::v5("meter"));
    for payload in ["21.5", r#"{"t":-4,"motor":{"rpm":900}}"#, r#"{"cut":1,"t":12"#] {
        client.publish("meter", payload, 1);
    }
    for (field, value) in [("", -4.0), ("&field=motor.rpm", 900.0), ("&field=", 21.5)] {
        let series = admin.get(&format!("/api/messages/series?topic=meter{field}")).ok();
        assert_eq!(column(&series, "mean"), [value]);
        assert_eq!(series["fields"], json!(["t", "motor.rpm", ""]));
        assert_eq!(series["skipped"], 2);
    }
    assert!(ctl(admin, "messages values --topic meter --field motor.rpm").contains("900"));
}

fn payloads_need_a_grant_and_are_audited(back: &Broker, admin: &Operator) {
    const REDACTED: [&str; 2] = ["/api/messages?publisher=oven", "/api/topics/tree?parent=plant"];
    const REFUSED: [&str; 3] = [
        "/api/messages?text=secret",
        "/api/messages/export?topicFilter=meter",
        "/api/messages/series?topic=meter",
    ];
    let check = |operator: &Operator, is_granted: bool| {
        for shown in [search(&[operator], "publisher=oven"), tree(operator, "parent=plant")] {
            let text = shown.to_string();
            assert!(text.contains("oven") && text.contains("secret") == is_granted, "{text}");
        }
        for path in REFUSED {
            assert_eq!(operator.get(path).status, if is_granted { 200 } else { 403 }, "{path}");
        }
    };
    let key = |arguments| Operator {
        address: admin.address,
        token: Some(ctl(admin, arguments).trim().to_owned()),
    };
    REDACTED
        .iter()
        .chain(&REFUSED)
        .for_each(|path| Operator::anonymous(back).get(path).refused(401));
    let plain = key("api-keys create plain");
    check(&plain, false);
    assert_eq!(try_ctl(&plain, "messages export").status.code(), Some(4));
    let granted = key("api-keys create granted --read-history");
    granted.get(REDACTED[0]).ok();
    check(&granted, true);

    let account =
        json!({ "username": "eve", "password": "old", "role": "VIEWER", "readHistory": true });
    admin.post("/api/admin", &account).ok();
    let change = json!({ "currentPassword": "old", "newPassword": PASSWORD });
    Operator::login_as(back, "eve", "old").post("/api/auth/changePassword", &change).ok();
    let eve = Operator::login_as(back, "eve", PASSWORD);
    eve.get(REFUSED[2]).ok();
    ctl(admin, "accounts set-role eve --role viewer");
    eve.get(REFUSED[2]).refused(401);
    Operator::login_as(back, "eve", PASSWORD).get(REFUSED[2]).refused(403);
    ctl(admin, "accounts set-role eve --role viewer --read-history");
    Operator::login_as(back, "eve", PASSWORD).get(REFUSED[2]).ok();

    let reads = |user: &str| -> Vec<Value> {
        let log = admin.get("/api/audit-log?type=READ").ok();
        let own = log["data"].as_array().unwrap().iter().filter(|entry| entry["username"] == user);
        own.rev().map(|entry| entry["target"].clone()).collect()
    };
    back.eventually("the last read is audited", |_| reads("eve") == ["meter"]);
    let targets = ["all topics from oven", "plant/+", "all topics (text search)", "meter", "meter"];
    assert_eq!(reads("api-key:granted"), targets);
    assert!(reads("api-key:plain").is_empty());
}

fn bad_input_is_refused(admin: &Operator) {
    for path in [
        "messages?topicFilter=a/%23/b",
        "messages?topicFilter=$share/g/a",
        "messages?since=2&until=1",
        "messages?limit=0",
        "messages?cursor=1.2.3",
        &format!("messages/export?text={}", "x".repeat(257)),
        "messages/series?topic=%2B",
        "topics/tree?parent=%23",
        "topics/tree?start=a/b",
        "topics/tree?scanSeconds=16",
    ] {
        admin.get(&format!("/api/{path}")).refused(400);
    }
}

fn the_setting_hides_messages(admin: &Operator) {
    assert!(ctl(admin, "history on --max-age 2h --exclude plant/8/#").contains("maximum age: 2h"));
    assert_eq!(column(&tree(admin, "parent=plant"), "name"), ["7"]);
    assert_eq!(ctl(admin, "messages --publisher pump"), "none found\n");
    assert_eq!(ctl(admin, "history off"), "message history: off\n");
    for path in ["messages", "messages/export", "messages/series?topic=meter"] {
        admin.get(&format!("/api/{path}")).refused(409);
    }
    assert_eq!(column(&tree(admin, ""), "name"), ["kept", "kept!", "plant"]);
    let level = tree(admin, "parent=kept");
    assert_eq!(column(&level, "name"), ["a", "a!"]);
    assert_eq!(column(&level, "topicsBelow"), [100, 0]);
    assert_eq!(level["data"][1]["retained"]["payload"], "on");
    assert!(level["coverage"].is_null());
}
