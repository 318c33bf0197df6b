//! A backup has the payloads of excluded topics only where they are still needed.

use serde_json::json;
use sluice_harness::http_service::HttpService;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Broker, Client, Connect, Will, prop, wire};

use super::{change, topics};
use crate::backup::{back_up, restart_from, succeeds};

const GONE: &str = "marked-as-delivered";

fn subscriber(broker: &Broker, id: &str, filter: &str) -> Client {
    let mut client = Client::connect(broker, &Connect::v5(id).persistent());
    assert_eq!(client.subscribe(filter, 1), 1);
    client
}

/// Publishes six messages, in every way that stores one.
fn publish_and_deliver(broker: &Broker) {
    let readers = [("reader", "private/+"), ("member", "$share/crew/private/+")]
        .map(|(id, filter)| subscriber(broker, id, filter));
    let will = Will::new("private/will", GONE).qos(1);
    let mut client = Client::connect(broker, &Connect::v5("sender").persistent().will(will));
    client.publish_with("private/plain", GONE, wire::QOS_1, &prop::user("name", GONE));
    client.publish("private/once", GONE, 2);
    client.publish("$delayed/1/private/later", GONE, 1);
    client.retain("private/state", GONE);
    client.retain("private/state", "current");
    client.reset();
    for mut reader in readers {
        assert_eq!((0..6).filter(|_| reader.recv_and_ack().payload() == GONE).count(), 5);
        reader.ping();
        reader.disconnect();
    }
}

#[test]
fn a_backup_has_no_delivered_payload_of_an_excluded_topic() {
    let mut broker = operator::setup().start();
    let admin = Operator::login(&broker);
    change(&admin, &json!({ "excludedTopics": ["private/#"] })).ok();
    let service = HttpService::start(|_| (200, String::new()));
    let client = json!({ "restEndpointUrl": format!("http://127.0.0.1:{}/", service.port()) });
    let configuration = json!({ "topicFilters": ["#"], "clientConfiguration": client });
    let body = json!({ "name": "all", "type": "HTTP", "configuration": configuration });
    let id = admin.post("/api/integration", &body).ok()["id"].take();
    let integration = format!("/api/integration/{}", id.as_str().unwrap());
    subscriber(&broker, "sleeper", "+/for/sleeper").disconnect();
    publish_and_deliver(&broker);
    let mut sender = Client::connect(&broker, &Connect::v5("other"));
    sender.publish("private/for/sleeper", "waiting", 1);
    sender.publish("public/for/sleeper", "public", 1);

    // A cluster stores acknowledgements and positions a little later.
    let file = broker.folder().join("backup");
    broker.eventually("the backup has none", |broker| {
        let status = admin.get(&integration).ok()["status"].take();
        succeeds(&back_up(broker, &file));
        let bytes = std::fs::read(&file).unwrap();
        status["sent"] == 8 && !String::from_utf8_lossy(&bytes).contains(GONE)
    });
    restart_from(&file, &mut broker);

    let mut sleeper = Client::connect(&broker, &Connect::v5("sleeper").persistent());
    assert_eq!([(); 2].map(|()| sleeper.recv_and_ack().payload()), ["waiting", "public"]);
    assert_eq!(subscriber(&broker, "new", "private/state").recv_and_ack().payload(), "current");
    assert_eq!(broker.dropped("Storage damaged"), 0);
    // A cluster's backup has no history, and no messages for a rewind.
    if !broker.is_cluster_node() {
        no_reader_returns_a_blank(&broker, &integration);
    }
}

fn no_reader_returns_a_blank(broker: &Broker, integration: &str) {
    let admin = Operator::login(broker);
    let explained = admin.get("/api/messages/explain?topic=public/%23&clientId=sleeper").ok();
    assert_eq!(explained["message"]["topic"], "public/for/sleeper");
    change(&admin, &json!({ "excludedTopics": [] })).ok();
    assert_eq!(topics(&admin), ["private/for/sleeper", "public/for/sleeper"]);
    admin.post(&format!("{integration}/rewind"), &json!({ "since": 1 })).ok();
    broker.eventually("the rewind skips the others", |_| {
        let status = admin.get(integration).ok()["status"].take();
        status["sent"] == 2 && status["skipped"] == 6
    });
}
