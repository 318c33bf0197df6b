//! Turns the bridges and the rules of another broker into integrations.

use serde_json::Value;
use sluice_migration::{Import, ImportedBridge, ImportedIntegration, ImportedSession};
use sluice_server::integrations::{Draft, OfflineIntegrations, PreparedIntegration};
use sluice_session::{INTEGRATION_SUBSCRIPTION, integration_client};
use sluice_storage::Row;

use crate::config::Config;
use crate::error::BoxError;

fn draft(name: &str, r#type: &str, configuration: &Value) -> Draft {
    Draft {
        id: None,
        name: name.into(),
        r#type: r#type.into(),
        enabled: true,
        configuration: configuration.clone(),
        additional_info: Value::Null,
    }
}

/// Removes and reports each bridge and rule that Sluice would refuse.
pub(super) fn remove_invalid(import: &mut Import, config: &Config) {
    import.bridges.retain(|bridge| {
        let draft = draft(&bridge.name, "MQTT", &bridge.configuration);
        let checked = OfflineIntegrations::check(&draft, &config.integrations);
        if let Err(error) = &checked {
            let (name, queued) = (&bridge.name, bridge.queue.len());
            import.stops.push(format!(
                "bridge {name} and its {queued} queued messages: not imported: {error}"
            ));
        }
        checked.is_ok()
    });
    import.integrations.retain(|ImportedIntegration { name, r#type, configuration }| {
        OfflineIntegrations::check(&draft(name, r#type, configuration), &config.integrations)
            .map_err(|error| import.stops.push(format!("rule {name}: not imported: {error}")))
            .is_ok()
    });
}

/// Returns the rows and the sessions of the integrations. A node would create the sessions itself,
/// but only after it has begun to accept messages.
pub(super) fn prepare_all(
    bridges: Vec<ImportedBridge>,
    others: &[ImportedIntegration],
    integrations: &OfflineIntegrations,
    config: &Config,
) -> Result<(Vec<Row>, Vec<ImportedSession>), BoxError> {
    let bridges = bridges.into_iter().map(|bridge| {
        let ImportedBridge { name, configuration, mut queue, unreleased } = bridge;
        let (row, session) = prepare(draft(&name, "MQTT", &configuration), integrations, config)?;
        // An integration chooses its own packet IDs. After a PUBREC, some brokers still withhold
        // the message, so even that one is sent again.
        queue.iter_mut().for_each(|queued| queued.in_flight = None);
        Ok((row, ImportedSession { queue, unreleased, ..session }))
    });
    let others = others.iter().map(|other| draft(&other.name, other.r#type, &other.configuration));
    bridges.chain(others.map(|draft| prepare(draft, integrations, config))).collect()
}

fn prepare(
    draft: Draft,
    integrations: &OfflineIntegrations,
    config: &Config,
) -> Result<(Row, ImportedSession), BoxError> {
    let name = draft.name.clone();
    let prepared = integrations.prepare(draft, &config.integrations);
    let PreparedIntegration { id, row, filters } =
        prepared.map_err(|error| format!("integration {name}: {error}"))?;
    let session = ImportedSession {
        client_id: integration_client(&id),
        owner: None,
        is_application: true,
        expiry_s: None,
        offline_since_s: None,
        subscriptions: filters
            .into_iter()
            .map(|filter| (filter, INTEGRATION_SUBSCRIPTION))
            .collect(),
        queue: Vec::new(),
        unreleased: Vec::new(),
    };
    Ok((row, session))
}
