//! Finding topics, clients and listeners, on a single node and in a cluster.

use serde_json::Value;

use super::browse::{column, ctl, flood, try_ctl};
use crate::operator::Operator;
use crate::support::{Broker, Client, Connect, wire};

/// Clients connect to `front`, and administrators ask `back`.
pub fn run_all(front: &Broker, back: &Broker) {
    let admin = Operator::login(back);
    let mut client = Client::connect(front, &Connect::v5("gateway"));
    numbers_sort_by_value_across_pages(&mut client, back, &admin);
    topics_are_found_by_part_of_their_name(&mut client, back, &admin);
    a_client_that_has_gone_has_a_timeline(front, &admin);
    listeners_report_their_connections(front, &admin);
    retained_topics_need_no_history(back, &admin);
}

/// The topics of all pages.
fn topics(admin: &Operator, query: &str) -> Vec<Value> {
    let (mut all, mut start) = (Vec::new(), String::new());
    loop {
        let page =
            admin.get(&format!("/api/topics/tree?scanSeconds=15&{query}&start={start}")).ok();
        all.extend(column(&page, "topic"));
        let Some(next) = page["next"].as_str() else { return all };
        start = next.to_owned();
    }
}

fn bays() -> Vec<String> {
    (0..300).map(|number| format!("yard/bay{number}")).collect()
}

fn numbers_sort_by_value_across_pages(client: &mut Client, back: &Broker, admin: &Operator) {
    let shuffled = (0..300).map(|n| format!("yard/bay{}", n * 77 % 300));
    // A large branch, which is stored before the names of earlier pages.
    let slots = (0..600).map(|n| format!("yard/bay150/slot{n}"));
    flood(client, wire::RETAIN, shuffled.chain(slots).map(|topic| (topic, "free".to_owned())));
    let retained = |query: &str| admin.get(&format!("/api/retained-msg?pageSize=3&{query}")).ok();
    back.eventually("all are retained", |_| retained("")["totalElements"] == 900);
    assert_eq!(topics(admin, "parent=yard&limit=110"), bays());
    // Names also decide between equal values of another property.
    for query in ["page=3", "page=3&sortProperty=qos"] {
        assert_eq!(column(&retained(query), "topicName"), bays()[9..12]);
    }
    assert_eq!(column(&retained("sortOrder=DESC"), "topicName")[0], "yard/bay299");
}

fn topics_are_found_by_part_of_their_name(client: &mut Client, back: &Broker, admin: &Operator) {
    let fans = ["hall/2/Fan", "hall/2/Fan/rpm", "hall/10/roof-fan", "shed/FAN(Ü)"];
    for topic in fans.iter().rev().chain(&["hall/2/door"]) {
        client.publish(topic, "a fan", 1);
    }
    back.eventually("the fans are found", |_| topics(admin, "textSearch=fAn&limit=1") == fans);
    assert_eq!(topics(admin, "textSearch=fan&parent=hall&limit=2"), fans[..3]);
    assert_eq!(topics(admin, "textSearch=2/f"), fans[..2]);
    assert_eq!(topics(admin, "textSearch=(%C3%BC"), fans[3..]);
    assert!(topics(admin, "textSearch=f.n").is_empty());
    admin.get(&format!("/api/topics/tree?textSearch={}", "x".repeat(257))).refused(400);
    assert!(ctl(admin, "messages tree --find roof").contains(fans[2]));
    let key = ctl(admin, "api-keys create viewer").trim().to_owned();
    let viewer = Operator { address: admin.address, token: Some(key) };
    assert!(ctl(&viewer, "messages tree --find roof").contains("5 bytes, hidden"));
}

fn a_client_that_has_gone_has_a_timeline(front: &Broker, admin: &Operator) {
    Client::connect(front, &Connect::v5("visitor")).reset();
    front.eventually("the cause is shown, and the exit code says that there is no session", |_| {
        let output = try_ctl(admin, "clients show visitor");
        let printed = String::from_utf8_lossy(&output.stdout);
        output.status.code() == Some(3) && printed.contains("closed without DISCONNECT")
    });
    let shown = try_ctl(admin, "--json clients show visitor").stdout;
    let shown: Value = serde_json::from_slice(&shown).unwrap();
    assert!(shown["session"].is_null() && shown["events"][0]["clientId"] == "visitor", "{shown}");
}

fn listeners_report_their_connections(front: &Broker, admin: &Operator) {
    let address = front.address().to_string();
    front.eventually("the listener has one connection", |_| {
        let overview = admin.get("/api/overview").ok();
        let nodes = overview["nodes"].as_array().unwrap().iter();
        let mut listeners = nodes.filter_map(|node| node["listeners"].as_array()).flatten();
        listeners.any(|one| one["address"] == address && one["connections"] == 1)
    });
}

fn retained_topics_need_no_history(back: &Broker, admin: &Operator) {
    ctl(admin, "history off");
    back.eventually("past topics are hidden", |_| topics(admin, "textSearch=fan").is_empty());
    assert_eq!(topics(admin, "parent=yard&limit=40"), bays());
    assert_eq!(topics(admin, "textSearch=slot99"), ["yard/bay150/slot99"]);
    assert_eq!(topics(admin, "textSearch=bay&limit=200").len(), 900);
}
