//! The preview of a rewrite rule checks everything that stores a topic filter.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator};
use sluice_harness::scenarios::rewrite_moves::{assert_stays, change, rename};
use sluice_harness::support::{Broker, Client, Connect, Will};
use sluice_harness::tokens::{PROVIDER, SECRET, jwt_provider};
use sluice_rules::Kind;
use sluice_session::AffectedKind;

fn start() -> (Broker, Operator) {
    let setup = operator::setup_basic().env("SECURITY_ALLOW_ANONYMOUS", true);
    let broker = setup.allow_log("anonymous").allow_log("open access").start();
    let admin = Operator::login(&broker);
    (broker, admin)
}

fn preview(admin: &Operator) -> Value {
    admin.post("/api/rewrite-preview", &json!({ "add": rename("old", "plant") })).ok()
}

fn put(admin: &Operator, path: &str, body: &Value) {
    admin.request("PUT", path, Some(&body.to_string())).ok();
}

/// Each item is an action and a filter.
fn rules(items: &[&str]) -> Value {
    let rule = |item: &&str| {
        let (action, filter) = item.split_once(' ').unwrap();
        json!({ "action": action, "filter": filter })
    };
    json!({ "rules": items.iter().map(rule).collect::<Value>() })
}

/// Stores a holder for each of these first levels, and returns its name. `None` for the kinds that
/// belong to a client.
fn configure(admin: &Operator, kind: AffectedKind, levels: &[&str]) -> Option<&'static str> {
    let each = |rest: &str| Vec::from_iter(levels.iter().map(|level| format!("{level}/{rest}")));
    // These cannot have several filters.
    let wide = if levels.len() == 1 { "+/1" } else { "#" };
    Some(match kind {
        AffectedKind::HistoryExclusion => {
            put(admin, "/api/history", &json!({ "excludedTopics": each("secret/#") }));
            "history"
        }
        AffectedKind::Stream => {
            put(admin, "/api/rules/streams", &json!([{ "name": "past", "topic_filter": wide }]));
            "past"
        }
        AffectedKind::SenderRule => {
            let list = each("+/door").into_iter().map(|it| json!({ "topic_filter": it }));
            put(admin, "/api/rules/sender", &list.collect());
            "sender"
        }
        AffectedKind::AutoSubscription => {
            put(admin, "/api/rules/auto-subscribe", &json!([{ "topic": wide }]));
            "auto-subscribe"
        }
        AffectedKind::SchemaBinding => {
            let schema = json!({ "name": "s", "files": { "a.proto": "message Reading {}" } });
            admin.post("/api/schemas", &schema).ok();
            for filter in each("+/reading") {
                let body =
                    json!({ "topicFilter": filter, "schema": "s", "messageType": "Reading" });
                admin.post("/api/schema-bindings", &body).ok();
            }
            "s: Reading"
        }
        AffectedKind::Provider => {
            let mut provider = jwt_provider(SECRET);
            provider["enabled"] = false.into();
            provider["configuration"]["authRules"] = json!({ "pubAuthRulePatterns": each(".*") });
            admin.post(PROVIDER, &provider).ok();
            "JWT"
        }
        AffectedKind::Group => {
            let filter = each("jobs").pop();
            let body = json!({ "name": filter, "topicFilter": filter, "processingType": "STICKY" });
            admin.post("/api/app/shared/subs", &body).ok();
            "any group"
        }
        AffectedKind::Integration
        | AffectedKind::Credential
        | AffectedKind::Subscription
        | AffectedKind::Publisher
        | AffectedKind::Will
        | AffectedKind::DelayedMessage
        | AffectedKind::RetainedMessage => return None,
    })
}

#[test]
fn the_preview_names_a_holder_of_each_kind_until_it_has_the_new_topics() {
    let (broker, admin) = start();
    let configuration =
        json!({ "topicFilters": ["old/#"], "clientConfiguration": { "topicName": "copy" } });
    let body = json!({ "name": "meter", "type": "REPUBLISH", "configuration": configuration });
    admin.post("/api/integration", &body).ok();
    admin
        .credential("meter", &json!({ "userName": "meter", "authRules": rules(&["allow old/#"]) }));
    let connect = Connect::v5("meter").user("meter").will(Will::new("old/gone", ""));
    let mut meter = Client::connect(&broker, &connect);
    meter.retain("old/state", "on");
    meter.publish("$delayed/9000/old/later", "", 1);
    meter.subscribe("old/command", 1);

    let names = AffectedKind::ALL.iter().map(|kind| configure(&admin, *kind, &["old"]));
    let names = Vec::from_iter(AffectedKind::ALL.iter().zip(names));
    broker.eventually("all are known", |_| preview(&admin)["stayingCount"] == names.len());
    let before = preview(&admin);
    let configured = names.iter().filter(|(_, name)| name.is_some());
    configured.for_each(|(kind, _)| _ = configure(&admin, **kind, &["old", "plant"]));
    let after = change(&admin, &json!({ "add": rename("old", "plant") }));
    for (kind, name) in names {
        assert_stays(&before, kind.name(), name.unwrap_or("meter"), "");
        let stays = after["staying"].as_array().unwrap().iter().any(|it| it["kind"] == kind.name());
        assert_eq!(stays, name.is_none(), "{kind:?}: {after:#}");
    }
}

/// A new field that takes a topic must be added here, and so to the preview.
#[test]
fn each_stored_topic_of_the_api_belongs_to_a_kind() {
    fn collect(document: &Value, schema: &Value, fields: &mut BTreeSet<String>) {
        if let Some(target) = schema["$ref"].as_str() {
            return collect(document, document.pointer(&target[1..]).unwrap(), fields);
        }
        fields
            .extend(schema["properties"].as_object().into_iter().flat_map(|it| it.keys().cloned()));
        let members = schema.as_object().into_iter().flat_map(|it| it.values());
        for part in members.chain(schema.as_array().into_iter().flatten()) {
            collect(document, part, fields);
        }
    }
    // The description of the API leaves the fields of message rules open.
    assert_eq!(Kind::ALL.map(Kind::name), ["rewrite", "sender", "streams", "auto-subscribe"]);
    let known = [
        ("/api/access-check", None),
        ("/api/app/shared/subs", Some(AffectedKind::Group)),
        ("/api/history", Some(AffectedKind::HistoryExclusion)),
        ("/api/mqtt/auth/provider/database/test", None),
        ("/api/mqtt/publish", Some(AffectedKind::RetainedMessage)),
        ("/api/schema-bindings", Some(AffectedKind::SchemaBinding)),
        ("/api/subscription", Some(AffectedKind::Subscription)),
        ("/api/subscription/change", Some(AffectedKind::Subscription)),
    ];
    let document = start().1.get("/v3/api-docs").ok();
    let takes_topic = |(_, methods): &(&String, &Value)| {
        let mut fields = BTreeSet::new();
        for operation in methods.as_object().unwrap().values() {
            collect(&document, &operation["requestBody"], &mut fields);
        }
        fields
            .iter()
            .any(|it| ["topic", "filter"].iter().any(|word| it.to_lowercase().contains(word)))
    };
    let found = document["paths"].as_object().unwrap().iter().filter(takes_topic);
    let found = BTreeSet::from_iter(found.map(|(path, _)| path.as_str()));
    assert_eq!(found, known.map(|(path, _)| path).into());
}

#[test]
fn credentials_count_without_a_session() {
    let patterns =
        |list: &[&str]| json!({ "pubAuthRulePatterns": list, "subAuthRulePatterns": [] });
    let cases = [
        (rules(&["allow old/#"]), Some("publish to plant/#")),
        (rules(&["allow old/${clientId}/#"]), Some("publish to plant/1/#")),
        (rules(&["allow +/7/temp"]), None),
        (rules(&["allow old/#", "allow plant/#"]), None),
        (rules(&["allow plant/#"]), None),
        (rules(&["allow other/#"]), None),
        (rules(&["deny plant/secret/#", "allow #"]), Some("plant/secret/#, which it denies")),
        (
            rules(&["deny old/secret/#", "allow #"]),
            Some("plant/secret/#, which its clients may read"),
        ),
        (rules(&["deny old/secret/#", "deny plant/secret/#", "allow #"]), None),
        (
            json!({ "rules": [{ "action": "allow", "operation": "subscribe", "filter": "old/+/cmd" }] }),
            Some("subscribe to plant/+/cmd"),
        ),
        (patterns(&["old/.*"]), Some("publish to plant/#")),
        (patterns(&["^old/meter-\\d+/[^/]+$"]), Some("publish to plant/meter-1/1")),
        (patterns(&["(old|plant)/.*"]), None),
    ];
    let (_broker, admin) = start();
    for (number, (rules, _)) in cases.iter().enumerate() {
        let name = number.to_string();
        admin.credential(&name, &json!({ "userName": name, "authRules": rules }));
    }
    admin.tenant("acme");
    admin.tenant_credential("acme", "own", &json!({ "userName": "a", "authRules": cases[0].0 }));
    admin.credential(
        "outer",
        &json!({ "userName": "o", "authRules": rules(&["allow acme/old/#"]) }),
    );
    let report = preview(&admin);
    let flagged = cases.iter().enumerate().filter_map(|(number, (_, it))| Some((number, (*it)?)));
    let count =
        flagged.map(|(n, it)| assert_stays(&report, "CREDENTIAL", &n.to_string(), it)).count();
    assert_stays(&report, "CREDENTIAL", "acme/own", "plant/#");
    assert_stays(&report, "CREDENTIAL", "outer", "acme/plant/#");
    assert_eq!(report["stayingCount"], count + 2, "{report:#}");
}

#[test]
fn an_exclusion_counts_within_tenants_and_when_a_rule_is_removed() {
    let (_broker, admin) = start();
    admin.tenant("acme");
    let exclude =
        |filters: &[&str]| put(&admin, "/api/history", &json!({ "excludedTopics": filters }));
    for (filter, new) in [("acme/old/x", "to acme/plant/x,"), ("+/old/x", "plant/")] {
        exclude(&[filter]);
        assert_stays(&preview(&admin), "HISTORY_EXCLUSION", "history", new);
    }
    exclude(&["acme/old/x", "acme/plant/#"]);
    assert_eq!(change(&admin, &json!({ "add": rename("old", "plant") }))["stayingCount"], 0);
    let removal = || admin.post("/api/rewrite-preview", &json!({ "remove": 1 })).ok();
    exclude(&["plant/secret/#"]);
    assert_stays(&removal(), "HISTORY_EXCLUSION", "history", "may return to old/#");
    exclude(&["plant/secret/#", "old/secret/#"]);
    assert_eq!(removal()["stayingCount"], 0);
}
