//! Derives a user's role from the claims, or says what to change.

use serde_json::Value;

use super::claims::Claims;
use super::config::{ADMINISTRATOR_ROLES, OidcConfig, ROLES_CLAIM, VIEWER_ROLES};
use crate::account::Role;

/// Where Keycloak, Entra ID and most other providers put roles or groups.
const USUAL_CLAIMS: [&str; 3] = ["realm_access.roles", "roles", "groups"];
/// An error shows this much of a list from the provider.
const MAX_LIST_BYTES: usize = 500;

/// Returns the role, or the reason why the user has none.
pub(super) fn role(claims: &Claims, config: &OidcConfig) -> Result<Role, String> {
    let path = &config.roles_claim;
    let claim = claims.roles(path).ok_or_else(|| missing_claim(claims, path))?;
    // Some providers let users enter any address.
    if path == "email" && !claims.has_verified_email() {
        return Err("the identity provider has not verified the email address; in Entra ID, add \
                    the optional claim xms_edov to the ID token"
            .into());
    }
    let values: Vec<&str> = match claim {
        Value::Array(values) => values.iter().filter_map(Value::as_str).collect(),
        Value::Object(roles) => {
            roles.iter().filter_map(|(name, role)| role.is_object().then_some(&**name)).collect()
        }
        value => Vec::from_iter(value.as_str()),
    };
    let has_any = |roles: &[String]| roles.iter().any(|role| values.contains(&role.as_str()));
    if has_any(&config.administrator_roles) {
        return Ok(Role::Administrator);
    }
    if has_any(&config.viewer_roles) {
        return Ok(Role::Viewer);
    }
    let has_comma = values.iter().any(|value| value.contains(','));
    let quotes = if has_comma { " (a value with a comma needs double quotes)" } else { "" };
    Err(format!(
        "the claim {path} has none of the configured values; assign the user one at the provider, \
         or correct {ADMINISTRATOR_ROLES} or {VIEWER_ROLES}{quotes}; it has {}",
        list(&values)
    ))
}

fn missing_claim(claims: &Claims, path: &str) -> String {
    let advice = if claims.roles("_claim_names").is_some_and(|names| names.get(path).is_some()) {
        format!(
            "the user has too many groups; in Entra ID, send only the groups assigned to the \
             application, or use app roles and set {ROLES_CLAIM} to roles"
        )
    } else if let Some(other) = USUAL_CLAIMS.iter().find(|other| claims.roles(other).is_some()) {
        format!("add it to the ID token at the provider, or set {ROLES_CLAIM} to {other}")
    } else {
        format!(
            "at the provider, assign the user a role or group and add the claim to the ID token, \
             or change {ROLES_CLAIM}"
        )
    };
    let names = list(&claims.names());
    format!("the identity provider did not send the claim {path}: {advice}; it sent {names}")
}

/// Escapes control characters, because the text also appears in logs and terminals.
fn list(values: &[&str]) -> String {
    let mut text = format!("{values:?}");
    if text.len() > MAX_LIST_BYTES {
        text.replace_range(text.floor_char_boundary(MAX_LIST_BYTES).., "…");
    }
    text
}
