//! Plants a marked value in every kind of secret, and searches every output for the marks.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use serde_json::{Value, json};
use sluice_harness::http_service::HttpService;
use sluice_harness::operator::Operator;
use sluice_harness::packet_trace::{Trace, line};
use sluice_harness::programs::{sluice, text};
use sluice_harness::scenarios::browse::ctl;
use sluice_harness::support::wire::QOS_0;
use sluice_harness::support::{
    Broker, Client, Connect, Level, Start, TIMEOUT, Will, free_port, prop, wire,
};

use crate::authentication::{now_ms, refused};

/// Marks passwords and keys, which nobody may read.
const SECRET: &str = "ZZZZZZZZZZZZ";
/// Marks what only administrators may read, and only through the REST API: payloads that are not
/// live or retained, and the parts of a request that can contain a key.
const PRIVATE: &str = "YYYYYYYYYYYY";
/// Marks the names of integrations and tenants, which need a login.
const NAME: &str = "wwwwwwwwwwww";
/// The password of `ec_encrypted.key`.
const KEY_PASSWORD: &str = "server_key_password";

fn secret(kind: &str) -> String {
    format!("{SECRET}-{kind}")
}

fn private(kind: &str) -> String {
    format!("{PRIVATE}-{kind}")
}

/// A part of a mark as text, in base64, in hexadecimal, and as Rust prints bytes.
fn forms(mark: &str) -> Vec<String> {
    let byte = mark.as_bytes()[0];
    vec![
        mark[..5].to_owned(),
        STANDARD.encode(&mark[..6]),
        format!("{byte:02x} ").repeat(3),
        format!("{byte:02x}").repeat(5),
        format!("{byte}, ").repeat(4),
    ]
}

/// The surroundings of each form that `text` contains.
fn leaks(output: &str, text: &str, forms: &[String]) -> Vec<String> {
    let around = |at: usize| {
        &text[text.floor_char_boundary(at.saturating_sub(200))..text.floor_char_boundary(at + 80)]
    };
    let found = forms.iter().filter_map(|form| text.find(form));
    found.map(|at| format!("{output}: {}", around(at))).collect()
}

// --- planting

/// Plays every external service. It fails wherever a failure makes the broker say something.
fn service() -> HttpService {
    HttpService::start(|request| match request.line.split(['/', '?', ' ']).nth(2) {
        Some("login") => (200, json!({ "result": "failure" }).to_string()),
        Some("topics") => (200, json!({ "result": "allow" }).to_string()),
        Some("rejecting") => (400, String::new()),
        _ => (503, String::new()),
    })
}

fn url(service: &HttpService, name: &str, mark: &str) -> String {
    format!("http://127.0.0.1:{}/{name}/{mark}-path?q={mark}-query", service.port())
}

fn jwt_secret() -> String {
    secret("jwt").repeat(3)
}

fn settings(service: &HttpService, credentials: &str) -> Vec<(&'static str, String)> {
    let tls = |name: &str| format!("{}/tests/data/tls/{name}", env!("CARGO_MANIFEST_DIR"));
    let port = service.port();
    [
        ("SECURITY_ADMIN_PASSWORD", secret("admin").as_str()),
        ("SECURITY_CREDENTIALS_FILE", credentials),
        ("SECURITY_FAST_LOGIN_SECRET", &secret("fast-login").repeat(2)),
        ("SECURITY_JWT_SIGNING_KEY", &STANDARD.encode(SECRET.repeat(6))),
        ("SECURITY_MQTT_BASIC_ENABLED", "true"),
        ("SECURITY_MQTT_SCRAM_ENABLED", "true"),
        ("SECURITY_MQTT_JWT_ENABLED", "true"),
        ("SECURITY_MQTT_JWT_SECRET", &jwt_secret()),
        ("SECURITY_MQTT_JWT_JWKS_HEADERS", &format!("X-Gate:{SECRET}-jwks")),
        ("SECURITY_MQTT_JWT_JWKS_PASSWORD", &secret("jwks")),
        ("SECURITY_MQTT_HTTP_ENABLED", "true"),
        ("SECURITY_MQTT_HTTP_URL", &url(service, "login", SECRET)),
        ("SECURITY_MQTT_HTTP_USERNAME", "broker"),
        ("SECURITY_MQTT_HTTP_PASSWORD", &secret("login-service")),
        ("SECURITY_MQTT_HTTP_HEADERS", &format!("X-Gate:{SECRET}-login-service")),
        ("SECURITY_MQTT_TOPIC_SERVICE_URL", &url(service, "topics", SECRET)),
        ("SECURITY_MQTT_TOPIC_SERVICE_HEADERS", &format!("X-Gate:{SECRET}-topic-service")),
        ("SECURITY_MQTT_TOPIC_SERVICE_BODY", &json!({ "gate": secret("body") }).to_string()),
        ("SECURITY_MQTT_DATABASE_PASSWORD", &secret("database")),
        ("SECURITY_OIDC_ISSUER", &format!("http://127.0.0.1:{port}")),
        ("SECURITY_OIDC_CLIENT_ID", "sluice"),
        ("SECURITY_OIDC_CLIENT_SECRET", &secret("oidc")),
        ("SECURITY_OIDC_REDIRECT_URI", "http://localhost/"),
        ("SECURITY_OIDC_VIEWER_ROLES", "support"),
        ("LISTENER_SSL_ENABLED", "true"),
        ("LISTENER_SSL_BIND_ADDRESS", "127.0.0.1"),
        ("LISTENER_SSL_BIND_PORT", &free_port().to_string()),
        ("LISTENER_SSL_PEM_CERT", &tls("ec.pem")),
        ("LISTENER_SSL_PEM_KEY", &tls("ec_encrypted.key")),
        ("LISTENER_SSL_PEM_KEY_PASSWORD", KEY_PASSWORD),
    ]
    .map(|(name, value)| (name, value.to_owned()))
    .into()
}

fn start_with(settings: &[(&'static str, String)]) -> Start {
    settings.iter().fold(Start::new(), |start, (name, value)| start.env(name, value))
}

fn login(level: Level, name: &str) -> Connect {
    Connect::new(level, name).user(name).password(secret(name))
}

/// Returns the IDs of the credential and the shared subscription.
fn plant_in_objects(admin: &Operator, service: &HttpService) -> Vec<String> {
    let post = |path: &str, body: Value| admin.post(&format!("/api/{path}"), &body);
    let account = json!({ "username": "maria", "password": secret("maria"), "role": "VIEWER" });
    post("admin", account).ok();
    for (username, password) in [("admin", secret("wrong")), (&secret("as-name"), "p".into())] {
        post("auth/login", json!({ "username": username, "password": password })).refused(401);
    }
    post("auth/oidc/begin", json!({})).refused(502);
    let value = json!({ "userName": "scram", "password": secret("scram"), "algorithm": "SHA-256" });
    let scram = json!({ "name": "scram", "credentialsType": "SCRAM", "credentialsValue": value });
    post("mqtt/client/credentials", scram).ok();
    let file = format!("name,username,password\ncsv,csv,{SECRET}-csv");
    post("mqtt/client/credentials/bulk_import", json!({ "file": file })).ok();
    let no_topics = json!({ "rules": [{ "action": "deny", "filter": "#" }] });
    let modem = json!({ "userName": "modem", "password": secret("modem"), "authRules": no_topics });
    admin.credential("modem", &modem);
    admin.tenant(NAME);
    admin.tenant_credential(NAME, "own", &json!({ "userName": "own", "password": secret("own") }));
    let webhook = json!({ "url": url(service, "webhook", SECRET), "format": "slack" });
    admin.request("PUT", "/api/problems/webhook", Some(&webhook.to_string())).ok();
    assert_ne!(post("problems/webhook/test", json!({})).status, 200);
    post("schemas", json!({ "name": "plant", "files": { "a.proto": "message A {}" } })).ok();
    let group = post("app/shared/subs", json!({ "name": "g", "topicFilter": "jobs/#" })).ok();
    let pump = admin.credential("pump", &json!({ "userName": "pump", "password": secret("pump") }));
    vec![pump, group["id"].as_str().unwrap().to_owned()]
}

/// Returns their IDs. The first one rejects every message.
fn plant_in_integrations(admin: &Operator, service: &HttpService) -> Vec<String> {
    let basic = json!({ "type": "basic", "username": "u", "password": secret("target") });
    let headers = json!({ "X-Api-Key": secret("header"), "X-Gate": private("header") });
    let http = |name, credentials: &Value| {
        json!({ "restEndpointUrl": url(service, name, PRIVATE), "credentials": credentials,
            "headers": headers, "body": json!({ "gate": private("body") }).to_string() })
    };
    let (host, port) = ("127.0.0.1", service.port());
    let properties = json!({ "sasl.password": secret("sasl"), "sasl.username": private("sasl") });
    let targets = [
        ("HTTP", http("rejecting", &basic)),
        ("HTTP", http("failing", &json!({ "type": "bearer", "token": secret("bearer") }))),
        ("HTTP", json!({ "restEndpointUrl": format!("http://{host}:{port}/hooks/{PRIVATE}") })),
        ("MQTT", json!({ "host": host, "port": port, "clientId": "b", "credentials": basic })),
        (
            "KAFKA",
            json!({ "bootstrapServers": format!("{host}:{port}"), "topic": "t",
                "kafkaHeaders": headers, "otherProperties": properties }),
        ),
    ];
    let types = admin.get("/api/integration/types").ok();
    let built = targets.iter().filter(|(kind, _)| types.as_array().unwrap().contains(&json!(kind)));
    let create = |(number, (kind, target)): (usize, &(&str, Value))| {
        let configuration = json!({ "topicFilters": ["plant/#"], "clientConfiguration": target });
        let body = json!({ "name": format!("{NAME}-{number}"), "type": kind,
            "enabled": *kind != "KAFKA", "configuration": configuration });
        admin.post("/api/integration?check=false", &body).ok()["id"].as_str().unwrap().to_owned()
    };
    built.enumerate().map(create).collect()
}

/// A valid token, and one with an invalid signature.
fn tokens() -> [String; 2] {
    let claims = json!({ "exp": now_ms() / 1000 + 600 });
    let key = EncodingKey::from_secret(jwt_secret().as_bytes()).unwrap();
    let good = jsonwebtoken::encode(&Header::new(Algorithm::HS256), &claims, &key).unwrap();
    let mut forged = good.clone();
    forged.replace_range(good.len() - 6.., "forged");
    [good, forged]
}

/// Returns the client `pump`, which has a Will and a queued message.
fn plant_in_clients(broker: &Broker, [token, forged]: &[String; 2]) -> Client {
    let user = |name: &str, password: &str| Connect::v5(name).user(name).password(password);
    Client::connect(broker, &user("with-token", token)).ping();
    Client::connect(broker, &login(Level::V5, "own")).publish("t", "m", 1);
    for (name, password) in [("pump", SECRET), ("unknown", SECRET), ("forged-token", forged)] {
        refused(broker, &user(name, password), 0x86);
    }
    let will = Will::new("plant/gone", private("will")).with(prop::user("k", private("will")));
    let pump = login(Level::V5, "pump").with(prop::user("token", secret("property")));
    let mut pump = Client::connect(broker, &pump.persistent().will(will));
    pump.subscribe("plant/1", 1);
    let mut sender = Client::connect(broker, &login(Level::V5, "from-file"));
    sender.retain("state", "public");
    for topic in ["plant/1", "$delayed/9000/plant/1", "nobody"] {
        sender.publish_with(topic, private("payload"), wire::QOS_1, &prop::user("k", PRIVATE));
    }
    pump.expect_publish();
    pump
}

/// A device behind a modem starts over after a reset, and sends its CONNECT on the same socket.
fn cut_a_publish_at_every_byte(broker: &Broker) {
    for level in Level::ALL {
        let connect = login(level, "modem").bytes();
        let publish = wire::publish(level, QOS_0, "t", 0, &[], vec![b'.'; connect.len()]);
        for cut in 0..=publish.len() {
            let mut socket = TcpStream::connect(broker.address()).unwrap();
            socket.set_read_timeout(Some(TIMEOUT)).unwrap();
            socket.write_all(&[&connect, &publish[..cut], &connect].concat()).unwrap();
            socket.shutdown(Shutdown::Write).unwrap();
            drop(socket.read_to_end(&mut Vec::new()));
        }
    }
}

// --- reading

/// Ends the trace of this client with a login that fails, and returns its lines.
fn finish_trace(broker: &Broker, mut trace: Trace, client_id: &str) -> String {
    refused(broker, &Connect::v5(client_id).user("the-end").password("p"), 0x86);
    let lines = std::iter::from_fn(|| trace.entry()).map(|entry| line(&entry));
    Vec::from_iter(lines.take_while(|line| !line.contains("the-end"))).join("\n")
}

/// The values to try for a parameter. A route with a new required parameter needs an entry.
fn values(parameter: &str, ids: &[String]) -> Vec<String> {
    let values = match parameter {
        "id" | "integrationId" => return ids.to_vec(),
        "clientId" | "publisher" => "pump modem from-file",
        "topic" | "topicName" | "topicFilter" => "plant/1 state nobody",
        "name" => &format!("plant pump {NAME}"),
        "kind" => "streams",
        "eventType" => "ERROR LC_EVENT STATS",
        "entityId" => "total",
        "keys" => "incomingMsgs",
        "startTs" => &(now_ms() - 60_000).to_string(),
        "endTs" => &now_ms().to_string(),
        "number" => "1",
        _ => "",
    };
    values.split_whitespace().map(str::to_owned).collect()
}

/// Has each combination of the required parameters, alone and with each optional one.
fn urls(path: &str, operation: &Value, ids: &[String]) -> Vec<String> {
    let add = |urls: &[String], parameter: &Value| {
        let name = parameter["name"].as_str().unwrap();
        let with = |url: &String, value: &String| match parameter["in"] == "path" {
            true => url.replace(&format!("{{{name}}}"), value),
            false => format!("{url}{name}={value}&"),
        };
        let values = values(name, ids);
        Vec::from_iter(urls.iter().flat_map(|url| values.iter().map(move |it| with(url, it))))
    };
    let parameters = operation["parameters"].as_array().into_iter().flatten();
    let (required, optional): (Vec<_>, Vec<_>) = parameters.partition(|it| it["required"] == true);
    let plain = required.into_iter().fold(vec![format!("{path}?")], |urls, it| add(&urls, it));
    // A stream with a filter may never send an event.
    if operation.pointer("/responses/200/content/text~1event-stream").is_some() {
        return plain;
    }
    optional.into_iter().flat_map(|it| add(&plain, it)).chain(plain.clone()).collect()
}

/// A response up to its end, or up to the first event of a stream.
fn get(caller: &Operator, url: &str, cause_event: &mut dyn FnMut()) -> String {
    let mut stream = TcpStream::connect(caller.address).unwrap();
    stream.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    let token = caller.token.as_ref().map(|token| format!("Authorization: Bearer {token}\r\n"));
    write!(stream, "GET {url} HTTP/1.0\r\n{}\r\n", token.unwrap_or_default()).unwrap();
    let (mut stream, mut bytes) = (BufReader::new(stream), Vec::new());
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let read = stream.read_until(b'\n', &mut bytes).map_err(|error| error.kind());
        let response = String::from_utf8_lossy(&bytes);
        assert!(Instant::now() < deadline, "{url}: {response}");
        match read {
            Ok(0) => return response.into(),
            Ok(_) if response.contains("\ndata:") => return response.into(),
            Ok(_) => {}
            // In a cluster, a live stream gets messages only some time after its headers.
            Err(ErrorKind::WouldBlock) if response.contains("text/event-stream") => cause_event(),
            Err(kind) => assert_eq!(kind, ErrorKind::WouldBlock, "{url}"),
        }
    }
}

/// Sends a request to each operation of the OpenAPI document for which `is_wanted` returns true,
/// and to `/actuator`. Returns the responses, and the paths for which no GET has succeeded.
fn responses(
    caller: &Operator,
    ids: &[String],
    is_wanted: fn(&str, &str) -> bool,
    cause_event: &mut dyn FnMut(),
) -> (String, BTreeSet<String>) {
    let document = caller.get("/v3/api-docs").ok();
    let (mut all, mut unread) = (String::new(), BTreeSet::new());
    for (path, item) in document["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            let method = method.to_uppercase();
            let urls = urls(path, operation, ids).into_iter().filter(|_| is_wanted(&method, path));
            let answers = Vec::from_iter(urls.map(|url| match method.as_str() {
                "GET" => format!("{path} {}", get(caller, &url, &mut *cause_event)),
                _ => format!("{path} {}", caller.request(&method, &url, Some("{}")).text),
            }));
            if method == "GET" && !answers.iter().any(|it| it.contains("HTTP/1.0 200 ")) {
                unread.insert(path.clone());
            }
            all.extend(answers);
        }
    }
    all.extend(
        ["health", "info", "prometheus"].map(|it| caller.get(&format!("/actuator/{it}")).text),
    );
    (all, unread)
}

fn exported_files(admin: &Operator, folder: &Path) -> String {
    let printed = ctl(admin, &format!("export {}", folder.display()));
    let files = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    files.map(|file| std::fs::read_to_string(file).unwrap()).chain([printed]).collect()
}

fn check_config(settings: &[(&'static str, String)], folder: &Path) -> String {
    let mut check = Command::new(sluice());
    let done = check.arg("check-config").envs(settings.to_vec()).current_dir(folder).output();
    let done = done.unwrap();
    assert!(done.status.success(), "{done:?}");
    text(&done)
}

/// What `$SYS` has said about clients, up to the end of a last one.
fn system_events(broker: &Broker, mut subscriber: Client) -> String {
    Client::connect(broker, &Connect::v5("last").user("csv").password(secret("csv"))).disconnect();
    let messages = std::iter::repeat_with(|| subscriber.recv_and_ack());
    let events = messages.take_while(|it| !it.topic().ends_with("/last/disconnected"));
    events.map(|it| format!("{} {}\n", it.topic(), it.payload())).collect()
}

/// SEC-1, AUTH-6.
#[test]
fn secrets_do_not_appear_in_any_output() {
    let (folder, service) = (tempfile::tempdir().unwrap(), service());
    let file = folder.path().join("credentials.yml");
    let all = "authRules: { rules: [{ action: allow, filter: '#' }, { action: allow, filter: '$SYS/#' }] }";
    let entry = format!("{{ userName: from-file, password: {SECRET}-from-file, {all} }}");
    std::fs::write(&file, format!("credentials:\n- {entry}\n")).unwrap();
    let settings = settings(&service, file.to_str().unwrap());
    let start = start_with(&settings).env("RUST_LOG", "info,sluice=trace");
    let broker = start.allow_log("WARN").start();
    let admin = Operator::login_as(&broker, "admin", &secret("admin"));
    let key = ctl(&admin, "api-keys create viewer").trim().to_owned();
    let viewer = Operator { token: Some(key.clone()), ..Operator::anonymous(&broker) };
    let watcher = Connect::v5("watcher").user("from-file").password(secret("from-file"));
    let mut watcher = Client::connect(&broker, &watcher);
    watcher.subscribe("$SYS/brokers/+/clients/#", 0);

    let mut ids = plant_in_objects(&admin, &service);
    let integrations = plant_in_integrations(&admin, &service);
    let (tokens, of_viewer) = (tokens(), Trace::start(&viewer, "pump"));
    let mut pump = plant_in_clients(&broker, &tokens);
    let of_admin = Trace::start(&admin, "modem");
    cut_a_publish_at_every_byte(&broker);
    let of_admin = finish_trace(&broker, of_admin, "modem");
    let of_viewer = finish_trace(&broker, of_viewer, "pump");
    let letters = format!("integration/{}/dead-letters", integrations[0]);
    for list in [letters.as_str(), "delayed-messages"] {
        broker.eventually(list, |_| admin.get(&format!("/api/{list}")).ok()["totalElements"] == 1);
    }
    let delayed = admin.get("/api/delayed-messages").ok()["data"][0]["id"].take();
    ids.extend(integrations.into_iter().chain([delayed.as_str().unwrap().into(), "HTTP".into()]));
    broker.eventually("a retry", |_| admin.get("/api/integrations").text.contains("503"));

    let mut event = || _ = pump.publish("event", "public", 0);
    // A backup needs the secrets.
    let reads = |method: &str, path: &str| method == "GET" && path != "/api/backup";
    let (to_admin, unread) = responses(&admin, &ids, reads, &mut event);
    let (to_viewer, _) = responses(&viewer, &ids, |_, _| true, &mut event);
    let (to_anyone, _) = responses(&Operator::anonymous(&broker), &ids, |_, _| true, &mut event);

    let signatures = tokens.iter().chain(&admin.token).map(|it| it.rsplit('.').next().unwrap());
    let unmarked = signatures.chain([key.as_str(), KEY_PASSWORD, "$argon2id$"]).map(str::to_owned);
    let secret = Vec::from_iter(unmarked.chain(forms(SECRET)));
    let private = [secret.clone(), forms(PRIVATE)].concat();
    let named = [private.clone(), forms(NAME)].concat();
    let notifications = service.requests().into_iter().filter(|it| it.line.contains("/webhook/"));
    // Each output, a text that shows that it is the right one, and what it must not contain.
    let outputs = [
        ("an administrator's trace", of_admin, "> PUBLISH topic=t", &secret),
        ("a viewer's trace", of_viewer, "willTopic=plant/gone", &private),
        ("an administrator's responses", to_admin, PRIVATE, &secret),
        ("a viewer's responses", to_viewer, "plant/gone", &private),
        ("responses without a login", to_anyone, "connectedSessions", &named),
        ("the audit log", admin.get("/api/audit-log?limit=500").text, "maria", &private),
        ("the export", exported_files(&admin, &folder.path().join("git")), NAME, &private),
        ("$SYS", system_events(&broker, watcher), "with-token", &private),
        ("notifications", notifications.map(|it| it.body).collect(), "text", &private),
        ("check-config", check_config(&settings, folder.path()), "OK", &private),
        ("the log", broker.log(), "from-file", &private),
    ];
    let unread = unread.iter().filter(|path| reads("GET", path));
    let mut found = Vec::from_iter(unread.map(|path| format!("add values that {path} accepts")));
    for (output, text, expected, forbidden) in outputs {
        found.extend((!text.contains(expected)).then(|| format!("{output} lacks {expected}")));
        found.extend(leaks(output, &text, forbidden));
    }
    assert!(found.is_empty(), "{}", found.join("\n\n"));
}

/// Messages about invalid settings contain no secrets.
#[test]
fn configuration_errors_show_no_secret() {
    let start = start_with(&settings(&service(), "missing.yml"))
        .env("SECURITY_JWT_SIGNING_KEY", SECRET)
        .env("SECURITY_MQTT_JWT_SECRET", SECRET);
    let Err((status, log)) = start.try_start() else { panic!("the broker started") };
    assert_eq!(status.code(), Some(2), "{log}");
    let found = leaks("the log", &log, &[forms(SECRET), vec![KEY_PASSWORD.into()]].concat());
    assert!(found.is_empty(), "{found:?}");
}
