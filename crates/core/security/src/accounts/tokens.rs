//! Signs and verifies the tokens that Sluice issues.

use std::sync::Arc;
use std::time::Duration;

use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use parking_lot::RwLock;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sluice_storage::{Row, StorageError, Table};
use sluice_telemetry::clock;

use crate::credential::{decode, encode, random};
use crate::management::ManageError;
use crate::raw_value_key;

const SIGNING_KEY_ROW: &str = "signing-key";
/// HS512 requires a key that is at least as long as its hash.
const SIGNING_KEY_BYTES: usize = 64;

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

pub(super) struct SigningKey {
    /// Takes precedence over `generated`.
    configured: Option<Arc<[u8]>>,
    /// Generated at the first start, so every installation has a different one.
    generated: RwLock<Option<Arc<[u8]>>>,
}

impl SigningKey {
    pub(super) fn new(configured: Option<Arc<[u8]>>) -> Self {
        Self { configured, generated: RwLock::default() }
    }

    /// Returns the row that stores a new key.
    pub(super) fn generate() -> Row {
        let value = Some(encode(&random::<SIGNING_KEY_BYTES>().as_slice()));
        Row { table: Table::Settings, key: SIGNING_KEY_ROW.into(), value }
    }

    /// Applies a stored row, if it is that of the key.
    pub(super) fn set(&self, key: &str, value: Option<&[u8]>) -> Result<(), StorageError> {
        if key == SIGNING_KEY_ROW {
            let decoded = value.map(|value| decode::<Vec<u8>>(value, "signing key")).transpose()?;
            *self.generated.write() = decoded.map(Arc::from);
        }
        Ok(())
    }

    pub(super) fn generated(&self) -> Option<Arc<[u8]>> {
        self.generated.read().clone()
    }

    fn secret(&self) -> Option<Arc<[u8]>> {
        self.configured.clone().or_else(|| self.generated())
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
