//! The REST API: logins and roles, credentials, sessions, retained messages, HTTPS.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use serde_json::{Value, json};
use sluice_harness::certificate_authority::Authority;
use sluice_harness::operator::{self, Operator, PASSWORD};
use sluice_harness::support::{Broker, Client, Connect, Level, Start, free_port};
use socket2::{Domain, Socket, Type};

/// Every documented endpoint needs a valid token, except those for login and token refresh. The
/// `/actuator` endpoints need none.
#[test]
fn the_rest_api_requires_a_login() {
    const PUBLIC: [&str; 5] = [
        "/api/auth/login",
        "/api/auth/oidc",
        "/api/auth/oidc/begin",
        "/api/auth/oidc/finish",
        "/api/auth/token",
    ];
    let broker = operator::setup().start();
    let mut anonymous = Operator::anonymous(&broker);
    let document = anonymous.get("/v3/api-docs").ok();
    let paths = document["paths"].as_object().unwrap();
    assert!(paths.len() >= 20, "{document}");
    for token in [None, Some("x".to_owned()), Some("eyJhbGciOiJub25lIn0.e30.".to_owned())] {
        anonymous.token = token;
        for (path, methods) in paths {
            let path = path.replace("{id}", "x").replace("{username}", "x");
            for method in methods.as_object().unwrap().keys() {
                if PUBLIC.contains(&path.as_str()) {
                    continue;
                }
                let response = anonymous.request(&method.to_uppercase(), &path, None);
                assert_eq!(response.status, 401, "{method} {path}: {}", response.text);
            }
        }
    }
    for path in ["/actuator/health", "/actuator/info", "/actuator/prometheus"] {
        assert_eq!(anonymous.get(path).status, 200, "{path}");
    }
}

/// The first start creates an administrator, and prints its password. A restart prints no password,
/// and keeps the key that signs tokens. Each installation has its own key.
#[test]
fn the_first_start_creates_an_administrator() {
    let mut broker = Broker::start();
    let find_password = |log: &str| {
        let line = log.lines().find_map(|line| line.trim().strip_prefix("password "));
        line.map(|password| password.trim().to_owned())
    };
    broker.eventually("the password is printed", |broker| find_password(&broker.log()).is_some());
    let password = find_password(&broker.log()).unwrap();
    let operator = Operator::login_as(&broker, "admin", &password);
    let user = operator.get("/api/auth/user").ok();
    assert_eq!((&user["username"], &user["role"]), (&json!("admin"), &json!("ADMINISTRATOR")));
    broker.kill_and_restart();
    assert_eq!(broker.log().matches("\n  password ").count(), 1);
    let after_restart = Operator { token: operator.token, ..Operator::anonymous(&broker) };
    after_restart.get("/api/auth/user").ok();
    let other_broker = Broker::start();
    let on_other = Operator { token: after_restart.token, ..Operator::anonymous(&other_broker) };
    on_other.get("/api/auth/user").refused(401);
}

/// A viewer can read clients and credentials, but change nothing. A new password invalidates
/// earlier tokens. The last administrator cannot be deleted.
#[test]
fn roles_and_password_changes_are_enforced() {
    let broker = operator::setup().start();
    let admin = Operator::login(&broker);
    let viewer = json!({ "username": "v", "password": "first", "role": "VIEWER" });
    admin.post("/api/admin", &viewer).ok();
    let viewer = Operator::login_as(&broker, "v", "first");
    viewer.get("/api/client-session").ok();
    viewer.get("/api/mqtt/client/credentials").ok();
    let credential = json!({ "name": "n", "credentialsValue": { "userName": "u" } });
    viewer.post("/api/mqtt/client/credentials", &credential).refused(403);
    viewer.delete("/api/client-session/remove?clientId=x").refused(403);
    viewer.get("/api/admin").refused(403);
    let change = json!({ "currentPassword": "first", "newPassword": "second" });
    let tokens = viewer.post("/api/auth/changePassword", &change).ok();
    viewer.get("/api/auth/user").refused(401);
    let refresh = json!({ "refreshToken": tokens["refreshToken"] });
    let renewed = viewer.post("/api/auth/token", &refresh).ok();
    let access = json!({ "refreshToken": renewed["token"] });
    viewer.post("/api/auth/token", &access).refused(401);
    let token = renewed["token"].as_str().map(str::to_owned);
    let viewer = Operator { token, ..Operator::anonymous(&broker) };
    viewer.get("/api/auth/user").ok();
    admin.delete("/api/admin/v").ok();
    viewer.get("/api/auth/user").refused(401);
    admin.delete("/api/admin/admin").refused(409);
    let demoted = json!({ "username": "admin", "password": "x", "role": "VIEWER" });
    admin.post("/api/admin", &demoted).refused(409);
    let listed = admin.get("/api/admin").ok();
    assert_eq!(listed["totalElements"], 1);
    assert!(!listed.to_string().contains("argon2"), "{listed}");
}

/// After too many wrong passwords, only the address that sent them gets 429, so an attacker cannot
/// lock out the administrator.
#[test]
fn login_attempts_are_limited() {
    let broker = operator::setup().start();
    let anonymous = Operator::anonymous(&broker);
    let log_in_from = |source: [u8; 4], username: &str, password: &str| {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::from((source, 0)).into()).unwrap();
        socket.connect(&SocketAddr::from(anonymous.address).into()).unwrap();
        let body = json!({ "username": username, "password": password }).to_string();
        anonymous.request_on(socket.into(), "POST", "/api/auth/login", Some(&body)).status
    };
    let (attacker, other) = ([127, 0, 0, 1], [127, 0, 0, 2]);
    for attempt in 0..10 {
        assert_eq!(log_in_from(attacker, "admin", &format!("guess {attempt}")), 401);
    }
    assert_eq!(
        log_in_from(attacker, "admin", PASSWORD),
        429,
        "the correct password is rejected, too"
    );
    assert_eq!(log_in_from(other, "admin", PASSWORD), 200);
    for account in 0..40 {
        assert_eq!(log_in_from(attacker, &format!("user {account}"), "guess"), 401);
    }
    assert_eq!(
        log_in_from(attacker, "another user", "guess"),
        429,
        "the address has reached its limit for all accounts"
    );
    assert!(broker.metric("adminLoginsRefused_total").unwrap() >= 2.0);
    assert!(!broker.log().contains("guess"));
}

/// The password in the settings replaces the stored one, so a lost password can be reset.
#[test]
fn the_configured_admin_password_is_set_at_each_start() {
    let folder = tempfile::TempDir::new().unwrap();
    let on_folder = |password: &str| {
        Start::new()
            .env("STORAGE_EMBEDDED_PATH", folder.path().join("d").display())
            .env("SECURITY_ADMIN_PASSWORD", password)
    };
    on_folder("first").start().stop();
    let broker = on_folder("second").start();
    Operator::login_as(&broker, "admin", "second");
    let body = json!({ "username": "admin", "password": "first" });
    Operator::anonymous(&broker).post("/api/auth/login", &body).refused(401);
}

/// Credentials can be created, searched, listed in pages and deleted. No response contains a
/// password or its hash.
#[test]
fn credentials_are_managed_through_the_rest_api() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let path = "/api/mqtt/client/credentials";
    // TBMQ, whose REST API Sluice follows, sends `credentialsValue` as a string of JSON.
    let text = json!({ "userName": "u0", "password": "secret-pw" }).to_string();
    let tbmq = json!({ "name": "n0", "clientType": "APPLICATION",
        "credentialsType": "MQTT_BASIC", "credentialsValue": text });
    let first = operator.post(path, &tbmq).ok();
    assert_eq!(first["credentialsId"], "username|u0");
    assert_eq!(
        (&first["clientType"], &first["hasPassword"]),
        (&json!("APPLICATION"), &json!(true))
    );
    for number in 1..25 {
        let value = json!({ "clientId": format!("c{number}"), "password": "secret-pw" });
        operator.credential(&format!("n{number}"), &value);
    }
    let pages = |query: &str| operator.get(&format!("{path}?{query}")).ok();
    let page = pages("pageSize=10&page=2&sortProperty=name&sortOrder=DESC");
    let names = |page: &Value| -> Vec<String> {
        let items = page["data"].as_array().unwrap();
        items.iter().map(|credential| credential["name"].as_str().unwrap().to_owned()).collect()
    };
    assert_eq!(names(&page), ["n4", "n3", "n2", "n1", "n0"]);
    let counted = (&page["totalElements"], &page["totalPages"], &page["hasNext"]);
    assert_eq!(counted, (&json!(25), &json!(3), &json!(false)));
    assert_eq!(
        names(&pages("textSearch=N2&sortProperty=name")),
        ["n2", "n20", "n21", "n22", "n23", "n24"]
    );
    let v2 = "/api/v2/mqtt/client/credentials?clientTypeList=APPLICATION";
    assert_eq!(names(&operator.get(v2).ok()), ["n0"]);
    assert_eq!(operator.get(&format!("{path}?name=n7")).ok()["credentialsId"], "client_id|c7");
    let id = first["id"].as_str().unwrap();
    let credential = operator.get(&format!("{path}/{id}")).ok();
    let output =
        [pages("pageSize=1000"), credential, first.clone()].map(|v| v.to_string()).concat();
    assert!(!output.contains("secret-pw") && !output.contains("argon2"), "{output}");
    for invalid in ["pageSize=0", "pageSize=1001", "sortProperty=x", "sortOrder=x", "page=x"] {
        operator.get(&format!("{path}?{invalid}")).refused(400);
    }
    operator.get(&format!("{path}?pageSize=1000&page=100")).refused(400);
    operator
        .post(
            path,
            &json!({ "name": "n1", "credentialsValue": { "userName": "w", "password": "p" } }),
        )
        .refused(409);
    operator
        .post(
            path,
            &json!({ "name": "w", "credentialsValue": { "userName": "u0", "password": "p" } }),
        )
        .refused(409);
    operator.post(path, &json!({ "name": "w", "credentialsValue": {} })).refused(400);
    operator
        .post(
            path,
            &json!({ "name": "", "credentialsValue": { "userName": "w", "password": "p" } }),
        )
        .refused(400);
    operator
        .post(path, &json!({ "id": "0", "name": "w", "credentialsValue": { "userName": "w" } }))
        .refused(404);
    operator.delete(&format!("{path}/{id}")).ok();
    operator.get(&format!("{path}/{id}")).refused(404);
    operator.delete(&format!("{path}/{id}")).refused(404);
    let certificate = json!({ "certCnPattern": "dev-.*", "certCnIsRegex": true,
        "authRulesMapping": { "dev": { "pubAuthRulePatterns": ["${cn}/.*"] } } });
    let body = json!({ "name": "x", "credentialsType": "X_509", "credentialsValue": certificate });
    assert_eq!(operator.post(path, &body).ok()["credentialsId"], "ssl|dev-.*");
}

/// Sessions and subscriptions can be listed, and sessions disconnected and removed. Removed
/// sessions do not come back after a crash.
#[test]
fn sessions_can_be_listed_disconnected_and_removed() {
    let mut broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let mut online = Client::connect(&broker, &Connect::v5("online").persistent().keep_alive(60));
    online.subscribe("a/+", 1);
    online.subscribe("b", 2);
    let mut offline = Client::connect(&broker, &Connect::v5("offline").persistent());
    offline.subscribe("c", 1);
    offline.disconnect();
    broker.await_metric("connectedSessions", 1.0);
    let session = operator.get("/api/client-session?clientId=online").ok();
    assert_eq!(session["connectionState"], "CONNECTED");
    assert_eq!(session["subscriptions"].as_array().unwrap().len(), 2);
    assert_eq!((&session["keepAliveSeconds"], &session["mqttVersion"]), (&json!(60), &json!(5)));
    operator.get("/api/client-session?clientId=unknown").refused(404);
    let ids = |query: &str| -> Vec<String> {
        let page = operator.get(query).ok();
        let items = page["data"].as_array().unwrap();
        items.iter().map(|session| session["clientId"].as_str().unwrap().to_owned()).collect()
    };
    assert_eq!(ids("/api/client-session?pageSize=10"), ["offline", "online"]);
    assert_eq!(ids("/api/client-session?textSearch=ONL"), ["online"]);
    assert_eq!(ids("/api/v2/client-session?textSearch=127.0.0"), ["online"], "matches the address");
    assert_eq!(ids("/api/v2/client-session?connectedStatusList=DISCONNECTED"), ["offline"]);
    let totals = operator.get("/api/client-session/info").ok();
    assert_eq!((&totals["connectedCount"], &totals["totalCount"]), (&json!(1), &json!(2)));
    let subscriptions = operator.get("/api/subscription?clientId=online").ok();
    assert_eq!(subscriptions.as_array().unwrap().len(), 2);
    let filters =
        operator.get("/api/subscription/all?sortProperty=topicFilter&sortOrder=DESC").ok();
    assert_eq!(filters["data"][0]["topicFilter"], "c");
    assert_eq!(filters["totalElements"], 3);
    let path = "/api/client-session/disconnect?clientId=online";
    operator.delete(&format!("{path}&sessionId=1")).refused(404);
    let session = session["sessionId"].as_str().unwrap();
    operator.delete(&format!("{path}&sessionId={session}")).ok();
    online.expect_disconnect(&[0x98]);
    broker.await_metric("connectedSessions", 0.0);
    operator.delete(path).refused(404);
    assert_eq!(ids("/api/client-session"), ["offline", "online"], "the session stays");
    operator.delete("/api/client-session/remove?clientId=offline").ok();
    operator.delete("/api/client-session/remove?clientId=offline").refused(404);
    let mut reconnected = Client::connect(&broker, &Connect::v5("online").persistent());
    assert!(reconnected.session_present);
    operator.delete("/api/client-session/remove?clientId=online").ok();
    reconnected.expect_disconnect(&[0x98]);
    broker.eventually("all sessions are removed", |_| ids("/api/client-session").is_empty());
    broker.kill_and_restart();
    for id in ["online", "offline"] {
        let client = Client::connect(&broker, &Connect::v5(id).persistent());
        assert!(!client.session_present, "{id}");
    }
}

/// Retained messages can be listed, read with their payload, and deleted. Deleted messages do not
/// come back after a crash.
#[test]
fn retained_messages_can_be_listed_and_deleted() {
    let mut broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let mut client = Client::connect(&broker, &Connect::v5("c"));
    for topic in ["a/1", "a/2", "b"] {
        client.retain(topic, format!("of {topic}"));
    }
    let page = operator.get("/api/retained-msg?topicFilter=a/%23&sortOrder=DESC").ok();
    assert_eq!((&page["totalElements"], &page["data"][0]["topicName"]), (&json!(2), &json!("a/2")));
    let message = operator.get("/api/retained-msg?topicName=a/1").ok();
    assert_eq!((&message["payload"], &message["qos"]), (&json!("b2YgYS8x"), &json!(1)));
    operator.get("/api/retained-msg?topicFilter=a/%23/b").refused(400);
    operator.delete("/api/retained-msg?topicName=a/1").ok();
    operator.delete("/api/retained-msg?topicName=a/1").refused(404);
    client.subscribe("#", 1);
    let mut left = vec![client.recv_and_ack().topic(), client.recv_and_ack().topic()];
    left.sort();
    assert_eq!(left, ["a/2", "b"]);
    broker.kill_and_restart();
    Operator::login(&broker).get("/api/retained-msg?topicName=a/1").refused(404);
}

/// The `scan` endpoints use a cursor, so that lists of any length can be read completely.
#[test]
fn all_sessions_and_retained_messages_can_be_scanned() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let mut client = Client::connect(&broker, &Connect::v5("client-00"));
    for number in 1..25 {
        let connect = Connect::v5(format!("client-{number:02}")).persistent();
        Client::connect(&broker, &connect).disconnect();
    }
    let client_ids = scan(&operator, "/api/client-session/scan?pageSize=10", "clientId");
    assert_eq!(client_ids, (0..25).map(|number| format!("client-{number:02}")).collect::<Vec<_>>());
    let path = "/api/client-session/scan?pageSize=10&connectedStatusList=DISCONNECTED";
    assert_eq!(
        scan(&operator, &format!("{path}&textSearch=ENT-1"), "clientId"),
        client_ids[10..20]
    );
    operator.get("/api/client-session/scan?pageSize=0").refused(400);

    // One response contains at most 256 messages.
    let topics: Vec<String> = (0..600).map(|number| format!("plant/{number:03}/state")).collect();
    for topic in &topics {
        client.retain(topic, "on");
    }
    client.retain("other", "on");
    let path = "/api/retained-msg/scan?topicFilter=plant/%23";
    assert_eq!(scan(&operator, path, "topicName"), topics);
    operator.get("/api/retained-msg/scan?cursor=%2B").refused(400);
}

/// The default filter cannot be `#`, because `#` does not match topics that begin with `$`.
#[test]
fn without_a_filter_all_retained_messages_are_listed() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let mut client = Client::connect(&broker, &Connect::v5("bridge"));
    let mut topics = vec!["$SYS/broker/connection/bridge/state".to_owned()];
    // One response of the scan contains at most 256 messages.
    topics.extend((0..300).map(|number| format!("plant/{number:03}")));
    for topic in &topics {
        client.retain(topic, "1");
    }
    assert_eq!(operator.get("/api/retained-msg").ok()["totalElements"], 301);
    assert_eq!(scan(&operator, "/api/retained-msg/scan?", "topicName"), topics);
    assert_eq!(operator.get("/api/retained-msg?topicFilter=%23").ok()["totalElements"], 300);
}

/// Follows the cursor through all pages, and returns `field` of each entry.
fn scan(operator: &Operator, path: &str, field: &str) -> Vec<String> {
    let (mut found, mut cursor) = (Vec::new(), String::new());
    loop {
        let page = operator.get(&format!("{path}{cursor}")).ok();
        let entries = page["data"].as_array().unwrap().iter();
        found.extend(entries.map(|entry| entry[field].as_str().unwrap().to_owned()));
        match page["nextCursor"].as_str() {
            Some(next) => cursor = format!("&cursor={next}"),
            None => return found,
        }
    }
}

/// Invalid JSON, bodies over the size limit, and unknown paths and methods get an error response.
#[test]
fn invalid_requests_get_an_error_response() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let path = "/api/mqtt/client/credentials";
    for body in ["", "{", "[]", "null", "{\"name\":1}"] {
        let status = operator.request("POST", path, Some(body)).status;
        assert!([400, 415, 422].contains(&status), "{body}: {status}");
    }
    // `serde_json` would parse the string under this key, and reset its depth limit to do so.
    let raw_value = json!({ "$serde_json::private::RawValue": r#"{"clientId":"a"}"# });
    let nested = json!({ "name": "x", "credentialsValue": raw_value });
    operator.post(path, &nested).refused(400);
    let large = json!({ "name": "x".repeat(1 << 20), "credentialsValue": {} });
    assert_eq!(operator.post(path, &large).status, 413);
    operator.request("PUT", path, None).refused(405);
    operator.get("/api/nothing").refused(404);
    let text = json!({ "name": "x", "credentialsValue": "{ invalid" });
    operator.post(path, &text).refused(400);
}

/// Sends a request over TLS. Returns status and body, or `None` if the handshake fails.
fn encrypted_request(
    authority: &Authority,
    port: u16,
    [method, path, token, body]: [&str; 4],
) -> Option<(u16, String)> {
    let mut stream = authority.connect(port, None)?;
    let length = body.len();
    write!(
        stream,
        "{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
         Authorization: Bearer {token}\r\nContent-Type: application/json\r\n\
         Content-Length: {length}\r\n\r\n{body}"
    )
    .unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").expect("an HTTP response");
    Some((head[9..12].parse::<u16>().unwrap(), body.to_owned()))
}

/// Runs `sluice health` with this certificate in the settings.
fn health_command(authority: &Authority, port: u16, pem: &str) -> std::process::Output {
    std::process::Command::new(env!("CARGO_BIN_EXE_sluice"))
        .arg("health")
        .env_clear()
        .env("HTTP_BIND_ADDRESS", "127.0.0.1")
        .env("HTTP_BIND_PORT", port.to_string())
        .env("SSL_ENABLED", "true")
        .env("SSL_PEM_CERT", authority.path(pem))
        .env("SSL_PEM_KEY", authority.path("server_key.pem"))
        .output()
        .unwrap()
}

/// With HTTPS, the REST API and `sluice health` work, and plain HTTP gets no response. An
/// administrator can reload the certificates of all listeners. A listener whose files are invalid
/// keeps its previous certificate.
#[test]
fn the_rest_api_supports_https_and_certificate_reload() {
    let (authority, port) = (Authority::new(), free_port());
    let with_certificate = |start: Start, prefix: &str| {
        start
            .env(&format!("{prefix}_PEM_CERT"), authority.path("server.pem").display())
            .env(&format!("{prefix}_PEM_KEY"), authority.path("server_key.pem").display())
    };
    let start = with_certificate(with_certificate(operator::setup(), "SSL"), "LISTENER_SSL")
        .env("SSL_ENABLED", true)
        .env("LISTENER_SSL_ENABLED", true)
        .env("LISTENER_SSL_BIND_ADDRESS", "127.0.0.1")
        .env("LISTENER_SSL_BIND_PORT", port)
        .env("LISTENER_CERTIFICATES_RELOAD_PERIOD_MS", 86_400_000)
        .allow_log("cannot reload certificates");
    let broker = start.start();
    let https = broker.http_address().port();
    let send_https = |authority: &Authority, method: &str, path: &str, token: &str, body: &str| {
        encrypted_request(authority, https, [method, path, token, body])
    };
    assert_eq!(send_https(&authority, "GET", "/actuator/health", "", "").unwrap().0, 200);
    // The broker keeps its last valid certificate, so the files say nothing about its health.
    authority.write("damaged.pem", "-----BEGIN CERT");
    for file in ["server.pem", "damaged.pem", "missing.pem", "ca.pem"] {
        let health = health_command(&authority, https, file);
        assert!(health.status.success(), "{file}: {health:?}");
    }
    let login = json!({ "username": "admin", "password": PASSWORD }).to_string();
    let (status, body) = send_https(&authority, "POST", "/api/auth/login", "", &login).unwrap();
    let body: Value = serde_json::from_str(&body).unwrap();
    let token = body["token"].as_str().unwrap();
    assert_eq!(status, 200);
    let mut plain = TcpStream::connect(broker.http_address()).unwrap();
    plain.write_all(b"GET /actuator/health HTTP/1.1\r\nHost: h\r\n\r\n").unwrap();
    let mut response = Vec::new();
    let _result = plain.read_to_end(&mut response);
    assert!(!response.starts_with(b"HTTP"), "{}", String::from_utf8_lossy(&response));
    let mut before = Client::over(authority.connect(port, None).unwrap(), Level::V5)
        .handshake(&Connect::v5("before"));
    let reload = "/api/certificates/reload";
    assert_eq!(send_https(&authority, "POST", reload, "", "").unwrap().0, 401);
    let next = Authority::new();
    for name in ["server.pem", "server_key.pem"] {
        let text = std::fs::read_to_string(next.path(name)).unwrap();
        authority.write(name, &text);
    }
    assert_eq!(send_https(&authority, "POST", reload, token, "").unwrap().0, 200);
    for port in [https, port] {
        assert!(authority.connect(port, None).is_none() && next.connect(port, None).is_some());
    }
    authority.write("server_key.pem", "invalid");
    let (status, body) = send_https(&next, "POST", reload, token, "").unwrap();
    assert_eq!(status, 400);
    for key in
        ["server.ssl.credentials.pem.key_file", "listener.ssl.config.credentials.pem.key_file"]
    {
        assert!(body.contains(key), "{body}");
    }
    assert!(next.connect(https, None).is_some() && next.connect(port, None).is_some());
    broker.eventually("the failed reload is in the audit log", |_| {
        let (_, log) = send_https(&next, "GET", "/api/audit-log", token, "").unwrap();
        log.contains("certificates reloaded with errors")
    });
    before.ping();
}
