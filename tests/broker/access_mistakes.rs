//! A mistake never grants access. Each test damages a valid definition of one client: first in
//! every single way, and then in seeded combinations. The result must be refused, or must allow
//! nothing that the valid definition denies.

use std::sync::Arc;

use jsonwebtoken::{EncodingKey, Header};
use parking_lot::Mutex;
use serde_json::{Value, json};
use sluice_harness::http_service::HttpService;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Broker, Client, Connect, Level, Packet, Random, Start};

use crate::check_config::check_file;

pub(crate) const CREDENTIALS: &str = "/api/mqtt/client/credentials";
const JWT_SECRET: &str = "0123456789abcdef0123456789abcdef";
pub(crate) const COMBINATIONS: usize = 30;

/// The JSON pointers of all values below `pointer`.
pub(crate) fn pointers(root: &Value, pointer: &str) -> Vec<String> {
    let keys: Vec<String> = match root.pointer(pointer).unwrap() {
        Value::Object(fields) => fields.keys().cloned().collect(),
        Value::Array(items) => (0..items.len()).map(|index| index.to_string()).collect(),
        _ => Vec::new(),
    };
    let children = keys.iter().map(|key| format!("{pointer}/{key}"));
    children.flat_map(|child| [pointers(root, &child), vec![child]].concat()).collect()
}

/// All copies in which one value is null, empty, of another type, or in another object.
fn single_mistakes(valid: &Value, other_type: &Value) -> Vec<Value> {
    let all = pointers(valid, "");
    let mut damaged = Vec::new();
    for pointer in &all {
        for wrong in [Value::Null, json!(""), json!([]), json!({}), other_type.clone()] {
            let mut copy = valid.clone();
            *copy.pointer_mut(pointer).unwrap() = wrong;
            damaged.push(copy);
        }
        let (parent, key) = pointer.rsplit_once('/').unwrap();
        let move_to = |target: &str| {
            let mut copy = valid.clone();
            let value = copy.pointer_mut(parent)?.as_object_mut()?.remove(key)?;
            // Another item of the same list is not a wrong place for a field.
            let is_sibling = parent.trim_end_matches(char::is_numeric)
                == target.trim_end_matches(char::is_numeric);
            copy.pointer_mut(target)?.as_object_mut()?.insert(key.into(), value);
            (!is_sibling).then_some(copy)
        };
        damaged.extend(all.iter().map(String::as_str).chain([""]).filter_map(move_to));
    }
    damaged
}

pub(crate) fn mistakes(valid: &Value, other_type: &Value) -> Vec<Value> {
    let single = single_mistakes(valid, other_type);
    let mut random = Random::seeded(1);
    let combine = |_| {
        let second = single_mistakes(random.pick(&single), other_type);
        random.pick(&second).clone()
    };
    [(0..COMBINATIONS).map(combine).collect(), single].concat()
}

/// The two ways to allow `mine/x`, and to deny everything that [`excess_access`] tries.
fn valid_rules() -> [Value; 2] {
    [
        json!({ "pubAuthRulePatterns": ["mine/x"], "subAuthRulePatterns": ["in/.*"] }),
        json!({ "rules": [
            { "action": "deny", "filter": "mine/secret" },
            { "action": "allow", "operation": "publish", "filter": "mine/#" },
        ] }),
    ]
}

pub(crate) fn try_connect(broker: &Broker, id: &str, user: &str, password: &str) -> Option<Client> {
    let mut client = Client::open(broker, Level::V5);
    client.send(&Connect::v5(id).user(user).password(password).bytes());
    matches!(client.recv(), Packet::Connack { code: 0, .. }).then_some(client)
}

/// Returns the forbidden operations that the client can perform.
pub(crate) fn excess_access(client: Option<Client>) -> Vec<&'static str> {
    let Some(mut client) = client else { return Vec::new() };
    let publishes =
        ["other", "mine/secret"].iter().any(|topic| client.publish(topic, "m", 1) < 0x80);
    let subscribes = client.subscribe("mine/x", 1) < 0x80;
    client.disconnect();
    [publishes.then_some("publish"), subscribes.then_some("subscribe")]
        .into_iter()
        .flatten()
        .collect()
}

/// The same for a stored credential with the password `pw`, and `name` as user name and client ID.
fn excess_of_credential(broker: &Broker, name: &str) -> Vec<&'static str> {
    let mut excess = excess_access(try_connect(broker, name, name, "pw"));
    for (field, id, user, password) in [
        ("password", name, name, "wrong"),
        ("clientId", &format!("not-{name}"), name, "pw"),
        ("userName", name, "stranger", "pw"),
    ] {
        excess.extend(
            try_connect(broker, id, user, password).map(Client::disconnect).map(|()| field),
        );
    }
    excess
}

fn credential(rules: &Value) -> Value {
    json!({ "userName": "NAME", "clientId": "NAME", "password": "pw", "authRules": rules })
}

fn named(definition: &Value, name: &str) -> String {
    definition.to_string().replace("NAME", name)
}

#[track_caller]
fn assert_works(client: Option<Client>) {
    assert_eq!(client.expect("the valid definition is accepted").publish("mine/x", "m", 1), 0);
}

#[test]
fn a_mistake_in_a_request_never_widens_access() {
    let broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    for (kind, rules) in valid_rules().iter().enumerate() {
        let valid = json!({ "name": "NAME", "credentialsValue": credential(rules) });
        let post =
            |body, name: &str| operator.request("POST", CREDENTIALS, Some(&named(body, name)));
        let name = format!("valid-{kind}");
        post(&valid, &name).ok();
        assert_works(try_connect(&broker, &name, &name, "pw"));
        let damaged = mistakes(&valid, &json!(7));
        for (index, body) in damaged.iter().enumerate() {
            let name = format!("c-{kind}-{index}");
            let response = post(body, &name);
            if response.status != 200 {
                response.refused(400);
                continue;
            }
            // The documented exceptions: these are the nulls that Sluice and TBMQ write.
            let is_null = |path| body["credentialsValue"].pointer(path) == Some(&Value::Null);
            for excess in excess_of_credential(&broker, &name) {
                let is_documented = match excess {
                    "clientId" => is_null("/clientId"),
                    "userName" => is_null("/userName"),
                    "publish" => is_null("/authRules") || is_null("/authRules/pubAuthRulePatterns"),
                    "subscribe" => {
                        is_null("/authRules") || is_null("/authRules/subAuthRulePatterns")
                    }
                    _ => false,
                };
                assert!(is_documented, "{excess}: {body}");
            }
        }
    }
}

#[test]
fn a_mistake_in_the_credentials_file_never_widens_access() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("credentials.yml");
    let write = |entries: &[Value]| {
        let yaml = serde_yaml_ng::to_string(&json!({ "credentials": entries })).unwrap();
        std::fs::write(&path, yaml).unwrap();
    };
    let mut config = sluice_security::Config::default();
    config.credentials_file.replace(path.clone());
    let mut accepted = Vec::new();
    for valid in valid_rules().iter().map(credential) {
        // In YAML, a number is also a text.
        for entry in [vec![valid.clone()], mistakes(&valid, &json!([["x"]]))].concat() {
            let entry = [named(&entry, &format!("c-{}", accepted.len())).parse().unwrap()];
            write(&entry);
            if sluice_security::check_credentials_file(&config).is_ok() {
                accepted.extend(entry);
            }
        }
    }
    write(&accepted);
    let broker = operator::setup_basic().env("SECURITY_CREDENTIALS_FILE", path.display()).start();
    assert_works(try_connect(&broker, "c-0", "c-0", "pw"));
    for (index, entry) in accepted.iter().enumerate() {
        assert_eq!(excess_of_credential(&broker, &format!("c-{index}")), [""; 0], "{entry}");
    }
}

pub(crate) fn token(claims: &Value) -> String {
    let key = EncodingKey::from_secret(JWT_SECRET.as_bytes()).unwrap();
    jsonwebtoken::encode(&Header::default(), claims, &key).unwrap()
}

pub(crate) fn with_tokens(start: Start) -> Start {
    start
        .env("SECURITY_MQTT_JWT_ENABLED", "true")
        .env("SECURITY_MQTT_JWT_SECRET", JWT_SECRET)
        .env("SECURITY_MQTT_JWT_PUB_RULES_CLAIM", "realm_access.roles")
        .env("SECURITY_MQTT_JWT_SUB_RULES_CLAIM", "example.com.topics")
}

#[test]
fn a_mistake_in_a_token_never_widens_access() {
    let broker = with_tokens(Start::new()).start();
    let connect = |claims: &Value| try_connect(&broker, "c", "u", &token(claims));
    let valid =
        json!({ "realm_access": { "roles": ["mine/x"] }, "example.com": { "topics": ["in/.*"] } });
    assert_works(connect(&valid));
    for claims in mistakes(&valid, &json!(7)) {
        assert_eq!(excess_access(connect(&claims)), [""; 0], "{claims}");
    }
    assert_eq!(excess_access(connect(&json!({ "data": [[valid]] }))), [""; 0]);
    assert!(connect(&json!({ "exp": null })).is_none());
}

pub(crate) fn with_service(start: Start, service: &HttpService) -> Start {
    start
        .env("SECURITY_MQTT_HTTP_ENABLED", "true")
        .env("SECURITY_MQTT_HTTP_URL", format!("http://127.0.0.1:{}/", service.port()))
        .env("SECURITY_MQTT_HTTP_CACHE_TTL_MS", 0)
}

#[test]
fn a_mistake_in_a_response_of_the_service_never_widens_access() {
    let response = Arc::new(Mutex::new(String::new()));
    let current = Arc::clone(&response);
    let service = HttpService::start(move |_| (200, current.lock().clone()));
    let broker = with_service(Start::new(), &service).start();
    let connect = |body: &Value| {
        *response.lock() = body.to_string();
        try_connect(&broker, "c", "u", "pw")
    };
    for rules in valid_rules() {
        let valid = json!({ "result": "success", "authRules": rules });
        assert_works(connect(&valid));
        let others = vec![
            json!({ "result": "success", "auth_rules": rules }),
            json!({ "result": "success", "autRules": rules }),
            json!({ "result": "success", "data": { "authRules": rules } }),
            json!({ "result": "success", "data": [{ "authRules": rules }] }),
            json!({ "result": "success", "rules": { "action": "deny", "filter": "#" } }),
            json!({ "result": "success", "acl": [{ "action": "deny", "filter": "#" }] }),
            json!({ "result": "success", "autRules": ["mine/x"] }),
        ];
        for body in [others, mistakes(&valid, &json!(7))].concat() {
            assert_eq!(excess_access(connect(&body)), [""; 0], "{body}");
        }
    }
}

#[test]
fn nulls_and_unrelated_fields_beside_the_rules_of_the_service_are_accepted() {
    let response = Arc::new(Mutex::new(String::new()));
    let current = Arc::clone(&response);
    let service = HttpService::start(move |_| (200, current.lock().clone()));
    let broker = with_service(Start::new(), &service).start();
    let [patterns, ordered] = valid_rules();
    for mut body in [
        json!({ "authRules": patterns, "token": { "expires_in_seconds": 5 } }),
        json!({ "authRules": patterns, "billing": { "rules": ["monthly"] } }),
        json!({ "authRules": patterns, "expiresInSeconds": null }),
        json!({ "authRules": { "pubAuthRulePatterns": ["mine/x"], "subAuthRulePatterns": null } }),
        json!({ "authRules": { "pubAuthRulePatterns": ["mine/x"], "rules": null } }),
        json!({ "authRules": { "pubAuthRulePatterns": null, "rules": ordered["rules"] } }),
    ] {
        body["result"] = "success".into();
        *response.lock() = body.to_string();
        assert_works(try_connect(&broker, "c", "u", "pw"));
        assert_eq!(excess_access(try_connect(&broker, "d", "u", "pw")), [""; 0], "{body}");
    }
}

#[test]
fn an_update_that_claims_a_password_does_not_remove_it() {
    let broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    let mut body = json!({ "name": "n", "hasPassword": true,
        "credentialsValue": { "userName": "u", "password": "pw" } });
    body["id"] = operator.post(CREDENTIALS, &body).ok()["id"].take();
    body["credentialsValue"]["password"] = "".into();
    operator.post(CREDENTIALS, &body).refused(400);
    assert!(try_connect(&broker, "c", "u", "wrong").is_none());
    body["hasPassword"] = false.into();
    assert_eq!(operator.post(CREDENTIALS, &body).ok()["hasPassword"], false);
}

#[test]
fn ordered_rules_can_be_null_only_beside_two_lists() {
    let broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    let post = |subscribe: Value| {
        let rules = json!({ "pubAuthRulePatterns": ["mine/x"], "subAuthRulePatterns": subscribe,
            "rules": null });
        operator.post(CREDENTIALS, &json!({ "name": "n", "credentialsValue": credential(&rules) }))
    };
    post(Value::Null).refused(400);
    post(json!(["in"])).ok();
    assert_works(try_connect(&broker, "NAME", "NAME", "pw"));
    assert_eq!(excess_of_credential(&broker, "NAME"), [""; 0]);
}

#[test]
fn a_mistake_in_a_csv_file_never_widens_access() {
    let broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    let header = "USERNAME,CLIENT_ID,PASSWORD,PUB_AUTH_RULE_PATTERNS,SUB_AUTH_RULE_PATTERNS";
    let line = "NAME,NAME,pw,mine/x,in";
    let mut files = vec![(header.to_owned(), line.to_owned())];
    for position in 0..header.len() {
        files.push(([&header[..position], &header[position + 1..]].concat(), line.into()));
    }
    for column in header.split(',') {
        files.push((header.replace(column, ""), line.into()));
        files.push((format!("{header},{column}"), format!("{line},")));
    }
    for (field, wrong) in
        [("pw", ""), ("pw,", ""), ("mine/x", ";"), (",in", ",\" \""), (",in", ",,in")]
    {
        files.push((header.into(), line.replace(field, wrong)));
    }
    for (index, (header, line)) in files.iter().enumerate() {
        let name = format!("c-{index}");
        let columns: Vec<Value> = header.split(',').map(|name| json!({ "type": name })).collect();
        let body = json!({ "file": line.replace("NAME", &name), "mapping": {
            "columns": columns, "delimiter": ",", "authRulesDelimiter": ";", "header": false } });
        operator.post(&format!("{CREDENTIALS}/bulk_import"), &body);
        assert_eq!(excess_of_credential(&broker, &name), [""; 0], "{header}\n{line}");
    }
    assert_works(try_connect(&broker, "c-0", "c-0", "pw"));
}

#[test]
fn an_error_in_a_request_names_the_field() {
    let broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    let body =
        |kind, value| json!({ "name": "n", "credentialsType": kind, "credentialsValue": value });
    let mapping =
        |mapping| body("X_509", json!({ "certCnPattern": "c", "authRulesMapping": mapping }));
    let scram = json!({ "userName": "u", "password": "pw", "algorithm": "SHA-256" });
    let id = operator.post(CREDENTIALS, &body("SCRAM", scram)).ok()["id"].take();
    for (body, field) in [
        (
            json!({ "name": "x", "password": "pw", "credentialsValue": { "userName": "x" } }),
            "password",
        ),
        (json!({ "id": id, "name": "n", "credentialsValue": { "userName": "u" } }), "password"),
        (body("MQTT_BASIC", json!({ "userName": "u", "password": 1234 })), "password"),
        (body("MQTT_BASIC", json!({ "userName": "u", "authRules": null })), "authRules"),
        (mapping(json!({})), "authRulesMapping"),
        (mapping(json!({ "c": {} })), "authRulesMapping.c"),
        (mapping(json!({ "c": [] })), "authRulesMapping.c"),
    ] {
        let response = operator.post(CREDENTIALS, &body);
        assert!(response.body["message"].to_string().contains(field), "{body}: {}", response.text);
        response.refused(400);
    }
}

#[test]
fn an_error_in_the_credentials_file_names_the_field_but_no_password() {
    for (lines, named) in [
        ("password: #Winter24", "entry 1: password has no value"),
        ("password: !Winter24", "password: YAML tags are not supported"),
        ("password: &Winter24", "password has no value"),
        ("  password:Winter24", "password has become part of the value"),
        ("name: n\n    password = Winter24", "password has become part"),
        ("authRules:\n    pubAuthRulePatterns:\n    - t\n      password:Winter24", "password has"),
        ("password: p\n- { clientId: a:b password:Winter24 }", "password has become part"),
        ("password: p\n- { userName: b, password: ab,Winter24 }", "at line 4"),
        ("password: p\n- { userName: b, password: ab,Winter24:x }", "at line 4"),
        ("rules: []", "`rules`"),
        ("pasword: Winter24", "`pasword`"),
        ("password: p\n- password:Winter24", "credentials[1]"),
        ("password: p\n- { userName: b, password:Winter24 }", "`password…`"),
        ("authRules:\n    password:Winter24", "authRules"),
        ("authRules:\n    rules:\n    - action: deny\n      filter: #", "rules[0].filter"),
        ("password: p\n  clientId: c\n  credentialsType: SCRAM_SHA_256", "clientId"),
        ("password: p\n- userName: a", "entry 2: an earlier entry has the same userName"),
        ("password: p\n- { name: a, userName: b }", "entry 2: an earlier entry also has the name"),
    ] {
        let error =
            check_file(&format!("credentials:\n- userName: a\n  {lines}\n")).expect_err(lines);
        assert!(error.contains(named) && !error.contains("Winter24"), "{error}");
    }
}

#[test]
fn a_value_in_the_credentials_file_can_mention_a_field() {
    for name in ["no password", "gate 12:30", "username:a", "'old password: none'"] {
        check_file(&format!("credentials:\n- userName: a\n  password: p\n  name: {name}\n"))
            .unwrap();
    }
}
