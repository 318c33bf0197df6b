//! Subscriptions follow the rewrite rules.

use serde_json::json;
use sluice_harness::operator::{self, Operator};
use sluice_harness::programs::text;
use sluice_harness::scenarios::message_rules::{expect, rewrite};
use sluice_harness::scenarios::rewrite_moves::{
    self, assert_stays, await_filters, change, device, rename, restricted_user,
};
use sluice_harness::support::{Client, Connect, Start};

use crate::ctl_command::Ctl;

fn setup() -> Start {
    operator::setup_basic().env("SECURITY_ALLOW_ANONYMOUS", true).allow_log("anonymous")
}

#[test]
fn subscriptions_follow_the_rules_without_losing_messages() {
    let broker = setup().start();
    rewrite_moves::run_all(&broker, &broker);
    rewrite_moves::a_fleet_moves(&[broker], 300);
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs fail points")]
fn a_crash_during_a_move_cuts_nobody_off() {
    for (point, filter) in [("rewrite.added", "lift/+"), ("rewrite.saved", "tower/+")] {
        let trigger = tempfile::NamedTempFile::new().unwrap();
        let fail_point = format!("{point}:1:{}", trigger.path().display());
        let mut broker = setup().env("SLUICE_FAIL_POINT", fail_point).start();
        device(&broker, "lift", &["lift/+"]).disconnect();
        let _unanswered =
            Operator::login(&broker).start_post("/api/rules/rewrite", &rename("lift", "tower"));
        broker.await_exit();
        drop(trigger);
        broker.start_again();

        let admin = Operator::login(&broker);
        await_filters(&broker, &admin, "lift", &["lift/+", "tower/+"]);
        Client::connect(&broker, &Connect::v5("")).publish("lift/up", "", 1);
        change(&admin, &json!({}));
        await_filters(&broker, &admin, "lift", &[filter]);
        expect(&mut device(&broker, "lift", &[]), "lift/up");
    }
}

#[test]
fn a_stored_session_keeps_its_user_and_its_former_topics() {
    let mut broker = setup().start();
    let admin = Operator::login(&broker);
    let users = ["eve", "joe"].map(|name| restricted_user(&admin, name, &["home/eve/#"]));
    let rules = json!({ "rules": [{ "action": "allow", "operation": "all", "filter": "#" }] });
    let guest = admin.credential("guest", &json!({ "userName": "guest", "authRules": rules }));
    for user in users.iter().chain([&Connect::v311("guest").user("guest").persistent()]) {
        let mut client = Client::connect(&broker, user);
        client.subscribe("my/+", 1);
        client.disconnect();
    }
    broker.restart();
    let admin = Operator::login(&broker);
    // Like a client with a token, this one now matches no stored credential.
    admin.change_credential(&guest, "guest", &json!({ "userName": "other", "authRules": rules }));
    let report = change(&admin, &json!({ "add": rename("my", "home/${username}") }));
    assert_stays(&report, "SUBSCRIPTION", "eve", "topic rules");
    assert_stays(&report, "SUBSCRIPTION", "guest", "may deny");
    Client::connect(&broker, &Connect::v5("")).publish("home/joe/lamp", "", 1);
    change(&admin, &json!({ "remove": 1 }));
    broker.restart();
    expect(&mut Client::connect(&broker, &users[1]), "my/lamp");
}

#[test]
fn ctl_previews_a_change_and_warns() {
    let broker = operator::setup().start();
    let _clients = [device(&broker, "fan", &["air/1/on"]), device(&broker, "log", &["+/1/on"])];
    let ctl = Ctl::new(&broker);
    ctl.log_in();
    let preview = ctl.run(&["rules", "add", "rewrite", "air/#", "/(.+)", "hvac/a/$1", "--dry-run"]);
    assert!(preview.contains("fan: air/1/on -> hvac/a/1/on"), "{preview}");
    assert!(preview.contains("log (subscription +/1/on)"), "{preview}");
    assert_eq!(ctl.run(&["rules", "list", "rewrite", "--json"]).trim(), "[]");

    let file = broker.folder().join("rules.json");
    std::fs::write(&file, json!([rewrite("air/#", "^air/[^/]+/(.+)", "air/$1")]).to_string())
        .unwrap();
    let saved = text(&ctl.run_with(&["rules", "set", "rewrite", file.to_str().unwrap()], ""));
    assert!(saved.contains("warning: The result of rule 1 matches the source"), "{saved}");
    assert!(ctl.run(&["rules", "apply", "--dry-run"]).contains("would move: 0"));
    let other = text(&ctl.run_with(&["rules", "remove", "sender", "1", "--dry-run"], ""));
    assert!(other.contains("only rewrite rules"), "{other}");
}
