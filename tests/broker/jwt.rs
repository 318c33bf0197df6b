//! Authentication with JSON Web Tokens that are verified with public keys, from a file or a key set
//! (JWKS).

use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::jwk::{Jwk, JwkSet};
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use parking_lot::Mutex;
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519};
use serde_json::{Value, json};
use sluice_harness::certificate_authority::Authority;
use sluice_harness::http_service::HttpService;
use sluice_harness::support::{Broker, Client, Connect, Packet, Start};

use crate::access_mistakes::{excess_access, token, try_connect, with_tokens};
use crate::authentication::{now_ms, refused};

#[test]
fn one_claim_for_rules_denies_all_that_the_token_leaves_out() {
    for unset in ["PUB", "SUB"] {
        let setting = format!("SECURITY_MQTT_JWT_{unset}_RULES_CLAIM");
        let broker = with_tokens(Start::new()).env(&setting, "").start();
        let both = json!({ "realm_access": { "roles": ["a"] }, "example.com.topics": ["a"] });
        for claims in [json!({}), both] {
            let client = try_connect(&broker, "c", "u", &token(&claims)).expect("it is valid");
            assert_eq!(excess_access(Some(client)), [""; 0], "{unset} {claims}");
        }
    }
}

#[test]
fn a_token_for_another_audience_is_refused() {
    let audiences = [Value::Null, json!("mqtt"), json!(["menu", "mqtt"]), json!("menu"), json!(7)];
    for (audience, accepted) in [
        ("", [true, false, false, false, false]),
        ("mqtt", [false, true, true, false, false]),
        ("*", [true; 5]),
    ] {
        let broker = with_tokens(Start::new()).env("SECURITY_MQTT_JWT_AUDIENCE", audience).start();
        let is_accepted = |aud: &Value| {
            let claims = if aud.is_null() { json!({}) } else { json!({ "aud": aud }) };
            try_connect(&broker, "c", "u", &token(&claims)).is_some()
        };
        assert_eq!(audiences.each_ref().map(is_accepted), accepted, "{audience:?}");
    }
}

/// Issues tokens with its own key.
struct Issuer {
    key: KeyPair,
    algorithm: Algorithm,
    id: Option<&'static str>,
}

impl Issuer {
    fn new(algorithm: Algorithm, id: Option<&'static str>) -> Issuer {
        let kind = match algorithm {
            Algorithm::ES256 => &PKCS_ECDSA_P256_SHA256,
            Algorithm::ES384 => &PKCS_ECDSA_P384_SHA384,
            Algorithm::EdDSA => &PKCS_ED25519,
            // Generating RSA keys takes too long.
            _ => return Issuer { key: KeyPair::from_pem(RSA_KEY).unwrap(), algorithm, id },
        };
        Issuer { key: KeyPair::generate_for(kind).unwrap(), algorithm, id }
    }

    fn signer(&self) -> EncodingKey {
        let pem = self.key.serialize_pem();
        match self.algorithm {
            Algorithm::ES256 | Algorithm::ES384 => EncodingKey::from_ec_pem(pem.as_bytes()),
            Algorithm::EdDSA => EncodingKey::from_ed_pem(pem.as_bytes()),
            _ => EncodingKey::from_rsa_pem(RSA_KEY.as_bytes()),
        }
        .unwrap()
    }

    fn token(&self, claims: &Value) -> String {
        let header = Header { kid: self.id.map(str::to_owned), ..Header::new(self.algorithm) };
        jsonwebtoken::encode(&header, claims, &self.signer()).unwrap()
    }

    fn public(&self) -> Jwk {
        if self.algorithm == Algorithm::EdDSA {
            let x = URL_SAFE_NO_PAD.encode(self.key.public_key_raw());
            let jwk = json!({ "kty": "OKP", "crv": "Ed25519", "x": x, "kid": self.id });
            return serde_json::from_value(jwk).unwrap();
        }
        let mut jwk = Jwk::from_encoding_key(&self.signer(), self.algorithm).unwrap();
        jwk.common.key_id = self.id.map(str::to_owned);
        jwk
    }
}

const RSA_KEY: &str = include_str!("../data/tls/rsa_pkcs8.key");
const ALGORITHMS: [Algorithm; 6] = [
    Algorithm::RS256,
    Algorithm::RS512,
    Algorithm::PS256,
    Algorithm::ES256,
    Algorithm::ES384,
    Algorithm::EdDSA,
];

fn start() -> Start {
    Start::new()
        .env("SECURITY_MQTT_JWT_ENABLED", true)
        .env("SECURITY_MQTT_JWT_CLIENT_ID_CLAIM", "sub")
}

fn connect_with(token: String) -> Connect {
    Connect::v5("c").user("any").password(token)
}

fn seconds_from_now(seconds: u64) -> u64 {
    now_ms() / 1000 + seconds
}

fn is_accepted(broker: &Broker, token: String) -> bool {
    let mut client = Client::open(broker, sluice_harness::support::Level::V5);
    client.send(&connect_with(token).bytes());
    matches!(client.recv(), Packet::Connack { code: 0, .. })
}

/// For every algorithm, only tokens signed with the right key are accepted. The broker rejects
/// tokens that are unsigned, signed with another key, or signed with the public key as an HMAC
/// secret.
#[test]
fn tokens_are_verified_with_the_public_key() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("public.pem");
    let claims = json!({ "sub": "c", "exp": seconds_from_now(600) });
    for algorithm in ALGORITHMS {
        let issuer = Issuer::new(algorithm, None);
        std::fs::write(&file, issuer.key.public_key_pem()).unwrap();
        let broker = start().env("SECURITY_MQTT_JWT_PUBLIC_KEY_FILE", file.display()).start();
        Client::connect(&broker, &connect_with(issuer.token(&claims))).disconnect();
        refused(&broker, &connect_with(issuer.token(&json!({ "sub": "d" }))), 0x86);
        refused(&broker, &connect_with(issuer.token(&json!({ "sub": "c", "exp": 1 }))), 0x86);
        let others = ALGORITHMS.map(|other| Issuer::new(other, None));
        // All RSA algorithms use the same key.
        let is_other = |other: &&Issuer| other.key.public_key_pem() != issuer.key.public_key_pem();
        for other in others.iter().filter(is_other) {
            refused(&broker, &connect_with(other.token(&claims)), 0x86);
        }
        let hmac_key = EncodingKey::from_secret(issuer.key.public_key_pem().as_bytes()).unwrap();
        let header = Header::new(Algorithm::HS256);
        let forged = jsonwebtoken::encode(&header, &claims, &hmac_key).unwrap();
        refused(&broker, &connect_with(forged), 0x86);
        let good = issuer.token(&claims);
        let body = good.split('.').nth(1).unwrap();
        // An unsigned token: the header decodes to {"alg":"none"}.
        refused(&broker, &connect_with(format!("eyJhbGciOiJub25lIn0.{body}.")), 0x86);
    }
}

#[test]
fn the_connection_ends_when_its_token_expires() {
    let folder = tempfile::tempdir().unwrap();
    let (file, issuer) = (folder.path().join("public.pem"), Issuer::new(Algorithm::EdDSA, None));
    std::fs::write(&file, issuer.key.public_key_pem()).unwrap();
    let broker = start().env("SECURITY_MQTT_JWT_PUBLIC_KEY_FILE", file.display()).start();
    let exp = seconds_from_now(2);
    let mut client =
        Client::connect(&broker, &connect_with(issuer.token(&json!({ "sub": "c", "exp": exp }))));
    client.ping();
    client.expect_disconnect(&[0x87]);
    assert!(now_ms() / 1000 >= exp, "the connection ended too early");
}

/// The firewall in front of the key set refuses requests without a `User-Agent`.
#[test]
fn a_key_set_is_loaded_through_a_redirect_and_a_firewall() {
    let issuer = Issuer::new(Algorithm::EdDSA, None);
    let keys = serde_json::to_string(&JwkSet { keys: vec![issuer.public()] }).unwrap();
    let new = HttpService::start(move |request| {
        (request.header("user-agent").map_or(403, |_| 200), keys.clone())
    });
    let old = HttpService::start(|_| (301, String::new()));
    old.add_header(&format!("Location: http://127.0.0.1:{}/keys", new.port()));
    let url = format!("http://127.0.0.1:{}/", old.port());
    let broker = start().env("SECURITY_MQTT_JWT_JWKS_URL", url).start();
    let from_fast_clock = issuer.token(&json!({ "sub": "c", "nbf": seconds_from_now(20) }));
    Client::connect(&broker, &connect_with(from_fast_clock)).disconnect();
}

/// Keys are loaded from a URL. If a token has an unknown key ID, authentication waits until the key
/// set has been reloaded. Removed keys are no longer valid, and if loading fails, the old key set
/// is used.
#[test]
fn key_set_changes_are_followed() {
    let kinds = [Algorithm::RS256, Algorithm::ES256, Algorithm::EdDSA];
    let first: Vec<Issuer> = kinds.iter().map(|kind| Issuer::new(*kind, Some("first"))).collect();
    let key_set = |issuers: &[Issuer]| {
        let keys = issuers.iter().map(Issuer::public).collect();
        serde_json::to_string(&JwkSet { keys }).unwrap()
    };
    let response = Arc::new(Mutex::new((200, key_set(&first))));
    let served = Arc::clone(&response);
    let service = HttpService::start(move |_| served.lock().clone());
    let broker = start()
        .env("SECURITY_MQTT_JWT_JWKS_URL", format!("http://127.0.0.1:{}/keys", service.port()))
        .env("SECURITY_MQTT_JWT_JWKS_REFRESH_MS", 1000)
        .allow_log("cannot load the JWT key set")
        .start();
    let claims = json!({ "sub": "c", "exp": seconds_from_now(600) });
    for issuer in &first {
        Client::connect(&broker, &connect_with(issuer.token(&claims))).disconnect();
    }
    let other_issuer = Issuer::new(Algorithm::ES256, Some("first"));
    refused(&broker, &connect_with(other_issuer.token(&claims)), 0x86);
    let mut connected = Client::connect(&broker, &connect_with(first[0].token(&claims)));
    let before = service.requests().len();
    broker.eventually("the same keys are loaded", |_| service.requests().len() > before + 1);
    connected.ping();
    let second = [Issuer::new(Algorithm::ES256, Some("second"))];
    *response.lock() = (200, key_set(&second));
    connected.expect_disconnect(&[0x87]);
    broker.eventually("the new key is accepted", |broker| {
        is_accepted(broker, second[0].token(&claims))
    });
    for issuer in &first {
        refused(&broker, &connect_with(issuer.token(&claims)), 0x86);
    }
    let secret = json!({ "keys": [{ "kty": "oct", "k": "c2VjcmV0", "kid": "x", "alg": "HS256" }] });
    for bad in [(500, String::new()), (200, "nonsense".into()), (200, secret.to_string())] {
        let before = service.requests().len();
        *response.lock() = bad;
        broker.eventually("the key set is requested", |_| service.requests().len() > before + 1);
        assert!(is_accepted(&broker, second[0].token(&claims)));
    }
    let header = Header { kid: Some("x".into()), ..Header::new(Algorithm::HS256) };
    let key = EncodingKey::from_secret(b"secret").unwrap();
    refused(&broker, &connect_with(jsonwebtoken::encode(&header, &claims, &key).unwrap()), 0x86);
}

/// If a token has no key ID, the broker cannot tell that its key is unknown. It therefore reloads
/// the key set when no key verifies the signature.
#[test]
fn a_new_key_is_loaded_for_a_token_without_a_key_id() {
    let [old, new] = [None; 2].map(|id| Issuer::new(Algorithm::ES256, id));
    let response = Arc::new(Mutex::new(json!({ "keys": [old.public()] })));
    let served = Arc::clone(&response);
    let service = HttpService::start(move |_| (200, served.lock().to_string()));
    let started = Instant::now();
    let broker = start()
        .env("SECURITY_MQTT_JWT_JWKS_URL", format!("http://127.0.0.1:{}/keys", service.port()))
        .start();
    let claims = json!({ "sub": "c" });
    assert!(is_accepted(&broker, old.token(&claims)));
    *response.lock() = json!({ "keys": [new.public()] });
    let interval = Duration::from_millis(sluice_limits::JWKS_REFRESH_MIN_MS);
    std::thread::sleep(interval);
    assert!(is_accepted(&broker, new.token(&claims)));
    for _ in 0..5 {
        refused(&broker, &connect_with(old.token(&claims)), 0x86);
    }
    let intervals = started.elapsed().as_millis() / interval.as_millis();
    assert!(service.requests().len() as u128 <= 1 + intervals, "reloads are rate-limited");
}

#[test]
fn an_empty_key_set_revokes_all_keys() {
    let issuer = Issuer::new(Algorithm::ES256, Some("k"));
    let response = Arc::new(Mutex::new(json!({ "keys": [issuer.public()] })));
    let served = Arc::clone(&response);
    let service = HttpService::start(move |_| (200, served.lock().to_string()));
    let broker = start()
        .env("SECURITY_MQTT_JWT_JWKS_URL", format!("http://127.0.0.1:{}/keys", service.port()))
        .env("SECURITY_MQTT_JWT_JWKS_REFRESH_MS", 1000)
        .allow_log("cannot load the JWT key set")
        .start();
    let token = issuer.token(&json!({ "sub": "c" }));
    assert!(is_accepted(&broker, token.clone()));
    *response.lock() = json!({ "keys": [] });
    broker.eventually("the key is revoked", |broker| !is_accepted(broker, token.clone()));
    refused(&broker, &connect_with(token), 0x88);
}

/// Until a key set is loaded, clients are refused with 0x88 (server unavailable).
#[test]
fn a_key_set_that_is_unavailable_at_startup_is_loaded_later() {
    let stopped = HttpService::start(|_| (200, String::new()));
    let (port, issuer) = (stopped.port(), Issuer::new(Algorithm::ES256, Some("k")));
    drop(stopped);
    let broker = start()
        .env("SECURITY_MQTT_JWT_JWKS_URL", format!("http://127.0.0.1:{port}/keys"))
        .env("SECURITY_MQTT_JWT_JWKS_REFRESH_MS", 1000)
        .allow_log("cannot load the JWT key set")
        .start();
    let claims = json!({ "sub": "c", "exp": seconds_from_now(600) });
    refused(&broker, &connect_with(issuer.token(&claims)), 0x88);
    let set = serde_json::to_string(&JwkSet { keys: vec![issuer.public()] }).unwrap();
    let _service = HttpService::start_at(port, move |_| (200, set.clone()));
    broker.eventually("the key set is loaded", |broker| is_accepted(broker, issuer.token(&claims)));
}

/// With TLS, the broker loads key sets only from a server with a trusted certificate, and
/// authenticates itself with a client certificate, a password and headers.
#[test]
fn key_sets_are_loaded_only_from_a_trusted_server() {
    let (trusted, untrusted) = (Authority::new(), Authority::new());
    let (good, forged) =
        (Issuer::new(Algorithm::ES256, Some("k")), Issuer::new(Algorithm::ES256, Some("new")));
    let set =
        |issuer: &Issuer| serde_json::to_string(&JwkSet { keys: vec![issuer.public()] }).unwrap();
    let claims = json!({ "sub": "c", "exp": seconds_from_now(600) });
    let cert = trusted.device("the broker", 5);
    let start = start()
        .env("SECURITY_MQTT_JWT_JWKS_REFRESH_MS", 1000)
        .env("SECURITY_MQTT_JWT_JWKS_CA_FILE", trusted.path("ca.pem").display())
        .env("SECURITY_MQTT_JWT_JWKS_CERT_FILE", trusted.write("own.pem", &cert.pem).display())
        .env(
            "SECURITY_MQTT_JWT_JWKS_KEY_FILE",
            trusted.write("own_key.pem", &cert.key.serialize_pem()).display(),
        )
        .env("SECURITY_MQTT_JWT_JWKS_USERNAME", "broker")
        .env("SECURITY_MQTT_JWT_JWKS_PASSWORD", "service-secret")
        .env("SECURITY_MQTT_JWT_JWKS_HEADERS", "X-Tenant:blue")
        .allow_log("cannot load the JWT key set");
    let first = set(&good);
    let service = HttpService::start_tls(&trusted, move |_| (200, first.clone()));
    let port = service.port();
    let url = format!("https://localhost:{port}/keys");
    let broker = start.clone().env("SECURITY_MQTT_JWT_JWKS_URL", &url).start();
    Client::connect(&broker, &connect_with(good.token(&claims))).disconnect();
    let request = service.requests().remove(0);
    assert_eq!(request.line, "GET /keys HTTP/1.1");
    assert_eq!(request.header("authorization"), Some("Basic YnJva2VyOnNlcnZpY2Utc2VjcmV0"));
    assert_eq!(request.header("x-tenant"), Some("blue"));
    drop(service);
    // Another server at the same address, with a certificate from another authority.
    let second = set(&forged);
    let service = HttpService::start_tls_at(port, &untrusted, move |_| (200, second.clone()));
    broker.eventually("the broker connects to the other server", |_| service.connections() > 1);
    refused(&broker, &connect_with(forged.token(&claims)), 0x86);
    Client::connect(&broker, &connect_with(good.token(&claims))).disconnect();
    assert!(service.requests().is_empty(), "the broker sends no request");
    assert!(!broker.log().contains("service-secret"), "{}", broker.log());
    // A broker that starts now has no key set.
    let broker = start.clone().env("SECURITY_MQTT_JWT_JWKS_URL", &url).start();
    refused(&broker, &connect_with(forged.token(&claims)), 0x88);
    let is_logged = |broker: &Broker| broker.log().contains("invalid peer certificate");
    broker.eventually("the reason is logged", is_logged);
    let missing = start.env("SECURITY_MQTT_JWT_JWKS_URL", &url);
    let missing = missing.env("SECURITY_MQTT_JWT_JWKS_CA_FILE", "missing.pem");
    let Err((status, log)) = missing.try_start() else { panic!("the broker started") };
    assert!(status.code() == Some(2) && log.contains("jwks-url: missing.pem"), "{log}");
}
