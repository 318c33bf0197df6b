//! Chooses the webhook: the one in the configuration, or else the one that an administrator has
//! stored for all nodes.

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_storage::{Position, Row, Table, TableObserver, TableStore};
use tokio::sync::Notify;

use super::client::{Target, Webhook};
use crate::problems::silences::put;

/// The number is the version of the format.
const KEY: &str = "problem-webhook/1";
const MAX_URL_BYTES: usize = 2048;

/// The settings under `problems.webhook`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WebhookConfig {
    pub target: Option<Target>,
    pub ca_file: Option<PathBuf>,
}

impl WebhookConfig {
    pub fn webhook(&self) -> Option<Webhook> {
        let Self { target, ca_file } = self.clone();
        Some(Webhook { target: target?, ca_file, only_public_addresses: false })
    }
}

#[derive(Debug, thiserror::Error)]
pub enum WebhookError {
    #[error("the configuration sets problems.webhook.url: change it there, and reload")]
    Configured,
    #[error("url: {0}")]
    InvalidUrl(String),
    #[error("storage is unavailable")]
    Storage,
}

/// Observes the settings table.
pub struct WebhookChoice {
    config: Mutex<WebhookConfig>,
    stored: Mutex<Option<Target>>,
    /// Restricts only a stored URL. Whoever writes the configuration could lift the restriction.
    only_public_addresses: bool,
    changed: Notify,
}

impl WebhookChoice {
    pub fn new(config: WebhookConfig, only_public_addresses: bool) -> Arc<Self> {
        let (stored, changed) = Default::default();
        Arc::new(Self { config: Mutex::new(config), stored, only_public_addresses, changed })
    }

    pub fn current(&self) -> Option<Webhook> {
        let (configured, stored) = (self.config.lock().webhook(), self.stored.lock().clone());
        configured.or_else(|| stored.map(|target| self.restricted(target)))
    }

    pub fn is_configured(&self) -> bool {
        self.config.lock().target.is_some()
    }

    pub fn configure(&self, config: WebhookConfig) {
        *self.config.lock() = config;
        self.changed.notify_one();
    }

    /// For one task. Cancel safe: yes.
    pub(in crate::problems) async fn changed(&self) {
        self.changed.notified().await;
    }

    pub(in crate::problems) async fn store(
        &self,
        tables: &dyn TableStore,
        target: Option<Target>,
    ) -> Result<(), WebhookError> {
        if self.is_configured() {
            return Err(WebhookError::Configured);
        }
        if let Some(target) = &target {
            if target.url.len() > MAX_URL_BYTES || !target.has_valid_path() {
                let text = format!("expected a valid URL of at most {MAX_URL_BYTES} bytes");
                return Err(WebhookError::InvalidUrl(text));
            }
            self.restricted(target.clone()).client().await.map_err(WebhookError::InvalidUrl)?;
        }
        let value = target.map(|target| serde_json::json!(target).to_string().into());
        let row = Row { table: Table::Settings, key: KEY.into(), value };
        put(tables, vec![row]).await.map_err(|_| WebhookError::Storage)
    }

    fn restricted(&self, target: Target) -> Webhook {
        let ca_file = self.config.lock().ca_file.clone();
        Webhook { target, ca_file, only_public_addresses: self.only_public_addresses }
    }
}

impl TableObserver for WebhookChoice {
    fn apply(&self, _: Position, row: &Row) {
        if row.key != KEY {
            return;
        }
        let target = row.value.as_ref().and_then(|value| serde_json::from_slice(value).ok());
        if target.is_none() && row.value.is_some() {
            tracing::warn!("cannot read the stored webhook for problems; set it again");
        }
        *self.stored.lock() = target;
        self.changed.notify_one();
    }
}
