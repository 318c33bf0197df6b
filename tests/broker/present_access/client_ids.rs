//! No client keeps another from its client ID.

use serde_json::json;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Broker, Client, Connect, Will};
use sluice_harness::tokens::answer;

use super::allow;

fn with_users() -> (Broker, Operator) {
    let broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    for user in ["guest", "lamp"] {
        operator.credential(user, &json!({ "userName": user }));
    }
    (broker, operator)
}

#[test]
fn a_client_id_that_a_credential_names_is_reserved_for_it() {
    let (broker, operator) = with_users();
    let guest = |id| Connect::v5(id).user("guest").persistent();
    let [mut online, mut offline] =
        ["pump-1", "pump-2"].map(|id| Client::connect(&broker, &guest(id)));
    online.subscribe("guest/#", 1);
    offline.subscribe("guest/#", 1);
    offline.disconnect();
    online.publish("guest/private", "m", 1);
    online.recv_and_ack();

    for id in ["pump-1", "pump-2", "pump-3"] {
        operator.credential(id, &json!({ "userName": "pump", "clientId": id, "password": "pw" }));
        assert_eq!(answer(&broker, &guest(id)), 0x87, "{id}");
        let mut pump =
            Client::connect(&broker, &Connect::v5(id).user("pump").password("pw").persistent());
        assert!(!pump.session_present, "{id} inherits nothing");
        pump.ping();
    }
    online.expect_disconnect(&[0x87, 0x98]);
    operator.credential("any pump", &json!({ "userName": "pump" }));
    assert_eq!(answer(&broker, &Connect::v5("pump-3").user("pump").password("wrong")), 0x87);
    let query =
        json!({ "clientId": "pump-3", "username": "guest", "operation": "PUBLISH", "topic": "t" });
    let decision = operator.post("/api/access-check", &query).ok();
    assert!(
        decision["allowed"] == false && decision.to_string().contains("reserved"),
        "{decision}"
    );

    operator.tenant("acme");
    operator.tenant_credential("acme", "other", &json!({ "userName": "other" }));
    assert_eq!(
        answer(&broker, &Connect::v5("pump-3").user("other")),
        0,
        "a tenant has its own IDs"
    );
}

#[test]
fn only_an_offline_session_that_holds_something_keeps_another_user_out() {
    let (broker, operator) = with_users();
    let guest = |id| Connect::v5(id).user("guest").persistent();
    Client::connect(&broker, &guest("empty")).disconnect();
    Client::connect(&broker, &guest("will").will(Will::new("w", "m").delay(3600))).reset();
    let mut subscriber = Client::connect(&broker, &guest("subscription"));
    subscriber.subscribe("a", 1);
    subscriber.disconnect();
    let mut reader = Client::connect(&broker, &guest("message"));
    reader.subscribe("b", 1);
    reader.publish("b", "unacknowledged", 1);
    reader.expect_publish();
    reader.unsubscribe(&[b"b"]);
    reader.disconnect();
    let _online = Client::connect(&broker, &guest("online"));

    let lamp = |id| Connect::v5(id).user("lamp").persistent();
    let test_access = |id| {
        let query =
            json!({ "clientId": id, "username": "lamp", "operation": "PUBLISH", "topic": "t" });
        operator.post("/api/access-check", &query).ok().to_string()
    };
    for id in ["will", "subscription", "message", "online"] {
        assert_eq!(answer(&broker, &lamp(id)), 0x87, "{id}");
        assert!(test_access(id).contains("belongs to another user"), "{id}");
    }
    assert!(!test_access("empty").contains("cannot connect"));
    assert!(!Client::connect(&broker, &lamp("empty")).session_present);
    assert_eq!(
        Client::connect(&broker, &guest("message")).recv_and_ack().payload(),
        "unacknowledged"
    );
}

#[test]
fn a_placeholder_that_cannot_be_filled_affects_only_its_rule() {
    let (broker, operator) = with_users();
    let mut rules = allow("garage/#");
    let list = rules["rules"].as_array_mut().unwrap();
    list.insert(0, json!({ "action": "deny", "filter": "garage/${clientId}/key" }));
    list.push(json!({ "action": "allow", "filter": "own/${clientId}/#" }));
    operator.credential("hub", &json!({ "userName": "hub", "authRules": rules }));
    for (id, denied) in [("garage/light", "garage/garage/light/key"), ("+", "garage/x/key")] {
        let mut client = Client::connect(&broker, &Connect::v5(id).user("hub"));
        for (topic, is_allowed) in [
            ("garage/light", true),
            (denied, false),
            ("own/x/y", false),
            ("own/garage/light", false),
        ] {
            let query = json!({ "clientId": id, "username": "hub", "operation": "PUBLISH", "topic": topic });
            assert_eq!(
                operator.post("/api/access-check", &query).ok()["allowed"],
                is_allowed,
                "{id} {topic}"
            );
            assert_eq!(client.publish(topic, "m", 1) == 0, is_allowed, "{id} {topic}");
        }
    }
}
