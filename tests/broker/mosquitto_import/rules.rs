//! Topic rules and restrictions of an imported Mosquitto.

use serde_json::json;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Client, Connect, Random};
use sluice_security::{Action, AuthRules, Operation, Permissions, PlaceholderValues, Rule};

use super::{Imported, assert_publishes};
use crate::migration_rights::password_line;

const FILES: &str = "password_file passwd\nacl_file acl\n";

#[test]
fn a_denied_message_does_not_silence_an_mqtt_3_device() {
    let acl = "user meter\ntopic write reading\nuser desk\ntopic read #";
    let passwords = password_line("meter", "pw") + &password_line("desk", "pw");
    let broker = Imported::start(FILES, &[("passwd", &passwords), ("acl", acl)]);
    let mut desk = broker.log_in("desk", "pw").unwrap();
    desk.subscribe("#", 1);
    let mut meter = broker.connect(&Connect::v311("m").user("meter").password("pw")).unwrap();
    for qos in [1, 2] {
        meter.publish("debug", "denied", qos);
        meter.publish("reading", "allowed", qos);
        assert_eq!(desk.recv_and_ack().payload(), "allowed");
    }
    assert_eq!(desk.publish("debug", "", 1), 0x87);
}

#[test]
fn a_user_keeps_thousands_of_rules_and_an_unusable_line_costs_only_itself() {
    let many: String = (0..4000).map(|number| format!("topic write door/{number}/+\n")).collect();
    let acl = format!(
        "user hub\ntopic write x/${{y}}\ntopic deny door/7/${{z}}\ntopic deny door/8/#/a\n{many}\
         topic deny door/9/lock\npattern write own/%c/#"
    );
    let passwords = format!("old:hunter2\n{}", password_line("hub", "pw"));
    let plugin = "global_plugin /usr/lib/mosquitto_sparkplug_aware.so";
    let broker =
        Imported::start(&format!("{FILES}{plugin}"), &[("passwd", &passwords), ("acl", &acl)]);
    for expected in ["acl:2: the clients", "all of door/7/#", "all of door/8/#", "\"old\" cannot"] {
        assert!(broker.report.contains(expected), "{expected}: {}", broker.report);
    }
    assert!(!broker.report.contains("hunter2") && broker.log_in("old", "hunter2").is_none());
    let mut hub = broker.log_in("hub", "pw").unwrap();
    let mut second = broker.connect(&Connect::v5("two").user("hub").password("pw")).unwrap();
    let denied = "door/4000/a door/7/${z} door/9/lock door/1 x/y own/two";
    assert_publishes(&mut hub, "door/0/a door/9/a door/3999/a own/hub-1", denied);
    assert_publishes(&mut second, "own/two/a", "own/hub-1");
}

#[test]
fn a_name_with_two_definitions_costs_only_its_clients() {
    let line = password_line("", "pw");
    let user = |name: &str, role: &str| {
        let hash = line[1..].trim();
        json!({ "username": name, "encoded_password": hash, "roles": [{ "rolename": role }] })
    };
    let denial = json!({ "acltype": "publishClientSend", "topic": "t" });
    let file = json!({
        "defaultACLAccess": { "publishClientSend": true },
        "clients": [user("same", ""), user("same", ""), user("twice", "r"), user("twice", ""),
            user("holder", "r"), user("member", "")],
        "roles": [{ "rolename": "r", "acls": [denial] }, { "rolename": "r" }],
        "groups": [{ "groupname": "g", "clients": [{ "username": "member" }] }, { "groupname": "g" }],
    });
    let plugin = "plugin mosquitto_dynamic_security.so\nplugin_opt_config_file roles";
    let broker = Imported::start(plugin, &[("roles", &file.to_string())]);
    assert_eq!(broker.report.matches("is defined twice").count(), 3, "{}", broker.report);
    assert!(broker.log_in("twice", "pw").is_none());
    for (name, allowed, denied) in [("same", "t", ""), ("holder", "", "t"), ("member", "", "t")] {
        assert_publishes(&mut broker.log_in(name, "pw").expect(name), allowed, denied);
    }
}

#[test]
fn a_long_list_of_rules_decides_like_a_short_one() {
    use Operation::{All, Publish, Receive, Subscribe, SubscribeLiteral};
    fn path(random: &mut Random, levels: &[&str], starts: &[&str]) -> String {
        let depth = *random.pick(&[0, 1, 1, 2, 3]);
        let mut path: Vec<&str> = (0..depth).map(|_| *random.pick(levels)).collect();
        path.extend((depth == 0 || *random.pick(&[true, false, false])).then_some("#"));
        format!("{}{}", random.pick(starts), path.join("/"))
    }
    let mut random = Random::seeded(1);
    let compile = |rules: Vec<Rule>| {
        let values = PlaceholderValues { client_id: "a", username: Some("$b"), cn: None };
        Permissions::compile(&AuthRules { rules: Some(rules), ..AuthRules::default() }, &values)
    };
    for _ in 0..200 {
        let levels = ["a", "aa", "", "$b", "+", "+", "${clientId}", "a${clientId}", "${username}"];
        let mut rule = || Rule {
            action: *random.pick(&[Action::Allow, Action::Deny]),
            operation: *random.pick(&[All, Publish, Receive, Subscribe, SubscribeLiteral]),
            filter: path(&mut random, &levels, &["", "", "", "spBv1.0/g/NBIRTH/", "$sparkplug/"]),
        };
        let rules: Vec<Rule> = (0..12).map(|_| rule()).collect();
        let long = compile(rules.iter().cycle().take(400).cloned().collect()).unwrap();
        let short = compile(rules.clone()).unwrap();
        for _ in 0..50 {
            let starts = ["", "", "", "$sparkplug/certificates/spBv1.0/g/NBIRTH/"];
            let topic = path(&mut random, &levels[..5], &starts);
            for may in
                [Permissions::may_publish, Permissions::may_subscribe, Permissions::may_receive]
            {
                assert_eq!(may(&long, &topic), may(&short, &topic), "{topic}: {rules:?}");
            }
        }
    }
}

#[test]
fn only_client_ids_with_the_prefix_connect() {
    let broker = Imported::start("allow_anonymous true\nclientid_prefixes a.]-", &[]);
    for id in ["a.]-", "a.]-7", "a.]", "ax]-7", "xa.]-", "b"] {
        assert_eq!(broker.connect(&Connect::v5(id)).is_some(), id.starts_with("a.]-"), "{id}");
    }
    // Mosquitto discards this message even without rules.
    let mut client = broker.connect(&Connect::v311("a.]-3")).unwrap();
    client.publish("$SYS/mine", "m", 1);
    client.ping();
}

/// With small packets, a cluster has the smallest limit for a stored row.
#[test]
fn the_largest_credential_is_stored_and_its_denials_are_counted() {
    let mut broker = operator::setup_basic()
        .env("SECURITY_MQTT_IGNORE_DENIED_PUBLISH", true)
        .env("TCP_NETTY_MAX_PAYLOAD_SIZE", 1024)
        .env("WS_NETTY_MAX_PAYLOAD_SIZE", 1024)
        .start();
    let operator = Operator::login(&broker);
    let user = |count: usize| {
        let rule = |number| json!({ "action": "allow", "filter": format!("t/{number:04}") });
        let rules: Vec<_> = (0..count).map(rule).collect();
        json!({ "userName": "u", "password": "pw", "authRules": { "rules": rules } })
    };
    let too_large = json!({ "name": "u", "credentialsValue": user(8200) });
    operator.post("/api/mqtt/client/credentials", &too_large).refused(400);
    operator.credential("u", &user(8100));
    broker.restart();
    let mut client = Client::connect(&broker, &Connect::v311("c").user("u").password("pw"));
    assert_eq!(client.subscribe("t/8099", 1), 1);
    client.publish("t/8100", "denied", 1);
    client.publish("t/8100", "denied", 2);
    client.publish("t/8099", "allowed", 2);
    assert_eq!(client.recv_and_ack().payload(), "allowed");
    broker.await_dropped("Not authorized", 2);
}
