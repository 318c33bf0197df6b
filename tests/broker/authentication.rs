//! Authentication: credentials, tokens, SCRAM, anonymous clients and blocked clients.

use std::assert_matches;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit, Mac};
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Broker, Client, Connect, Level, Packet, Start, prop, wire};

/// Expects the broker to answer CONNECT with `code` and close the connection.
#[track_caller]
pub(crate) fn refused(broker: &Broker, connect: &Connect, code: u8) {
    let mut client = Client::open(broker, connect.level);
    client.send(&connect.bytes());
    match client.recv() {
        Packet::Connack { code: answered, session_present, .. } => {
            assert_eq!((answered, session_present), (code, false));
        }
        other => panic!("CONNECT was answered with {other:?}"),
    }
    client.expect_close();
}

/// A credential matches by client ID, user name or both. Clients with wrong credentials get 0x86
/// (v3: 4), and clients without any get 0x87 (v3: 5). The REST API lists rejected clients without
/// their passwords.
#[test]
fn basic_authentication_requires_a_credential() {
    let broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    operator.credential("by name", &json!({ "userName": "u", "password": "secret-pw" }));
    operator.credential("by id", &json!({ "clientId": "no-password" }));
    operator.credential("both", &json!({ "userName": "v", "clientId": "c", "password": "q" }));
    for level in [Level::V311, Level::V5] {
        let v5 = level.is_v5();
        let connect = |id: &str| Connect::new(level, id);
        refused(&broker, &connect("x"), if v5 { 0x87 } else { 5 });
        let wrong = if v5 { 0x86 } else { 4 };
        refused(&broker, &connect("x").user("u").password("wrong-pw"), wrong);
        refused(&broker, &connect("x").user("unknown").password("wrong-pw"), wrong);
        refused(&broker, &connect("d").user("v").password("q"), wrong);
        refused(&broker, &connect("x").user("u"), wrong);
        for valid in [
            connect("x").user("u").password("secret-pw"),
            connect("no-password"),
            connect("no-password").user("any").password("any"),
            connect("c").user("v").password("q"),
        ] {
            Client::connect(&broker, &valid).disconnect();
        }
    }
    let unauthorized = operator.get("/api/unauthorized/client?pageSize=10").ok();
    let entry_for = |id: &str| {
        let items = unauthorized["data"].as_array().unwrap();
        items.iter().find(|entry| entry["clientId"] == id).cloned().unwrap_or_default()
    };
    assert_eq!(entry_for("d")["username"], "v");
    assert_eq!(entry_for("d")["passwordProvided"], true);
    assert_eq!(entry_for("x")["ipAddress"], "127.0.0.1");
    let output = [unauthorized.to_string(), broker.log(), broker.scrape()].join("\n");
    assert!(!output.contains("wrong-pw") && !output.contains("secret-pw"), "{output}");
    operator.delete("/api/unauthorized/client?clientId=d").ok();
    operator.get("/api/unauthorized/client?clientId=d").refused(404);
    assert_eq!(broker.metric("unauthorizedClients"), Some(1.0));
    operator.delete("/api/unauthorized/client").ok();
    let empty = operator.get("/api/unauthorized/client").ok();
    assert_eq!(empty["totalElements"], 0);
}

/// Deleted credentials and changed passwords do not come back after a crash.
#[test]
fn credentials_survive_a_crash() {
    let mut broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    let changed = operator.credential("changed", &json!({ "userName": "u", "password": "old" }));
    let deleted = operator.credential("deleted", &json!({ "userName": "w", "password": "p" }));
    let body = json!({ "currentPassword": "wrong", "newPassword": "new" });
    operator.post(&format!("/api/mqtt/client/credentials/{changed}"), &body).refused(400);
    let body = json!({ "currentPassword": "old", "newPassword": "new" });
    operator.post(&format!("/api/mqtt/client/credentials/{changed}"), &body).ok();
    operator.delete(&format!("/api/mqtt/client/credentials/{deleted}")).ok();
    broker.kill_and_restart();
    let connect = |user, password| Connect::v5("c").user(user).password(password);
    Client::connect(&broker, &connect("u", "new")).disconnect();
    refused(&broker, &connect("u", "old"), 0x86);
    refused(&broker, &connect("w", "p"), 0x86);
    let operator = Operator::login(&broker);
    let totals = operator.get("/api/mqtt/client/credentials/info").ok();
    assert_eq!(totals["totalCount"], 1);
}

/// If a credential is deleted or its password changes, the broker disconnects the clients that use
/// it with 0x87 (v3: without a code). Other clients stay connected.
#[test]
fn deleting_a_credential_disconnects_its_clients() {
    let broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    let first = operator.credential("first", &json!({ "userName": "a", "password": "p" }));
    let second = operator.credential("second", &json!({ "userName": "b", "password": "p" }));
    let connect = |level, id, user| Connect::new(level, id).user(user).password("p");
    let mut first_client = Client::connect(&broker, &connect(Level::V5, "1", "a"));
    let mut first_v3_client = Client::connect(&broker, &connect(Level::V311, "2", "a"));
    let mut second_client = Client::connect(&broker, &connect(Level::V5, "3", "b"));
    operator.delete(&format!("/api/mqtt/client/credentials/{first}")).ok();
    first_client.expect_disconnect(&[0x87]);
    first_v3_client.expect_disconnect(&[]);
    second_client.ping();
    operator.change_credential(&second, "another name", &json!({ "userName": "b" }));
    second_client.ping();
    operator.change_credential(
        &second,
        "another name",
        &json!({ "userName": "b", "password": "q" }),
    );
    second_client.expect_disconnect(&[0x87]);
}

/// Changes to the file apply after a restart. An invalid file aborts startup.
#[test]
fn the_credentials_file_is_loaded_at_each_start() {
    let folder = tempfile::TempDir::new().unwrap();
    let path = folder.path().join("credentials.yml");
    let file = "credentials:\n\
                - userName: sensor\n\
                \x20 password: secret-one\n\
                \x20 authRules:\n\
                \x20   rules:\n\
                \x20   - { action: allow, filter: 'dev/${clientId}/#' }\n\
                - name: app\n\
                \x20 clientType: APPLICATION\n\
                \x20 clientId: app-1\n\
                \x20 hasPassword: false\n";
    std::fs::write(&path, file).unwrap();
    let start = operator::setup_basic().env("SECURITY_CREDENTIALS_FILE", path.display());
    let mut broker = start.clone().start();
    let sensor = |password| Connect::v5("s1").user("sensor").password(password);
    let mut client = Client::connect(&broker, &sensor("secret-one"));
    assert_eq!(client.publish("dev/s1/t", "m", 1), 0);
    assert_eq!(client.publish("dev/s2/t", "m", 1), 0x87);
    Client::connect(&broker, &Connect::v5("app-1")).disconnect();
    let operator = Operator::login(&broker);
    let totals = operator.get("/api/mqtt/client/credentials/info").ok();
    assert_eq!(totals["applicationCredentialsCount"], 1);
    std::fs::write(&path, file.replace("secret-one", "secret-two")).unwrap();
    broker.restart();
    refused(&broker, &sensor("secret-one"), 0x86);
    Client::connect(&broker, &sensor("secret-two")).disconnect();
    let operator = Operator::login(&broker);
    assert_eq!(operator.get("/api/mqtt/client/credentials/info").ok()["totalCount"], 2);
    std::fs::write(&path, file.replace("userName: sensor", "userNam: sensor")).unwrap();
    let refused = start.allow_log("credentials.yml").try_start();
    let (status, log) = refused.err().expect("the file is invalid");
    assert!(!status.success() && log.contains("credentials.yml") && log.contains("userNam"));
    assert!(!log.contains("secret-"), "no password in the log: {log}");
}

/// The request body for a CSV import, as the console of the TBMQ broker sends it. Fields can be
/// quoted.
fn csv(file: &str, columns: &[&str]) -> Value {
    let columns: Vec<Value> = columns.iter().map(|column| json!({ "type": column })).collect();
    json!({ "file": file, "mapping": {
        "columns": columns, "delimiter": ",", "authRulesDelimiter": ";", "header": true } })
}

/// SEC-11: some spreadsheet programs end lines with CR only.
#[test]
fn the_lines_of_an_import_can_end_in_cr() {
    let broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    let body = csv("user,password\ra,p\rb,q\r", &["USERNAME", "PASSWORD"]);
    assert_eq!(operator.post("/api/mqtt/client/credentials/bulk_import", &body).ok()["created"], 2);
}

/// An import creates and changes credentials, or reports all errors and changes nothing. Clients
/// whose password stays the same remain connected.
#[test]
fn credentials_can_be_imported() {
    const PATH: &str = "/api/mqtt/client/credentials/bulk_import";
    let mut broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    let import = |file: &str, columns: &[&str]| operator.post(PATH, &csv(file, columns)).ok();
    let counts = |result: &Value| {
        ["created", "updated", "unchanged", "errors"].map(|name| result[name].as_u64().unwrap())
    };
    operator.post(PATH, &csv("user,word\na,p", &["USERNAME", "WORD"])).refused(400);
    let columns = ["USERNAME", "PASSWORD", "PUB_AUTH_RULE_PATTERNS"];
    let result = import(
        "user,password,topics\n\
         a,p,\"m/${clientId}/#;n\"\n\
         \n\
         b\n\
         c, ,\n\
         d,p,(\n",
        &columns,
    );
    assert_eq!(counts(&result), [0, 0, 0, 3], "{result}");
    let errors = result["errorsList"].to_string();
    for line in ["Line 4: expected 3 fields", "Line 5: the password", "Line 6: pubAuthRule"] {
        assert!(errors.contains(line), "{errors}");
    }
    assert_eq!(operator.get("/api/mqtt/client/credentials/info").ok()["totalCount"], 0);

    let file = "user,password,topics\na,p,\"m/${clientId}/#;n\"\nb,p,\nb,\"q,\"\"\",\n";
    let mut check = csv(file, &columns);
    check["checkOnly"] = json!(true);
    assert_eq!(counts(&operator.post(PATH, &check).ok()), [2, 0, 0, 0]);
    assert_eq!(counts(&import(file, &columns)), [2, 0, 0, 0], "the last line for b wins");
    let connect = |user, password| Connect::v5(user).user(user).password(password);
    let mut a = Client::connect(&broker, &connect("a", "p"));
    assert_eq!(a.publish("m/a/t", "m", 1), 0);
    assert_eq!(a.publish("m/b/t", "m", 1), 0x87);
    let mut b = Client::connect(&broker, &connect("b", "q,\""));
    assert_eq!(counts(&import(file, &columns)), [0, 0, 2, 0]);
    assert_eq!(counts(&import("user,password\na,\nb,new", &columns[..2])), [0, 1, 1, 0]);
    a.ping();
    b.expect_disconnect(&[0x87]);

    // A hash of "password", from the tests of the Argon2 reference implementation.
    let hash =
        "$argon2id$v=19$m=256,t=2,p=1$c29tZXNhbHQ$nf65EOgLrQMR/uIPnA4rEsF5h7TKyQwu9U1bMCHGi/4";
    let hashed = ["NAME", "CLIENT_ID", "PASSWORD_HASH", "CLIENT_TYPE"];
    let expensive = hash.replace("m=256,t=2", "m=1048576,t=100");
    let result = import(&format!("n,c,p,t\ne,e,\"{expensive}\",device"), &hashed);
    assert!(result["errorsList"].to_string().contains("t=100"), "{result}");
    let file = format!("n,c,p,t\ne,e,\"{hash}\",application");
    assert_eq!(counts(&import(&file, &hashed)), [1, 0, 0, 0]);
    // A bcrypt hash of "s3cret", with the prefix that TBMQ writes.
    let file = "n,c,p,t\nf,f,$2a$04$abcdefghijklmnopqrstuuLZYjhNQAOdpbzt4WxWlUHjv1wsyH5DG,device";
    assert_eq!(counts(&import(file, &hashed)), [1, 0, 0, 0]);
    broker.kill_and_restart();
    Client::connect(&broker, &Connect::v5("f").user("any").password("s3cret")).disconnect();
    Client::connect(&broker, &Connect::v5("e").user("any").password("password")).disconnect();
    let operator = Operator::login(&broker);
    let totals = operator.get("/api/mqtt/client/credentials/info").ok();
    assert_eq!(totals["applicationCredentialsCount"], 1);
}

#[test]
fn an_import_can_mix_passwords_and_hashes() {
    let broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    let import = |lines: &str| {
        let body = csv(&format!("u,p,h\n{lines}"), &["USERNAME", "PASSWORD", "PASSWORD_HASH"]);
        operator.post("/api/mqtt/client/credentials/bulk_import", &body).ok()
    };
    // A bcrypt hash of "s3cret".
    let hash = "$2a$04$abcdefghijklmnopqrstuuLZYjhNQAOdpbzt4WxWlUHjv1wsyH5DG";
    let result = import(&format!("a,plain,\nb,,{hash}"));
    assert_eq!(result["created"], 2, "{result}");
    assert_eq!(import("a,,")["unchanged"], 1);
    assert_eq!(import("c,,")["errors"], 1, "a new credential needs a password");
    assert_eq!(import(&format!("c,plain,{hash}"))["errors"], 1, "the line is ambiguous");
    Client::connect(&broker, &Connect::v5("a").user("a").password("plain")).disconnect();
    Client::connect(&broker, &Connect::v5("b").user("b").password("s3cret")).disconnect();
}

/// Administrators can enable, disable and reorder providers. Disabling a provider disconnects the
/// clients that it authenticated. The selection survives a restart. Deleting the selection restores
/// the providers from the settings.
#[test]
fn providers_can_be_selected_while_the_broker_runs() {
    const PROVIDERS: &str = "/api/mqtt/auth/providers";
    let start = operator::setup_basic().env("SECURITY_MQTT_JWT_SECRET", SECRET);
    let mut broker = start.start();
    let operator = Operator::login(&broker);
    let enabled = |operator: &Operator| -> Vec<String> {
        let page = operator.get(PROVIDERS).ok();
        let enabled =
            page["data"].as_array().unwrap().iter().filter(|provider| provider["enabled"] == true);
        enabled.map(|provider| provider["type"].as_str().unwrap().to_owned()).collect()
    };
    assert_eq!(enabled(&operator), ["MQTT_BASIC"]);
    operator.credential("c", &json!({ "userName": "u", "password": "p" }));
    let by_password = Connect::v5("a").user("u").password("p");
    let by_token = Connect::v5("b").user("any").password(token(&json!({ "sub": "b" })));
    refused(&broker, &by_token, 0x86);
    operator.post("/api/mqtt/auth/provider/JWT/enable", &json!({})).ok();
    assert_eq!(enabled(&operator), ["MQTT_BASIC", "JWT"]);
    let mut password_client = Client::connect(&broker, &by_password);
    let mut token_client = Client::connect(&broker, &by_token);

    operator.post("/api/mqtt/auth/provider/MQTT_BASIC/disable", &json!({})).ok();
    password_client.expect_disconnect(&[0x87]);
    token_client.ping();
    refused(&broker, &by_password, 0x86);
    broker.restart();
    let operator = Operator::login(&broker);
    assert_eq!(enabled(&operator), ["JWT"]);
    refused(&broker, &by_password, 0x86);

    let select = |types: Value| {
        operator.request("PUT", PROVIDERS, Some(&json!({ "enabled": types }).to_string()))
    };
    // SCRAM is listed last. Clients request it by name, so it is not part of the provider order.
    select(json!(["SCRAM", "JWT", "MQTT_BASIC"])).ok();
    assert_eq!(enabled(&operator), ["JWT", "MQTT_BASIC", "SCRAM"]);
    // The HTTP provider cannot be enabled, because no URL is configured for it.
    select(json!(["HTTP"])).refused(400);
    select(json!(["JWT", "JWT"])).refused(400);
    operator.post("/api/mqtt/auth/provider/HTTP/enable", &json!({})).refused(400);
    operator.delete(PROVIDERS).ok();
    assert_eq!(enabled(&operator), ["MQTT_BASIC"]);
    Client::connect(&broker, &by_password).disconnect();
}

// --- anonymous clients

/// An address of this machine other than loopback, if it has one.
fn non_loopback_address() -> Option<std::net::IpAddr> {
    let socket = std::net::UdpSocket::bind("0.0.0.0:0").ok()?;
    // This sends nothing, but selects the local address for a route to the outside.
    socket.connect("192.0.2.1:9").ok()?;
    Some(socket.local_addr().ok()?.ip()).filter(|address| !address.is_loopback())
}

/// By default, the broker accepts anonymous clients from this machine, rejects others, and logs
/// which setting changes this.
#[test]
fn anonymous_access_is_limited_to_local_clients_by_default() {
    let on_all_interfaces = || Start::new().env("LISTENER_TCP_BIND_ADDRESS", "0.0.0.0");
    let by_default = on_all_interfaces()
        .allow_log("anonymous access")
        .allow_log("rejecting remote client")
        .start();
    by_default.eventually("the setting is logged", |broker| {
        broker.log().contains("SECURITY_ALLOW_ANONYMOUS")
    });
    Client::connect(&by_default, &Connect::v5("local").user("any").password("any")).disconnect();
    let enabled = on_all_interfaces().env("SECURITY_ALLOW_ANONYMOUS", "true");
    let enabled = enabled.allow_log("anonymous access").start();
    let disabled = Start::new().env("SECURITY_ALLOW_ANONYMOUS", "false");
    let disabled = disabled.allow_log("no client can connect").start();
    refused(&disabled, &Connect::v5("local"), 0x87);
    if let Some(address) = non_loopback_address() {
        let remote = |broker: &Broker| Client::open_at(broker, address, Level::V5);
        let mut rejected = remote(&by_default);
        rejected.send(&Connect::v5("remote").bytes());
        assert_matches!(rejected.recv(), Packet::Connack { code: 0x87, .. });
        rejected.expect_close();
        remote(&enabled).handshake(&Connect::v5("remote")).disconnect();
    }
}

/// With basic authentication and anonymous access, clients without credentials are accepted, but
/// clients with wrong ones are rejected.
#[test]
fn clients_with_wrong_credentials_are_never_anonymous() {
    let start = operator::setup_basic().env("SECURITY_ALLOW_ANONYMOUS", "true");
    let broker = start.allow_log("anonymous access").start();
    Client::connect(&broker, &Connect::v5("anonymous")).disconnect();
    refused(&broker, &Connect::v5("c").user("u").password("p"), 0x86);
}

/// SEC-2: if a credential exists for a client ID, its password is required and its rules apply,
/// even if anonymous access is enabled.
#[test]
fn client_id_credentials_take_precedence_over_anonymous_access() {
    let start = operator::setup_basic().env("SECURITY_ALLOW_ANONYMOUS", "true");
    let broker = start.allow_log("anonymous access").start();
    let operator = Operator::login(&broker);
    operator.credential("locked", &json!({ "clientId": "locked", "password": "p" }));
    let read_only = json!({ "pubAuthRulePatterns": [] });
    operator.credential("reader", &json!({ "clientId": "reader", "authRules": read_only }));
    refused(&broker, &Connect::v5("locked"), 0x87);
    refused(&broker, &Connect::v311("locked"), 5);
    let mut reader = Client::connect(&broker, &Connect::v5("reader"));
    assert_eq!(reader.publish("t", "m", 1), 0x87);
    let mut unknown = Client::connect(&broker, &Connect::v5("unknown"));
    assert_eq!(unknown.publish("t", "m", 1), 0);
}

// --- blocked clients

/// A client can be blocked by ID, user name, address or regular expression. Blocks apply to
/// connected clients, and persist across crashes until they are deleted or expire.
#[test]
fn blocked_clients_are_rejected_and_disconnected() {
    let mut broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    operator.credential("all", &json!({ "userName": "u", "password": "p" }));
    operator.credential("other", &json!({ "userName": "bad-1", "password": "p" }));
    let connect = |id| Connect::v5(id).user("u").password("p");
    let mut connected = Client::connect(&broker, &connect("blocked"));
    let mut other = Client::connect(&broker, &connect("other"));
    let block = |body: &Value| operator.post("/api/blockedClient", body).ok();
    block(&json!({ "type": "CLIENT_ID", "value": "blocked", "description": "test" }));
    connected.expect_disconnect(&[0x98]);
    other.ping();
    refused(&broker, &connect("blocked"), 0x8A);
    refused(&broker, &Connect::v311("blocked"), 5);
    block(&json!({ "type": "REGEX", "value": "bad-.*", "regexMatchTarget": "BY_USERNAME" }));
    refused(&broker, &Connect::v5("x").user("bad-1").password("p"), 0x8A);
    let listed = operator.get("/api/blockedClient?sortProperty=value&pageSize=1").ok();
    assert_eq!(
        (&listed["totalElements"], &listed["data"][0]["value"]),
        (&json!(2), &json!("bad-.*"))
    );
    assert_eq!(listed["hasNext"], true);
    broker.kill_and_restart();
    let operator = Operator::login(&broker);
    refused(&broker, &connect("blocked"), 0x8A);
    operator.delete("/api/blockedClient?type=CLIENT_ID&value=blocked").ok();
    operator.delete("/api/blockedClient?type=CLIENT_ID&value=blocked").refused(404);
    Client::connect(&broker, &connect("blocked")).disconnect();
    let mut local = Client::connect(&broker, &connect("local"));
    let expires_ms = now_ms() + 1500;
    let by_address =
        json!({ "type": "IP_ADDRESS", "value": "127.0.0.1", "expirationTime": expires_ms });
    operator.post("/api/blockedClient", &by_address).ok();
    local.expect_disconnect(&[0x98]);
    broker.eventually("the block expires", |broker| {
        let mut client = Client::open(broker, Level::V5);
        client.send(&connect("again").bytes());
        matches!(client.recv(), Packet::Connack { code: 0, .. })
    });
    for invalid in [
        json!({ "type": "IP_ADDRESS", "value": "127.0.0" }),
        json!({ "type": "REGEX", "value": "a" }),
        json!({ "type": "REGEX", "value": "(", "regexMatchTarget": "BY_CLIENT_ID" }),
        json!({ "type": "UNKNOWN", "value": "a" }),
    ] {
        let response = operator.post("/api/blockedClient", &invalid);
        assert!([400, 422].contains(&response.status), "{}", response.text);
    }
}

#[test]
fn paging_lists_each_block_once_even_if_values_are_equal() {
    let broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    let blocks = [("USERNAME", "x"), ("CLIENT_ID", "x"), ("CLIENT_ID", "a")];
    for (kind, value) in blocks {
        operator.post("/api/blockedClient", &json!({ "type": kind, "value": value })).ok();
    }
    for (page, (kind, value)) in blocks.into_iter().enumerate() {
        let path =
            format!("/api/blockedClient?sortProperty=value&sortOrder=DESC&pageSize=1&page={page}");
        let listed = operator.get(&path).ok();
        assert_eq!(listed["data"][0]["type"], kind, "page {page}");
        assert_eq!(listed["data"][0]["value"], value, "page {page}");
    }
}

pub(crate) fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

// --- tokens

const SECRET: &str = "0123456789abcdef0123456789abcdef";

fn token(claims: &Value) -> String {
    let key = EncodingKey::from_secret(SECRET.as_bytes()).unwrap();
    jsonwebtoken::encode(&Header::new(Algorithm::HS256), claims, &key).unwrap()
}

/// The claims of a token determine its client ID and permissions. When it expires, the broker
/// disconnects the client.
#[test]
fn token_claims_apply_until_the_token_expires() {
    let broker = Start::new()
        .env("SECURITY_MQTT_JWT_ENABLED", "true")
        .env("SECURITY_MQTT_JWT_SECRET", SECRET)
        .env("SECURITY_MQTT_JWT_CLIENT_ID_CLAIM", "sub")
        .env("SECURITY_MQTT_JWT_PUB_RULES_CLAIM", "pub")
        .start();
    let connect = |claims: &Value| Connect::v5("c").user("any").password(token(claims));
    let exp = now_ms() / 1000 + 3;
    let valid = json!({ "sub": "c", "exp": exp, "pub": ["allowed/.*"] });
    let mut client = Client::connect(&broker, &connect(&valid));
    assert_eq!(client.publish("allowed/t", "m", 1), 0);
    assert_eq!(client.publish("other/t", "m", 1), 0x87);
    client.expect_disconnect(&[0x87]);
    assert!(now_ms() / 1000 >= exp, "disconnected before the token expired");
    refused(&broker, &connect(&valid), 0x86);
    refused(&broker, &connect(&json!({ "sub": "d", "exp": exp + 60 })), 0x86);
    let forged = token(&json!({ "sub": "c" })) + "x";
    refused(&broker, &Connect::v5("c").user("any").password(forged), 0x86);
    refused(&broker, &Connect::v5("c").user("any").password("not a token"), 0x86);
    refused(&broker, &Connect::v5("c"), 0x87);
    let output = [broker.log(), broker.scrape()].join("\n");
    assert!(!output.contains("eyJ") && !output.contains(SECRET), "{output}");
}

/// If the first provider rejects a client, the broker does not try the next one. If the first
/// provider does not know the client, the next one decides.
#[test]
fn providers_are_tried_in_the_configured_order() {
    let start_with_order = |order: &str| {
        operator::setup_basic()
            .env("SECURITY_MQTT_JWT_ENABLED", "true")
            .env("SECURITY_MQTT_JWT_SECRET", SECRET)
            .env("SECURITY_MQTT_AUTH_ORDER", order)
            .start()
    };
    let with_token = Connect::v5("c").user("u").password(token(&json!({})));
    for (order, is_accepted) in [("basic,jwt", false), ("jwt,basic", true)] {
        let broker = start_with_order(order);
        Operator::login(&broker).credential("u", &json!({ "userName": "u", "password": "p" }));
        Client::connect(&broker, &Connect::v5("c").user("u").password("p")).disconnect();
        match is_accepted {
            true => Client::connect(&broker, &with_token).disconnect(),
            false => refused(&broker, &with_token, 0x86),
        }
        let unknown = Connect::v5("c").user("unknown").password(token(&json!({})));
        Client::connect(&broker, &unknown).disconnect();
    }
}

// --- SCRAM

fn hmac(key: &[u8], data: &[u8]) -> Vec<u8> {
    let mut mac = Hmac::<Sha256>::new_from_slice(key).unwrap();
    mac.update(data);
    mac.finalize().into_bytes().to_vec()
}

/// Computes the client's last message of SCRAM-SHA-256, and the expected response of the server.
pub(crate) fn scram_final(
    first_bare: &str,
    server_first: &str,
    password: &str,
) -> (String, String) {
    let field = |name: &str| {
        let parts = server_first.split(',');
        parts.filter_map(|part| part.strip_prefix(name)).next().unwrap().to_owned()
    };
    let salt = STANDARD.decode(field("s=")).unwrap();
    let iterations = field("i=").parse().unwrap();
    let salted = pbkdf2::pbkdf2_hmac_array::<Sha256, 32>(password.as_bytes(), &salt, iterations);
    let client_key = hmac(&salted, b"Client Key");
    let stored = Sha256::digest(&client_key);
    let without_proof = format!("c=biws,r={}", field("r="));
    let auth_message = format!("{first_bare},{server_first},{without_proof}");
    let signature = hmac(&stored, auth_message.as_bytes());
    let proof: Vec<u8> = client_key.iter().zip(&signature).map(|(a, b)| a ^ b).collect();
    let server = hmac(&hmac(&salted, b"Server Key"), auth_message.as_bytes());
    let proof = STANDARD.encode(proof);
    (format!("{without_proof},p={proof}"), format!("v={}", STANDARD.encode(server)))
}

pub(crate) fn auth(code: u8, method: &str, data: &str) -> Vec<u8> {
    let properties = [prop::text(0x15, method), prop::text(0x16, data)].concat();
    wire::frame(0xF0, &wire::concat(&[&[code], &wire::block(Level::V5, &properties)]))
}

pub(crate) const METHOD: &str = "SCRAM-SHA-256";
const FIRST: &str = "n=scram-user,r=clientnonce";

/// Receives an AUTH with code 0x18, and returns the server's challenge.
#[track_caller]
pub(crate) fn challenge(client: &mut Client) -> String {
    match client.recv() {
        Packet::Auth { code: 0x18, properties } => {
            assert_eq!(properties.bytes(0x15), Some(METHOD.as_bytes()));
            String::from_utf8(properties.bytes(0x16).unwrap().to_vec()).unwrap()
        }
        other => panic!("expected a challenge, got {other:?}"),
    }
}

/// Returns the salt that the broker sends to `scram-user`.
fn salt(broker: &Broker) -> String {
    let data = prop::text(0x16, format!("n,,{FIRST}"));
    let mut client = Client::open(broker, Level::V5);
    client.send(&Connect::v5("c").with(prop::text(0x15, METHOD)).with(data).bytes());
    let server_first = challenge(&mut client);
    server_first.split(',').find(|part| part.starts_with("s=")).unwrap().to_owned()
}

/// The broker makes up a salt for an unknown user. If a restart changed that salt, an attacker
/// could tell that the user does not exist.
#[test]
fn an_unknown_scram_user_gets_the_same_salt_after_a_restart() {
    let mut broker = operator::setup().env("SECURITY_MQTT_SCRAM_ENABLED", "true").start();
    let first = salt(&broker);
    broker.restart();
    assert_eq!(salt(&broker), first);
}

/// Loading the credentials file must not generate a new salt for an unchanged password. That would
/// count as a password change, and disconnect the user's clients on all nodes.
#[test]
fn an_unchanged_scram_entry_keeps_its_salt_after_a_restart() {
    let folder = tempfile::TempDir::new().unwrap();
    let path = folder.path().join("credentials.yml");
    let file = "credentials:\n\
                - { name: ' a ', userName: scram-user, password: pencil, \
                credentialsType: SCRAM_SHA_256 }\n";
    std::fs::write(&path, file).unwrap();
    let start = operator::setup().env("SECURITY_MQTT_SCRAM_ENABLED", "true");
    let mut broker = start.env("SECURITY_CREDENTIALS_FILE", path.display()).start();
    let first = salt(&broker);
    broker.restart();
    assert_eq!(salt(&broker), first);
    std::fs::write(&path, file.replace("pencil", "crayon")).unwrap();
    broker.restart();
    assert_ne!(salt(&broker), first);
}

/// Client and server prove to each other that they know the password, at CONNECT and again while
/// the client is connected. A wrong password, another user or another method is rejected.
#[test]
fn scram_authenticates_both_sides_and_can_be_repeated() {
    let broker = operator::setup().env("SECURITY_MQTT_SCRAM_ENABLED", "true").start();
    let operator = Operator::login(&broker);
    for name in ["scram-user", "second-user"] {
        let value = json!({ "userName": name, "password": "pencil", "algorithm": "SHA-256",
            "authRules": { "pubAuthRulePatterns": ["ok/.*"], "subAuthRulePatterns": ["ok/.*"] } });
        let body = json!({ "name": name, "credentialsType": "SCRAM", "credentialsValue": value });
        operator.post("/api/mqtt/client/credentials", &body).ok();
    }
    let first = |bare: &str| {
        let data = format!("n,,{bare}");
        Connect::v5("c").with(prop::text(0x15, METHOD)).with(prop::text(0x16, data))
    };
    let mut client = Client::open(&broker, Level::V5);
    client.send(&first(FIRST).bytes());
    let server_first = challenge(&mut client);
    let (last, expected) = scram_final(FIRST, &server_first, "pencil");
    client.send(&auth(0x18, METHOD, &last));
    match client.recv() {
        Packet::Connack { code: 0, properties, .. } => {
            assert_eq!(properties.bytes(0x15), Some(METHOD.as_bytes()));
            assert_eq!(properties.bytes(0x16), Some(expected.as_bytes()));
        }
        other => panic!("CONNECT was answered with {other:?}"),
    }
    assert_eq!(client.subscribe("ok/t", 1), 1);
    assert_eq!(client.subscribe("denied/t", 1), 0x87);
    // The client authenticates again, and can send and receive messages meanwhile.
    client.send(&auth(0x19, METHOD, &format!("n,,{FIRST}")));
    let server_first = challenge(&mut client);
    assert_eq!(client.publish("ok/t", "m", 1), 0);
    assert_eq!(client.recv_and_ack().topic(), "ok/t");
    let (last, expected) = scram_final(FIRST, &server_first, "pencil");
    client.send(&auth(0x18, METHOD, &last));
    match client.recv() {
        Packet::Auth { code: 0, properties } => {
            assert_eq!(properties.bytes(0x16), Some(expected.as_bytes()));
        }
        other => panic!("AUTH was answered with {other:?}"),
    }
    // Another user cannot authenticate on this connection, even with the correct password.
    let other = "n=second-user,r=clientnonce";
    client.send(&auth(0x19, METHOD, &format!("n,,{other}")));
    let server_first = challenge(&mut client);
    client.send(&auth(0x18, METHOD, &scram_final(other, &server_first, "pencil").0));
    client.expect_disconnect(&[0x87]);
    // The broker sends a challenge for unknown users, too, so it does not reveal which users exist.
    for (bare, password) in [(FIRST, "wrong"), ("n=unknown,r=clientnonce", "pencil")] {
        let mut client = Client::open(&broker, Level::V5);
        client.send(&first(bare).bytes());
        let server_first = challenge(&mut client);
        client.send(&auth(0x18, METHOD, &scram_final(bare, &server_first, password).0));
        assert_matches!(client.recv(), Packet::Connack { code: 0x87, .. });
        client.expect_close();
    }
    let other_method = Connect::v5("c").with(prop::text(0x15, "GS2-KRB5"));
    refused(&broker, &other_method, 0x8C);
    refused(&broker, &Connect::v5("c").user("scram-user").password("pencil"), 0x86);
}

/// The broker rejects clients that do not answer the challenge in time, or answer with another
/// packet.
#[test]
fn unanswered_scram_challenges_time_out() {
    let broker = operator::setup().env("SECURITY_MQTT_SCRAM_ENABLED", "true").start();
    let connect = Connect::v5("c")
        .with(prop::text(0x15, METHOD))
        .with(prop::text(0x16, format!("n,,{FIRST}")));
    let mut silent = Client::open(&broker, Level::V5);
    silent.send(&connect.bytes());
    challenge(&mut silent);
    let mut invalid = Client::open(&broker, Level::V5);
    invalid.send(&connect.bytes());
    challenge(&mut invalid);
    invalid.send(&wire::PINGREQ);
    assert_matches!(invalid.recv(), Packet::Connack { code: 0x82, .. });
    invalid.expect_close();
    let closed = silent.expect_close_within(Duration::from_secs(30));
    assert_matches!(closed.packets[..], [Packet::Connack { code: 0x87, .. }], "{closed:?}");
}

/// A client that does not answer its challenge still counts towards `listener.max_handshakes`.
#[test]
fn a_new_connection_evicts_an_unanswered_scram_challenge() {
    let start = operator::setup().env("SECURITY_MQTT_SCRAM_ENABLED", "true");
    let broker = start.env("LISTENER_MAX_HANDSHAKES", 1).start();
    let connect = Connect::v5("c")
        .with(prop::text(0x15, METHOD))
        .with(prop::text(0x16, format!("n,,{FIRST}")));
    let [mut silent, _newer] = [(); 2].map(|()| {
        let mut client = Client::open(&broker, Level::V5);
        client.send(&connect.bytes());
        challenge(&mut client);
        client
    });
    let closed = silent.expect_close_within(Duration::from_secs(30));
    assert_matches!(closed.packets[..], [Packet::Connack { code: 0x89, .. }], "{closed:?}");
}
