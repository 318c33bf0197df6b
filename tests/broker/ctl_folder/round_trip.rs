//! An export fills an empty broker, which then equals the first.

use serde_json::{Value, json};
use sluice_harness::http_service::HttpService;
use sluice_harness::operator::Operator;
use sluice_harness::support::{Client, Connect};

use super::team::{CREDENTIALS, SECRET, Team, audited, key, start};

/// Texts that YAML, a URL or a file system could take for something else.
const AWKWARD: &str = "no|ON|null|~|010|10|1e3|1.10|0x1F|true|2024-01-01|12:30|.inf|<<|../up|a/b?c=%41&d|\
    #x|*x|&x|!x|- x|a: b|{a}|[a]|it's|\"q\"|a\\b|a_b|a-b|A-b|Küche 🌡|a\u{85}b|a\u{2028}b|a\u{feff}b|\
    a\tb|a\r\nb|a\nb|a\n\n  b\n---\n#c|123456789012345678901234567890123456789012";

fn populate(operator: &Operator, service: &HttpService) {
    let post = |path: &str, body: Value| operator.post(path, &body).ok();
    let quotas = json!({ "connections": 0, "sessions": 2, "subscriptions": 3, "messagesPerSecond": 4,
        "bytesPerSecond": 5, "requestsPerSecond": 6, "retainedMessages": 7, "delayedMessages": 8,
        "queueLength": 9, "storedBytes": 10 });
    post("/api/tenants", json!({ "name": "010", "quotas": quotas }));
    post("/api/tenants/010/suspend", json!({}));
    operator.tenant("acme");
    let rules = json!({ "pubAuthRulePatterns": [], "subAuthRulePatterns": ["a/.*"], "rules": [
        { "action": "deny", "filter": "#" }, { "action": "allow", "operation": "receive", "filter": "+/a" }] });
    let login = |name: &str| json!({ "userName": name, "password": SECRET });
    // Only the first credential for a user name works without naming its tenant.
    operator.tenant_credential("acme", "pump", &login("pump"));
    operator.tenant_credential("010", "pump", &login("pump"));
    key(operator, "ADMINISTRATOR", Some("acme")).credential("own", &login("own"));
    operator.credential("open", &json!({ "clientId": "open" }));
    post(
        CREDENTIALS,
        json!({ "name": "backend", "clientType": "APPLICATION", "realm": "inner",
        "credentialsValue": { "clientId": "b", "userName": "b", "password": SECRET, "authRules": rules } }),
    );
    post(
        CREDENTIALS,
        json!({ "name": "scram", "credentialsType": "SCRAM", "credentialsValue":
        { "userName": "s", "password": SECRET, "algorithm": "SHA-512", "authRules": { "rules": [] } } }),
    );
    let all = json!({ "pubAuthRulePatterns": null, "subAuthRulePatterns": null });
    let mapping = json!({ "1.10": rules, "1.1": all, "<<": rules, "k".repeat(2000): rules });
    for (name, value) in [
        ("plain", json!({ "certCnPattern": "plain" })),
        (
            "cn",
            json!({ "certCnPattern": "d-[0-9]+", "certCnIsRegex": true, "authRulesMapping": mapping }),
        ),
    ] {
        post(
            CREDENTIALS,
            json!({ "name": name, "credentialsType": "X_509", "credentialsValue": value }),
        );
    }
    for name in AWKWARD.split('|') {
        operator.credential(name, &login(name));
    }
    let files = json!({ "../a.proto": "message A {\n\toptional int32 a = 1;\n}\n", "b.proto": "message B {}\r\n" });
    post("/api/schemas", json!({ "name": "1.10", "files": files }));
    post(
        "/api/schema-bindings",
        json!({ "topicFilter": "#", "schema": "1.10", "messageType": "A" }),
    );
    post(
        "/api/app/shared/subs",
        json!({ "name": "no", "topicFilter": "$share/g/a", "partitions": 4, "processingType": "STICKY" }),
    );
    post("/api/app/shared/subs", json!({ "name": "no", "topicFilter": "b/#" }));
    for source in ["z/#", "old/#"] {
        post(
            "/api/rules/rewrite",
            json!({ "action": "all", "source_topic": source, "re": "^old/(.+)$", "dest_topic": "new/$1" }),
        );
    }
    post("/api/rules/sender", json!({ "topic_filter": "+/state" }));
    post("/api/rules/streams", json!({ "name": "010", "topic_filter": "plant/#" }));
    post(
        "/api/rules/auto-subscribe",
        json!({ "topic": "c/${clientid}", "qos": 1, "rh": 2, "rap": 1, "nl": 1 }),
    );
    let port = service.port();
    let credentials = json!({ "type": "basic", "username": "123", "password": SECRET });
    let mut targets = vec![
        (
            "HTTP",
            json!({ "restEndpointUrl": format!("http://127.0.0.1:{port}/in?token={SECRET}"),
            "credentials": credentials, "headers": { "X-Signature": SECRET, "X-Api-Key": SECRET, "X-Version": "1.10" } }),
        ),
        (
            "MQTT",
            json!({ "host": "127.0.0.1", "port": port, "clientId": "b", "credentials": credentials }),
        ),
        ("KAFKA", json!({ "bootstrapServers": format!("127.0.0.1:{port}"), "topic": "t" })),
        ("REPUBLISH", json!({ "topicName": "copy/${levels[1]}" })),
    ];
    let types = operator.get("/api/integration/types").ok();
    targets.retain(|(kind, _)| types.as_array().unwrap().contains(&json!(kind)));
    for (kind, target) in targets {
        let info = json!({ "texts": Vec::from_iter(AWKWARD.split('|')), "others": [1.5, -1, true, null, [[]], {}],
            "ends": ["", " a\nb", "a\n", "a\n\n", "a \nb", "\n"] });
        post(
            "/api/integration?check=false",
            json!({ "name": kind.to_lowercase(), "type": kind, "enabled": kind == "HTTP",
            "configuration": { "topicFilters": ["in/#"], "clientConfiguration": target }, "additionalInfo": info }),
        );
    }
}

/// What the REST API shows, without IDs, times and statistics.
fn state(caller: &Operator, paths: &[&str]) -> Vec<Value> {
    let read = |path: &&str| {
        let mut body = caller.get(path).ok();
        if let Some(Value::Array(objects)) = body.get_mut("data") {
            let varies = ["id", "createdTime", "disconnectedTime", "status", "selfService"];
            for object in objects.iter_mut() {
                object.as_object_mut().unwrap().retain(|key, _| !varies.contains(&key.as_str()));
            }
            objects.sort_by_key(Value::to_string);
        }
        body
    };
    paths.iter().map(read).collect()
}

fn export_with_secrets(caller: &Operator) -> Team {
    let mut team = Team::new();
    let report: Value = serde_json::from_str(&team.run(caller, "--json export", 0)).unwrap();
    assert!(!format!("{:?}", team.files()).contains(SECRET), "{:?}", team.files());
    team.expect(caller, "apply --prune", 0, &["no changes", "variables not set"]);
    for variable in report["variables"].as_array().unwrap() {
        team.set(variable.as_str().unwrap(), SECRET);
    }
    team
}

/// ADM-27: every kind of object, with every field.
#[test]
fn an_export_fills_an_empty_broker() {
    let service = HttpService::start(|_| (200, String::new()));
    let ((first, source), (mut second, target)) = (start(), start());
    populate(&source, &service);
    let audit = audited(&first, &source);
    let mut team = export_with_secrets(&source);
    let url = format!("http://127.0.0.1:{}/in?token={SECRET}", service.port());
    team.set("INTEGRATION_HTTP_RESTENDPOINTURL", &url);
    team.set("INTEGRATION_HTTP_X_VERSION", "1.10");
    team.expect(&source, "apply --prune", 0, &["no changes"]);
    assert_eq!(audited(&first, &source), audit);

    team.expect(
        &target,
        "diff",
        5,
        &["create credential pump (tenant acme)", "+ password: \"(secret)\""],
    );
    team.apply(&target, "--prune");
    let paths = [
        "/api/tenants",
        CREDENTIALS,
        "/api/schemas",
        "/api/schemas/1.10",
        "/api/rules",
        "/api/app/shared/subs",
        "/api/integrations",
    ];
    assert_eq!(state(&target, &paths), state(&source, &paths));
    let copy = Team::new();
    copy.run(&target, "export", 0);
    assert_eq!(copy.files(), team.files());
    copy.expect(&target, "export", 1, &["--force"]);
    copy.run(&target, "export --force", 0);
    assert_eq!(copy.files(), team.files());

    assert!(service.requests().is_empty());
    let mut client = Client::connect(&second, &Connect::v5("c").user("010").password(SECRET));
    client.publish("in/1", "21", 1);
    second.eventually("the target gets the message", |_| !service.requests().is_empty());
    assert_eq!(service.requests()[0].header("x-api-key"), Some(SECRET));
    second.restart();
    team.expect(&Operator::login(&second), "diff --prune", 0, &["no changes"]);
}

#[test]
fn a_tenants_administrator_manages_only_that_tenant() {
    let ((_first, source), (second, target)) = (start(), start());
    let login = |name: &str| json!({ "userName": name, "password": SECRET });
    for operator in [&source, &target] {
        ["acme", "globex"].into_iter().for_each(|name| operator.tenant(name));
        operator.tenant_credential("globex", "foreign", &login("foreign"));
        operator.credential("foreign", &login("other"));
    }
    let [from, to] = [&source, &target].map(|it| key(it, "ADMINISTRATOR", Some("acme")));
    AWKWARD.split('|').take(9).for_each(|name| drop(from.credential(name, &login(name))));
    to.credential("extra", &login("extra"));
    let team = export_with_secrets(&from);
    assert_eq!(Vec::from_iter(team.files().keys()), ["credentials.yaml"]);
    assert!(!team.files()["credentials.yaml"].contains("foreign"));
    // For the operator, this folder is about acme too, whose own credentials stay.
    assert!(!team.run(&target, "diff --prune", 5).contains("delete credential"));
    team.apply(&to, "--prune");
    assert_eq!(state(&to, &[CREDENTIALS]), state(&from, &[CREDENTIALS]));
    assert_eq!(target.get(CREDENTIALS).ok()["totalElements"], 11);
    let audit = audited(&second, &target);
    assert!(audit[..10].iter().all(|entry| entry.contains("\"acme/")), "{audit:#?}");
    Client::connect(&second, &Connect::v5("c").user("acme:010").password(SECRET));

    let open = "credentials:\n- {name: x, userName: x, hasPassword: false";
    for (yaml, code, error) in [
        ("tenants:\n- name: acme".to_owned(), 4, "more.yaml:2: you can manage only"),
        (format!("{open}, tenant: globex}}"), 4, "more.yaml:2: you can manage only"),
        (format!("{open}, clientType: APPLICATION}}"), 1, "only the operator"),
    ] {
        team.write("more.yaml", yaml);
        team.expect(&to, "apply", code, &[error]);
    }
    team.write("more.yaml", format!("{open}}}"));
    assert!(!team.run(&target, "diff --prune", 5).contains("delete credential"));
    team.expect(&to, "apply", 0, &["create credential x (tenant acme)"]);
    let viewer = key(&target, "VIEWER", None);
    for command in ["export --force", "diff", "apply"] {
        team.expect(&viewer, command, 4, &["ADMINISTRATOR"]);
    }
}

#[test]
fn more_credentials_than_fit_into_one_request() {
    let (_broker, operator) = start();
    let entry = |number| {
        format!("- {{name: d{number}, credentialsType: X_509, certCnPattern: d{number}}}\n")
    };
    let lines = String::from_iter((0..1000).map(|number| format!("u{number},u{number}\n")));
    operator
        .post(
            &format!("{CREDENTIALS}/bulk_import"),
            &json!({ "file": format!("name,username\n{lines}"), "hasPassword": false }),
        )
        .ok();
    operator.credential("last", &json!({ "userName": "last" }));
    let team = Team::new();
    team.expect(&operator, "export", 0, &["1001 objects"]);
    team.write("more.yml", format!("credentials:\n{}", String::from_iter((0..450).map(entry))));
    team.expect(&operator, "diff --prune", 5, &["450 to create, 0 to update, 0 to delete"]);
}
