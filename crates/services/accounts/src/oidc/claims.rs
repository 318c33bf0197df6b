//! Verifies an ID token, and derives the user's name and role from its claims.

use jsonwebtoken::Validation;
use jsonwebtoken::errors::ErrorKind;
use serde_json::{Map, Value};
use sluice_security::{JwksKey, KeySet, decode_header, find_claim};

use super::config::OidcConfig;
use super::error::OidcError;
use crate::account::{Role, check_account_name};

/// What the identity provider states about a user.
pub(super) struct Claims(Map<String, Value>);

fn invalid(reason: impl std::fmt::Display) -> OidcError {
    OidcError::Refused(format!("the ID token is invalid: {reason}"))
}

impl Claims {
    /// Follows OpenID Connect Core 1.0, section 3.1.3.7.
    pub(super) async fn verify(
        token: &str,
        key_set: &KeySet,
        issuer: &str,
        client_id: &str,
        nonce: &str,
    ) -> Result<Self, OidcError> {
        let keys = key_set.keys_for(token).await;
        let mut decoded = Self::decode(token, &keys, issuer, client_id);
        if decoded.is_err()
            && let Some(keys) = key_set.newer_keys_for(token, &keys).await
        {
            decoded = Self::decode(token, &keys, issuer, client_id);
        }
        let claims = decoded?;
        if claims.text("nonce") != Some(nonce) {
            return Err(invalid("it belongs to another login"));
        }
        if claims.0.get("azp").is_some_and(|party| party != client_id) {
            return Err(invalid("it was issued to another client"));
        }
        check_account_name(claims.subject()).map_err(invalid)?;
        Ok(claims)
    }

    fn decode(
        token: &str,
        keys: &[JwksKey],
        issuer: &str,
        client_id: &str,
    ) -> Result<Self, OidcError> {
        let header = decode_header(token).map_err(invalid)?;
        let mut validation = Validation::new(header.alg);
        validation.validate_nbf = true;
        validation.set_issuer(&[issuer]);
        validation.set_audience(&[client_id]);
        validation.set_required_spec_claims(&["aud", "exp", "iss", "sub"]);
        for key in keys.iter().filter(|key| key.matches(&header)) {
            match jsonwebtoken::decode(token, &key.key, &validation) {
                Ok(decoded) => return Ok(Self(decoded.claims)),
                Err(error) if matches!(error.kind(), ErrorKind::InvalidSignature) => {}
                Err(error) => return Err(invalid(error)),
            }
        }
        Err(invalid("no public key of the provider verifies its signature"))
    }

    fn text(&self, path: &str) -> Option<&str> {
        find_claim(&self.0, path)?.as_str()
    }

    /// The provider's permanent ID for the user.
    pub(super) fn subject(&self) -> &str {
        self.text("sub").unwrap_or_default()
    }

    pub(super) fn are_complete(&self, config: &OidcConfig) -> bool {
        [&config.roles_claim, &config.username_claim]
            .iter()
            .all(|path| find_claim(&self.0, path).is_some())
    }

    /// The claims of the ID token take precedence.
    pub(super) fn add_user_info(&mut self, mut info: Map<String, Value>) -> Result<(), OidcError> {
        if info.get("sub") != self.0.get("sub") {
            return Err(OidcError::Refused("the user info describes another user".into()));
        }
        if self.0.get("email").is_some_and(|email| info.get("email") != Some(email)) {
            info.remove("email_verified");
        }
        info.append(&mut self.0);
        self.0 = info;
        Ok(())
    }

    /// The name in the console and the audit log. It grants nothing.
    pub(super) fn username(&self, config: &OidcConfig) -> String {
        let claims = [config.username_claim.as_str(), "email"];
        let name = claims.iter().find_map(|path| check_account_name(self.text(path)?).ok());
        format!("oidc:{}", name.unwrap_or(self.subject()))
    }

    /// Returns the role, or the reason why the user has none.
    pub(super) fn role(&self, config: &OidcConfig) -> Result<Role, String> {
        let path = &config.roles_claim;
        // Some providers let users enter any address.
        let is_true = |value: &Value| *value == true || *value == "true";
        if path == "email" && !self.0.get("email_verified").is_some_and(is_true) {
            return Err("the identity provider has not verified the email address".into());
        }
        let claim = find_claim(&self.0, path)
            .ok_or_else(|| format!("the identity provider did not send the claim {path}"))?;
        let has = |role: &String| match claim {
            Value::Array(values) => values.iter().any(|value| value == role),
            Value::Object(roles) => roles.get(role).is_some_and(Value::is_object),
            value => value == role,
        };
        let has_any = |roles: &[String]| roles.iter().any(has);
        if has_any(&config.administrator_roles) {
            Ok(Role::Administrator)
        } else if has_any(&config.viewer_roles) {
            Ok(Role::Viewer)
        } else {
            Err(format!("the claim {path} has none of the configured values"))
        }
    }
}
