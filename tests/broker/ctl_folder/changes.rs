//! Secrets, updates and deletions.

use serde_json::json;
use sluice_harness::http_service::HttpService;
use sluice_harness::support::{Broker, Client, Connect, Level};

use super::team::{CREDENTIALS, SECRET, Team, audited, key, start};

const PUMP: &str = "credentials:\n- name: pump\n  userName: pump\n  password: {fromEnv: PUMP}\n";

fn pump(password: &str) -> Connect {
    Connect::v5("pump").user("pump").password(password)
}

fn expect_refused(broker: &Broker, password: &str) {
    let mut client = Client::open(broker, Level::V5);
    client.send(&pump(password).bytes());
    client.expect_connect_refused(&[0x86]);
}

#[test]
fn only_a_changed_password_disconnects_a_client() {
    let (broker, operator) = start();
    let mut team = Team::new();
    let scram = "- {name: s, credentialsType: SCRAM, algorithm: SHA-256, userName: s, password: {fromFile: pw}}";
    team.write("a.yaml", format!("{PUMP}{scram}"));
    team.write("pw", format!("{SECRET}\r\n"));
    team.expect(
        &operator,
        "apply",
        1,
        &["a.yaml:4: credential pump: the variable PUMP is not set"],
    );
    team.set("PUMP", "");
    team.expect(&operator, "apply", 1, &["a.yaml:4: credential pump: PUMP is empty"]);
    team.set("PUMP", SECRET);
    team.apply(&operator, "");
    let mut client = Client::connect(&broker, &pump(SECRET));

    team.edit("a.yaml", "PUMP}\n", "PUMP}\n  authRules: {rules: [{action: allow, filter: a}]}\n");
    team.write("pw", SECRET);
    let rule = r#"+ authRules.rules[1]: {"action":"allow","filter":"a"}"#;
    team.expect(&operator, "diff", 5, &[rule, "0 to create, 1 to update"]);
    team.apply(&operator, "");
    client.ping();

    let new = format!("new {SECRET}");
    team.set("PUMP", &new);
    team.write("pw", &new);
    team.expect(&operator, "diff", 5, &["+ password: \"(new secret)\"", "2 to update"]);
    team.apply(&operator, "");
    client.expect_disconnect(&[0x87]);
    expect_refused(&broker, SECRET);
    // Without the variable, the password stays.
    team.variables.clear();
    team.edit("a.yaml", "filter: a", "filter: b");
    team.edit("a.yaml", "SHA-256", "SHA-512");
    team.apply(&operator, "");
    expect_refused(&broker, SECRET);
    Client::connect(&broker, &pump(&new));

    team.edit("a.yaml", "  password: {fromEnv: PUMP}\n", "");
    team.expect(&operator, "apply", 1, &["add a password"]);
    team.edit("a.yaml", "userName: pump\n", "userName: pump\n  hasPassword: false\n");
    team.apply(&operator, "");
    Client::connect(&broker, &pump("any"));
}

#[test]
fn the_secret_of_an_integration_is_changed_kept_and_removed() {
    let service = HttpService::start(|_| (200, String::new()));
    let (broker, operator) = start();
    let mut team = Team::new();
    team.write("a.yaml", format!(
        "{PUMP}integrations:\n- name: web\n  type: HTTP\n  configuration:\n    topicFilters: [a]\n    \
         clientConfiguration:\n      restEndpointUrl: http://127.0.0.1:{}/\n      \
         headers: {{X-Key: {{fromEnv: KEY}}, X-Other: 010}}\n", service.port()));
    team.set("PUMP", SECRET);
    let sent_key = |team: &Team| {
        team.apply(&operator, "");
        let payload = team.files()["a.yaml"].rsplit_once("X-Other: ").unwrap().1.replace("}\n", "");
        let mut client = Client::connect(&broker, &pump(SECRET));
        let mut key = None;
        // The integration restarts after a change.
        broker.eventually("the target gets the new settings", |_| {
            client.publish("a", &payload, 1);
            let requests = service.requests();
            let last = requests.last().filter(|it| it.body.contains(&payload));
            key = last.map(|it| it.header("x-key").unwrap_or("none").to_owned());
            last.is_some_and(|it| it.header("x-other") == Some(&payload))
        });
        key.unwrap()
    };
    team.set("KEY", SECRET);
    assert_eq!(sent_key(&team), SECRET);
    let new = format!("{SECRET}2");
    team.set("KEY", &new);
    team.expect(&operator, "diff", 5, &["headers.X-Key: \"(new secret)\""]);
    team.edit("a.yaml", "X-Other: 010", "X-Other: second");
    assert_eq!(sent_key(&team), new);
    team.variables.remove("KEY");
    team.edit("a.yaml", "second", "third");
    assert_eq!(sent_key(&team), new);
    team.edit("a.yaml", "127.0.0.1", "localhost");
    team.expect(&operator, "apply", 1, &["a.yaml:12: integration web:", "the address has changed"]);
    team.edit("a.yaml", "localhost", "127.0.0.1");
    team.edit("a.yaml", "X-Key: {fromEnv: KEY}, X-Other: third", "X-Other: fourth");
    assert_eq!(sent_key(&team), "none");
}

const EVERYTHING: &str = "\
tenants: [{name: acme, quotas: {sessions: 5}}]
schemas: [{name: s, files: {a.proto: 'message A {}'}}]
bindings: [{topicFilter: 'a&b/#', schema: s, messageType: A}]
groups: [{name: g, topicFilter: 'jobs/#'}]
rewrite: [{action: all, source_topic: 'old/#', re: '^old/(.+)$', dest_topic: 'new/$1'}]
sender: [{topic_filter: a}]
streams: [{name: a, topic_filter: a}]
auto-subscribe: [{topic: auto}]
integrations:
- {name: i, type: REPUBLISH, enabled: false, configuration: {topicFilters: [in], clientConfiguration: {topicName: out}}}
credentials:
- {name: pump, userName: pump, hasPassword: false}
- {name: fan, userName: fan, tenant: acme, hasPassword: false}
";

#[test]
fn only_prune_deletes_and_it_names_queued_messages_first() {
    let (broker, operator) = start();
    let team = Team::new();
    team.expect(&operator, "apply --prune --yes", 1, &["has no YAML"]);
    team.write("a.yaml", EVERYTHING);
    team.apply(&operator, "");
    let mut fan = Client::connect(&broker, &Connect::v5("fan").user("fan").persistent());
    fan.subscribe("work", 1);
    fan.disconnect();
    let mut client = Client::connect(&broker, &pump("any"));
    client.subscribe("old/1", 1);
    for topic in ["acme/work", "acme/work", "in"] {
        client.publish(topic, "x", 1);
    }
    broker.eventually("the messages are queued", |_| {
        operator.get("/api/integrations").ok()["data"][0]["status"]["lagMessages"] == 1
            && operator.get("/api/v2/client-session?tenant=acme").ok()["data"][0]["lag"] == 2
    });
    let audit = audited(&broker, &operator);

    team.write("a.yaml", "# Nothing yet.\n");
    team.expect(&operator, "apply --prune --yes", 1, &["has no YAML"]);
    team.write("a.yaml", "groups: [{name: g, topicFilter: 'jobs/#'}]");
    team.expect(&operator, "apply --prune --yes", 0, &["no changes"]);
    let kinds = EVERYTHING.lines().filter(|line| !line.starts_with('-'));
    let empty = kinds.map(|line| format!("{}: []\n", line.split_once(':').unwrap().0));
    team.write("a.yaml", String::from_iter(empty));
    team.expect(
        &operator,
        "apply",
        0,
        &["no changes", "kept without --prune", "rewrite: 1", "a kept rule"],
    );
    team.expect(&operator, "diff --prune=groups,bindings", 5, &["0 to update, 2 to delete"]);
    let previews = [
        "sessions, with their queued messages: 1",
        "would go: 2 for client ",
        "would go: 1, and 0 dead letters",
        "pump: new/1 -> old/1",
    ];
    team.expect(&operator, "diff --prune", 5, &previews);
    team.expect(&operator, "apply --prune", 1, &previews);
    team.expect(&operator, "apply --prune=integrations", 1, &["add --yes"]);
    assert_eq!(audited(&broker, &operator), audit);

    team.apply(&operator, "--prune --yes");
    Team::new().expect(&operator, "export", 0, &[": 0 objects"]);
}

#[test]
fn apply_asks_before_a_new_condition_discards_waiting_messages() {
    let (broker, operator) = start();
    operator.credential("pump", &json!({ "userName": "pump" }));
    let team = Team::new();
    let file = "integrations:\n- name: web\n  type: HTTP\n  enabled: false\n  configuration:\n    \
                topicFilters: [a]\n    condition: qos > 0\n    \
                clientConfiguration: {restEndpointUrl: 'http://127.0.0.1:1/'}\n";
    team.write("a.yaml", file);
    team.apply(&operator, "");
    Client::connect(&broker, &pump("any")).publish("a", "x", 1);
    team.edit("a.yaml", "qos > 0", "qos > 1");
    let warning = "would discard up to 1 of the waiting messages";
    broker.eventually("the message waits", |_| team.run(&operator, "diff", 5).contains(warning));
    team.expect(&operator, "apply", 1, &[warning, "add --yes"]);
    team.apply(&operator, "--yes");
}

#[test]
fn prune_spares_credentials_that_the_folder_does_not_manage() {
    let (_broker, operator) = start();
    let team = Team::new();
    team.write("a.yaml", EVERYTHING);
    team.apply(&operator, "");
    key(&operator, "ADMINISTRATOR", Some("acme")).credential("own", &json!({ "userName": "own" }));
    team.expect(&operator, "apply --prune --yes", 0, &["no changes"]);
    team.edit("a.yaml", "name: pump", "name: renamed");
    team.expect(
        &operator,
        "apply",
        1,
        &["a.yaml:12:", "the credential pump is for the same client"],
    );
    team.apply(&operator, "--prune");
    for number in 0..11 {
        operator
            .credential(&format!("device-{number}"), &json!({ "clientId": number.to_string() }));
    }
    team.expect(&operator, "apply --prune", 1, &["11 to delete", "add --yes"]);
    assert_eq!(operator.get(CREDENTIALS).ok()["totalElements"], 14);
}

#[test]
fn every_kind_is_updated_and_a_second_run_completes_the_first() {
    let (broker, operator) = start();
    let team = Team::new();
    team.write("a.yaml", EVERYTHING.replace("{name: acme,", "{name: acme, suspended: true,"));
    // An interrupted run has created the tenant, but not suspended it.
    operator.post("/api/tenants", &json!({ "name": "acme", "quotas": { "sessions": 5 } })).ok();
    operator.credential("pump", &json!({ "userName": "pump" }));
    let before = audited(&broker, &operator).len();
    team.apply(&operator, "");
    assert_eq!(
        audited(&broker, &operator).len() - before,
        10,
        "{:#?}",
        audited(&broker, &operator)
    );

    team.edit("a.yaml", "message A", "message B");
    team.expect(&operator, "apply", 1, &["a.yaml:2: schema s: a&b/# would stay bound to A"]);
    for (old, new) in [
        ("suspended: true, quotas: {sessions: 5}", "quotas: {connections: 7}"),
        ("messageType: A", "messageType: B"),
        ("name: g,", "name: h, processingType: STICKY,"),
        ("new/$1", "newer/$1"),
        ("sender: [", "sender: [{topic_filter: first}, "),
        ("a, topic_filter: a", "a, topic_filter: b"),
        ("topic: auto", "topic: auto, qos: 1"),
        ("enabled: false, ", ""),
        ("userName: fan", "userName: fan, realm: r"),
    ] {
        team.edit("a.yaml", old, new);
    }
    team.expect(
        &operator,
        "diff",
        5,
        &["- quotas.sessions: 5", "0 to create, 10 to update, 0 to delete"],
    );
    team.apply(&operator, "");

    operator.post("/api/rules/sender", &json!({ "topic_filter": "other" })).ok();
    team.edit(
        "a.yaml",
        "{topic_filter: first}, {topic_filter: a}",
        "{topic_filter: a}, {topic_filter: first}",
    );
    team.edit("a.yaml", ", realm: r", "");
    team.apply(&operator, "");
    let order = ["a", "other", "first"].map(|filter| json!({ "topic_filter": filter }));
    assert_eq!(operator.get("/api/rules/sender").ok(), json!(order));
}

#[test]
fn a_schema_that_is_stored_without_its_comments_is_unchanged() {
    let (_broker, operator) = start();
    let team = Team::new();
    let comments = "      // It is the next field, explained at some length.\n".repeat(8000);
    let file = format!("      syntax = 'proto3';\n{comments}      message M {{ uint32 a = 1; }}\n");
    team.write("a.yaml", format!("schemas:\n- name: large\n  files:\n    a.proto: |\n{file}"));
    team.apply(&operator, "");
    team.expect(&operator, "diff", 0, &[]);
}
