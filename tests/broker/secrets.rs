//! Passwords and keys appear in no output: not in the trace log, metrics, REST responses, or
//! `check-config`.

use std::path::Path;
use std::process::Command;

use jsonwebtoken::{Algorithm, EncodingKey, Header};
use serde_json::{Value, json};
use sluice_harness::http_service::HttpService;
use sluice_harness::operator::Operator;
use sluice_harness::support::{Broker, Client, Connect, Start, free_port};

use crate::authentication::{now_ms, refused};

const JWT_SECRET: &str = "jwt-secret-0123456789abcdef0123456789abcdef";
/// In Base64. The broker requires at least 64 bytes.
const SIGNING_KEY: &str = "c2lnbmluZy1rZXktc2VjcmV0LTAxMjM0NTY3ODlhYmNkZWYwMTIzNDU2Nzg5YWJjZGVm\
                           MDEyMzQ1Njc4OWFiY2RlZg==";
/// The password of `ec_encrypted.key`.
const KEY_PASSWORD: &str = "server_key_password";

fn data(name: &str) -> String {
    format!("{}/tests/data/tls/{name}", env!("CARGO_MANIFEST_DIR"))
}

fn settings(service: &HttpService, credentials: &str) -> Vec<(&'static str, String)> {
    [
        ("SECURITY_ADMIN_PASSWORD", "admin-secret"),
        ("SECURITY_CREDENTIALS_FILE", credentials),
        ("SECURITY_JWT_SIGNING_KEY", SIGNING_KEY),
        ("SECURITY_MQTT_BASIC_ENABLED", "true"),
        ("SECURITY_MQTT_SCRAM_ENABLED", "true"),
        ("SECURITY_MQTT_JWT_ENABLED", "true"),
        ("SECURITY_MQTT_JWT_SECRET", JWT_SECRET),
        ("SECURITY_MQTT_JWT_JWKS_HEADERS", "X-Key:jwks-secret"),
        ("SECURITY_MQTT_HTTP_ENABLED", "true"),
        ("SECURITY_MQTT_HTTP_URL", &format!("http://127.0.0.1:{}/?key=url-secret", service.port())),
        ("SECURITY_MQTT_HTTP_USERNAME", "broker"),
        ("SECURITY_MQTT_HTTP_PASSWORD", "service-secret"),
        ("SECURITY_MQTT_HTTP_HEADERS", "X-Key:header-secret"),
        ("LISTENER_SSL_ENABLED", "true"),
        ("LISTENER_SSL_BIND_ADDRESS", "127.0.0.1"),
        ("LISTENER_SSL_BIND_PORT", &free_port().to_string()),
        ("LISTENER_SSL_PEM_CERT", &data("ec.pem")),
        ("LISTENER_SSL_PEM_KEY", &data("ec_encrypted.key")),
        ("LISTENER_SSL_PEM_KEY_PASSWORD", KEY_PASSWORD),
    ]
    .map(|(name, value)| (name, value.to_owned()))
    .into()
}

/// Calls every GET endpoint of the REST API except event streams, with `id` for each path
/// parameter. Returns the concatenated responses and the number of successful ones.
fn all_responses(operator: &Operator, id: &str) -> (String, usize) {
    let api = operator.get("/v3/api-docs").ok();
    let (mut text, mut succeeded) = (String::new(), 0);
    for (path, methods) in api["paths"].as_object().unwrap() {
        let is_stream =
            |get: &Value| get.pointer("/responses/200/content/text~1event-stream").is_some();
        // Backups are skipped: they must contain secrets, and only administrators can make one.
        if methods.get("get").is_none_or(is_stream) || path == "/api/backup" {
            continue;
        }
        let mut path = path.clone();
        while let Some((from, to)) = path.find('{').zip(path.find('}')) {
            path.replace_range(from..=to, id);
        }
        let query = "clientId=rest&sessionId=&topicName=t&pageSize=100&page=0";
        for path in [path.clone(), format!("{path}?{query}")] {
            let response = operator.get(&path);
            succeeded += usize::from(response.status == 200);
            text.push_str(&response.text);
        }
    }
    (text, succeeded)
}

fn start_with(settings: &[(&'static str, String)]) -> Start {
    settings.iter().fold(Start::new(), |start, (name, value)| start.env(name, value))
}

/// A valid token, and one with an invalid signature.
fn tokens() -> (String, String) {
    let claims = json!({ "exp": now_ms() / 1000 + 600 });
    let key = EncodingKey::from_secret(JWT_SECRET.as_bytes()).unwrap();
    let good = jsonwebtoken::encode(&Header::new(Algorithm::HS256), &claims, &key).unwrap();
    let mut forged = good.clone();
    forged.replace_range(good.len() - 6.., "forged");
    (good, forged)
}

/// Connects with valid and with wrong credentials.
fn connect_clients(broker: &Broker, (token, forged): (&str, &str)) {
    let user = |name: &str, password: &str| Connect::v5(name).user(name).password(password);
    for (name, password) in
        [("from-file", "file-secret"), ("rest", "rest-secret"), ("with-token", token)]
    {
        Client::connect(broker, &user(name, password)).ping();
    }
    for (name, password) in
        [("rest", "wrong-secret"), ("unknown", "unknown-secret"), ("forged-token", forged)]
    {
        refused(broker, &user(name, password), 0x86);
    }
}

fn check_config(settings: &[(&'static str, String)], folder: &Path) -> String {
    let mut check = Command::new(env!("CARGO_BIN_EXE_sluice"));
    check.arg("check-config").envs(settings.to_vec()).current_dir(folder);
    let done = check.output().unwrap();
    assert!(done.status.success(), "{done:?}");
    String::from_utf8(done.stdout).unwrap() + &String::from_utf8(done.stderr).unwrap()
}

/// The line of `text` that contains `secret`.
fn line_with<'a>(text: &'a str, secret: &str) -> Option<&'a str> {
    text.lines().find(|line| line.contains(secret))
}

/// SEC-1: no output contains a password, a token's signature, a key or a password hash.
#[test]
fn secrets_do_not_appear_in_any_output() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("credentials.yml");
    let text = "credentials:\n- { userName: from-file, password: file-secret }\n";
    std::fs::write(&file, text).unwrap();
    let service = HttpService::start(|_| (200, json!({ "result": "failure" }).to_string()));
    let settings = settings(&service, file.to_str().unwrap());
    let broker = start_with(&settings).env("RUST_LOG", "info,sluice=trace").start();
    let operator = Operator::login_as(&broker, "admin", "admin-secret");
    let wrong = json!({ "username": "admin", "password": "wrong-login-secret" });
    Operator::anonymous(&broker).post("/api/auth/login", &wrong).refused(401);
    let body = json!({ "userName": "rest", "password": "rest-secret" });
    let id = operator.credential("rest", &body);
    let scram = json!({ "name": "scram", "credentialsType": "SCRAM", "credentialsValue":
        { "userName": "scram", "password": "scram-secret", "algorithm": "SHA-256" } });
    operator.post("/api/mqtt/client/credentials", &scram).ok();
    let (token, forged) = tokens();
    connect_clients(&broker, (&token, &forged));
    let (responses, succeeded) = all_responses(&operator, &id);
    assert!(succeeded > 10, "only {succeeded} successful responses: {responses}");
    let output = [
        ("the log", broker.log()),
        ("metrics", broker.scrape()),
        ("REST", responses),
        ("check-config", check_config(&settings, folder.path())),
    ];
    assert!(
        output[0].1.contains("from-file") && output[2].1.contains("from-file"),
        "the log and the responses contain user names"
    );
    let secrets = [
        "admin-secret",
        "wrong-login-secret",
        "file-secret",
        "rest-secret",
        "scram-secret",
        "wrong-secret",
        "unknown-secret",
        JWT_SECRET,
        SIGNING_KEY,
        "service-secret",
        "header-secret",
        "jwks-secret",
        "url-secret",
        KEY_PASSWORD,
        token.rsplit('.').next().unwrap(),
        forged.rsplit('.').next().unwrap(),
        "$argon2id$",
    ];
    for (output, text) in &output {
        for secret in secrets {
            assert_eq!(line_with(text, secret), None, "{output} contains {secret}");
        }
    }
}

/// Messages about invalid settings contain no secrets.
#[test]
fn configuration_errors_show_no_secret() {
    let service = HttpService::start(|_| (204, String::new()));
    let start = start_with(&settings(&service, "missing.yml"))
        .env("SECURITY_JWT_SIGNING_KEY", "short-secret")
        .env("SECURITY_MQTT_JWT_SECRET", "sh-secret");
    let Err((status, log)) = start.try_start() else { panic!("the broker started") };
    assert_eq!(status.code(), Some(2), "{log}");
    assert_eq!(line_with(&log, "-secret"), None);
    assert_eq!(line_with(&log, KEY_PASSWORD), None);
}
