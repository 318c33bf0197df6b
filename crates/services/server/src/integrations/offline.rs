//! Creates integrations in the storage of a stopped broker, for `sluice import`.

use std::sync::Arc;

use sluice_integrations::TargetRestrictions;
use sluice_mqtt::TopicFilter;
use sluice_storage::{Row, StorageError, TableStore};

use super::error::IntegrationError;
use super::settings::IntegrationSettings;
use super::store::Store;
use super::validation::{Draft, ValidatedDraft, validate};

pub struct OfflineIntegrations(Arc<Store>);

/// A valid integration. The caller stores its row, and a session with its filters.
pub struct PreparedIntegration {
    pub id: String,
    pub row: Row,
    pub filters: Vec<TopicFilter>,
}

impl OfflineIntegrations {
    pub fn load(tables: Arc<dyn TableStore>) -> Result<Self, StorageError> {
        Store::load(tables).map(Self)
    }

    /// Checks the configuration, without storage and without connecting to the target.
    pub fn check(draft: &Draft, restrictions: &TargetRestrictions) -> Result<(), IntegrationError> {
        let Draft { r#type, configuration, .. } = draft;
        IntegrationSettings::read(r#type, configuration)
            .and_then(|_| sluice_integrations::open(r#type, configuration, restrictions))
            .map(drop)
            .map_err(IntegrationError::Invalid)
    }

    pub fn id_of(&self, name: &str) -> Option<String> {
        let found = self.0.all().into_iter().find(|stored| stored.integration.name == name)?;
        Some(found.integration.id.clone())
    }

    /// The result replaces an existing integration with the same name.
    pub fn prepare(
        &self,
        draft: Draft,
        restrictions: &TargetRestrictions,
    ) -> Result<PreparedIntegration, IntegrationError> {
        let draft = Draft { id: self.id_of(&draft.name), ..draft };
        let ValidatedDraft { integration, settings, .. } = validate(draft, &self.0, restrictions)?;
        let row = integration.row()?;
        Ok(PreparedIntegration { id: integration.id, row, filters: settings.filters })
    }
}
