use serde_json::json;

use super::Name::{Any, Fixed, Missing};
use super::translation::translate;
use super::*;
use crate::emqx::term;

fn read(rules: &str, no_match: &str) -> (Rules, Vec<String>) {
    let sources = json!([{ "type": "file", "enable": "true", "rules": rules },
            { "type": "http", "enable": "false" }]);
    read_sources(&sources, no_match)
}

fn read_sources(sources: &Value, no_match: &str) -> (Rules, Vec<String>) {
    let config = json!({ "authorization": { "no_match": no_match, "sources": sources } });
    let archive = Archive { config, version: "5.8.1".into(), ..Archive::default() };
    read_archive(&archive)
}

fn read_archive(archive: &Archive) -> (Rules, Vec<String>) {
    let mut import = Import::default();
    (Rules::read(archive, None, false, &mut import).expect("the rules are valid"), import.stops)
}

fn shown(rules: Option<Vec<Rule>>) -> Vec<String> {
    let describe = |rule: Rule| format!("{:?} {:?} {}", rule.action, rule.operation, rule.filter);
    rules.expect("there are rules").into_iter().map(describe).collect()
}

#[test]
fn rules_keep_their_order() {
    let (rules, notes) = read(
        r##"{allow, {username, "a"}, subscribe, ["$SYS/#", "${clientid}/${username}"]}.
               {deny, {client, "c"}, {publish, [{qos, [2, 1, 0]}, {retain, all}]}, [{eq, "x"}]}.
               {deny, {ipaddr, "10.0.0.0/8"}, all, all}.
               {deny, all, subscribe, [{eq, "#"}]}.
               {deny, all, {publish, [{qos, 1}]}, ["y"]}.
               {allow, all, publish, ["${client_attrs.group}/#"]}.
               {deny, all}."##,
        "allow",
    );
    let others =
        ["Deny All #", "Deny SubscribeLiteral #", "Deny Publish y", "Deny All #", "Allow All #"];
    assert_eq!(shown(rules.for_client(Any, Fixed("b"))), others);
    let user_rules =
        ["Allow Subscribe $SYS/#", "Allow Subscribe ${clientId}/${username}", "Deny Publish x"];
    assert_eq!(shown(rules.for_client(Fixed("a"), Any)), [&user_rules[..], &others].concat());
    assert_eq!(shown(rules.for_client(Any, Fixed("c")))[0], "Deny Publish x");
    let [skipped, widened] = &notes[..] else { panic!("{notes:?}") };
    assert!(skipped.contains(": {allow, all, publish"), "{skipped}");
    assert!(widened.contains(r#"{ipaddr, "10.0.0.0/8"}, all, all}; {deny"#), "{widened}");
    assert_eq!(notes.concat().matches("; ").count(), 1, "{notes:?}");
}

#[test]
fn an_unsupported_deny_rule_still_denies() {
    for (fields, denial, spares_others) in [
        (r#"{ipaddr, "10.0.0.0/8"}, publish, ["a"]"#, "Publish a", false),
        (r#"{user, {re, "^gu"}}, all, ["a"]"#, "All a", true),
        (r#"{user, {re, "^(?!x)"}}, all, ["a"]"#, "All a", false),
        (r#"{client, {re, "^gu"}}, all, ["a"]"#, "All a", false),
        (r#"{'and', [{user, "guest"}, {zone, "z"}]}, all, all"#, "All #", true),
        (r#"{'or', [{user, "guest"}, {user, "b"}]}, all, all"#, "All #", true),
        (r#"{'or', [{user, "guest"}, {zone, "z"}]}, all, all"#, "All #", false),
        (r#"{user, "guest"}, {publish, [{retain, true}]}, ["a/+"]"#, "Publish a/+", true),
        (r#"all, all, ["a/${clientid}/${zone}/b"]"#, "All a/${clientId}/#", false),
        (r#"all, all, ["eq a/+"]"#, "SubscribeLiteral a/+", false),
        (r#"all, all, [{eq, "a/${username}"}]"#, "All a/#", false),
    ] {
        let (rules, _) = read(&format!("{{deny, {fields}}}."), "allow");
        let expected = [&format!("Deny {denial}"), "Allow All #"];
        assert_eq!(shown(rules.for_client(Fixed("guest"), Any)), expected, "{fields}");
        assert_eq!(rules.for_client(Fixed("pump"), Any).is_none(), spares_others, "{fields}");
    }
}

#[test]
fn a_condition_does_not_extend_an_allow_rule_to_other_clients() {
    let terms = term::parse(r#"{allow, {clientid, "c"}, all, "t"}."#).expect("a valid rule");
    assert!(translate(&Principal::Username("u".into()), &terms[0]).is_none());
    assert!(translate(&Principal::ClientId("c".into()), &terms[0]).is_some());
}

fn rules_of_pump(mut config: Value) -> (Vec<String>, Vec<String>) {
    let rules = r#"{deny, {clientid, "pump"}, all, ["x"]}.
            {allow, all, all, ["c/${clientid}", "u/${username}"]}."#;
    let sources = json!([{ "type": "file", "rules": rules }]);
    config["authorization"] = json!({ "no_match": "deny", "sources": sources });
    let archive = Archive { config, ..Archive::default() };
    let (rules, notes) = read_archive(&archive);
    (shown(rules.for_client(Fixed("pump"), Any)), notes)
}

#[test]
fn rules_for_client_ids_use_the_user_name_if_it_replaces_the_client_id() {
    let (rules, _) = rules_of_pump(json!({ "mqtt": { "use_username_as_clientid": "true" } }));
    assert_eq!(rules, ["Deny All x", "Allow All c/${username}", "Allow All u/${username}"]);

    let mqtt = json!({ "use_username_as_clientid": "false", "peer_cert_as_clientid": "disabled" });
    let (rules, _) = rules_of_pump(json!({ "mqtt": mqtt }));
    assert_eq!(rules, ["Deny All x", "Allow All c/${clientId}", "Allow All u/${username}"]);
}

#[test]
fn allow_rules_with_a_forgeable_placeholder_are_not_imported() {
    for config in [
        json!({ "mqtt": { "peer_cert_as_clientid": "cn" } }),
        json!({ "mqtt": { "clientid_override": "username" } }),
        json!({ "zones": { "a": { "mqtt": { "use_username_as_clientid": "true" } } } }),
    ] {
        let (rules, notes) = rules_of_pump(config);
        assert_eq!(rules, ["Deny All x", "Allow All u/${username}"]);
        assert!(notes.concat().contains("c/${clientId}"), "{notes:?}");
    }
    let authenticator = json!({
        "backend": "built_in_database",
        "mechanism": "password_based",
        "user_id_type": "clientid"
    });
    let mqtt = json!({ "peer_cert_as_username": "cn" });
    let (rules, _) = rules_of_pump(json!({ "mqtt": mqtt, "authentication": [authenticator] }));
    assert_eq!(rules, ["Deny All x", "Allow All c/${clientId}"]);
}

/// The external source may deny any topic before EMQX reaches later rules or `no_match`.
#[test]
fn only_rules_before_an_external_source_allow_topics() {
    let sources = json!([
        { "type": "file", "rules": r#"{allow, {user, "a"}, all, ["a"]}."# },
        { "type": "mysql" },
        { "type": "file", "rules": "{allow, all}." },
    ]);
    for no_match in ["allow", "deny"] {
        let (rules, notes) = read_sources(&sources, no_match);
        assert_eq!(shown(rules.for_client(Fixed("a"), Any)), ["Allow All a"]);
        assert!(shown(rules.for_client(Fixed("b"), Any)).is_empty());
        assert!(rules.restricts_anonymous_clients());
        assert_eq!(notes.len(), 1, "{notes:?}");
        assert!(notes[0].contains("mysql"), "{notes:?}");
    }
}

#[test]
fn anonymous_clients_are_restricted_only_if_topics_are_denied_to_them() {
    let rules = "{allow, all}.";
    assert!(!read(rules, "allow").0.restricts_anonymous_clients());
    assert!(read("", "deny").0.restricts_anonymous_clients());
    let named = read(r#"{deny, {user, "a"}, all, ["b"]}."#, "allow").0;
    assert!(named.restricts_anonymous_clients() && named.for_client(Missing, Any).is_none());
}

#[test]
fn a_skipped_deny_rule_restricts_anonymous_clients() {
    for rule in [
        r#"{deny, {ipaddr, "10.0.0.0/8"}, all, all}."#,
        r#"{deny, {ipaddr, "10.0.0.0/8"}}."#,
        r#"{deny, {clientid, {re, "^guest"}}, publish, ["a"]}."#,
        r#"{deny, all, {publish, [{retain, true}]}, ["a"]}."#,
        r##"{deny, all, subscribe, [{eq, "a/#"}]}."##,
        r##"{deny, all, all, ["${client_attrs.group}/#"]}."##,
    ] {
        assert!(read(rule, "allow").0.restricts_anonymous_clients(), "{rule}");
        let rules = format!("{rule} {{allow, all}}.");
        assert!(read(&rules, "deny").0.restricts_anonymous_clients(), "{rules}");
    }
}

#[test]
fn a_row_in_an_unknown_format_restricts_anonymous_clients() {
    let rows = term::parse("{emqx_acl, 0, [{deny, all, all}], extra}.").expect("valid terms");
    let sources = json!([{ "type": "built_in_database" }]);
    let config = json!({ "authorization": { "no_match": "allow", "sources": sources } });
    let tables = BTreeMap::from([("emqx_acl".to_owned(), rows)]);
    let archive = Archive { config, tables, ..Archive::default() };
    let (rules, notes) = read_archive(&archive);
    assert!(rules.restricts_anonymous_clients());
    assert_eq!(notes.len(), 1, "{notes:?}");
}

#[test]
fn the_default_rules_of_emqx_restrict_anonymous_clients() {
    let rules = r##"{allow, {username, {re, "^dashboard$"}}, subscribe, ["$SYS/#"]}.
            {allow, {ipaddr, "127.0.0.1"}, all, ["$SYS/#", "#"]}.
            {deny, all, subscribe, ["$SYS/#", {eq, "#"}, {eq, "+/#"}]}.
            {allow, all}."##;
    let (rules, _) = read(rules, "deny");
    assert!(rules.restricts_anonymous_clients());
    let expected = [
        "Deny Subscribe $SYS/#",
        "Deny SubscribeLiteral #",
        "Deny SubscribeLiteral +/#",
        "Allow All #",
    ];
    assert_eq!(shown(rules.for_client(Fixed("pump"), Any)), expected);
}

#[test]
fn a_damaged_deny_rule_denies_all_topics() {
    for field in 0..4 {
        for mistake in ["dny", "null", "5", r#""""#] {
            let mut fields = ["deny", "all", "publish", r#"["a"]"#];
            fields[field] = mistake;
            let (rules, notes) = read(&format!("{{{}}}.", fields.join(", ")), "allow");
            assert_eq!(shown(rules.for_client(Fixed("u"), Any))[0], "Deny All #", "{fields:?}");
            assert!(notes[0].contains("cannot be read"), "{notes:?}");
        }
    }
}

#[test]
fn a_setting_of_the_wrong_type_is_an_error() {
    for settings in [json!("deny"), json!({ "sources": {} }), json!({ "no_match": ["deny"] })] {
        let config = json!({ "authorization": settings });
        let archive = Archive { config, ..Archive::default() };
        assert!(Rules::read(&archive, None, false, &mut Import::default()).is_err(), "{settings}");
    }
}

#[test]
fn rare_syntax_costs_only_its_rule_and_lifts_no_denial() {
    for (rule, expected, reports) in [
        (r#"{deny, all, all, [<<"a", 47, "b"/utf8>>]}."#, Some("Deny All a/b"), 0),
        (r#"{deny, (all), all, [~"a"]}."#, Some("Deny All a"), 0),
        (r#"{allow, #{a => 1.5}, all, [[$., $", $\"], "\". {allow, all}. "]}."#, None, 1),
        ("{allow, all, all, [a | % old. {allow, all}.\n []]}.", None, 1),
        ("{deny, all, all, [[$a]]}.", Some("Deny All #"), 1),
        (r#"{allow, all, all, ["a"]} {deny, all}."#, Some("Deny All #"), 1),
    ] {
        let text = format!(r#"{{allow, all, all, ["1"]}}. {rule} {{allow, all, all, ["2"]}}."#);
        let (rules, stops) = read(&text, "deny");
        let expected = [&["Allow All 1"][..], expected.as_slice(), &["Allow All 2"][..]].concat();
        assert_eq!(shown(rules.for_client(Fixed("u"), Any)), expected, "{rule}");
        assert_eq!(stops.len(), reports, "{stops:?}");
    }
}
