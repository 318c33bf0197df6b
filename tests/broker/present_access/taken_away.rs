//! Connections, Wills and delayed messages end with the access that they rely on.

use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Broker, Client, Connect, Will};
use sluice_harness::tokens::{self, NEXT_SECRET, PROVIDER, SECRET, answer};

use super::{CredentialsFile, allow, delete};
use crate::access_mistakes::CREDENTIALS;

fn entry(user: &str) -> Value {
    json!({ "userName": user, "password": "pw" })
}

fn as_user(user: &str) -> Connect {
    Connect::v5(user).user(user).password("pw")
}

#[test]
fn an_entry_that_is_removed_while_the_broker_is_down_is_deleted() {
    let file = CredentialsFile::new(&[entry("kept"), entry("removed")]);
    let mut broker = file.add_to(operator::setup_basic()).start();
    Operator::login(&broker).credential("other", &entry("other"));
    broker.stop();
    file.write(&[entry("kept")]);
    broker.start_again();
    assert_eq!(["kept", "removed", "other"].map(|it| answer(&broker, &as_user(it))), [0, 0x86, 0]);
}

#[test]
fn turning_passwords_on_ends_all_that_anonymous_clients_have_left() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let mut stranger = Client::connect(&broker, &Connect::v5("s").will(Will::new("door", "will")));
    stranger.subscribe("other", 0);
    operator.credential("door", &entry("door"));
    stranger.publish("$delayed/2/door", "delayed", 1);
    operator.post(&format!("{PROVIDER}/MQTT_BASIC/enable"), &json!({})).ok();
    stranger.expect_disconnect(&[0x87]);
    broker.await_dropped("Not authorized", 2);
}

#[test]
fn a_new_configuration_of_a_provider_ends_only_its_own_connections() {
    let broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    operator.credential("u", &entry("u"));
    let configure = |secret| drop(operator.post(PROVIDER, &tokens::jwt_provider(secret)).ok());
    configure(SECRET);
    let mut by_password = Client::connect(&broker, &as_user("u"));
    let mut by_token = Client::connect(&broker, &tokens::device("t", SECRET));
    // The end of the blocked client shows that all connections have been judged.
    let mut blocked = Client::connect(&broker, &tokens::device("z", SECRET));
    configure(SECRET);
    operator.post("/api/blockedClient", &json!({ "type": "CLIENT_ID", "value": "z" })).ok();
    blocked.expect_disconnect(&[0x98]);
    by_token.ping();
    configure(NEXT_SECRET);
    by_token.expect_disconnect(&[0x87]);
    by_password.ping();
}

/// Ends the session, which makes its waiting Will due.
fn end_session(broker: &Broker, client_id: &str) {
    let path = format!("/api/client-session/remove?clientId={client_id}");
    Operator::login(broker).delete(&path).ok();
}

#[test]
fn a_waiting_will_is_judged_after_a_restart() {
    let file = CredentialsFile::new(&[entry("unlisted")]);
    let mut broker = file.add_to(operator::setup_basic()).start();
    let operator = Operator::login(&broker);
    let [deleted, narrowed, _, renewed, _] = ["deleted", "narrowed", "blocked", "renewed", "door"]
        .map(|user| operator.credential(user, &entry(user)));
    let senders = ["deleted", "narrowed", "blocked", "unlisted", "renewed"];
    for user in senders {
        let will = Will::new("door/open", user).qos(1).delay(3600);
        Client::connect(&broker, &as_user(user).persistent().will(will)).reset();
    }
    file.write(&[]);
    broker.restart();

    let operator = Operator::login(&broker);
    delete(&operator, &deleted);
    operator.change_credential(
        &narrowed,
        "narrowed",
        &json!({ "userName": "narrowed", "authRules": allow("lamp") }),
    );
    operator.change_credential(
        &renewed,
        "renewed",
        &json!({ "userName": "renewed", "password": "new" }),
    );
    operator.post("/api/blockedClient", &json!({ "type": "USERNAME", "value": "blocked" })).ok();
    let mut door = Client::connect(&broker, &as_user("door"));
    door.subscribe("door/#", 1);
    senders.into_iter().for_each(|user| end_session(&broker, user));
    assert_eq!(door.recv_and_ack().payload(), "renewed");
    broker.await_dropped("Not authorized", 4);
}

#[test]
fn a_password_is_replaced_without_a_gap() {
    let broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    let file =
        "name,username,client_id,password,pub_auth_rule_patterns\nold,meter,meter,old,meters/#";
    operator.post(&format!("{CREDENTIALS}/bulk_import"), &json!({ "file": file })).ok();
    let old = operator.get(&format!("{CREDENTIALS}?name=old")).ok();
    let mut value = entry("meter");
    value["authRules"] = allow("meters/#");
    operator.credential("new", &value);
    assert_eq!(answer(&broker, &as_user("meter").password("old")), 0);
    let mut meter = Client::connect(&broker, &as_user("meter"));
    delete(&operator, old["id"].as_str().unwrap());
    assert_eq!(answer(&broker, &as_user("meter").password("old")), 0x86);
    assert_eq!(meter.publish("meters/1", "m", 1), 0);
    assert_eq!(answer(&broker, &as_user("meter")), 0);
    let query = json!({ "clientId": "meter", "username": "meter", "operation": "PUBLISH", "topic": "meters/1" });
    let test = || operator.post("/api/access-check", &query).ok();
    assert!(test()["allowed"] == true && super::warns_of_deleted_password(&test()), "{}", test());
    operator.delete("/api/deleted-credentials?all=true").ok();
    assert!(test()["allowed"] == true && !super::warns_of_deleted_password(&test()), "{}", test());
}

#[test]
fn adding_the_next_password_disconnects_nobody() {
    let broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    let value = |id: Option<&str>, password, filter| json!({ "userName": "fleet", "clientId": id, "password": password, "authRules": allow(filter) });
    operator.credential("old", &value(None, "old", "a"));
    let [mut rotated, mut narrowed] = ["rotated", "narrowed"]
        .map(|id| Client::connect(&broker, &Connect::v5(id).user("fleet").password("old")));
    operator.credential("rotated", &value(Some("rotated"), "new", "a"));
    operator.credential("narrowed", &value(Some("narrowed"), "old", "b"));
    narrowed.expect_disconnect(&[0x87]);
    assert_eq!(rotated.publish("a", "m", 1), 0);
}

/// A device has its own credential, and an older one for the whole fleet allows all topics.
#[test]
fn a_deletion_refuses_exactly_the_clients_that_have_used_the_credential() {
    let mut broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    let mut cases = Vec::new();
    for own in [None, Some("p")] {
        for of_fleet in [None, Some("p"), Some("q")] {
            let name = format!("{}-{}", own.unwrap_or("none"), of_fleet.unwrap_or("none"));
            let with = |mut value: Value, password: Option<&str>| {
                password.inspect(|password| value["password"] = (*password).into());
                value
            };
            operator.credential(&name, &with(json!({ "userName": name }), of_fleet));
            let value = json!({ "userName": name, "clientId": name, "authRules": allow("own") });
            delete(&operator, &operator.credential("own", &with(value, own)));
            for sent in ["p", "q"] {
                let has_used_it = own.is_none_or(|it| it == sent);
                let is_admitted = !has_used_it && of_fleet.is_none_or(|it| it == sent);
                cases.push((Connect::v5(&name).user(&name).password(sent), is_admitted));
            }
        }
    }
    for _ in 0..2 {
        for (number, (connect, is_admitted)) in cases.iter().enumerate() {
            assert_eq!(answer(&broker, connect) == 0, *is_admitted, "case {number}");
        }
        broker.restart();
    }
}

#[test]
fn the_operator_lists_and_clears_the_records_of_deleted_credentials() {
    let broker = operator::setup_basic().start();
    let (operator, ctl) = (Operator::login(&broker), crate::ctl_command::Ctl::new(&broker));
    ctl.log_in();
    operator.credential("fleet", &json!({ "userName": "fleet" }));
    let kiosks = ["kiosk-1", "kiosk-2", "kiosk-3"];
    for id in kiosks {
        let value = json!({ "userName": "fleet", "clientId": id, "authRules": allow("kiosk") });
        delete(&operator, &operator.credential(id, &value));
    }
    let answers = || kiosks.map(|id| answer(&broker, &Connect::v5(id).user("fleet")));
    assert_eq!(answers(), [0x86; 3]);
    let listed = ctl.run(&["credentials", "deleted", "list"]);
    assert!(kiosks.iter().all(|name| listed.contains(name)), "{listed}");
    operator.delete("/api/deleted-credentials").refused(400);
    operator.delete("/api/deleted-credentials?name=fleet").refused(404);

    ctl.run(&["credentials", "deleted", "clear", "kiosk-1"]);
    let page = operator.get("/api/deleted-credentials?textSearch=kiosk-2").ok();
    ctl.run(&["credentials", "deleted", "clear", "--id", page["data"][0]["id"].as_str().unwrap()]);
    assert_eq!(answers(), [0, 0, 0x86]);
    assert!(ctl.run(&["credentials", "deleted", "clear", "--all"]).contains("1 cleared"));
    assert_eq!(answers(), [0; 3]);
}
