//! Which authentication providers exist, which are enabled, and in which order they are tried. Each
//! node's settings decide this until an administrator overrides them. The administrator's selection
//! and configurations are stored in the settings table, so they apply to all nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::RwLock;
use serde_json::Value;
use sluice_storage::{Row, StorageError, Table};
use tokio::sync::watch;

use super::stored::{Configurable, StoredProvider};
use super::{Authenticator, BASIC, ConfiguredProvider, SCRAM};
use crate::errors::ManageError;
use crate::json_row::{decode, encode};

const SELECTION_ROW_KEY: &str = "authentication-providers";
const CONFIGURATION_ROW_PREFIX: &str = "authentication-provider/";
/// Releases up to 0.3.0 appended these names to a selection that had the database provider, but no
/// built-in one. They do not enable SCRAM.
const STAND_IN: [&str; 2] = [SCRAM, "(SCRAM stands in for DATABASE)"];

/// The enabled providers.
pub struct EnabledProviders {
    /// In the order in which they are tried.
    pub(crate) ordered: Vec<ConfiguredProvider>,
    pub(crate) scram: bool,
}

impl EnabledProviders {
    /// Whether any provider is enabled, including SCRAM.
    pub fn can_authenticate(&self) -> bool {
        !self.ordered.is_empty() || self.scram
    }

    pub fn contains(&self, name: &str) -> bool {
        (self.scram && name == SCRAM) || self.ordered.iter().any(|provider| provider.name == name)
    }

    pub(crate) fn names(&self) -> Vec<&'static str> {
        let scram = self.scram.then_some(SCRAM);
        self.ordered.iter().map(|provider| provider.name).chain(scram).collect()
    }

    /// Also without any provider, or a tenant's client would be anonymous, and see all tenants.
    pub(crate) fn check_tenant_passwords(&self) -> bool {
        self.contains(BASIC) || !self.can_authenticate()
    }
}

/// A configured provider, and whether it is enabled.
pub struct ProviderState {
    pub name: &'static str,
    pub enabled: bool,
    /// Whether this node's configuration enables it. An administrator's selection overrides that.
    pub enabled_by_settings: bool,
    /// The setting that enables it.
    pub setting: &'static str,
}

/// The providers of this node.
pub struct ProviderSelection {
    /// The providers whose settings are complete, except SCRAM, in the configured order.
    from_settings: Vec<ConfiguredProvider>,
    enabled_by_settings: Vec<String>,
    only_public_addresses: bool,
    state: RwLock<State>,
    changed: watch::Sender<()>,
}

struct State {
    selected: Vec<String>,
    stored: BTreeMap<Configurable, (StoredProvider, ConfiguredProvider)>,
    /// Follows from the other fields.
    enabled: Arc<EnabledProviders>,
}

impl ProviderSelection {
    /// `changed` is notified whenever a provider changes, so that connections are rechecked.
    pub(crate) fn new(
        from_settings: Vec<ConfiguredProvider>,
        scram: bool,
        only_public_addresses: bool,
        changed: watch::Sender<()>,
    ) -> Self {
        let ordered = from_settings.iter().filter(|provider| provider.enabled).cloned().collect();
        let enabled = Arc::new(EnabledProviders { ordered, scram });
        let selected: Vec<String> = enabled.names().into_iter().map(str::to_owned).collect();
        Self {
            from_settings,
            enabled_by_settings: selected.clone(),
            only_public_addresses,
            state: RwLock::new(State { selected, stored: BTreeMap::new(), enabled }),
            changed,
        }
    }

    /// Applies a row of the settings table. Returns whether it concerns the providers.
    pub(crate) fn set(&self, key: &[u8], value: Option<&[u8]>) -> Result<bool, StorageError> {
        let key = std::str::from_utf8(key).unwrap_or_default();
        let kind = key.strip_prefix(CONFIGURATION_ROW_PREFIX).and_then(Configurable::named);
        if kind.is_none() && key != SELECTION_ROW_KEY {
            return Ok(false);
        }
        let mut state = self.state.write();
        match (kind, value) {
            (Some(kind), Some(value)) => {
                let stored = StoredProvider::decode(value)?;
                let provider = stored.provider(kind, self.only_public_addresses);
                state.stored.insert(kind, (stored, provider));
                tracing::info!(
                    provider = kind.name(),
                    "using the configuration that an administrator stored; this overrides the \
                     provider's settings"
                );
            }
            (Some(kind), None) => drop(state.stored.remove(&kind)),
            (None, Some(value)) => {
                state.selected = decode(value, "authentication providers")?;
                if state.selected.last().is_some_and(|name| name == STAND_IN[1]) {
                    state.selected.retain(|name| !STAND_IN.contains(&name.as_str()));
                }
                tracing::info!(
                    enabled = state.selected.join(","),
                    "using the authentication providers that an administrator selected; this \
                     overrides the configuration"
                );
            }
            (None, None) => state.selected.clone_from(&self.enabled_by_settings),
        }
        let find = |name: &String| self.find(&state, name).or_else(|| missing_database(name));
        let ordered = state.selected.iter().filter_map(find).collect();
        let scram = state.selected.iter().any(|name| name == SCRAM);
        state.enabled = Arc::new(EnabledProviders { ordered, scram });
        drop(state);
        self.changed.send_replace(());
        Ok(true)
    }

    fn find(&self, state: &State, name: &str) -> Option<ConfiguredProvider> {
        let stored = state.stored.values().map(|(_, provider)| provider);
        stored.chain(&self.from_settings).find(|provider| provider.name == name).cloned()
    }

    /// The provider in its current configuration, even if it is disabled.
    pub(crate) fn configured(&self, name: &str) -> Option<Arc<dyn Authenticator>> {
        self.find(&self.state.read(), name).map(|provider| provider.authenticator)
    }

    /// A selected provider may have settings on other nodes, but not on this one.
    pub(crate) fn warn_about_missing(&self) {
        let state = self.state.read();
        for name in state.selected.iter().filter(|name| !state.enabled.contains(name)) {
            tracing::warn!(
                provider = name,
                "cannot enable an authentication provider: its settings are incomplete"
            );
        }
    }

    /// The providers that are or can be configured, except SCRAM.
    pub(crate) fn possible_names(&self) -> Vec<&'static str> {
        let mut names: Vec<_> = self.from_settings.iter().map(|provider| provider.name).collect();
        for name in Configurable::ALL.map(Configurable::name) {
            if !names.contains(&name) {
                names.push(name);
            }
        }
        names
    }

    /// Returns the providers that are configured on this node. The enabled ones come first, in the
    /// order in which they are tried.
    pub fn states(&self) -> Vec<ProviderState> {
        let state = self.state.read();
        let others = self.possible_names().into_iter().chain([SCRAM]);
        let others = others.filter(|name| !state.enabled.contains(name));
        let describe = |name: &'static str| {
            Some(ProviderState {
                name,
                enabled: state.enabled.contains(name),
                enabled_by_settings: self.enabled_by_settings.iter().any(|one| one == name),
                setting: match name {
                    SCRAM => "security.mqtt.scram.enabled",
                    _ => self.find(&state, name)?.enabled_by,
                },
            })
        };
        state.enabled.names().into_iter().chain(others).filter_map(describe).collect()
    }

    pub fn stored(&self, kind: Configurable) -> Option<StoredProvider> {
        self.state.read().stored.get(&kind).map(|(stored, _)| stored.clone())
    }

    pub fn enabled(&self) -> Arc<EnabledProviders> {
        Arc::clone(&self.state.read().enabled)
    }

    fn enabled_provider(&self, name: &str) -> Option<Arc<dyn Authenticator>> {
        let enabled = self.enabled();
        let provider = enabled.ordered.iter().find(|provider| provider.name == name)?;
        Some(Arc::clone(&provider.authenticator))
    }

    /// `None`: it is disabled.
    pub(crate) fn database(&self) -> Option<Arc<dyn Authenticator>> {
        self.enabled_provider(Configurable::Database.name())
    }

    pub(crate) async fn wait_for_database(&self) -> Arc<dyn Authenticator> {
        let mut changes = self.changed.subscribe();
        loop {
            if let Some(provider) = self.database() {
                return provider;
            }
            // This cannot fail, because `self` has the sender.
            changes.changed().await.ok();
        }
    }

    /// Runs the background work of a provider while it is enabled, and starts it again when the
    /// provider's configuration changes.
    pub(crate) async fn run(self: Arc<Self>, name: &'static str) {
        let mut changes = self.changed.subscribe();
        let current = || self.enabled_provider(name);
        while changes.wait_for(|()| current().is_some()).await.is_ok() {
            let Some(running) = current() else { continue };
            let work = async {
                running.run().await;
                std::future::pending::<()>().await;
            };
            let has_changed = || current().is_none_or(|now| !Arc::ptr_eq(&now, &running));
            tokio::select! {
                () = work => {}
                _ = changes.wait_for(|()| has_changed()) => {}
            }
        }
    }

    /// Whether this node's settings configure the provider.
    pub(super) fn has_settings(&self, name: &str) -> bool {
        self.from_settings.iter().any(|provider| provider.name == name)
    }

    /// Completes a configuration with the stored secrets, and builds its provider. Stores nothing.
    pub(crate) async fn build(
        &self,
        kind: Configurable,
        configuration: Value,
    ) -> Result<(StoredProvider, Arc<dyn Authenticator>), ManageError> {
        let invalid = |reason: String| ManageError::Invalid(format!("configuration: {reason}"));
        let stored =
            StoredProvider::new(configuration, self.stored(kind).as_ref()).map_err(invalid)?;
        let built = stored.build(kind, self.only_public_addresses).await.map_err(invalid)?;
        Ok((stored, built))
    }

    /// Contacts the service that a configuration names, and stores nothing.
    pub async fn check(&self, kind: Configurable, configuration: Value) -> Result<(), ManageError> {
        let (_, built) = self.build(kind, configuration).await?;
        built.check_connection().await.map_err(ManageError::Invalid)
    }
}

pub(crate) fn selection_row(names: Option<&[String]>) -> Row {
    Row { table: Table::Settings, key: SELECTION_ROW_KEY.into(), value: names.as_ref().map(encode) }
}

/// If only other nodes have the settings of the database, it is unavailable here, rather than off.
fn missing_database(name: &str) -> Option<ConfiguredProvider> {
    let kind = Configurable::named(name).filter(|kind| *kind == Configurable::Database)?;
    Some(StoredProvider::new(serde_json::json!({}), None).ok()?.provider(kind, true))
}

pub(crate) fn configuration_row(kind: Configurable, stored: Option<&StoredProvider>) -> Row {
    let key = format!("{CONFIGURATION_ROW_PREFIX}{}", kind.name()).into();
    Row { table: Table::Settings, key, value: stored.map(StoredProvider::encode) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stand_in_of_an_earlier_release_does_not_enable_scram() {
        let selection = ProviderSelection::new(Vec::new(), false, false, watch::Sender::new(()));
        let stored = ["DATABASE", "SCRAM", "(SCRAM stands in for DATABASE)"];
        selection.set(SELECTION_ROW_KEY.as_bytes(), Some(&encode(&stored)[..])).unwrap();
        assert_eq!(selection.enabled().names(), ["DATABASE"]);
    }
}
