//! A JWT provider with a shared secret, and clients for it. The cluster's tests use them too.

use jsonwebtoken::{EncodingKey, Header};
use serde_json::{Value, json};

use crate::support::{Broker, Client, Connect, Packet};

pub const PROVIDER: &str = "/api/mqtt/auth/provider";
pub const SECRET: &str = "the first secret, which is long enough";
pub const NEXT_SECRET: &str = "the second secret, which is long enough";

pub fn jwt_provider(secret: &str) -> Value {
    json!({ "type": "JWT", "enabled": true, "configuration": {
        "type": "JWT",
        "jwtVerifierConfiguration": {
            "jwtVerifierType": "ALGORITHM_BASED",
            "jwtSignAlgorithmConfiguration": { "algorithm": "HMAC_BASED", "secret": secret },
        },
        "authClaims": { "sub": "${clientId}", "site": "7" },
        "defaultClientType": "DEVICE",
        "clientTypeClaims": { "kind": "backend" },
        "authRules": { "pubAuthRulePatterns": ["plant/.*"] },
        "pubAuthRuleClaim": "writes",
    } })
}

pub fn with_claims(id: &str, secret: &str, claims: &Value) -> Connect {
    let key = EncodingKey::from_secret(secret.as_bytes()).unwrap();
    Connect::v5(id).password(jsonwebtoken::encode(&Header::default(), claims, &key).unwrap())
}

pub fn device(id: &str, secret: &str) -> Connect {
    with_claims(id, secret, &json!({ "sub": id, "site": 7 }))
}

/// The reason code of the CONNACK.
pub fn answer(broker: &Broker, connect: &Connect) -> u8 {
    let mut client = Client::open(broker, connect.level);
    client.send(&connect.bytes());
    match client.recv() {
        Packet::Connack { code, .. } => code,
        other => panic!("CONNECT was answered with {other:?}"),
    }
}
