//! Lets administrators select and configure the authentication providers.

use std::sync::Arc;

use serde_json::Value;
use sluice_storage::Row;

use super::Security;
use super::management::ManageError;
use super::provider_selection::{configuration_row, selection_row};
use super::providers::Authenticator;
use super::providers::stored::{Configurable, StoredProvider};

impl Security {
    /// Enables exactly these providers, which are tried in this order. Disconnects clients that
    /// were authenticated by any other provider.
    pub async fn select_providers(&self, names: &[String]) -> Result<(), ManageError> {
        let _guard = self.writes.lock().await;
        for (index, name) in names.iter().enumerate() {
            self.check_is_configured(name)?;
            if names[..index].contains(name) {
                return Err(ManageError::Invalid(format!("{name} occurs twice")));
            }
        }
        self.store(vec![selection_row(Some(names))]).await
    }

    /// Enables or disables a provider. A newly enabled provider is added to the end of the order.
    pub async fn enable_provider(&self, name: &str, enable: bool) -> Result<(), ManageError> {
        let _guard = self.writes.lock().await;
        if enable || Configurable::named(name).is_none() {
            self.check_is_configured(name)?;
        }
        match self.changed_selection(name, enable) {
            Some(row) => self.store(vec![row]).await,
            None => Ok(()),
        }
    }

    /// Reverts each node to the providers that its own configuration enables.
    pub async fn reset_providers(&self) -> Result<(), ManageError> {
        let _guard = self.writes.lock().await;
        self.store(vec![selection_row(None)]).await
    }

    /// Stores a configuration for later logins on all nodes. `enable` also enables or disables the
    /// provider, in the same write.
    pub async fn configure_provider(
        &self,
        kind: Configurable,
        configuration: Value,
        enable: Option<bool>,
    ) -> Result<(), ManageError> {
        let _guard = self.writes.lock().await;
        let stored = self.with_kept_secrets(kind, configuration)?;
        stored.build(kind, self.config.only_public_addresses).await.map_err(invalid)?;
        let mut rows = vec![configuration_row(kind, Some(&stored))];
        rows.extend(enable.and_then(|enable| self.changed_selection(kind.name(), enable)));
        self.store(rows).await
    }

    /// Contacts the service that a configuration names, and stores nothing.
    pub async fn check_provider(
        &self,
        kind: Configurable,
        configuration: Value,
    ) -> Result<(), ManageError> {
        let built = self.build_provider(kind, configuration).await?;
        built.check_connection().await.map_err(ManageError::Invalid)
    }

    pub(super) async fn build_provider(
        &self,
        kind: Configurable,
        configuration: Value,
    ) -> Result<Arc<dyn Authenticator>, ManageError> {
        let stored = self.with_kept_secrets(kind, configuration)?;
        stored.build(kind, self.config.only_public_addresses).await.map_err(invalid)
    }

    /// Deletes a stored configuration, so that the settings apply again.
    pub async fn unconfigure_provider(&self, kind: Configurable) -> Result<(), ManageError> {
        let _guard = self.writes.lock().await;
        let name = kind.name();
        self.stored_provider(kind).ok_or(ManageError::NotFound)?;
        let has_settings = self.config.providers.iter().any(|provider| provider.name == name);
        if self.enabled_providers().contains(name) && !has_settings {
            // Without its last provider, the broker may accept anonymous clients.
            let reason = format!("the settings do not configure {name}; disable it first");
            return Err(ManageError::Conflict(reason));
        }
        self.store(vec![configuration_row(kind, None)]).await
    }

    fn with_kept_secrets(
        &self,
        kind: Configurable,
        configuration: Value,
    ) -> Result<StoredProvider, ManageError> {
        StoredProvider::new(configuration, self.stored_provider(kind).as_ref()).map_err(invalid)
    }

    /// `None`: the provider is in that state already.
    fn changed_selection(&self, name: &str, enable: bool) -> Option<Row> {
        let mut names: Vec<&str> = self.enabled_providers().names();
        if names.contains(&name) == enable {
            return None;
        }
        names.retain(|other| *other != name);
        names.extend(enable.then_some(name));
        let names: Vec<String> = names.into_iter().map(str::to_owned).collect();
        Some(selection_row(Some(&names)))
    }

    fn check_is_configured(&self, name: &str) -> Result<(), ManageError> {
        if self.providers().iter().any(|known| known.name == name) {
            return Ok(());
        }
        let error = format!("provider {name} does not exist, or its settings are incomplete");
        Err(ManageError::Invalid(error))
    }
}

fn invalid(reason: String) -> ManageError {
    ManageError::Invalid(format!("configuration: {reason}"))
}
