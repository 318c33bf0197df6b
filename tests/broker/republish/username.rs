//! The variable `username`.

use serde_json::json;
use sluice_harness::operator::{self, Operator};
use sluice_harness::scenarios::message_rules;
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{Broker, Client, Connect, prop};

#[test]
fn the_user_name_is_the_publishers_even_in_a_backlog() {
    let mut broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    for name in ["press", "oven", "oven/2"] {
        let rules = json!({"rules": [{"action": "allow", "filter": "#"}]});
        operator.credential(name, &json!({"userName": name, "password": "p", "authRules": rules}));
    }
    let configuration =
        json!({"topicFilters": ["in"], "clientConfiguration": {"topicName": "by/${username}"}});
    let paused =
        json!({"name": "r", "type": "REPUBLISH", "enabled": false, "configuration": configuration});
    let saved = operator.post("/api/integration", &paused).ok();
    let path = format!("/api/integration/{}", saved["id"].as_str().unwrap());
    let connect = |broker: &Broker, name: &str| {
        Client::connect(broker, &Connect::v5("same").user(name).password("p"))
    };
    let claimed = prop::user("$client_username", "admin");
    let publish = |name: &str| connect(&broker, name).publish_with("in", name, QOS_1, &claimed);
    publish("press");
    message_rules::set(&broker, &broker, "sender", &json!([{"topic_filter": "in"}]));
    assert_eq!(["oven/2", "press", "oven"].map(publish), [0; 3]);

    broker.kill();
    broker.start_again();
    let (operator, mut subscriber) = (Operator::login(&broker), connect(&broker, "oven"));
    subscriber.subscribe("by/#", 1);
    operator.post(&format!("{path}/resume"), &json!({})).ok();
    assert_eq!([(); 2].map(|()| subscriber.recv_and_ack().topic()), ["by/press", "by/oven"]);
    broker.eventually("the others are dead letters", |_| {
        operator.get(&path).ok()["status"]["rejected"] == 2
    });
}

/// In a cluster, another node may already have the first sender rule, and would trust the name.
#[test]
fn a_publisher_cannot_name_its_own_user_even_without_a_sender_rule() {
    let broker = Broker::start();
    let mut client = Client::connect(&broker, &Connect::v5("bridge"));
    client.subscribe("in", 1);
    for (sender, forwarded) in [("bridge", 0), ("remote-device", 2)] {
        let claimed = [prop::user("$clientid", sender), prop::user("$client_username", "admin")];
        client.publish_with("in", "", QOS_1, &claimed.concat());
        assert_eq!(client.recv_and_ack().properties.user().len(), forwarded, "{sender}");
    }
}
