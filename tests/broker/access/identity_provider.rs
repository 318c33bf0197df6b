//! An identity provider that issues whatever a test asks for, including invalid tokens.
//!
//! Its authorization code is JSON in base64, with the claims that differ from those of a valid
//! token for an administrator. Null removes a claim. `userInfo` is the response with the user info,
//! and `otherKey` signs the token with an unpublished key. `accessToken` describes a signed access
//! token in the same way, `response` changes the token response, and `secretInBody` accepts only
//! that way to send the client secret.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use rcgen::{KeyPair, PKCS_ED25519};
use serde_json::{Map, Value, json};
use sluice_harness::http_service::HttpService;
use sluice_harness::operator;
use sluice_harness::support::Start;

/// The options for a broker that uses the provider on this port.
pub(super) fn setup(port: u16) -> Start {
    operator::setup()
        .env("SECURITY_OIDC_ISSUER", format!("http://127.0.0.1:{port}"))
        .env("SECURITY_OIDC_CLIENT_ID", "sluice")
        .env("SECURITY_OIDC_CLIENT_SECRET", "a secret: with + and %")
        .env("SECURITY_OIDC_REDIRECT_URI", "http://localhost/")
        .env("SECURITY_OIDC_ADMINISTRATOR_ROLES", "operators")
        .env("SECURITY_OIDC_VIEWER_ROLES", "support, sales")
}

/// Returns the value of a parameter that needs no decoding, from a URL or a form.
pub(super) fn parameter<'a>(text: &'a str, name: &str) -> &'a str {
    text.split(['?', '&']).find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')).unwrap()
}

pub(super) fn start(port: u16) -> HttpService {
    let [key, other_key] = [(); 2].map(|()| KeyPair::generate_for(&PKCS_ED25519).unwrap());
    let decode = |code: &str| -> Map<String, Value> {
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(code).unwrap()).unwrap()
    };
    HttpService::start_at(port, move |request| {
        let issuer = format!("http://{}", request.header("host").unwrap());
        let body = match request.line.split(' ').nth(1).unwrap() {
            "/keys" => {
                let x = URL_SAFE_NO_PAD.encode(key.public_key_raw());
                json!({ "keys": [{ "kty": "OKP", "crv": "Ed25519", "x": x }] })
            }
            "/token" => {
                let code = parameter(&request.body, "code");
                let changes = decode(code);
                if changes.contains_key("secretInBody") && !request.body.contains("client_secret=")
                {
                    return (401, json!({ "error": "invalid_client" }).to_string());
                }
                let sign = |changes: &Map<String, Value>| {
                    let key = if changes.contains_key("otherKey") { &other_key } else { &key };
                    token(&issuer, changes.clone(), key)
                };
                let part = |name: &str| changes.get(name).and_then(Value::as_object);
                let access = part("accessToken").map_or(code.to_owned(), sign);
                let response = json!({ "access_token": access, "token_type": "Bearer", "id_token": sign(&changes) });
                changed(response, part("response").cloned().unwrap_or_default())
            }
            "/user" => {
                let code = request.header("authorization").unwrap().trim_start_matches("Bearer ");
                let info = if code.contains('.') { None } else { decode(code).remove("userInfo") };
                info.unwrap_or(json!({ "sub": "17" }))
            }
            _ => json!({
                "issuer": issuer,
                "authorization_endpoint": format!("{issuer}/login"),
                "token_endpoint": format!("{issuer}/token"),
                "userinfo_endpoint": format!("{issuer}/user"),
                "jwks_uri": format!("{issuer}/keys"),
            }),
        };
        (200, body.to_string())
    })
}

fn changed(mut object: Value, changes: Map<String, Value>) -> Value {
    let fields = object.as_object_mut().unwrap();
    fields.extend(changes);
    fields.retain(|_, value| !value.is_null());
    object
}

fn token(issuer: &str, changes: Map<String, Value>, key: &KeyPair) -> String {
    let claims = json!({
        "iss": issuer, "aud": "sluice", "exp": u32::MAX, "sub": "17",
        "preferred_username": "admin", "groups": ["sales", "operators"],
    });
    let key = EncodingKey::from_ed_der(&key.serialize_der());
    jsonwebtoken::encode(&Header::new(Algorithm::EdDSA), &changed(claims, changes), &key).unwrap()
}
