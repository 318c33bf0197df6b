//! Signs and verifies the tokens that Sluice issues.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sluice_security::{ManageError, Security, raw_value_key};
use sluice_telemetry::clock;

/// An access token, and a refresh token to get the next one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tokens {
    pub token: String,
    pub refresh_token: String,
}

/// The content of one kind of token.
pub(super) trait Content: Serialize + DeserializeOwned {
    /// Differs for each kind, so that no token can be used as one of another kind.
    const ISSUER: &'static str;
}

#[derive(Serialize, Deserialize)]
struct Claims<T> {
    iss: String,
    iat: u64,
    exp: u64,
    #[serde(flatten)]
    content: T,
}

/// No backup contains this key, so a backup cannot be used to sign tokens.
pub(super) struct SigningKey {
    /// Takes precedence over the installation key.
    own: OnceLock<Arc<[u8]>>,
    security: Arc<Security>,
}

impl SigningKey {
    pub(super) fn new(security: Arc<Security>) -> Self {
        Self { own: OnceLock::new(), security }
    }

    /// Uses `own` from now on, or else the installation key.
    pub(super) async fn prepare(&self, own: Option<Arc<[u8]>>) -> Result<(), ManageError> {
        self.security.prepare_installation_key().await?;
        if let Some(own) = own {
            self.own.get_or_init(|| own);
        } else if let Some(row) = self.security.installation_key.completion() {
            self.security.writes.store(vec![row]).await?;
        }
        Ok(())
    }

    fn secret(&self) -> Option<Arc<[u8]>> {
        self.own.get().cloned().or_else(|| self.security.installation_key.for_signing())
    }

    /// Fails if the key has not been stored yet.
    pub(super) fn sign<T: Content>(
        &self,
        content: &T,
        ttl: Duration,
    ) -> Result<String, ManageError> {
        let secret = self.secret().ok_or(ManageError::Storage)?;
        let iat = clock::wall_ms() / 1000;
        let claims = Claims { iss: T::ISSUER.to_owned(), iat, exp: iat + ttl.as_secs(), content };
        EncodingKey::from_secret(&secret)
            .and_then(|key| jsonwebtoken::encode(&Header::new(Algorithm::HS512), &claims, &key))
            .map_err(|_| ManageError::Storage)
    }

    /// `None`: the token is forged, expired or of another kind.
    pub(super) fn verify<T: Content>(&self, token: &str) -> Option<T> {
        // Parsing a token that contains `serde_json`'s reserved object key could overflow the
        // stack.
        if raw_value_key::is_in_token(token) {
            return None;
        }
        let key = DecodingKey::from_secret(&self.secret()?).ok()?;
        let mut validation = Validation::new(Algorithm::HS512);
        validation.leeway = 0;
        validation.set_issuer(&[T::ISSUER]);
        validation.set_required_spec_claims(&["exp", "iss"]);
        Some(jsonwebtoken::decode::<Claims<T>>(token, &key, &validation).ok()?.claims.content)
    }
}
