//! Lets administrators select and configure the authentication providers.

use std::sync::Arc;

use serde_json::Value;
use sluice_storage::Row;

use super::selection::{ProviderSelection, configuration_row, selection_row};
use super::stored::Configurable;
use crate::errors::ManageError;
use crate::writes::Writes;

/// Stores the changes, which [`ProviderSelection`] then applies on every node.
pub struct ProviderEditor {
    providers: Arc<ProviderSelection>,
    writes: Arc<Writes>,
}

impl ProviderEditor {
    pub(crate) fn new(providers: Arc<ProviderSelection>, writes: Arc<Writes>) -> Self {
        Self { providers, writes }
    }

    /// Enables exactly these providers, which are tried in this order. Disconnects clients that
    /// were authenticated by any other provider.
    pub async fn select(&self, names: &[String]) -> Result<(), ManageError> {
        let _guard = self.writes.lock().await;
        for (index, name) in names.iter().enumerate() {
            self.check_is_configured(name)?;
            if names[..index].contains(name) {
                return Err(ManageError::Invalid(format!("{name} occurs twice")));
            }
        }
        self.writes.store(vec![selection_row(Some(names))]).await
    }

    /// Enables or disables a provider. A newly enabled provider is added to the end of the order.
    pub async fn enable(&self, name: &str, enable: bool) -> Result<(), ManageError> {
        let _guard = self.writes.lock().await;
        if enable || Configurable::named(name).is_none() {
            self.check_is_configured(name)?;
        }
        match self.changed_selection(name, enable) {
            Some(row) => self.writes.store(vec![row]).await,
            None => Ok(()),
        }
    }

    /// Reverts each node to the providers that its own configuration enables.
    pub async fn reset(&self) -> Result<(), ManageError> {
        let _guard = self.writes.lock().await;
        self.writes.store(vec![selection_row(None)]).await
    }

    /// Stores a configuration for all nodes. `enable` also enables or disables the
    /// provider, in the same write.
    pub async fn configure(
        &self,
        kind: Configurable,
        configuration: Value,
        enable: Option<bool>,
    ) -> Result<(), ManageError> {
        let _guard = self.writes.lock().await;
        let (stored, _) = self.providers.build(kind, configuration).await?;
        let mut rows = vec![configuration_row(kind, Some(&stored))];
        rows.extend(enable.and_then(|enable| self.changed_selection(kind.name(), enable)));
        self.writes.store(rows).await
    }

    /// Deletes a stored configuration, so that the settings apply again.
    pub async fn unconfigure(&self, kind: Configurable) -> Result<(), ManageError> {
        let _guard = self.writes.lock().await;
        let name = kind.name();
        self.providers.stored(kind).ok_or(ManageError::NotFound)?;
        if self.providers.enabled().contains(name) && !self.providers.has_settings(name) {
            // Without its last provider, the broker may accept anonymous clients.
            let reason = format!("the settings do not configure {name}; disable it first");
            return Err(ManageError::Conflict(reason));
        }
        self.writes.store(vec![configuration_row(kind, None)]).await
    }

    /// `None`: the provider is in that state already.
    fn changed_selection(&self, name: &str, enable: bool) -> Option<Row> {
        let mut names: Vec<&str> = self.providers.enabled().names();
        if names.contains(&name) == enable {
            return None;
        }
        names.retain(|other| *other != name);
        names.extend(enable.then_some(name));
        let names: Vec<String> = names.into_iter().map(str::to_owned).collect();
        Some(selection_row(Some(&names)))
    }

    fn check_is_configured(&self, name: &str) -> Result<(), ManageError> {
        if self.providers.states().iter().any(|known| known.name == name) {
            return Ok(());
        }
        let error = format!("provider {name} does not exist, or its settings are incomplete");
        Err(ManageError::Invalid(error))
    }
}
