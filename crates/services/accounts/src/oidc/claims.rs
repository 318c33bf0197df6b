//! Verifies the provider's tokens, and collects their claims about the user.

use jsonwebtoken::Validation;
use jsonwebtoken::errors::ErrorKind;
use serde_json::{Map, Value};
use sluice_security::{JwksKey, KeySet, decode_header, find_claim};

use super::config::OidcConfig;
use super::error::OidcError;
use super::token_response::Tokens;
use crate::account::check_account_name;

/// The standard claim, and that of Entra ID.
const EMAIL_VERIFIED: [&str; 2] = ["email_verified", "xms_edov"];

/// What the identity provider states about a user.
pub(super) struct Claims {
    /// From the ID token and the user info.
    identity: Map<String, Value>,
    /// By default, Keycloak puts roles only here. Empty unless the access token is verified.
    of_access_token: Map<String, Value>,
}

fn invalid(reason: impl std::fmt::Display) -> OidcError {
    OidcError::Refused(format!("the ID token is invalid: {reason}"))
}

impl Claims {
    /// Follows OpenID Connect Core 1.0, section 3.1.3.7.
    pub(super) async fn verify(
        Tokens { id_token: token, access_token }: &Tokens,
        key_set: &KeySet,
        issuer: &str,
        client_id: &str,
        nonce: &str,
    ) -> Result<Self, OidcError> {
        let mut keys = key_set.keys_for(token).await;
        if keys.is_empty() {
            let reason = "its public keys could not be loaded; the broker's log has the reason";
            return Err(OidcError::Provider(reason.into()));
        }
        let mut decoded = Self::decode(token, &keys, issuer, Some(client_id));
        if decoded.is_err()
            && let Some(newer) = key_set.newer_keys_for(token, &keys).await
        {
            keys = newer;
            decoded = Self::decode(token, &keys, issuer, Some(client_id));
        }
        let identity = decoded?;
        // An access token can be opaque, and its audience is not the client.
        let access =
            Self::decode(access_token.secret(), &keys, issuer, None).ok().filter(|access| {
                access.get("sub") == identity.get("sub")
                    && access.get("azp").is_some_and(|party| party == client_id)
            });
        let claims = Self { identity, of_access_token: access.unwrap_or_default() };
        if claims.text("nonce") != Some(nonce) {
            return Err(invalid("it belongs to another login"));
        }
        if claims.identity.get("azp").is_some_and(|party| party != client_id) {
            return Err(invalid("it was issued to another client"));
        }
        check_account_name(claims.subject()).map_err(invalid)?;
        Ok(claims)
    }

    fn decode(
        token: &str,
        keys: &[JwksKey],
        issuer: &str,
        audience: Option<&str>,
    ) -> Result<Map<String, Value>, OidcError> {
        let header = decode_header(token).map_err(invalid)?;
        let mut validation = Validation::new(header.alg);
        validation.validate_nbf = true;
        validation.set_issuer(&[issuer]);
        validation.set_required_spec_claims(&["exp", "iss", "sub"]);
        validation.validate_aud = audience.is_some();
        if let Some(audience) = audience {
            validation.set_audience(&[audience]);
            validation.required_spec_claims.insert("aud".into());
        }
        if !keys.iter().any(|key| key.matches(&header)) {
            return Err(invalid("its key is not among the public keys that could be loaded"));
        }
        for key in keys.iter().filter(|key| key.matches(&header)) {
            match jsonwebtoken::decode(token, &key.key, &validation) {
                Ok(decoded) => return Ok(decoded.claims),
                Err(error) if matches!(error.kind(), ErrorKind::InvalidSignature) => {}
                Err(error) => return Err(invalid(error)),
            }
        }
        Err(invalid("no public key of the provider verifies its signature"))
    }

    fn text(&self, path: &str) -> Option<&str> {
        find_claim(&self.identity, path)?.as_str()
    }

    /// The provider's permanent ID for the user.
    pub(super) fn subject(&self) -> &str {
        self.text("sub").unwrap_or_default()
    }

    pub(super) fn are_complete(&self, config: &OidcConfig) -> bool {
        [&config.roles_claim, &config.username_claim]
            .iter()
            .all(|path| find_claim(&self.identity, path).is_some())
    }

    /// The claims of the ID token take precedence.
    pub(super) fn add_user_info(&mut self, mut info: Map<String, Value>) -> Result<(), OidcError> {
        if info.get("sub") != self.identity.get("sub") {
            return Err(OidcError::Refused("the user info describes another user".into()));
        }
        if self.identity.get("email").is_some_and(|email| info.get("email") != Some(email)) {
            info.retain(|name, _| !EMAIL_VERIFIED.contains(&name.as_str()));
        }
        info.append(&mut self.identity);
        self.identity = info;
        Ok(())
    }

    /// The name in the console and the audit log. It grants nothing.
    pub(super) fn username(&self, config: &OidcConfig) -> String {
        let claims = [config.username_claim.as_str(), "email"];
        let name = claims.iter().find_map(|path| check_account_name(self.text(path)?).ok());
        format!("oidc:{}", name.unwrap_or(self.subject()))
    }

    /// The claim with the user's roles or groups.
    pub(super) fn roles(&self, path: &str) -> Option<&Value> {
        find_claim(&self.identity, path).or_else(|| find_claim(&self.of_access_token, path))
    }

    pub(super) fn names(&self) -> Vec<&str> {
        self.identity.keys().map(String::as_str).collect()
    }

    pub(super) fn has_verified_email(&self) -> bool {
        let flag = EMAIL_VERIFIED.iter().find_map(|name| self.identity.get(*name));
        self.identity.contains_key("email")
            && flag.is_some_and(|flag| *flag == true || *flag == "true")
    }
}
