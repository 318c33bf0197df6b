//! Tokens and certificates that the broker must reject.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use rustls::ClientConfig;
use rustls::pki_types::PrivateKeyDer;
use serde_json::json;
use sluice_harness::support::{Random, tls_config_builder};

/// A token without a valid signature.
pub(super) fn token(random: &mut Random) -> String {
    let encode = |text: &str| URL_SAFE_NO_PAD.encode(text);
    let claims = json!({ "sub": "admin", "exp": 4_000_000_000_u64 });
    let signed = |secret: &str, algorithm| {
        let key = EncodingKey::from_secret(secret.as_bytes()).unwrap();
        jsonwebtoken::encode(&Header::new(algorithm), &claims, &key).unwrap()
    };
    let other = signed("another secret of more than 32 bytes", Algorithm::HS256);
    let body = other.split('.').nth(1).unwrap().to_owned();
    let head = |algorithm: &str| encode(&format!("{{\"alg\":\"{algorithm}\"}}"));
    match random.below(8) {
        0 => other,
        1 => signed("secret", Algorithm::HS512),
        2 => format!("{}.{body}.", head("none")),
        3 => format!("{}.{body}.{}", head("RS256"), "A".repeat(344)),
        4 => format!("{}.{}.x", head("HS256"), encode(&"[".repeat(20_000))),
        5 => format!("{}.{body}.{}", encode(&"{\"alg\":".repeat(2000)), encode("x")),
        6 => "..".to_owned(),
        _ => format!("{}.{body}.", head(&format!("HS{}", random.next_u64()))),
    }
}

/// A TLS configuration with a self-signed client certificate.
pub(super) fn client(server_cert_pem: &str) -> Arc<ClientConfig> {
    let generated = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
    let key = PrivateKeyDer::try_from(generated.signing_key.serialize_der()).unwrap();
    let builder = tls_config_builder(server_cert_pem);
    Arc::new(builder.with_client_auth_cert(vec![generated.cert.der().clone()], key).unwrap())
}
