//! Translates the JWT authenticator.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::Value;

use super::values::{Settings, entries, fields, number, text};
use crate::Import;
use crate::own_limits::nearest;

const MIN_SECRET_BYTES: usize = 32;
const DEFAULT_HEADER: &str = "Accept:application/json";

/// Returns all settings except those that name files.
pub(super) fn settings(config: &Value, import: &mut Import) -> Result<Settings, String> {
    if config["from"] == "username" {
        return Err("Sluice reads a token only from the password".into());
    }
    let acl = config["acl_claim_name"].as_str().unwrap_or("acl");
    let mut settings = vec![("acl-claim", acl.into())];
    add_claims(&config["verify_claims"], &mut settings)?;
    if settings.iter().all(|(key, _)| *key != "audience") {
        settings.push(("audience", "*".into()));
        import.notes.push(
            "authentication with jwt: as in EMQX, tokens for any audience are accepted; name yours \
             in security.mqtt.jwt.audience"
                .into(),
        );
    }
    if config["use_jwks"] == "true" {
        let seconds = number(&config["refresh_interval"]).unwrap_or(300);
        let option = "authentication.jwt.refresh_interval";
        let seconds = nearest(option, seconds, 1..=86_400, "seconds", import);
        let header = |(name, value)| format!("{name}:{}", text(value).replace(';', "\\;"));
        let headers: Vec<_> = fields(&config["headers"]).map(header).collect();
        settings.extend([
            ("jwks-url", text(&config["endpoint"]).into()),
            ("jwks-refresh-ms", (seconds * 1000).to_string()),
            (
                "jwks-headers",
                if headers.is_empty() { DEFAULT_HEADER.into() } else { headers.join(" ;") },
            ),
        ]);
    } else if config["public_key"].is_null() {
        settings.push(("secret", secret(config)?));
    }
    Ok(settings)
}

fn secret(config: &Value) -> Result<String, String> {
    let mut secret = text(&config["secret"]).to_owned();
    if config["secret_base64_encoded"] == "true" {
        let bytes = BASE64_STANDARD.decode(secret).ok();
        let decoded = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
        secret = decoded.ok_or("its secret is not text; issue tokens with a new one")?;
    }
    if secret.len() < MIN_SECRET_BYTES {
        return Err(format!(
            "its secret has fewer than {MIN_SECRET_BYTES} bytes; issue tokens with a longer one"
        ));
    }
    Ok(secret)
}

/// EMQX takes an object, or a list of objects with `name` and `value`.
fn add_claims(claims: &Value, settings: &mut Settings) -> Result<(), String> {
    let pairs = entries(claims).iter().flat_map(|entry| {
        if claims.is_array() && entry["name"].is_string() && entry["value"].is_string() {
            vec![(text(&entry["name"]), text(&entry["value"]))]
        } else if entry.is_object() {
            fields(entry).map(|(name, value)| (name.as_str(), text(value))).collect()
        } else {
            vec![("verify_claims", "")]
        }
    });
    for (name, expected) in pairs {
        let is_fixed = !expected.is_empty() && !expected.contains("${");
        let setting = match (name, expected) {
            (_, "${clientid}") => Some(("client-id-claim", name)),
            (_, "${username}") => Some(("username-claim", name)),
            ("iss", _) if is_fixed => Some(("issuer", expected)),
            ("aud", _) if is_fixed => Some(("audience", expected)),
            _ => None,
        };
        let setting = setting.filter(|(key, _)| settings.iter().all(|(other, _)| other != key));
        let (key, value) = setting.ok_or_else(|| {
            format!(
                "the settings cannot check the claim {name}; configure the provider in the console \
                 (docs/security-credentials.md)"
            )
        })?;
        settings.push((key, value.into()));
    }
    Ok(())
}

pub(super) fn report(is_last: bool, import: &mut Import) {
    let refusal = "; a password with exactly two dots reaches no later provider";
    import.notes.push(format!(
        "authentication with jwt: the claims client_attrs and clientid_override are ignored{}",
        if is_last { "" } else { refusal }
    ));
}
