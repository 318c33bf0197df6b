//! The row of a stored provider.
//!
//! Up to release 0.3.0, two omissions in a configuration allowed everything. Rows keep that meaning
//! unless they are marked as strict, so decoding them writes it out.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use sluice_storage::StorageError;

use crate::json_row;
use crate::providers::jwt::ANY_AUDIENCE;

#[derive(Serialize, Deserialize)]
struct Row {
    created_ms: u64,
    configuration: Value,
    #[serde(default)]
    is_strict: bool,
}

/// Returns the time of creation, and the configuration.
pub(super) fn decode(value: &[u8]) -> Result<(u64, Value), StorageError> {
    let mut row: Row = json_row::decode(value, "authentication provider")?;
    if let Some(fields) = row.configuration.as_object_mut().filter(|_| !row.is_strict) {
        write_out_omissions(fields);
    }
    Ok((row.created_ms, row.configuration))
}

pub(super) fn encode(created_ms: u64, mut configuration: Value) -> Bytes {
    // Nodes of 0.3.0 would take `*` for the name of an audience.
    let is_strict = configuration["authClaims"]["aud"] != ANY_AUDIENCE;
    if !is_strict && let Some(claims) = configuration["authClaims"].as_object_mut() {
        claims.remove("aud");
    }
    json_row::encode(&Row { created_ms, configuration, is_strict })
}

fn write_out_omissions(fields: &mut Map<String, Value>) {
    if fields.contains_key("jwtVerifierConfiguration") {
        let claims = fields.entry("authClaims").or_insert(Value::Null);
        if claims.is_null() || (claims.is_object() && claims.get("aud").is_none()) {
            claims["aud"] = ANY_AUDIENCE.into();
        }
    }
    let text = |name: &str| fields.get(name).and_then(Value::as_str).unwrap_or_default();
    let has_fixed_rules = ["rulesBefore", "rulesAfter"]
        .iter()
        .any(|name| fields.get(*name).is_some_and(|rules| rules.get(0).is_some()));
    let is_go_auth_with_sql = text("convention") == "go-auth" && !text("url").starts_with("redis");
    if is_go_auth_with_sql && text("rulesQuery").is_empty() && has_fixed_rules {
        fields.insert("noMatch".into(), "allow".into());
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_rows_of_earlier_releases_allow_what_they_omit() {
        let jwt = |claims| json!({ "jwtVerifierConfiguration": {}, "authClaims": claims });
        let sql = json!({ "url": "mysql://db", "convention": "go-auth", "rulesBefore": [{}] });
        let sql_with = |name: &str, value: &str| {
            let mut changed = sql.clone();
            changed[name] = value.into();
            changed
        };
        for (stored, written_out) in [
            (jwt(Value::Null), Some(jwt(json!({ "aud": "*" })))),
            (jwt(json!({ "iss": "us" })), Some(jwt(json!({ "iss": "us", "aud": "*" })))),
            (jwt(json!({ "aud": "mqtt" })), None),
            (sql.clone(), Some(sql_with("noMatch", "allow"))),
            (sql_with("rulesQuery", "SELECT 1"), None),
            (sql_with("url", "redis://db"), None),
            (sql_with("convention", "emqx"), None),
        ] {
            let old_row = json_row::encode(&json!({ "created_ms": 1, "configuration": stored }));
            let meaning = written_out.unwrap_or_else(|| stored.clone());
            assert_eq!(decode(&old_row).unwrap(), (1, meaning.clone()));
            for configuration in [stored, meaning] {
                let row = encode(1, configuration.clone());
                assert!(!row.contains(&b'*'), "{configuration}");
                assert_eq!(decode(&row).unwrap(), (1, configuration));
            }
        }
    }
}
