//! Realms, and topic rules for anonymous clients.

use serde_json::json;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Client, Connect, Level, Start, Will};

use crate::access_mistakes::try_connect;

const CREDENTIALS: &str = "/api/mqtt/client/credentials";

fn with_listener_setting(start: Start, name: &str, value: &str) -> Start {
    let set = |start: Start, kind| start.env(&format!("LISTENER_{kind}_{name}"), value);
    ["TCP", "SSL", "WS", "WSS"].into_iter().fold(start, set)
}

#[test]
fn anonymous_clients_follow_the_rules_of_a_credential() {
    let start = operator::setup().env("SECURITY_MQTT_IGNORE_DENIED_WILL", true);
    let broker = with_listener_setting(start, "ANONYMOUS_CREDENTIAL", "guests").start();
    let operator = Operator::login(&broker);
    let allowing = |filter: &str| {
        let rules = json!({ "rules": [{ "action": "allow", "filter": filter }] });
        json!({ "userName": "guests", "authRules": rules })
    };
    let id = operator.credential("guests", &allowing("a/${clientId}"));
    let mut client = Client::connect(&broker, &Connect::v5("c").will(Will::new("b", "gone")));
    assert_eq!([client.publish("a/c", "m", 1), client.publish("b", "m", 1)], [0, 0x87]);
    let query = json!({ "clientId": "c", "operation": "PUBLISH", "topic": "b" });
    assert_eq!(operator.post("/api/access-check", &query).ok()["allowed"], false);

    operator.change_credential(&id, "guests", &allowing("b"));
    assert_eq!([client.publish("a/c", "m", 1), client.publish("b", "m", 1)], [0x87, 0]);
    operator.delete(&format!("{CREDENTIALS}/{id}")).ok();
    client.expect_disconnect(&[0x87]);
    let mut client = Client::open(&broker, Level::V5);
    client.send(&Connect::v5("c").bytes());
    client.expect_connect_refused(&[0x87]);
}

#[test]
fn a_listener_accepts_only_the_credentials_of_its_realm() {
    let mut broker = with_listener_setting(operator::setup_basic(), "REALM", "plant").start();
    let operator = Operator::login(&broker);
    let user = |password: &str| json!({ "userName": "u", "password": password });
    operator.credential("elsewhere", &user("one"));
    let body = |name| json!({ "name": name, "realm": "plant", "credentialsValue": user("two") });
    let saved = operator.post(CREDENTIALS, &body("here")).ok();
    operator.post(CREDENTIALS, &body("again")).refused(409);
    // A script that knows nothing of realms must not move the credential to other listeners.
    operator.change_credential(saved["id"].as_str().unwrap(), "here", &user("three"));
    broker.restart();
    let accepted =
        ["one", "three"].map(|password| try_connect(&broker, "c", "u", password).is_some());
    assert_eq!(accepted, [false, true]);
}
