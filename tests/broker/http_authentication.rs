//! Authentication by an external HTTP service.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::{Value, json};
use sluice_harness::certificate_authority::Authority;
use sluice_harness::http_service::{HttpRequest, HttpService};
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Broker, Client, Connect, Packet, Start};

use crate::authentication::refused;

/// Settings for a broker that uses this service in addition to basic authentication.
fn with_service(url: &str) -> Start {
    operator::setup_basic()
        .env("SECURITY_MQTT_HTTP_ENABLED", true)
        .env("SECURITY_MQTT_HTTP_URL", url)
        .env("SECURITY_MQTT_HTTP_CACHE_TTL_MS", 0)
        .allow_log("HTTP authentication service failed")
}

fn url(service: &HttpService) -> String {
    format!("http://127.0.0.1:{}/auth", service.port())
}

fn success() -> (u16, String) {
    (200, json!({ "result": "success" }).to_string())
}

/// The response of the service, which depends on the user name.
fn respond(request: &HttpRequest) -> (u16, String) {
    let body: Value = serde_json::from_str(&request.body).unwrap();
    let rules = json!({ "pubAuthRulePatterns": ["allowed/.*"] });
    match body["username"].as_str() {
        Some("valid") if body["password"] == "secret-pw" => {
            (200, json!({ "result": "success", "authRules": rules }).to_string())
        }
        Some("expiring") => {
            (200, json!({ "result": "success", "expiresInSeconds": 2 }).to_string())
        }
        Some("skipped") => (200, json!({ "result": "skipped" }).to_string()),
        Some("not-found") => (404, "not found".to_owned()),
        Some("no-content") => (204, String::new()),
        Some("too-large") => (200, "x".repeat(100 * 1024)),
        _ => (200, json!({ "result": "failure" }).to_string()),
    }
}

fn user(name: &str) -> Connect {
    Connect::v5(format!("id of \"{name}\"")).user(name).password("secret-pw")
}

/// The service receives the client's data, and its response determines the result, the rules and
/// when the connection expires. If the service returns `skipped`, the next authentication provider
/// decides. The log contains no passwords.
#[test]
fn an_http_service_authenticates_clients() {
    let service = HttpService::start(respond);
    let broker = with_service(&url(&service))
        .env("SECURITY_MQTT_HTTP_USERNAME", "broker")
        .env("SECURITY_MQTT_HTTP_PASSWORD", "service-secret")
        .env("SECURITY_MQTT_HTTP_HEADERS", "X-Tenant:blue")
        .env("SECURITY_MQTT_AUTH_ORDER", "http,basic")
        .start();
    let operator = Operator::login(&broker);
    operator.credential("skipped", &json!({ "userName": "skipped", "password": "secret-pw" }));
    let mut client = Client::connect(&broker, &user("valid"));
    assert_eq!(client.publish("allowed/t", "m", 1), 0);
    assert_eq!([client.publish("other/t", "m", 1), client.subscribe("#", 1)], [0x87; 2]);
    let request = service.requests().remove(0);
    assert_eq!(request.line, "POST /auth HTTP/1.1");
    assert_eq!(request.header("content-type"), Some("application/json"));
    assert_eq!(request.header("authorization"), Some("Basic YnJva2VyOnNlcnZpY2Utc2VjcmV0"));
    assert_eq!(request.header("x-tenant"), Some("blue"));
    let body: Value = serde_json::from_str(&request.body).unwrap();
    let expected = json!({ "clientId": "id of \"valid\"", "username": "valid",
        "password": "secret-pw", "commonName": null, "ipAddress": "127.0.0.1" });
    assert_eq!(body, expected);
    Client::connect(&broker, &user("skipped")).disconnect();
    refused(&broker, &user("no-content"), 0x86);
    refused(&broker, &user("not-found"), 0x86);
    refused(&broker, &user("unknown"), 0x86);
    refused(&broker, &user("valid").password("p"), 0x86);
    refused(&broker, &user("too-large"), 0x88);
    refused(&broker, &user("x").password([0xFF, 0xFE]), 0x86);
    Client::connect(&broker, &user("expiring")).expect_disconnect(&[0x87]);
    // The broker reuses its connection, except after the response that was too large.
    assert!(service.connections() <= 2, "{} connections", service.connections());
    let session = operator.get("/api/client-session?clientId=id%20of%20%22valid%22").ok();
    assert_eq!(session["authProvider"], "HTTP");
    let output = [broker.log(), broker.scrape()].join("\n");
    assert!(!output.contains("secret-pw") && !output.contains("service-secret"), "{output}");
    let counted = r#"authentications_total{provider="HTTP",result="success"} 2"#;
    assert!(output.contains(counted), "{output}");
}

#[test]
fn an_empty_response_accepts_a_client_only_in_a_dialect_that_defines_it() {
    let service = HttpService::start(|_| (200, String::new()));
    for (dialect, is_accepted) in [
        ("sluice", false),
        ("tbmq", true),
        ("emqx", false),
        ("go-auth-status", true),
        ("go-auth-text", false),
        ("go-auth-json", false),
    ] {
        let broker =
            with_service(&url(&service)).env("SECURITY_MQTT_HTTP_DIALECT", dialect).start();
        assert_eq!(can_connect(&broker, &user("u")), is_accepted, "{dialect}");
    }
}

/// The broker rejects blocked clients without a request to the service.
#[test]
fn the_service_is_not_asked_about_blocked_clients() {
    let service = HttpService::start(|_| success());
    let broker = with_service(&url(&service)).start();
    let block = json!({ "type": "USERNAME", "value": "blocked" });
    Operator::login(&broker).post("/api/blockedClient", &block).ok();
    refused(&broker, &user("blocked"), 0x8A);
    Client::connect(&broker, &user("other")).disconnect();
    let bodies: Vec<String> = service.requests().into_iter().map(|request| request.body).collect();
    assert!(bodies.len() == 1 && !bodies[0].contains("blocked"), "{bodies:?}");
}

/// The broker escapes the values of placeholders in the URL. It reuses a cached response only for
/// the same user name and password.
#[test]
fn placeholders_are_replaced_and_responses_cached() {
    let service = HttpService::start(|request| match request.line.contains("rejected") {
        true => (200, json!({ "result": "failure" }).to_string()),
        false => success(),
    });
    // In a setting, `$${` stands for a literal `${`.
    let broker = with_service(&(url(&service) + "/$${username}?id=$${clientId}"))
        .env("SECURITY_MQTT_HTTP_METHOD", "GET")
        .env("SECURITY_MQTT_HTTP_CACHE_TTL_MS", 600_000)
        .start();
    let connect = |user: &str, password: &str| Connect::v5("a/b&c").user(user).password(password);
    for _ in 0..3 {
        Client::connect(&broker, &connect("u", "p")).disconnect();
        refused(&broker, &connect("rejected", "p"), 0x86);
    }
    Client::connect(&broker, &connect("u", "q")).disconnect();
    let lines: Vec<String> = service.requests().into_iter().map(|request| request.line).collect();
    let line = |user: &str| format!("GET /auth/{user}?id=a%2Fb%26c HTTP/1.1");
    assert_eq!(lines, [line("u"), line("rejected"), line("u")]);
}

/// The broker verifies the certificate of the service, and presents its own.
#[test]
fn the_service_is_called_over_tls() {
    let authority = Authority::new();
    let device = authority.device("the broker", 5);
    let cert = authority.write("own.pem", &device.pem);
    let key = authority.write("own_key.pem", &device.key.serialize_pem());
    let service = HttpService::start_tls(&authority, respond);
    let start = with_service(&format!("https://localhost:{}/auth", service.port()))
        .env("SECURITY_MQTT_HTTP_CERT_FILE", cert.display())
        .env("SECURITY_MQTT_HTTP_KEY_FILE", key.display());
    let start_with = |ca: &std::path::Path| {
        start.clone().env("SECURITY_MQTT_HTTP_CA_FILE", ca.display()).start()
    };
    let broker = start_with(&authority.path("ca.pem"));
    Client::connect(&broker, &user("valid")).disconnect();
    refused(&broker, &user("unknown"), 0x86);
    let other = Authority::new();
    let broker = start_with(&other.path("ca.pem"));
    refused(&broker, &user("valid"), 0x88);
    let Err((status, log)) = start.env("SECURITY_MQTT_HTTP_CA_FILE", "missing.pem").try_start()
    else {
        panic!("the broker started")
    };
    assert!(status.code() == Some(2) && log.contains("security.mqtt.http: missing.pem"), "{log}");
}

/// While the service does not respond, the broker keeps to the limit on parallel requests. Clients
/// that another provider authenticates can still connect, and send and receive messages.
#[test]
fn a_slow_service_does_not_delay_other_clients() {
    let responding = Arc::new(AtomicBool::new(false));
    let parallel = Arc::new(AtomicUsize::new(0));
    let max_parallel = Arc::new(AtomicUsize::new(0));
    let slow = {
        let responding = Arc::clone(&responding);
        let parallel = Arc::clone(&parallel);
        let max_parallel = Arc::clone(&max_parallel);
        move |_: &HttpRequest| {
            let requests = parallel.fetch_add(1, Ordering::SeqCst) + 1;
            max_parallel.fetch_max(requests, Ordering::SeqCst);
            while !responding.load(Ordering::SeqCst) {
                std::thread::sleep(Duration::from_millis(5));
            }
            parallel.fetch_sub(1, Ordering::SeqCst);
            success()
        }
    };
    let service = HttpService::start(slow);
    let broker = with_service(&url(&service))
        .env("SECURITY_MQTT_HTTP_MAX_PARALLEL_REQUESTS", 2)
        .env("SECURITY_MQTT_HTTP_READ_TIMEOUT_MS", 60_000)
        .start();
    Operator::login(&broker).credential("local", &json!({ "userName": "local" }));
    let mut regular = Client::connect(&broker, &Connect::v5("regular").user("local"));
    regular.subscribe("t", 1);
    let mut waiting: Vec<Client> = (0..8)
        .map(|number| {
            let connect = Connect::v5(format!("w{number}")).user("w");
            let mut client = Client::open(&broker, connect.level);
            client.send(&connect.bytes());
            client
        })
        .collect();
    broker.eventually("two requests are sent", |_| parallel.load(Ordering::SeqCst) == 2);
    for _ in 0..20 {
        regular.publish("t", "m", 1);
        regular.recv_and_ack();
    }
    let mut second = Client::connect(&broker, &Connect::v5("second").user("local"));
    second.ping();
    responding.store(true, Ordering::SeqCst);
    for client in &mut waiting {
        assert_matches!(client.recv(), Packet::Connack { code: 0, .. });
    }
    assert_eq!(max_parallel.load(Ordering::SeqCst), 2);
}

/// While the service is unavailable, clients that depend on it are rejected with 0x88. They can
/// connect again when the service recovers.
#[test]
fn an_unavailable_service_is_retried() {
    let service = HttpService::start(respond);
    let port = service.port();
    let broker = with_service(&url(&service)).start();
    Operator::login(&broker).credential("local", &json!({ "userName": "local" }));
    Client::connect(&broker, &user("valid")).disconnect();
    drop(service);
    for _ in 0..20 {
        refused(&broker, &user("valid"), 0x88);
    }
    broker.eventually("the failure is logged", |broker| {
        broker.log().contains("HTTP authentication service failed")
    });
    Client::connect(&broker, &Connect::v5("local").user("local")).disconnect();
    let _service = HttpService::start_at(port, respond);
    broker.eventually("clients can connect again", |broker| can_connect(broker, &user("valid")));
}

fn can_connect(broker: &Broker, connect: &Connect) -> bool {
    let mut client = Client::open(broker, connect.level);
    client.send(&connect.bytes());
    matches!(client.recv(), Packet::Connack { code: 0, .. })
}
