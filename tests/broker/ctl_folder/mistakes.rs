//! A mistake stops the whole run, and YAML is never misread.

use serde_json::json;

use super::team::{CREDENTIALS, SECRET, Team, audited, start};

const OPEN: &str = "credentials:\n- name: a\n  userName: a\n  hasPassword: false\n";
const TENANT: &str = "tenants:\n- name: t\n";
const COPY: &str =
    "integrations:\n- name: i\n  type: REPUBLISH\n  configuration:\n    topicFilters: [a]\n";

/// The start of a file, and its end. The mistake is in the last line.
const MISTAKES: [(&str, &str, &str); 37] = [
    ("", "credential: []", "unknown key `credential`"),
    ("", "credentials:", "expected a list"),
    ("", "- name: a", "expected a key"),
    (OPEN, "credentials: []", "`credentials` occurs twice"),
    (OPEN, "  userName: b", "`userName` occurs twice"),
    (OPEN, "  clientID: b", "unknown key `clientID`"),
    (OPEN, "  clientId:", "expected a value"),
    (OPEN, "  clientId: null", "expected a value"),
    (OPEN, "  clientId: #7", "expected a value"),
    (OPEN, "  clientId: [a]", "expected text"),
    (OPEN, "  clientId: !env A", "tags are not supported"),
    (OPEN, "  clientId: *a", "unknown anchor"),
    (OPEN, "  <<: {clientId: a}", "not supported"),
    (OPEN, "\tclientId: a", "instead of tabs"),
    (OPEN, "  clientId:\u{a0}a", "no-break space"),
    (OPEN, "---", "only one document"),
    (OPEN, "  password: s3cret", "fromEnv"),
    (OPEN, "  realm: 'a '", "without spaces"),
    (OPEN, "  tenant: missing", "does not exist"),
    (OPEN, "  authRules: {}", "authRules"),
    (
        OPEN,
        "  authRules:\n    rules:\n    - {action: allow, filter: a}\n    - action: deny",
        "`filter` is missing",
    ),
    (OPEN, "  authRules:\n    pubAuthRulePatterns:\n    - a\n    - '(('", "(("),
    (OPEN, "- {name: a, userName: b, hasPassword: false}", "is also at ./b.yaml:2"),
    (OPEN, "- {name: b, userName: a, hasPassword: false}", "for the same client"),
    (OPEN, "- {name: b, userName: b, password: {fromFile: missing}}", "missing: "),
    (TENANT, "  suspended: no", "expected true or false"),
    (TENANT, "  quotas: {sessions: 010}", "whole number"),
    (TENANT, "  quotas: {sessions: 1e3}", "whole number"),
    (TENANT, "  quotas:\n    sessions: 1\n    queueLength: 0", "queueLength"),
    (TENANT, "- name: a/b", "tenant a/b"),
    ("groups:\n- name: g\n", "  topicFilter: a/#/b", "topicFilter"),
    ("schemas:\n- name: s\n  files:\n", "    a.proto: message A { 1 }", "schema s: "),
    ("bindings:\n- topicFilter: a\n  messageType: A\n", "  schema: s", "would not exist"),
    ("auto-subscribe:\n- topic: a\n- topic: b\n", "  qos: 3", "rule 2: qos"),
    ("rewrite:\n- action: all\n  source_topic: a\n  dest_topic: b\n", "  re: (", "rule 1: re"),
    (COPY, "    clientConfiguration:\n      topicName: b\n      qoss: 1", "unknown setting"),
    (
        COPY,
        "    clientConfiguration: {topicName: b}\n    parallelRequests: {fromEnv: A}",
        "found (secret)",
    ),
];

#[test]
fn a_mistake_is_named_with_its_line_and_nothing_changes() {
    let (broker, operator) = start();
    let mut team = Team::new();
    team.set("A", SECRET);
    team.write("a.yaml", "tenants: [{name: valid}]");
    let mut wrong = Vec::new();
    for (start, end, error) in MISTAKES {
        let yaml = format!("{start}{end}\n");
        team.write("b.yaml", &yaml);
        let printed = team.run(&operator, "apply --prune --yes", 1);
        let place = format!("b.yaml:{}: ", yaml.lines().count());
        if !printed.contains(&place) || !printed.contains(error) {
            wrong.push(yaml + &printed);
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert_eq!(audited(&broker, &operator), [""; 0]);
}

#[test]
fn a_small_file_that_is_too_deep_or_expands_too_much_is_refused() {
    let (_broker, operator) = start();
    let team = Team::new();
    let aliases = |value: String| format!("a: &a {value}\nb: [{}]", "*a, ".repeat(30_000));
    for (yaml, error) in [
        (aliases("x".repeat(70_000)), "a.yaml:2: with its aliases expanded"),
        (aliases(format!("[{}]", "1,".repeat(5000))), "a.yaml:2: with its aliases expanded"),
        ("[\"]\",".repeat(100_000), "a.yaml:1: values are nested more than 128 levels deep"),
    ] {
        team.write("a.yaml", &yaml);
        team.expect(&operator, "diff", 1, &[error]);
    }
}

#[test]
fn text_stays_as_it_is_written_in_every_encoding() {
    let (_broker, operator) = start();
    let names = [
        "no", "010", "1e3", "1.10", "1.1", "0x1F", "+1", "1_000", "True", "true", "7", ".nan", "ü",
    ];
    let entries =
        names.map(|name| format!("- name: {name}\n  clientId: {name}\n  hasPassword: False\n"));
    let yaml = format!("---\ncredentials:\n{}", entries.concat());
    let team = Team::new();
    team.write("a.YML", &yaml);
    team.apply(&operator, "");
    for name in names {
        let query = name.replace('+', "%2B").replace('ü', "%C3%BC");
        let saved = operator.get(&format!("{CREDENTIALS}?name={query}")).ok();
        assert_eq!(saved["credentialsId"], json!(format!("client_id|{name}")));
    }
    let windows = format!("\u{feff}{}", yaml.replace('\n', "\r\n"));
    for bytes in [windows.encode_utf16().flat_map(u16::to_le_bytes).collect(), windows.into_bytes()]
    {
        team.write("a.YML", bytes);
        team.expect(&operator, "diff --prune", 0, &["no changes"]);
    }
}

#[test]
fn stored_text_never_becomes_a_reference() {
    let (_broker, operator) = start();
    let configuration =
        json!({ "topicFilters": ["a"], "clientConfiguration": { "topicName": "b" } });
    let body = json!({ "name": "i", "type": "REPUBLISH", "configuration": configuration,
        "additionalInfo": { "note": { "fromEnv": "SLUICE_TOKEN" } } });
    operator.post("/api/integration", &body).ok();
    let team = Team::new();
    team.expect(&operator, "export", 1, &["integration i has a key fromEnv"]);
    assert!(team.files().is_empty());
}
