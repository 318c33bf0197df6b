//! An unknown field or column that looks like a restriction is refused, in every request and file
//! that grants access.

use std::assert_matches;
use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value, json};
use sluice_harness::http_service::HttpService;
use sluice_harness::operator::{self, Operator, PASSWORD};
use sluice_harness::programs::text;
use sluice_harness::tokens::{PROVIDER, SECRET, jwt_provider};

use crate::access_mistakes::{CREDENTIALS, pointers, try_connect, with_service};
use crate::check_config::check_file;
use crate::ctl_command::Ctl;

/// The right name of each restriction, and other names that people give it.
const RESTRICTIONS: [(&str, &str); 7] = [
    ("tenant", "tenantId tenant_id TENANTS tennant teannt tenantName Customer orgId namespace"),
    ("role", "roles userRole permissions readOnly is_admin scope group"),
    ("authRules", "acl ACLs allowedTopics topics auth_rule canPublish"),
    ("expirationTime", "expiresAt expires_in expiry exp ttl validUntil"),
    ("realm", "realms listener"),
    ("strict", "strictMode requirePassword"),
    ("checkOnly", "dryRun dry_run"),
];

/// The content of these objects is free, or belongs to another system.
const FREE_OBJECTS: [&str; 3] = ["authClaims", "clientTypeClaims", "clientConfiguration"];

/// The operations with a body that let nobody in, and give nobody more rights.
const OTHER_OPERATIONS: &str = "access-check affected-clients api-keys/account app/shared/subs \
    auth/login auth/oidc/begin auth/oidc/finish auth/token backup backup/check \
    blockedClient history dry-run integration/check integration/{id}/rewind log-level \
    mqtt/auth/provider/database/test mqtt/auth/provider/http/check mqtt/publish problems/silences \
    problems/webhook rewrite-change rewrite-preview rules/{kind} schema-bindings schemas \
    subscription subscription/change tenants/{name}";

fn wrong_names() -> impl Iterator<Item = (&'static str, &'static str)> {
    RESTRICTIONS.into_iter().flat_map(|(right, all)| all.split(' ').map(move |it| (it, right)))
}

fn valid_value() -> Value {
    let rules = json!({ "rules": [{ "action": "allow", "filter": "a" }] });
    json!({ "userName": "u", "password": "pw", "authRules": rules })
}

/// A valid request for each form of each operation that grants access.
fn granting_requests() -> Vec<(&'static str, &'static str, Value)> {
    let credential = |kind, value| {
        let body = json!({ "name": kind, "credentialsType": kind, "credentialsValue": value });
        ("POST", "mqtt/client/credentials", body)
    };
    let mapping = json!({ "columns": [{ "type": "USERNAME" }], "delimiter": ",",
        "authRulesDelimiter": ";", "header": false });
    let archive = json!({ "topicFilters": ["#"], "clientConfiguration": { "folder": "all" } });
    let passwords = |current| json!({ "currentPassword": current, "newPassword": PASSWORD });
    let keywords = json!({ "c": { "pubAuthRulePatterns": ["a"] } });
    vec![
        ("POST", "admin", json!({ "username": "ann", "password": PASSWORD, "role": "VIEWER" })),
        ("POST", "admin", json!({ "email": "kim@example.org", "password": PASSWORD })),
        ("PUT", "admin/{username}/role", json!({ "role": "ADMINISTRATOR" })),
        ("POST", "api-keys", json!({ "name": "k", "role": "VIEWER", "expirationTime": null })),
        credential("MQTT_BASIC", valid_value()),
        credential("SCRAM", json!({ "userName": "s", "password": "pw", "algorithm": "SHA-256" })),
        credential("X_509", json!({ "certCnPattern": "c", "authRulesMapping": keywords })),
        ("POST", "mqtt/client/credentials/{id}", passwords("pw")),
        ("POST", "mqtt/client/credentials/bulk_import", json!({ "file": "v", "mapping": mapping })),
        ("POST", "mqtt/auth/provider", jwt_provider(SECRET)),
        ("PUT", "mqtt/auth/providers", json!({ "enabled": ["MQTT_BASIC"] })),
        ("POST", "tenants", json!({ "name": "acme", "quotas": {} })),
        ("POST", "integration", json!({ "name": "i", "type": "FILE", "configuration": archive })),
        // This one ends the login.
        ("POST", "auth/changePassword", passwords(PASSWORD)),
    ]
}

/// A copy for each object in `valid`, with the field added to that object.
fn with_field(valid: &Value, name: &str, value: &Value) -> Vec<Value> {
    let is_free = |it: &String| {
        FREE_OBJECTS.iter().any(|free| it.contains(free))
            || it.ends_with("authRulesMapping")
            || (valid["type"] == "FILE" && it == "/configuration")
    };
    let places = pointers(valid, "").into_iter().filter(|it| !is_free(it));
    let add = |pointer: String| {
        let mut copy = valid.clone();
        let old = copy.pointer_mut(&pointer)?.as_object_mut()?.insert(name.into(), value.clone());
        old.is_none().then_some(copy)
    };
    [String::new()].into_iter().chain(places).filter_map(add).collect()
}

fn request_schema<'a>(document: &'a Value, method: &str, path: &str) -> &'a Value {
    let body = &document["paths"][format!("/api/{path}")][method.to_lowercase()]["requestBody"];
    let reference = body["content"]["application/json"]["schema"]["$ref"].as_str().unwrap();
    document.pointer(&reference[1..]).unwrap()
}

fn assert_all_are_classified(document: &Value) {
    let granting = granting_requests().into_iter().map(|(_, path, _)| path);
    let classified = BTreeSet::from_iter(granting.chain(OTHER_OPERATIONS.split(' ')));
    for (path, operations) in document["paths"].as_object().unwrap() {
        let has_body =
            operations.as_object().unwrap().values().any(|it| it["requestBody"].is_object());
        assert!(
            !has_body || classified.contains(&path["/api/".len()..]),
            "does {path} grant access?"
        );
    }
}

#[test]
fn every_request_that_grants_access_refuses_an_unknown_restriction() {
    let files = tempfile::tempdir().unwrap();
    let broker = operator::setup().env("INTEGRATIONS_FILES_PATH", files.path().display()).start();
    let operator = Operator::login(&broker);
    let document = operator.get("/v3/api-docs").ok();
    assert_all_are_classified(&document);
    let id = operator.credential("old", &json!({ "userName": "old", "password": "pw" }));
    for (method, path, mut valid) in granting_requests() {
        let schema = request_schema(&document, method, path);
        let has_field = |name: &str| schema["properties"].get(name).is_some();
        let path = format!("/api/{}", path.replace("{username}", "ann").replace("{id}", &id));
        let refusal = |query: &str, body: &Value| {
            let response =
                operator.request(method, &format!("{path}{query}"), Some(&body.to_string()));
            assert_matches!(response.status, 400 | 422, "{path}{query} {body}\n{}", response.text);
            response.body["message"].as_str().unwrap().to_owned()
        };
        for (wrong, right) in wrong_names() {
            let copies = with_field(&valid, wrong, &"acme".into());
            let mut errors = Vec::from_iter(copies.iter().map(|body| refusal("", body)));
            assert!(errors.iter().all(|error| error.contains("unknown field")), "{errors:?}");
            errors.truncate(1);
            errors.push(refusal(&format!("?{wrong}=acme"), &valid));
            for error in errors {
                assert!(error.contains(wrong), "{path}: {error}");
                assert!(!has_field(right) || error.contains(&format!("`{right}`")), "{error}");
            }
        }
        for (right, _) in RESTRICTIONS {
            refusal(&format!("?{right}=acme"), &valid);
            let copies = with_field(&valid, right, &"acme".into());
            let is_misplaced = |it: &&Value| !has_field(right) || it.get(right) == valid.get(right);
            for body in copies.iter().filter(is_misplaced) {
                refusal("", body);
            }
        }
        for (switch, state) in [("active", false), ("disabled", true)] {
            refusal("", &with_field(&valid, switch, &state.into())[0]);
        }
        if schema["additionalProperties"] != false {
            for harmless in ["description", "Location", "firstName", "lastName", "createdTime"] {
                valid[harmless] = "x".into();
            }
            valid["active"] = true.into();
            valid["additionalInfo"] = json!({ "userCredentialsEnabled": true, "customer": "x" });
        }
        operator.request(method, &path, Some(&valid.to_string())).ok();
    }
}

#[test]
fn a_mistake_never_creates_an_administrator_of_the_whole_broker() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    for (field, value, right) in [
        ("tenantId", "acme", "`tenant`"),
        ("roel", "VIEWER", "`role`"),
        ("authority", "TENANT_ADMIN", "`role`"),
        ("additionalInfo", "", "`tenant`"),
    ] {
        let mut body = json!({ "email": "kim", "password": PASSWORD, field: value });
        if field == "authority" {
            body["role"] = "ADMINISTRATOR".into();
        } else if field == "additionalInfo" {
            body[field] = json!({ "tenant": "acme" });
        }
        let response = operator.post("/api/admin", &body);
        assert!(response.text.contains(right), "{}", response.text);
        response.refused(400);
    }
    let mut listed = operator.get("/api/admin").ok()["data"].take();
    assert_eq!(listed.as_array().unwrap().len(), 1);
    listed[0]["password"] = PASSWORD.into();
    operator.post("/api/admin", &listed[0]).ok();
}

#[test]
fn a_csv_file_cannot_have_an_unknown_restriction() {
    let broker = operator::setup_basic().start();
    let (ctl, operator) = (Ctl::new(&broker), Operator::login(&broker));
    ctl.log_in();
    operator.tenant("acme");
    let file = |column: &str, value: &str| format!("Username,Password,{column}\npump,pw,{value}");
    let send = |body: Value| operator.post(&format!("{CREDENTIALS}/bulk_import"), &body);
    for (wrong, _) in wrong_names() {
        let response = send(json!({ "file": file(wrong, "x") }));
        assert!(response.status == 400 || response.body["errors"] == 1, "{}", response.text);
        assert!(
            response.text.contains(wrong) && response.text.contains("tenant"),
            "{}",
            response.text
        );
    }
    let path = ctl.folder.path().join("devices.csv");
    let import = |column, value, options: &[&str]| {
        std::fs::write(&path, file(column, value)).unwrap();
        let command = ["credentials", "import", "--strict", path.to_str().unwrap()];
        text(&ctl.run_with(&[&command, options].concat(), ""))
    };
    for (column, value) in [("Customer", "acme"), ("Customer", ""), ("Owner", "ACME")] {
        let printed = import(column, value, &[]);
        assert!(printed.contains(&format!("{column:?} seems to name a tenant")), "{printed}");
    }
    assert_eq!(operator.get(CREDENTIALS).ok()["totalElements"], 0);
    assert!(
        import("Location,Serial Number,created_at,email", "North,S1,2026,a@b.c", &[])
            .contains("1 created")
    );
    assert!(import("Customer", "Acme Ltd", &["--tenant", "acme"]).contains("1 created"));
}

#[test]
fn the_credentials_file_cannot_have_an_unknown_restriction() {
    let valid = json!({ "credentials": [valid_value()] });
    let check = |file: &Value| check_file(&serde_yaml_ng::to_string(file).unwrap());
    check(&valid).unwrap();
    for (wrong, right) in wrong_names() {
        for file in with_field(&valid, wrong, &"acme".into()) {
            let error = check(&file).expect_err(wrong);
            let is_in_entry = file["credentials"][0].get(wrong).is_some();
            assert!(error.contains(wrong), "{error}");
            assert!(!is_in_entry || right != "tenant" || error.contains("`tenant`"), "{error}");
        }
    }
}

#[test]
fn a_response_of_the_service_cannot_have_unknown_rules_or_an_unknown_expiry() {
    let response = Arc::new(Mutex::new(String::new()));
    let current = Arc::clone(&response);
    let service = HttpService::start(move |_| (200, current.lock().clone()));
    let broker = with_service(operator::setup(), &service).start();
    let is_accepted = |name: &str, value: Value| {
        *response.lock() = json!({ "result": "success", name: value }).to_string();
        try_connect(&broker, "c", "u", "pw").is_some()
    };
    for (wrong, right) in wrong_names() {
        match right {
            "authRules" => assert!(!is_accepted(wrong, json!(["mine/#"])), "{wrong}"),
            "expirationTime" => assert!(!is_accepted(wrong, json!(60)), "{wrong}"),
            _ => {}
        }
    }
    assert!(is_accepted("location", json!(["North"])));
}

#[test]
fn a_reload_names_a_tenant_that_does_not_exist() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("users.yml");
    let write = |tenant| {
        let entry = format!("- {{ userName: pump, password: pw, tenant: {tenant} }}");
        std::fs::write(&path, format!("credentials:\n{entry}\n")).unwrap();
    };
    write("ACME");
    let start = operator::setup_basic().env("SECURITY_CREDENTIALS_FILE", path.display());
    let broker = start.allow_log("does not exist").start();
    broker.eventually("the log names it", |_| broker.log().contains("ACME"));
    Operator::login(&broker).tenant("acme");
    let ctl = Ctl::new(&broker);
    ctl.log_in();
    let printed = ctl.run(&["reload"]);
    assert!(printed.contains(r#""ACME" does not exist (did you mean "acme"?)"#), "{printed}");
    write("acme");
    assert_eq!(ctl.run(&["reload"]).trim(), "reloaded");
}

#[test]
fn the_type_of_a_provider_can_be_in_lower_case() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let mut provider = jwt_provider(SECRET);
    provider["type"] = "jwt".into();
    assert_eq!(operator.post(PROVIDER, &provider).ok()["source"], "ADMINISTRATOR");
    let response =
        operator.post(PROVIDER, &json!({ "type": "db", "configuration": { "url": "" } }));
    assert!(response.text.contains("type must be one of DATABASE"), "{}", response.text);
}
