//! Signs and verifies plans. A plan is encoded as a JSON Web Token in compact form, and is always
//! signed with EdDSA.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{ED25519, UnparsedPublicKey};
use serde::{Deserialize, Serialize};

use super::{Plan, PlanError, PrivateKey, PublicKey};

/// A valid token has a few hundred bytes.
const MAX_TOKEN_BYTES: usize = 8192;

#[derive(Debug, Serialize, Deserialize)]
struct Header {
    alg: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    typ: Option<String>,
    /// Extensions that the verifier must support (RFC 7515 section 4.1.11). Sluice supports none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    crit: Option<Vec<String>>,
}

#[derive(Debug, Serialize, Deserialize)]
struct PlanClaims {
    name: String,
    /// PUBLISH packets per second.
    throughput: u32,
    /// 0: no limit.
    sessions: u32,
    /// The expiry time in seconds since the Unix epoch.
    exp: u64,
}

/// Checks the token's signature with `key`, and returns its plan. Does not check the expiry.
pub(super) fn verify(token: &str, key: &PublicKey) -> Result<Plan, PlanError> {
    if token.len() > MAX_TOKEN_BYTES {
        return Err(malformed("it is too long"));
    }
    let missing_part = || malformed("it does not have three parts");
    let (signed, signature) = token.rsplit_once('.').ok_or_else(missing_part)?;
    let (header, claims) = signed.split_once('.').ok_or_else(missing_part)?;
    let header: Header = decode_json(header)?;
    // Other algorithms are never tried. An attacker could otherwise use `none`, or HMAC with the
    // public key as its secret.
    if header.alg != "EdDSA" || header.crit.is_some() {
        return Err(malformed("it is not signed with EdDSA, or it requires an extension"));
    }
    let verified =
        UnparsedPublicKey::new(&ED25519, key.0).verify(signed.as_bytes(), &decode(signature)?);
    verified.map_err(|_| PlanError::InvalidSignature)?;
    let claims: PlanClaims = decode_json(claims)?;
    if claims.throughput == 0 {
        return Err(malformed("its throughput is 0"));
    }
    Ok(Plan {
        name: claims.name,
        throughput: claims.throughput,
        sessions: Some(claims.sessions).filter(|sessions| *sessions > 0),
        expires_at_s: claims.exp,
    })
}

/// Returns a signed token that contains the plan.
pub fn sign(plan: &Plan, key: &PrivateKey) -> Result<String, PlanError> {
    let header = Header { alg: "EdDSA".into(), typ: Some("JWT".into()), crit: None };
    let claims = PlanClaims {
        name: plan.name.clone(),
        throughput: plan.throughput,
        sessions: plan.sessions.unwrap_or(0),
        exp: plan.expires_at_s,
    };
    let signed = format!("{}.{}", encode_json(&header)?, encode_json(&claims)?);
    let signature = key.0.sign(signed.as_bytes());
    Ok(format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature)))
}

fn malformed(text: &str) -> PlanError {
    PlanError::Malformed(text.into())
}

fn decode(part: &str) -> Result<Vec<u8>, PlanError> {
    URL_SAFE_NO_PAD.decode(part).map_err(|error| malformed(&error.to_string()))
}

fn decode_json<T: for<'a> Deserialize<'a>>(part: &str) -> Result<T, PlanError> {
    serde_json::from_slice(&decode(part)?).map_err(|error| malformed(&error.to_string()))
}

fn encode_json<T: Serialize>(part: &T) -> Result<String, PlanError> {
    let json = serde_json::to_vec(part).map_err(|error| malformed(&error.to_string()))?;
    Ok(URL_SAFE_NO_PAD.encode(json))
}
