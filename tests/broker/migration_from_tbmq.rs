//! `sluice import tbmq`, with a server that imitates the REST API of TBMQ, the ThingsBoard broker.

use std::io::Write;
use std::process::{Command, Output, Stdio};

use serde_json::{Value, json};
use sluice_harness::http_service::{HttpRequest, HttpService};
use sluice_harness::programs::{self, text};
use sluice_harness::support::{Broker, Client, Connect, Level, Start};
use tempfile::TempDir;

use crate::migration::settings_and_notes;

/// The bcrypt hash of the password `s3cret`, as TBMQ stores it.
const HASH: &str = "$2b$04$abcdefghijklmnopqrstuuLZYjhNQAOdpbzt4WxWlUHjv1wsyH5DG";

fn credentials() -> Vec<Value> {
    let allow_all = json!({ "pubAuthRulePatterns": [".*"], "subAuthRulePatterns": [".*"] });
    let plant_rules =
        json!({ "pubAuthRulePatterns": ["plant/.*"], "subAuthRulePatterns": ["plant/.*"] });
    let key = "MDEyMzQ1Njc4OTAxMjM0NTY3ODkwMTIzNDU2Nzg5MDE=";
    let values = [
        (
            "pumps",
            "MQTT_BASIC",
            json!({ "clientId": null, "userName": "pump", "password": HASH,
            "authRules": plant_rules }),
        ),
        (
            "without password",
            "MQTT_BASIC",
            json!({ "clientId": "open", "userName": "",
            "password": null, "authRules": allow_all }),
        ),
        (
            "scram",
            "SCRAM",
            json!({ "userName": "scram", "salt": "c2FsdA==", "serverKey": key,
            "storedKey": key, "algorithm": "SHA_256", "authRules": allow_all }),
        ),
        (
            "certificates",
            "X_509",
            json!({ "certCnPattern": "device-.*", "certCnIsRegex": true,
            "authRulesMapping": { "device": allow_all } }),
        ),
        (
            "invalid",
            "MQTT_BASIC",
            json!({ "clientId": "x", "authRules":
            { "pubAuthRulePatterns": ["(?=a)"], "subAuthRulePatterns": null } }),
        ),
        (
            "TBMQ WebSockets MQTT Credentials",
            "MQTT_BASIC",
            json!({ "userName": "tbmq_websockets_username", "authRules": allow_all }),
        ),
    ];
    let credential = |(name, kind, value): (&str, &str, Value)| {
        json!({ "id": name.replace(' ', "-"), "createdTime": 1_700_000_000_000_u64, "name": name,
            "clientType": "DEVICE", "credentialsId": name, "credentialsType": kind,
            "credentialsValue": value.to_string(), "additionalInfo": null })
    };
    values.map(credential).into()
}

/// Responds with one element per page. With `hides_passwords`, it omits password hashes, as TBMQ
/// 2.2 and later do.
fn respond(request: &HttpRequest, hides_passwords: bool) -> (u16, String) {
    let path = request.line.split(' ').nth(1).unwrap();
    if path == "/api/auth/login" {
        let body: Value = serde_json::from_str(&request.body).unwrap();
        let expected = json!({ "username": "sysadmin@thingsboard.org", "password": "sysadmin" });
        return match body == expected {
            true => (200, json!({ "token": "t", "refreshToken": "r" }).to_string()),
            false => (401, json!({ "message": "Invalid username or password" }).to_string()),
        };
    }
    assert_eq!(request.header("authorization"), Some("Bearer t"));
    if let Some(id) = path.strip_prefix("/api/mqtt/client/credentials/") {
        let mut found = credentials().into_iter().find(|entry| entry["id"] == id).unwrap();
        if hides_passwords && id == "pumps" {
            let value = found["credentialsValue"].as_str().unwrap();
            found["credentialsValue"] = value.replace(&format!("\"{HASH}\""), "null").into();
            found["additionalInfo"] = json!({ "mqttBasicPasswordIsSet": true });
        }
        return (200, found.to_string());
    }
    let (resource, query) = path.split_once('?').unwrap_or((path, ""));
    let elements = match resource {
        "/api/mqtt/client/credentials" => credentials(),
        "/api/retained-msg" => vec![
            json!({ "topic": "plant/r", "payload": "kept", "qos": 1, "createdTime": 1,
                "userProperties": { "props": [{ "k": "a", "v": "b" }] } }),
            json!({ "topic": "plant/binary", "payload": "\u{FFFD}", "qos": 0, "createdTime": 1,
                "userProperties": null }),
        ],
        "/api/blockedClient" => vec![
            json!({ "type": "REGEX", "expirationTime": 0, "status": "ACTIVE", "description": "",
                "value": "bad.*", "regexMatchTarget": "BY_CLIENT_ID" }),
            json!({ "type": "CLIENT_ID", "expirationTime": 1, "status": "EXPIRED",
                "description": null, "value": "p", "regexMatchTarget": null }),
        ],
        "/api/mqtt/auth/providers" => vec![
            json!({ "id": "1", "enabled": true, "type": "MQTT_BASIC" }),
            json!({ "id": "2", "enabled": false, "type": "X_509" }),
            json!({ "id": "3", "enabled": true, "type": "JWT" }),
        ],
        "/api/admin/settings/mqttAuthorization" => {
            let priorities = json!(["JWT", "MQTT_BASIC", "X_509", "HTTP", "SCRAM"]);
            return (200, json!({ "jsonValue": { "priorities": priorities } }).to_string());
        }
        _ => return (404, json!({ "message": "not found" }).to_string()),
    };
    let page: usize = query.rsplit_once("page=").unwrap().1.parse().unwrap();
    let has_next = page + 1 < elements.len();
    (200, json!({ "data": [elements[page]], "hasNext": has_next }).to_string())
}

fn import(broker: &Broker, service: &HttpService, password: &str, options: &[&str]) -> Output {
    let mut command = Command::new(programs::sluice());
    command
        .env_clear()
        .envs(broker.storage_settings())
        .current_dir(broker.folder())
        .args(["import", "tbmq", &format!("http://127.0.0.1:{}", service.port())])
        .args(options)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut import = command.spawn().unwrap();
    writeln!(import.stdin.take().unwrap(), "{password}").unwrap();
    import.wait_with_output().unwrap()
}

/// Credentials of all types keep their passwords and rules, and blocked clients stay blocked.
#[test]
fn everything_is_imported_from_the_tbmq_rest_api() {
    let service = HttpService::start(|request| respond(request, false));
    let mut broker = Start::new().env("SECURITY_MQTT_BASIC_ENABLED", true).start();
    broker.stop();
    let refused = text(&import(&broker, &service, "wrong", &[]));
    assert!(refused.contains("Invalid username or password"), "{refused}");
    let report = text(&import(&broker, &service, "sysadmin", &[]));
    for line in [
        "Imported:\n  users: 3\n  certificate credentials: 1",
        "blocked clients: 1",
        "retained messages: 1",
    ] {
        assert!(report.contains(line), "{line} is missing in: {report}");
    }
    let (settings, notes) = settings_and_notes(&report);
    assert!(settings.contains("server.api-dialect: tbmq"), "{settings}");
    assert!(settings.contains("auth-order: jwt,basic,x509,http"), "{settings}");
    let (stops, _) = report.split_once("Imported:").unwrap();
    for stop in ["credential invalid: ", "with JWT", "client-session does not exist"] {
        assert!(stops.contains(stop), "{stop} is missing in: {stops}");
    }
    for note in ["payloads, which", "plant/binary", "queued messages"] {
        assert!(notes.contains(note), "{note} is missing in: {notes}");
    }
    let repeated = text(&import(&broker, &service, "sysadmin", &["--overwrite"]));
    assert!(repeated.contains("Imported:\n  users: 3\n  certificate credentials: 1"), "{repeated}");
    broker.start_again();
    for (id, password, code) in [("p", "secret", 0x86), ("bad1", "s3cret", 0x8A)] {
        let mut client = Client::open(&broker, Level::V5);
        client.send(&Connect::v5(id).user("pump").password(password).bytes());
        client.expect_connect_refused(&[code]);
    }
    let mut pump = Client::connect(&broker, &Connect::v5("p").user("pump").password("s3cret"));
    assert_eq!(pump.publish("other", "", 1), 0x87);
    assert_eq!(pump.subscribe("plant/r", 1), 1);
    let message = pump.recv_and_ack();
    assert_eq!((message.payload().as_str(), message.properties.user().len()), ("kept", 1));
    Client::connect(&broker, &Connect::v5("open")).disconnect();
}

/// If the REST API hides the password hash of a credential, the import skips that credential.
/// Without the hash, Sluice would accept any password. `--credentials` supplies the hashes from an
/// export of TBMQ's database.
#[test]
fn credentials_without_their_password_hash_are_not_imported() {
    let service = HttpService::start(|request| respond(request, true));
    let mut broker = Start::new().start();
    broker.stop();
    let report = text(&import(&broker, &service, "sysadmin", &["--dry-run"]));
    assert!(report.contains("users: 2") && report.contains("not imported: pumps; add"), "{report}");

    let row = json!({ "id": "1", "created_time": 1, "name": "pumps", "client_type": "APPLICATION",
        "credentials_id": "username|pump", "credentials_type": "MQTT_BASIC",
        "credentials_value": json!({ "userName": "pump", "password": HASH }).to_string(),
        "additional_info": null });
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("credentials.json");
    std::fs::write(&file, format!("{row}\n")).unwrap();
    let options = ["--dry-run", "--credentials", file.to_str().unwrap()];
    let report = text(&import(&broker, &service, "sysadmin", &options));
    assert!(report.contains("users: 1") && !report.contains("add --credentials"), "{report}");
}

/// Stops the broker, imports these credentials (name, type and value), and starts it again. Returns
/// the import report.
///
/// `resources` contains the response of the REST API for each path.
pub(crate) fn import_rows(
    broker: &mut Broker,
    rows: &[(&str, &str, Value)],
    resources: Value,
) -> String {
    broker.stop();
    let output = try_import_rows(broker, rows, resources);
    assert!(output.status.success(), "{}", text(&output));
    broker.start_again();
    text(&output)
}

fn try_import_rows(broker: &Broker, rows: &[(&str, &str, Value)], mut resources: Value) -> Output {
    resources["/api/auth/login"] = json!({ "token": "t", "refreshToken": "r" });
    let service = HttpService::start(move |request| {
        let path = request.line.split([' ', '?']).nth(1).unwrap();
        resources.get(path).map_or((404, "{}".into()), |body| (200, body.to_string()))
    });
    let lines = rows.iter().map(|(name, kind, value)| {
        json!({ "name": name, "client_type": "DEVICE", "credentials_type": kind,
            "credentials_value": value.to_string() })
        .to_string()
    });
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("credentials.json");
    std::fs::write(&file, lines.collect::<Vec<_>>().join("\n")).unwrap();
    import(broker, &service, "sysadmin", &["--credentials", file.to_str().unwrap()])
}

#[test]
fn empty_and_missing_rules_deny_all_topics() {
    let mut broker = Start::new().env("SECURITY_MQTT_BASIC_ENABLED", true).start();
    let rows = [("empty", json!([])), ("missing", Value::Null)].map(|(id, publish)| {
        let rules = json!({ "pubAuthRulePatterns": publish, "subAuthRulePatterns": ["a"] });
        (id, "MQTT_BASIC", json!({ "clientId": id, "authRules": rules }))
    });
    import_rows(&mut broker, &rows, json!({}));
    for (id, ..) in rows {
        let mut client = Client::connect(&broker, &Connect::v5(id));
        assert_eq!(client.publish("a", "", 1), 0x87, "{id}");
        assert_eq!(client.subscribe("a", 1), 1, "{id}");
    }
}

#[test]
fn unsupported_expressions_are_listed_and_do_not_stop_the_import() {
    let certificate = |pattern, mapping| json!({ "certCnPattern": pattern, "certCnIsRegex": true, "authRulesMapping": mapping });
    let rows = [
        ("pattern", "X_509", certificate("(?=a)", json!({ ".*": {} }))),
        ("keyword", "X_509", certificate("b", json!({ "b[0-9]": {} }))),
        ("no rules", "X_509", certificate("c", json!({}))),
    ];
    let report = import_rows(&mut Start::new().start(), &rows, json!({}));
    assert!(report.contains("users: 0\n  certificate credentials: 0"), "{report}");
    assert_eq!(report.matches("; not imported").count(), 3, "{report}");
}

#[test]
fn a_denial_that_would_end_stops_the_import() {
    let mut broker = Start::new().start();
    broker.stop();
    let any =
        json!({ "certCnPattern": ".*", "certCnIsRegex": true, "authRulesMapping": { ".*": {} } });
    let certificates =
        [("any", "X_509", any), ("revoked", "X_509", json!({ "certCnPattern": "a" }))];
    let block = json!({ "type": "REGEX", "expirationTime": 0, "value": "(?=d)",
        "regexMatchTarget": "BY_CLIENT_ID" });
    let blocks = json!({ "/api/blockedClient": { "data": [block], "hasNext": false } });
    for (rows, resources, named) in [(2, json!({}), "credential revoked"), (1, blocks, "(?=d)")] {
        let output = try_import_rows(&broker, &certificates[..rows], resources);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains(named), "{}", text(&output));
    }
    // This would need `--overwrite` if anything had been stored.
    assert!(try_import_rows(&broker, &certificates[..1], json!({})).status.success());
}

#[test]
fn certificates_of_tbmq_2_1_are_imported_and_enabled() {
    let value = json!({ "certCnPattern": "pump", "authRulesMapping": { ".*": {} } });
    let report = import_rows(&mut Start::new().start(), &[("pump", "SSL", value)], json!({}));
    assert!(report.contains("credentials: 1") && report.contains("ssl.enabled: true"), "{report}");
}

#[test]
fn credentials_that_tbmq_ignores_are_not_imported() {
    let rows = ["clientId", "userName"].map(|key| (key, "MQTT_BASIC", json!({ key: "a" })));
    let provider = json!({ "configuration": { "authStrategy": "USERNAME" } });
    let resources = json!({ "/api/mqtt/auth/provider/type/MQTT_BASIC": provider });
    let report = import_rows(&mut Start::new().start(), &rows, resources);
    assert!(report.contains("users: 1") && report.contains("not imported: clientId"), "{report}");
}

#[test]
fn without_an_enabled_provider_everybody_can_connect() {
    for has_scram in [false, true] {
        let page = json!({ "data": [{ "type": "SCRAM", "enabled": has_scram }], "hasNext": false });
        let resources = json!({ "/api/mqtt/auth/providers": page });
        let report = import_rows(&mut Start::new().start(), &[], resources);
        assert!(report.contains(&format!("allow-anonymous: {}", !has_scram)), "{report}");
    }
}

/// TBMQ's rules are regular expressions, even if they look like topic filters.
#[test]
fn rules_that_look_like_filters_allow_no_more_than_in_tbmq() {
    let mut broker = Start::new().env("SECURITY_MQTT_BASIC_ENABLED", true).start();
    let rules = json!({ "pubAuthRulePatterns": ["cmd/#"],
        "subAuthRulePatterns": ["cmd/#", "a/+/b", "devices/[^/]+/#"] });
    let rows = [("pump", "MQTT_BASIC", json!({ "clientId": "p", "authRules": rules }))];
    let report = import_rows(&mut broker, &rows, json!({}));
    assert!(report.contains("not its messages: devices/[^/]+/# of pump;"), "{report}");
    let mut client = Client::connect(&broker, &Connect::v5("p"));
    assert_eq!(client.publish("cmd/a", "", 1), 0x87);
    assert_eq!(["cmd/#", "a//b", "a/x/b"].map(|filter| client.subscribe(filter, 1)), [1, 1, 0x87]);
}

/// Sluice reads the subscribe rule `v1\.0/#` as the topic filter `v1.0/#`, so the import report
/// need not warn that the rule allows a subscription but not its messages. As a publish rule, it is
/// a regular expression that matches no topic.
#[test]
fn a_filter_with_an_escaped_dot_needs_no_note_and_allows_no_publishing() {
    let mut broker = Start::new().env("SECURITY_MQTT_BASIC_ENABLED", true).start();
    let rules = json!({ "pubAuthRulePatterns": [r"v1\.0/#"],
        "subAuthRulePatterns": [r"v1\.0/#", r"a\.b/+/c"] });
    let rows = [("pump", "MQTT_BASIC", json!({ "clientId": "p", "authRules": rules }))];
    let report = import_rows(&mut broker, &rows, json!({}));
    assert!(!report.contains("not its messages"), "{report}");
    let mut client = Client::connect(&broker, &Connect::v5("p"));
    assert_eq!(client.publish("v1.0/a", "", 1), 0x87);
    assert_eq!(["v1.0/#", "a.b/x/c"].map(|filter| client.subscribe(filter, 1)), [1, 0x87]);
}

#[test]
fn integrations_and_administrators_are_listed() {
    let page = json!({ "data": [{ "name": "billing" }], "hasNext": false });
    let report = import_rows(&mut Start::new().start(), &[], json!({ "/api/integrations": page }));
    assert!(
        report.contains("not imported: billing") && report.contains("administrators"),
        "{report}"
    );
}

fn certificate_row(name: &str) -> (&str, &str, Value) {
    (name, "X_509", json!({ "certCnPattern": "pump", "authRulesMapping": { ".*": {} } }))
}

#[test]
fn a_conflict_with_an_existing_certificate_is_refused_before_anything_is_stored() {
    let mut broker = Start::new().start();
    import_rows(&mut broker, &[certificate_row("trial")], json!({}));
    broker.stop();
    let rows = [("basic", "MQTT_BASIC", json!({ "clientId": "b" })), certificate_row("pump")];
    let refused = text(&try_import_rows(&broker, &rows, json!({})));
    assert!(refused.contains("\"trial\" for the same client; nothing was imported"), "{refused}");
    broker.start_again();
    import_rows(&mut broker, &rows[..1], json!({}));
}

#[test]
fn a_failed_import_is_a_problem_until_it_is_repeated() {
    let watcher = sluice_harness::problem_watcher::Watcher::new();
    let mut broker = watcher.setup().allow_log("an import is incomplete").start();
    broker.stop();
    let rows = ["first", "second"].map(certificate_row);
    assert!(!try_import_rows(&broker, &rows, json!({})).status.success());
    for _ in 0..2 {
        broker.start_again();
        watcher.finds(&broker, "import-incomplete", "warning");
        let (code, health) = broker.get("/actuator/health");
        assert!(code == 200 && health.contains("DEGRADED"), "{health}");
        broker.stop();
    }
    broker.start_again();
    let operator = sluice_harness::operator::Operator::login(&broker);
    sluice_harness::problem_watcher::ctl(&operator, &["credentials", "delete", "first"]);
    broker.stop();
    let repeated = try_import_rows(&broker, &rows[..1], json!({}));
    assert!(repeated.status.success(), "{}", text(&repeated));
    broker.start_again();
    watcher.sees_clear(&broker, "import-incomplete");
    let operator = sluice_harness::operator::Operator::login(&broker);
    assert_eq!(operator.get("/actuator/health").ok()["status"], "UP");
}

#[test]
fn an_import_that_has_stored_some_users_stays_incomplete() {
    let mut broker = Start::new().start();
    broker.stop();
    let rows = ["first", "second"].map(certificate_row);
    let failed = text(&try_import_rows(&broker, &rows, json!({})));
    assert!(failed.contains("user second") && failed.contains("repeat the command"), "{failed}");
    // Only an incomplete import can be repeated without `--overwrite`.
    let repeated = try_import_rows(&broker, &rows[..1], json!({}));
    assert!(repeated.status.success(), "{}", text(&repeated));
    broker.start_again();
}
