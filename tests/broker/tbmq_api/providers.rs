//! Authentication providers that are configured through the API.

use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use rcgen::KeyPair;
use serde_json::{Value, json};
use sluice_harness::http_service::HttpService;
use sluice_harness::operator::{self, Operator, PASSWORD};
use sluice_harness::support::{Client, Connect};
use sluice_harness::tokens::{
    NEXT_SECRET, PROVIDER, SECRET, answer, device, jwt_provider, with_claims,
};

use super::{assert_invalid, column, start, start_as_tbmq};
use crate::backup::{back_up, restore, succeeds};
use crate::ctl_command::Ctl;

const JWT: &str = "/api/mqtt/auth/provider/JWT";
const CHECK: &str = "/api/mqtt/auth/provider/http/check";
const VERIFIER: &str = "/jwtVerifierConfiguration";
const KEY: &str = "/jwtVerifierConfiguration/jwtSignAlgorithmConfiguration";

/// Sets the field at a JSON pointer into the configuration.
fn changed(provider: &Value, pointer: &str, value: Value) -> Value {
    let mut provider = provider.clone();
    let (parent, name) = pointer.rsplit_once('/').unwrap();
    provider["configuration"].pointer_mut(parent).unwrap()[name] = value;
    provider
}

fn url(service: &HttpService) -> String {
    format!("http://127.0.0.1:{}/login", service.port())
}

fn http_provider(service: &HttpService) -> Value {
    json!({ "type": "HTTP", "enabled": true, "configuration": {
        "restEndpointUrl": url(service),
        "requestMethod": "POST",
        "requestBody": r#"{"name": "${username}", "word": "${password}"}"#,
        "headers": { "Content-Type": "application/json", "X-Gate": "hidden-header" },
        "credentials": { "type": "basic", "username": "broker", "password": "hidden-password" },
        "defaultClientType": "APPLICATION",
        "authRules": { "pubAuthRulePatterns": ["plant/.*"], "subAuthRulePatterns": [".*"] },
    } })
}

#[test]
fn a_jwt_provider_accepts_other_audiences_only_on_request() {
    let mut broker = operator::setup().start();
    let connect = with_claims("c", SECRET, &json!({ "sub": "c", "site": 7, "aud": "menu" }));
    let for_all = changed(&jwt_provider(SECRET), "/authClaims/aud", json!("*"));
    for (provider, code) in [(jwt_provider(SECRET), 0x86), (for_all, 0)] {
        Operator::login(&broker).post(PROVIDER, &provider).ok();
        broker.restart();
        assert_eq!(answer(&broker, &connect), code);
        let shown = Operator::login(&broker).get(JWT).ok();
        assert_eq!(shown["configuration"]["authClaims"], provider["configuration"]["authClaims"]);
    }
}

#[test]
fn a_jwt_provider_applies_at_once_and_survives_a_crash_and_a_restore() {
    let mut broker = operator::setup().start();
    let operator = Operator::login(&broker);
    assert_eq!(operator.get(JWT).ok()["source"], "NONE");
    let saved = operator.post(PROVIDER, &jwt_provider(SECRET)).ok();
    let mut pump = Client::connect(&broker, &device("pump", SECRET));
    assert_eq!([pump.publish("plant/1", "", 1), pump.publish("own/1", "", 1)], [0, 0x87]);
    assert_eq!(pump.subscribe("plant/1", 1), 0x87, "a missing list allows nothing");
    let claims = json!({ "sub": "erp", "site": "7", "kind": "backend", "writes": ["own/.*"] });
    let mut erp = Client::connect(&broker, &with_claims("erp", SECRET, &claims));
    assert_eq!([erp.publish("plant/1", "", 1), erp.publish("own/1", "", 1)], [0x87, 0]);
    assert_eq!(column(&operator, "/api/client-session", "clientType"), ["APPLICATION", "DEVICE"]);
    for claims in [claims, json!({ "sub": "c" }), json!({ "sub": "c", "site": 8 })] {
        assert_eq!(answer(&broker, &with_claims("c", SECRET, &claims)), 0x86, "{claims}");
    }

    let ctl = Ctl::new(&broker);
    ctl.log_in();
    let shown = ctl.run(&["providers", "show", "jwt"]);
    let file = ctl.folder.path().join("jwt.json");
    std::fs::write(&file, shown.replace("plant/", "hall/")).unwrap();
    ctl.run(&["providers", "save", file.to_str().unwrap()]);
    assert_eq!(Client::connect(&broker, &device("c", SECRET)).publish("hall/1", "", 1), 0);
    for text in [saved.to_string(), shown, broker.log()] {
        assert!(!text.contains(SECRET), "{text}");
    }
    operator.delete(JWT).refused(409);

    operator.post(PROVIDER, &jwt_provider(NEXT_SECRET)).ok();
    pump.expect_disconnect(&[0x87]);
    broker.kill_and_restart();
    let [backup, folder] = ["backup", "restored"].map(|name| ctl.folder.path().join(name));
    succeeds(&back_up(&broker, &backup));
    succeeds(&restore(&backup, &folder, &[]));
    let restored = operator::setup()
        .env("STORAGE_EMBEDDED_PATH", folder.display())
        .env("SECURITY_MQTT_JWT_SECRET", SECRET)
        .start();
    let answers = |broker| [SECRET, NEXT_SECRET].map(|secret| answer(broker, &device("c", secret)));
    assert_eq!([answers(&broker), answers(&restored)], [[0x86, 0]; 2]);
    Operator::login(&restored).delete(JWT).ok();
    assert_eq!(answers(&restored), [0, 0x86], "the settings apply again");
}

#[test]
fn a_public_key_comes_from_pem_text_or_a_key_set() {
    let (broker, operator) = start();
    let mut previous = None;
    for is_key_set in [false, true, true] {
        let pair = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let key = EncodingKey::from_ec_pem(pair.serialize_pem().as_bytes()).unwrap();
        let set = json!({ "keys": [Jwk::from_encoding_key(&key, Algorithm::ES256).unwrap()] });
        let service = HttpService::start(move |_| (200, set.to_string()));
        let (pointer, value) = match is_key_set {
            true => (VERIFIER, json!({ "jwtVerifierType": "JWKS", "endpoint": url(&service) })),
            false => {
                (KEY, json!({ "algorithm": "PEM_KEY", "publicPemKey": pair.public_key_pem() }))
            }
        };
        operator.post(PROVIDER, &changed(&jwt_provider(SECRET), pointer, value)).ok();
        let claims = json!({ "sub": "c", "site": 7 });
        let token = jsonwebtoken::encode(&Header::new(Algorithm::ES256), &claims, &key).unwrap();
        let connect = Connect::v5("c").password(token);
        assert_eq!(answer(&broker, &connect), 0);
        if let Some((outdated, _service)) = previous.replace((connect, service)) {
            assert_eq!(answer(&broker, &outdated), 0x86);
        }
    }
}

#[test]
fn an_http_provider_asks_its_service_and_keeps_its_secrets() {
    let service = HttpService::start(|request| {
        let text = format!("{} {}", request.line, request.body);
        match request.header("x-gate") {
            Some("hidden-header") if text.starts_with("HEAD") || text.contains("plain") => {
                (200, String::new())
            }
            Some("hidden-header") if text.contains("special") => {
                (200, json!({ "result": "SUCCESS", "authRules": { "pub": ["own"] } }).to_string())
            }
            Some(_) | None => (401, String::new()),
        }
    });
    let (broker, operator) = start();
    let provider = http_provider(&service);
    operator.post(CHECK, &provider).ok();
    assert_invalid(operator.post(CHECK, &changed(&provider, "/headers", json!({}))), "status 401");
    assert_eq!(column(&operator, "/api/mqtt/auth/providers?textSearch=http", "enabled"), [false]);
    operator.post(PROVIDER, &provider).ok();
    let user = |name: &str| Connect::v5(name).user(name).password("a&b");
    let mut plain = Client::connect(&broker, &user("plain"));
    assert_eq!([plain.publish("plant/1", "", 1), plain.publish("own", "", 1)], [0, 0x87]);
    assert_eq!(column(&operator, "/api/client-session", "clientType"), ["APPLICATION"]);
    let mut special = Client::connect(&broker, &user("special"));
    assert_eq!([special.publish("own", "", 1), special.subscribe("own", 1)], [0, 0x87]);
    assert_eq!(answer(&broker, &user("stranger")), 0x86);

    let path = format!("{PROVIDER}/type/HTTP");
    let shown = operator.get(&path).ok();
    assert!(!shown.to_string().contains("hidden-"), "{shown}");
    operator.post(PROVIDER, &changed(&shown, "/requestMethod", json!("GET"))).ok();
    assert_eq!(answer(&broker, &user("plain")), 0);
    let request = service.requests().pop().unwrap();
    assert_eq!(request.line, "GET /login?name=plain&word=a%26b HTTP/1.1");
    assert_eq!(request.header("authorization"), Some("Basic YnJva2VyOmhpZGRlbi1wYXNzd29yZA=="));
    let other = HttpService::start(|_| (200, String::new()));
    for path in [PROVIDER, CHECK] {
        let moved = changed(&shown, "/restEndpointUrl", json!(url(&other)));
        assert_invalid(operator.post(path, &moved), "credentials.password must be given again");
    }
    let other_site = changed(&shown, "/headers/Host", json!("other"));
    assert_invalid(operator.post(CHECK, &other_site), "must be given again");
    assert!(other.requests().is_empty());

    let account = json!({ "username": "v", "password": PASSWORD, "role": "VIEWER" });
    operator.post("/api/admin", &account).ok();
    let viewer = Operator::login_as(&broker, "v", PASSWORD);
    assert_eq!(viewer.get(&path).ok()["configuration"], json!({ "type": "HTTP" }));
    viewer.post(PROVIDER, &provider).refused(403);
}

#[test]
fn an_invalid_provider_is_refused_with_the_field_and_the_reason() {
    let start = operator::setup().env("INTEGRATIONS_ALLOW_LOCAL_NETWORK_HOSTS", false);
    let (broker, operator) = start_as_tbmq(start);
    let service = HttpService::start(|_| (200, String::new()));
    let (jwt, http) = (jwt_provider(SECRET), http_provider(&service));
    let basic = operator.get(&format!("{PROVIDER}/MQTT_BASIC")).ok();
    let pair = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let file = broker.folder().join("public.pem");
    std::fs::write(&file, pair.public_key_pem()).unwrap();
    let pem = |text: Value| json!({ "algorithm": "PEM_KEY", "publicPemKey": text });
    let secret: &str = &format!("{KEY}/secret");
    for (provider, pointer, value, reason) in [
        (&jwt, secret, json!("short"), "secret is shorter"),
        (&jwt, secret, Value::Null, "secret has no value"),
        (&jwt, secret, json!("please-change-this-32-char-jwt-secret"), "TBMQ's default"),
        (&jwt, KEY, pem(json!(file)), "publicPemKey must be PEM text"),
        (&jwt, KEY, pem(json!(pair.serialize_pem())), "publicPemKey contains a private key"),
        (&jwt, "/authClaim", json!({}), "unknown field `authClaim`"),
        (&jwt, "/authClaims/sub", json!("${clientid}"), "authClaims.sub must be"),
        (&jwt, "/authRules", Value::Null, "authRules: expected an object"),
        (&jwt, "/authRules/subAuthRulePatterns", json!(["("]), "subAuthRulePatterns"),
        (&jwt, "/type", json!("HTTP"), "type differs"),
        (
            &http,
            "/restEndpointUrl",
            json!(format!("file://{}", file.display())),
            "restEndpointUrl: ",
        ),
        (&http, "/credentials/caCert", json!(file), "credentials.caCert must be PEM text"),
        (&http, "/requestBody", json!("{}"), "requestBody must identify the client"),
        (&http, "/requestBody", json!("${user}"), "requestBody: unknown placeholder"),
        (&http, "/requestMethod", json!("HEAD"), "requestMethod must be"),
        (&http, "/readTimeoutMs", json!(1), "readTimeoutMs must be between"),
        (&basic, "/authStrategy", json!("USERNAME"), "authStrategy cannot be changed"),
    ] {
        assert_invalid(operator.post(PROVIDER, &changed(provider, pointer, value)), reason);
    }
    assert_invalid(
        operator.post(PROVIDER, &json!({ "type": "JWT", "enabled": true })),
        "incomplete",
    );
    assert_eq!(column(&operator, "/api/mqtt/auth/providers", "createdTime"), [0; 5]);
    operator.post(CHECK, &http).refused(400);
    assert!(service.requests().is_empty(), "the settings forbid local services");
}
