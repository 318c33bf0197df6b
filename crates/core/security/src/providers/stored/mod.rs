//! Providers that an administrator configures while the broker runs, in the JSON format of TBMQ.
//! Such a configuration replaces the provider's settings as a whole, and can name no file.

mod row;
mod secrets;

use std::sync::Arc;

use bytes::Bytes;
use serde_json::Value;
use sluice_storage::{BoxFuture, StorageError};
use sluice_telemetry::clock;
use sluice_telemetry::metrics::Authentications;
use tokio::sync::OnceCell;

use super::context::LoginContext;
use super::database::{self, Database};
use super::witness::Check;
use super::{AuthOutcome, Authenticator, Built, ConfiguredProvider, http, jwt};
use crate::credentials::identity::ConnectAttempt;
use crate::passwords::hashing::Busy;

/// A provider whose configuration can be stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Configurable {
    Jwt,
    Http,
    Database,
}

impl Configurable {
    pub const ALL: [Self; 3] = [Self::Jwt, Self::Http, Self::Database];

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Jwt => jwt::NAME,
            Self::Http => http::NAME,
            Self::Database => database::NAME,
        }
    }
}

/// The configuration of a provider, as it is stored.
#[derive(Clone)]
pub struct StoredProvider {
    created_ms: u64,
    configuration: Value,
}

impl StoredProvider {
    /// Secrets that are null keep their value in `old`.
    pub(crate) fn new(mut configuration: Value, old: Option<&Self>) -> Result<Self, String> {
        secrets::refuse_references(&configuration)?;
        if let Some(old) = old {
            secrets::keep(&mut configuration, &old.configuration)?;
        }
        Ok(Self { created_ms: old.map_or_else(clock::wall_ms, Self::created_ms), configuration })
    }

    pub(crate) fn decode(value: &[u8]) -> Result<Self, StorageError> {
        let (created_ms, configuration) = row::decode(value)?;
        Ok(Self { created_ms, configuration })
    }

    pub(crate) fn encode(&self) -> Bytes {
        row::encode(self.created_ms, self.configuration.clone())
    }

    pub fn created_ms(&self) -> u64 {
        self.created_ms
    }

    /// The configuration, with null in place of each secret.
    pub fn without_secrets(&self) -> Value {
        secrets::hide(self.configuration.clone())
    }

    pub(crate) async fn build(&self, kind: Configurable, only_public_addresses: bool) -> Built {
        let json = self.configuration.clone();
        // This compiles regular expressions, and reads the system's CA certificates.
        let built = tokio::task::spawn_blocking(move || match kind {
            Configurable::Jwt => jwt::from_json(&json.to_string(), only_public_addresses),
            Configurable::Http => http::from_json(&json.to_string(), only_public_addresses),
            Configurable::Database => database::from_json(&json, only_public_addresses),
        });
        built.await.map_err(|error| error.to_string())?
    }

    pub(crate) fn provider(
        &self,
        kind: Configurable,
        only_public_addresses: bool,
    ) -> ConfiguredProvider {
        let (stored, built) = (self.clone(), OnceCell::new());
        ConfiguredProvider {
            name: kind.name(),
            enabled: false,
            enabled_by: match kind {
                Configurable::Jwt => jwt::ENABLED,
                Configurable::Http => http::ENABLED,
                Configurable::Database => database::ENABLED,
            },
            authenticator: Arc::new(Lazy { kind, stored, only_public_addresses, built }),
            configuration: match kind {
                Configurable::Jwt | Configurable::Http => {
                    Check::of((kind.name(), self.configuration.to_string()))
                }
                // Its rechecks apply a new configuration to connected clients.
                Configurable::Database => Check::of(kind.name()),
            },
            results: Authentications::of(kind.name()),
        }
    }
}

/// Builds the authenticator at its first use, because the thread that applies rows must not block.
/// If that fails on this node, the provider is unavailable. Leaving it out instead could turn
/// authentication off.
struct Lazy {
    kind: Configurable,
    stored: StoredProvider,
    only_public_addresses: bool,
    built: OnceCell<Built>,
}

impl Lazy {
    async fn get(&self) -> &Built {
        self.built.get_or_init(|| self.stored.build(self.kind, self.only_public_addresses)).await
    }
}

impl Authenticator for Lazy {
    fn authenticate<'a>(
        &'a self,
        attempt: &'a ConnectAttempt<'a>,
        context: &'a LoginContext<'a>,
    ) -> BoxFuture<'a, Result<AuthOutcome, Busy>> {
        Box::pin(async move {
            match self.get().await {
                Ok(authenticator) => authenticator.authenticate(attempt, context).await,
                Err(error) => Ok(AuthOutcome::Unavailable(error.clone())),
            }
        })
    }

    fn database(&self) -> BoxFuture<'_, Option<&Database>> {
        Box::pin(async move { self.get().await.as_ref().ok()?.database().await })
    }

    fn run(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            match self.get().await {
                Ok(authenticator) => authenticator.run().await,
                Err(error) => tracing::error!(
                    provider = self.kind.name(),
                    %error,
                    "cannot use the stored configuration of an authentication provider"
                ),
            }
        })
    }
}
