//! What common clients and their users rely on: Node-RED's overlapping filters, services that
//! announce their state, and large settings.

use std::time::Duration;

use serde_json::json;
use sluice_harness::certificate_authority::Authority;
use sluice_harness::http_service::HttpService;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::wire::{QOS_2, RETAIN};
use sluice_harness::support::{Broker, Client, Connect, Start, Will, free_port, prop};

const RETAIN_AS_PUBLISHED: u8 = 8;

/// The Subscription Identifiers, QoS and RETAIN flag of each copy before the topic `end`.
fn copies(client: &mut Client, publisher: &mut Client, count: usize) -> Vec<(Vec<u32>, u8, bool)> {
    let received = (0..count).map(|_| client.recv_and_ack());
    let mut all =
        Vec::from_iter(received.map(|it| (it.properties.subscription_ids(), it.qos, it.retain)));
    publisher.publish("end", "", 1);
    assert_eq!(client.recv_and_ack().topic(), "end");
    all.iter_mut().for_each(|(ids, ..)| ids.sort_unstable());
    all.sort();
    all
}

fn subscriber(broker: &Broker, connect: &Connect, filters: &[(&str, Option<usize>, u8)]) -> Client {
    let mut client = Client::connect(broker, connect);
    client.subscribe("end", 1);
    for (filter, id, options) in filters {
        // Retain Handling 2 leaves out the stored message.
        let properties = id.map_or(Vec::new(), prop::subscription_id);
        client.subscribe_with(&[(filter.as_bytes(), options | 0x20)], &properties);
    }
    client
}

/// CLI-1: each copy has the options of its own subscription.
#[test]
fn node_red_gets_one_copy_for_each_identifier() {
    let broker = Broker::start();
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    for (first, second) in (0..3).flat_map(|first| (0..3).map(move |second| (first, second))) {
        let filters = [("a/b", Some(1), first | RETAIN_AS_PUBLISHED), ("a/#", Some(2), second)];
        let separate = vec![(vec![1], first, true), (vec![2], second, false)];
        let merged = vec![(vec![1, 2], first.max(second), true)];
        let id = |name: &str| Connect::v5(format!("{name}{first}{second}"));
        for (connect, expected) in [
            (id("nodered"), &separate),
            (id("nodered-kept").persistent(), &separate),
            (id("other"), &merged),
        ] {
            let mut client = subscriber(&broker, &connect, &filters);
            publisher.publish_with("a/b", "on", QOS_2 | RETAIN, &[]);
            assert_eq!(copies(&mut client, &mut publisher, expected.len()), *expected);
            client.disconnect();
        }
    }
}

/// CLI-1: subscriptions with the same identifier, or without one, add no copy.
#[test]
fn the_named_clients_get_their_copies_also_from_a_queue() {
    let start = Start::new().env("MQTT_SUBSCRIPTION_COPY_PER_IDENTIFIER_CLIENTS", "flows, hall-*");
    let mut broker = start.start();
    let filters = [("a/b", Some(1), 1), ("+/b", Some(2), 1), ("a/+", Some(1), 1), ("a/#", None, 1)];
    let separate = vec![(vec![1], 1, false), (vec![2], 1, false)];
    let merged = vec![(vec![1, 2], 1, false)];
    let clients = [("flows", &separate), ("hall-1", &separate), ("nodered1", &merged)];
    for (id, _) in clients {
        subscriber(&broker, &Connect::v5(id).persistent(), &filters).disconnect();
    }
    Client::connect(&broker, &Connect::v5("publisher")).publish("a/b", "on", 1);
    broker.kill_and_restart();
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    for (id, expected) in clients {
        let mut client = Client::connect(&broker, &Connect::v5(id).persistent());
        assert_eq!(copies(&mut client, &mut publisher, expected.len()), *expected, "{id}");
    }
}

/// SUB-16: every reserved first level is tried, with and without a group.
#[test]
fn a_subscription_is_refused_unless_it_can_receive() {
    let broker = operator::setup_basic().start();
    let rules =
        json!({ "pubAuthRulePatterns": [".*"], "subAuthRulePatterns": [".*", "\\$SYS/.*"] });
    Operator::login(&broker).credential("all", &json!({ "userName": "all", "authRules": rules }));
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher").user("all"));
    let certificate = "$sparkplug/certificates/spBv1.0/g/NBIRTH/e";
    let state = "$SYS/broker/connection/b/state";
    // The topic to publish to, and whether a group can receive the message.
    let served = [
        (certificate, Some("spBv1.0/g/NBIRTH/e"), true),
        (state, Some(state), true),
        ("$aws/#", Some("$aws/x"), true),
        ("$SYS/#", None, false),
        ("$SYS/broker/uptime", None, false),
    ];
    let unserved = ["$CONTROL", "$SYS", "$delayed", "$integration", "$sparkplug"];
    for prefix in ["", "$share/g/", "$queue/"] {
        let connect = || Client::connect(&broker, &Connect::v5("reader").user("all"));
        for root in unserved
            .iter()
            .chain(["$share", "$queue", "$s", "$stream"].iter().filter(|_| !prefix.is_empty()))
        {
            let filter = format!("{prefix}{root}/x/#");
            assert!(connect().subscribe(&filter, 0) >= 0x80, "{filter}");
        }
        for (topics, source, can_share) in served {
            let (mut client, filter) = (connect(), format!("{prefix}{topics}"));
            let is_served = can_share || prefix.is_empty();
            assert_eq!(client.subscribe(&filter, 0), if is_served { 0 } else { 0x8F }, "{filter}");
            source.map(|topic| publisher.publish(topic, "1", 1));
            assert!(!is_served || client.recv_and_ack().topic().starts_with('$'));
            client.disconnect();
        }
        let events = connect().subscribe(format!("{prefix}$SYS/brokers/+/clients/+/+"), 0);
        assert_eq!(events, if prefix.is_empty() { 0 } else { 0x8F });
    }
}

/// All routes that take certificates accept as many as a system's CA file has.
#[test]
fn a_ca_file_of_a_system_fits_into_settings() {
    let broker = operator::setup().start();
    let (admin, pem) = (Operator::login(&broker), Authority::new().pem());
    let bundle = pem.repeat(330_000 / pem.len());
    let service = HttpService::start(|_| (200, String::new()));
    let credentials = json!({ "type": "anonymous", "caCert": bundle });
    let url = format!("https://127.0.0.1:{}/", service.port());
    let client = json!({ "restEndpointUrl": url, "credentials": credentials });
    let configuration = json!({ "topicFilters": ["t"], "clientConfiguration": client });
    let integration = json!({ "name": "large", "type": "HTTP", "configuration": configuration });
    let mut saved = admin.post("/api/integration?check=false", &integration).ok();
    saved["name"] = "edited".into();
    admin.post("/api/integration?check=false", &saved).ok();
    let mut http = json!({ "type": "HTTP", "enabled": false, "configuration": client });
    http["configuration"]["requestBody"] = r#"{"name": "${username}"}"#.into();
    http["configuration"]["authRules"] =
        json!({ "pubAuthRulePatterns": [".*"], "subAuthRulePatterns": [".*"] });
    admin.post("/api/mqtt/auth/provider", &http).ok();

    // These routes connect, so they name the closed port.
    let closed = format!("127.0.0.1:{}", free_port());
    let client =
        json!({ "restEndpointUrl": format!("https://{closed}/"), "credentials": credentials });
    saved["configuration"]["clientConfiguration"] = client.clone();
    let database = json!({ "url": format!("redis://{closed}"), "tls": "verify", "caCert": bundle });
    for (path, body) in [
        ("integration/check", saved),
        ("mqtt/auth/provider/http/check", json!({ "type": "HTTP", "configuration": client })),
        ("mqtt/auth/provider/database/test", json!({ "configuration": database })),
    ] {
        let response = admin.post(&format!("/api/{path}"), &body);
        assert_ne!(response.status, 413, "{path}: {}", response.text);
    }
}

fn with_will(broker: &Broker, id: &str, will: Will) -> Client {
    Client::connect(broker, &Connect::v5(id).expiry(60).will(will.qos(1)))
}

/// WIL-11: the services return under new client IDs.
#[test]
fn a_will_from_before_a_crash_does_not_replace_a_later_state() {
    let mut broker = Broker::start();
    let _old = [("back", 0), ("delayed", 1), ("away", 2)].map(|(name, delay)| {
        let mut client = with_will(&broker, name, Will::new(name, "offline").retain().delay(delay));
        client.retain(name, "online");
        client
    });
    Client::connect(&broker, &Connect::v5("earlier")).retain("away", "online");
    broker.kill_and_restart();
    let mut new = Client::connect(&broker, &Connect::v5("new"));
    for name in ["back", "delayed"] {
        new.retain(name, "online");
    }
    let mut watcher = Client::connect(&broker, &Connect::v5("watcher"));
    watcher.subscribe("+", 1);
    assert_eq!([(); 3].map(|()| watcher.recv_and_ack().payload()), ["online"; 3]);
    let will = watcher.recv_and_ack_within(Duration::from_mins(1)).expect("a Will");
    assert_eq!((&*will.topic(), &*will.payload()), ("away", "offline"));
    watcher.expect_silence(Duration::from_millis(200));
}

mod embedded {
    use super::*;

    /// WIL-11: each kind of publisher lets the Wills on its topic go first.
    #[test]
    fn wills_from_before_a_crash_precede_every_later_message() {
        let mut broker = operator::setup().start();
        let client = json!({ "topicName": "state/republished" });
        let configuration = json!({ "topicFilters": ["in"], "clientConfiguration": client });
        let republish = json!({ "name": "r", "type": "REPUBLISH", "configuration": configuration });
        Operator::login(&broker).post("/api/integration", &republish).ok();
        let ways = ["0", "1", "2", "retained", "api", "republished", "delayed"];
        let _old = ways.map(|way| {
            let will = || Will::new(format!("state/{way}"), "offline");
            [("a", will()), ("b", will().retain())]
                .map(|(id, will)| with_will(&broker, &format!("{id}{way}"), will))
        });
        let returning = || Will::new("state/1", "cancelled");
        let _returning = with_will(&broker, "returning", returning());
        broker.kill_and_restart();
        let _returned = with_will(&broker, "returning", returning());
        let mut watcher = Client::connect(&broker, &Connect::v5("watcher"));
        watcher.subscribe("state/+", 0);
        let mut new = Client::connect(&broker, &Connect::v5("new"));
        for way in ways {
            let topic = format!("state/{way}");
            let message = json!({ "topic": topic, "payload": "online" });
            match way {
                "retained" => _ = new.retain(&topic, "online"),
                "api" => _ = Operator::login(&broker).post("/api/mqtt/publish", &message).ok(),
                "republished" => _ = new.publish("in", "online", 1),
                "delayed" => _ = new.publish(format!("$delayed/1/{topic}"), "online", 1),
                qos => _ = new.publish(&topic, "online", qos.parse().unwrap()),
            }
            let received =
                [(); 3].map(|()| watcher.recv_and_ack()).map(|it| (it.topic(), it.payload()));
            assert_eq!(
                received,
                ["offline", "offline", "online"].map(|it| (topic.clone(), it.into()))
            );
        }
        watcher.subscribe("state/retained", 0);
        assert_eq!(watcher.recv_and_ack().payload(), "online");
    }
}
